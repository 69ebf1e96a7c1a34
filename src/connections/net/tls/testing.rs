//! The check of a client's certificate without a handshake, for fuzzers.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;

use super::verify::{ClientVerifier, Rules, Trusted};
use super::{Settings, errors, files, subject};

/// Returns the user that a listener with one `trusted` certificate sees in a client's `certificate`. Both are in DER.
pub fn user(certificate: &[u8], trusted: &[u8], now: UnixTime) -> Result<String, String> {
    let trusted = Trusted::of(vec![trusted.to_vec().into()])?;
    let verifier = ClientVerifier::new(trusted, Rules::default(), Settings::default().provider);

    let certificate = CertificateDer::from(certificate);
    let verified = verifier.verify_client_cert(&certificate, &[], now);
    verified.map_err(|error| errors::reason(&error))?;
    Ok(subject::common_name(&files::parse(&certificate)?)?)
}
