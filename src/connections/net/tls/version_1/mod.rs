//! Client certificates of X.509 version 1, which `openssl x509 -req` writes by default before OpenSSL 3.2.
//!
//! webpki does not parse them. kv accepts one only from a client, and only if a trusted CA has signed it directly.
//! So this module builds no chain, and webpki checks every signature.

#[cfg(test)]
mod tests;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved};
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use super::verify::{Side, check_path, check_time};
use super::{errors, files};

/// A certificate of version 1, not yet verified.
pub(super) struct Version1<'a> {
    leaf: X509Certificate<'a>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl<'a> Version1<'a> {
    /// Returns `None` for any other certificate. Extensions are invalid in version 1, and nothing here would check them.
    pub(super) fn parse(
        certificate: &'a CertificateDer<'_>,
        provider: &CryptoProvider,
    ) -> Option<Version1<'a>> {
        let (rest, leaf) = X509Certificate::from_der(certificate).ok()?;
        let is_version_1 = leaf.version() == X509Version::V1 && leaf.extensions().is_empty();
        let is_well_formed = rest.is_empty() && leaf.signature == leaf.signature_algorithm;

        let algorithms = provider.signature_verification_algorithms;
        (is_version_1 && is_well_formed).then_some(Version1 { leaf, algorithms })
    }

    /// Fails unless the certificate is valid `now`, and a `trusted` CA has signed it. The `others` that the client has
    /// sent only select the error.
    pub(super) fn verify(
        &self,
        trusted: &[CertificateDer<'_>],
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        check_time(&self.leaf, now)?;

        let mut error = match others {
            [] => CertificateError::UnknownIssuer.into(),
            _ => unsupported(),
        };

        // A renewed CA has the same name and key as the expired one, so try each.
        let signers = trusted.iter().flat_map(files::parse);
        for ca in signers.filter(|ca| self.is_issued_by(ca)) {
            match check_issuer(&self.leaf, &ca, now) {
                Ok(()) => return Ok(()),
                Err(reason) => error = reason,
            }
        }
        Err(error)
    }

    fn is_issued_by(&self, ca: &X509Certificate<'_>) -> bool {
        let content = self.leaf.tbs_certificate.as_ref();
        let signature = &self.leaf.signature_value.data;
        self.leaf.issuer().as_raw() == ca.subject().as_raw()
            && has_signed(ca, self.algorithms.all, content, signature)
    }

    /// Checks that the client has the private key. rustls does this for a bare public key only in TLS 1.3.
    pub(super) fn verify_tls12_signature(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let mut schemes = self.algorithms.mapping.iter();
        let (_, algorithms) = schemes
            .find(|(scheme, _)| *scheme == signed.scheme)
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;

        if has_signed(&self.leaf, algorithms, message, signed.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    pub(super) fn verify_tls13_signature(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(self.leaf.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// Fails unless the CA may sign for this client `now`.
fn check_issuer(
    leaf: &X509Certificate<'_>,
    ca: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    check_path(&[leaf, ca], Side::Client, now)?;

    // Only webpki evaluates name constraints.
    match ca.name_constraints() {
        Ok(None) => Ok(()),
        _ => Err(unsupported()),
    }
}

/// Returns true if the key of `signer` has signed the message with one of the algorithms.
fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
        return false;
    };
    algorithms
        .iter()
        .any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// The error for a certificate that may be accepted in version 3.
fn unsupported() -> Error {
    errors::from_webpki(webpki::Error::UnsupportedCertVersion)
}
