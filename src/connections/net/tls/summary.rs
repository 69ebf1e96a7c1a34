//! The issuer and validity period of a certificate, for messages that explain why it was rejected.

use std::fmt;

use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, ServerName};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{X509Certificate, X509Name, X509Version};

use super::verify::Side;
use super::{Objection, files, verify};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The name of the issuing CA, and the first bytes of its key identifier if the certificate has one. The identifier
    /// distinguishes a recreated CA with the same name.
    pub issuer: String,
    pub is_self_signed: bool,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// Why kv rejects the certificate, even if it trusts the issuer and the dates are right.
    pub objection: Option<Objection>,
    /// The certificate in DER.
    pub encoded: Vec<u8>,
}

impl Summary {
    /// Describes the first certificate in a client's file.
    pub fn read(path: &str) -> Result<Summary, String> {
        let chain = files::certificates(path).map_err(|reason| reason.text)?;
        Summary::new(&chain, &[Side::Client])
    }

    /// Describes the first certificate of a member's chain.
    pub(crate) fn of(chain: &[CertificateDer<'_>]) -> Result<Summary, String> {
        Summary::new(chain, Side::BOTH)
    }

    fn new(chain: &[CertificateDer<'_>], sides: &[Side]) -> Result<Summary, String> {
        let error = verify::objection(chain, &[]);
        let error = error.or_else(|| verify::ignored_usage(chain, &[], sides));

        let parsed = files::parse(chain.first().ok_or("no certificate")?)?;
        let date = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
        Ok(Summary {
            issuer: format!("{}{}", name(parsed.issuer()), issuer_key(&parsed)),
            is_self_signed: parsed.subject().as_raw() == parsed.issuer().as_raw(),
            not_before: date(parsed.validity().not_before.timestamp()),
            not_after: date(parsed.validity().not_after.timestamp()),
            objection: error.map(Objection::new),
            encoded: chain[0].to_vec(),
        })
    }

    /// Fails if a client would reject this certificate for the server `host`.
    pub fn check_host(&self, host: &str) -> Result<(), String> {
        let name = ServerName::try_from(host).map_err(|error| format!("{host}: {error}"))?;
        let checked = verify::check_name(&self.encoded[..].into(), &name);
        checked.map_err(|error| Objection::new(error).text)
    }

    pub fn is_version_1(&self) -> bool {
        files::parse(&self.encoded[..].into())
            .is_ok_and(|parsed| parsed.version() == X509Version::V1)
    }

    pub fn is_valid_now(&self) -> bool {
        (self.not_before..=self.not_after).contains(&Timestamp::now())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, until) = (self.not_before, self.not_after);
        write!(f, "issued by {}, valid from {from} to {until}", self.issuer)?;
        self.objection
            .iter()
            .try_for_each(|objection| write!(f, "; {}", objection.text))
    }
}

fn name(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().last();
    let common = common.and_then(|name| name.as_str().ok());
    common.map_or_else(|| name.to_string(), str::to_string)
}

fn issuer_key(certificate: &X509Certificate<'_>) -> String {
    let key =
        certificate
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
                _ => None,
            });
    key.map_or(String::new(), |key| {
        let first = &key.0[..key.0.len().min(4)];
        format!(" (key {})", kv_text::hex(first))
    })
}
