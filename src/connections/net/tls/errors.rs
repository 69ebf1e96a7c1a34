//! TLS errors with the texts of Go's library, because operators search logs for those.

use std::sync::Arc;
use std::{fmt, io, iter};

use jiff::Timestamp;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

const UNKNOWN: &str = "certificate signed by unknown authority";
const UNVERIFIED: &str = "tls: failed to verify certificate: x509: ";
const OUTSIDE_VALIDITY: &str = "certificate has expired or is not yet valid";

/// A part of the text for each cause. The first matching row applies. `remote error` means that the server rejected the
/// client.
pub const MESSAGE_PARTS: [(Cause, &str); 12] = [
    (
        Cause::ClientCertificateMissing,
        "remote error: tls: certificate required",
    ),
    (
        Cause::ClientExpired,
        "remote error: tls: expired certificate",
    ),
    (
        Cause::ClientUntrusted,
        "remote error: tls: unknown certificate authority",
    ),
    (
        Cause::OnlyHttp,
        "remote error: tls: no application protocol",
    ),
    (Cause::ClientRejected, "remote error: tls: "),
    (Cause::ServerUnsupported, "issue it again"),
    (
        Cause::ServerExpired,
        "certificate has expired or is not yet valid",
    ),
    (
        Cause::ServerUntrusted,
        "certificate signed by unknown authority",
    ),
    (Cause::ServerMisnamed, "certificate is valid for"),
    (
        Cause::ServerUnnamed,
        "certificate is not valid for any names",
    ),
    (
        Cause::ServerWithoutTls,
        "first record does not look like a TLS handshake",
    ),
    (Cause::Closed, "error reading server preface"),
];

/// A client's handshake has failed with this error.
#[derive(Debug, thiserror::Error)]
pub(crate) struct Handshake {
    pub(crate) error: io::Error,
    pub(crate) mismatch: Option<Mismatch>,
}

impl fmt::Display for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = of(&self.error);
        match self.mismatch {
            None => write!(f, "authentication handshake failed: {reason}"),
            Some(Mismatch::Key) => write!(
                f,
                "the two members have different cluster keys, or this is not a peer port ({reason}); \
                 copy the --cluster-key-file of a running member"
            ),
            Some(Mismatch::Clock) => write!(
                f,
                "the clocks of the two members differ by a day or more ({reason}); check the date on both machines"
            ),
        }
    }
}

/// Why a client and a server cannot agree on TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    ClientCertificateMissing,
    ClientExpired,
    ClientUntrusted,
    /// The server has sent any other alert.
    ClientRejected,
    ServerUnsupported,
    ServerExpired,
    ServerUntrusted,
    ServerMisnamed,
    ServerUnnamed,
    ServerWithoutTls,
    /// The server has closed the connection before its first message. It may expect TLS.
    Closed,
    /// The server speaks only HTTP/1 on this port, as it does on the port for members.
    OnlyHttp,
}

impl Cause {
    /// Classifies the error of a client's handshake, or of a later read.
    pub fn of(error: &io::Error) -> Option<Cause> {
        Cause::classify(tls_error(error)?)
    }

    fn classify(error: &Error) -> Option<Cause> {
        use CertificateError::*;
        Some(match error {
            Error::AlertReceived(alert) => match alert {
                AlertDescription::CertificateRequired => Cause::ClientCertificateMissing,
                AlertDescription::CertificateExpired => Cause::ClientExpired,
                AlertDescription::UnknownCA => Cause::ClientUntrusted,
                AlertDescription::NoApplicationProtocol => Cause::OnlyHttp,
                _ => Cause::ClientRejected,
            },
            Error::InvalidCertificate(error) => match error {
                Other(error) if unsupported(error).is_some() => Cause::ServerUnsupported,
                Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
                    Cause::ServerExpired
                }
                UnknownIssuer => Cause::ServerUntrusted,
                NotValidForNameContext { presented, .. } if presented.is_empty() => {
                    Cause::ServerUnnamed
                }
                NotValidForNameContext { .. } => Cause::ServerMisnamed,
                _ => return None,
            },
            Error::InvalidMessage(_) => Cause::ServerWithoutTls,
            _ => return None,
        })
    }

    /// Recognises a TLS error that another process has sent as text.
    pub fn from_remote(text: &str) -> Option<Cause> {
        Some(
            MESSAGE_PARTS
                .iter()
                .find(|(_, part)| text.contains(part))?
                .0,
        )
    }

    /// Returns true if the server has rejected the client.
    pub fn is_remote(self) -> bool {
        use Cause::*;
        matches!(
            self,
            ClientCertificateMissing | ClientExpired | ClientUntrusted | ClientRejected
        )
    }
}

/// Why kv does not accept a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    pub text: String,
    pub cause: Option<Cause>,
}

impl Objection {
    pub(crate) fn new(error: Error) -> Objection {
        let text = plain(&error);
        let cause = Cause::classify(&error);
        Objection { text, cause }
    }
}

/// Why a member with a cluster key cannot complete a handshake with another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    Key,
    /// Members renew their certificates in time, so a certificate with wrong dates shows a wrong clock.
    Clock,
}

impl Mismatch {
    /// Classifies the rejection of a certificate by either side.
    pub(crate) fn of(error: &io::Error) -> Option<Mismatch> {
        let alert = match inner::<Error>(error)? {
            Error::InvalidCertificate(error) => error.clone().into(),
            Error::AlertReceived(alert) => *alert,
            _ => return None,
        };
        match alert {
            AlertDescription::UnknownCA => Some(Mismatch::Key),
            AlertDescription::CertificateExpired => Some(Mismatch::Clock),
            _ => None,
        }
    }
}

/// Returns the cause if a dialer with a cluster key has failed because the keys or the clocks differ.
pub fn mismatch(error: &io::Error) -> Option<Mismatch> {
    inner::<Handshake>(error)?.mismatch
}

/// An error of an established connection, with Go's text.
#[derive(Debug, thiserror::Error)]
#[error("{}", reason(.0))]
struct Reworded(Error);

/// Returns the reason and advice if a request to another member has failed because either side rejected a certificate.
pub fn refusal(error: &io::Error) -> Option<String> {
    if mismatch(error).is_some() {
        return Some(error.to_string());
    }

    // With TLS 1.3, the other side rejects a certificate after the handshake. hyper reports that only as a cause.
    let causes = iter::successors(Some(error as &dyn std::error::Error), |&error| {
        error.source()
    });
    let cause: &Error = causes
        .filter_map(|cause| cause.downcast_ref())
        .find_map(tls_error)?;

    let is_invalid = matches!(cause, Error::InvalidCertificate(_));
    let cause = io::Error::other(cause.clone());
    let advice = match Mismatch::of(&cause) {
        Some(Mismatch::Clock) => {
            "check the clocks of both machines, and the dates of the certificate"
        }
        _ => "all members need peer certificates for their hosts from a CA that the others trust",
    };
    (is_invalid || needs_advice(&cause)).then(|| format!("{}; {advice}", of(&cause)))
}

/// The certificate with this serial number is on the revocation list.
#[derive(Debug, thiserror::Error)]
#[error("transport: certificate serial {0} revoked")]
pub(crate) struct RevokedSerial(pub String);

/// A certificate in a chain fails a check that webpki does not have.
#[derive(Debug, thiserror::Error)]
#[error("{subject:?}: {reason}")]
struct Violation {
    subject: String,
    reason: &'static str,
}

pub(super) fn violation(subject: String, reason: &'static str) -> Error {
    let violation = Violation { subject, reason };
    CertificateError::Other(OtherError(Arc::new(violation))).into()
}

/// Converts an error of webpki. The result selects the alert that the other side receives.
pub(super) fn from_webpki(error: webpki::Error) -> Error {
    use webpki::Error::*;
    Error::InvalidCertificate(match error {
        UnknownIssuer => CertificateError::UnknownIssuer,
        InvalidSignatureForPublicKey => CertificateError::BadSignature,
        RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        InvalidCertValidity => CertificateError::Expired,
        BadDer | BadDerTime | TrailingData(_) => CertificateError::BadEncoding,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// rustls cannot connect to a host with this name, such as `etcd.2`.
#[derive(Debug, thiserror::Error)]
#[error(
    "tls: invalid server name {0:?}: expected an IP address, or a host name whose last label is not a number"
)]
pub(crate) struct InvalidName(pub String);

fn inner<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
    error.get_ref()?.downcast_ref()
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    let late = inner::<Reworded>(error).map(|late| &late.0);
    late.or_else(|| inner(&inner::<Handshake>(error)?.error))
}

/// Returns the reason if a handshake has failed because this side rejected the name or the certificate of the other side.
pub fn rejection(error: &io::Error) -> Option<String> {
    if let Some(name) = inner::<InvalidName>(error) {
        return Some(name.to_string());
    }
    let error = inner(&inner::<Handshake>(error)?.error)?;
    matches!(error, Error::InvalidCertificate(_)).then(|| plain(error))
}

/// Returns true if either side has rejected a certificate, and the error's text does not say how to fix that.
pub(crate) fn needs_advice(error: &io::Error) -> bool {
    use AlertDescription::*;
    match inner(error) {
        Some(Error::InvalidCertificate(CertificateError::Other(error))) => {
            unsupported(error).is_none()
        }
        Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => true,
        Some(Error::AlertReceived(alert)) => matches!(
            alert,
            BadCertificate
                | UnsupportedCertificate
                | CertificateRevoked
                | CertificateExpired
                | CertificateUnknown
                | CertificateRequired
                | UnknownCA
        ),
        // The certificate does not name the address of the other side.
        _ => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// Returns the text for an error of webpki about a certificate that Go accepts.
fn unsupported(error: &OtherError) -> Option<&'static str> {
    use webpki::Error::*;
    Some(match error.0.downcast_ref()? {
        CaUsedAsEndEntity => {
            "certificate is marked as a CA; issue it again with basicConstraints=CA:FALSE"
        }
        UnsupportedCertVersion => {
            "certificate has X.509 version 1; issue it again with an extension, such as subjectAltName"
        }
        UnsupportedCriticalExtension => {
            "certificate has an unsupported critical extension, such as policies; issue it again without the critical mark"
        }
        _ => return None,
    })
}

/// Describes a connection error.
pub(crate) fn of(error: &io::Error) -> String {
    match inner(error) {
        Some(error) => reason(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => "EOF".into(),
        None => kv_interfaces::os_text(error),
    }
}

/// Rewords an error of an open connection. With TLS 1.3, a server rejects a client certificate after the handshake.
pub(crate) fn reworded(error: io::Error) -> io::Error {
    match inner::<Error>(&error) {
        Some(cause) => io::Error::new(error.kind(), Reworded(cause.clone())),
        None => error,
    }
}

pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::InvalidCertificate(error) => certificate(error, UNVERIFIED),
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".into(),
        Error::InvalidMessage(_) => "tls: first record does not look like a TLS handshake".into(),
        Error::InconsistentKeys(_) => "tls: private key does not match public key".into(),
        other => format!("tls: {other}"),
    }
}

/// Returns why a certificate was rejected, without Go's prefixes.
fn plain(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => certificate(error, ""),
        other => reason(other),
    }
}

fn certificate(error: &CertificateError, prefix: &str) -> String {
    use CertificateError::*;
    let what = match error {
        UnknownIssuer => UNKNOWN.to_string(),
        Expired | NotValidYet => OUTSIDE_VALIDITY.into(),
        ExpiredContext { time, not_after } => {
            let now = date(*time);
            let end = date(*not_after);
            format!("{OUTSIDE_VALIDITY}: current time {now} is after {end}")
        }
        NotValidYetContext { time, not_before } => {
            let now = date(*time);
            let start = date(*not_before);
            format!("{OUTSIDE_VALIDITY}: current time {now} is before {start}")
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".into()
        }
        NotValidForName => return "client certificate authentication failed".into(),
        NotValidForNameContext {
            expected,
            presented,
        } => {
            let names = presented.join(", ");
            let host = expected.to_str();
            if names.is_empty() {
                format!("certificate is not valid for any names, but wanted to match {host}")
            } else {
                format!("certificate is valid for {names}, not {host}")
            }
        }
        Other(error) if error.0.is::<RevokedSerial>() => return error.to_string(),
        Other(error) => unsupported(error).map_or_else(|| error.to_string(), String::from),
        other => other.to_string(),
    };

    format!("{prefix}{what}")
}

fn date(time: UnixTime) -> String {
    let time = i64::try_from(time.as_secs()).ok();
    let time = time.and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}

fn alert_text(alert: AlertDescription) -> String {
    use AlertDescription::*;
    let known = match alert {
        BadCertificate => "bad certificate",
        UnsupportedCertificate => "unsupported certificate",
        CertificateRevoked => "revoked certificate",
        CertificateExpired => "expired certificate",
        CertificateUnknown => "unknown certificate",
        CertificateRequired => "certificate required",
        UnknownCA => "unknown certificate authority",
        AccessDenied => "access denied",
        HandshakeFailure => "handshake failure",
        ProtocolVersion => "protocol version not supported",
        DecryptError => "error decrypting message",
        NoApplicationProtocol => "no application protocol",
        InternalError => "internal error",
        other => return format!("{other:?}"),
    };
    known.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::ServerName;

    use super::*;

    #[test]
    fn certificate_errors_have_gos_text() {
        let named = |names: &[&str]| CertificateError::NotValidForNameContext {
            expected: ServerName::try_from("a").expect("a name"),
            presented: names.iter().map(ToString::to_string).collect(),
        };
        let cases = [
            (
                CertificateError::UnknownIssuer,
                "signed by unknown authority",
            ),
            (
                CertificateError::ExpiredContext {
                    time: UnixTime::since_unix_epoch(Duration::from_secs(86_400)),
                    not_after: UnixTime::since_unix_epoch(Duration::ZERO),
                },
                "has expired or is not yet valid: current time 1970-01-02T00:00:00Z is after 1970-01-01T00:00:00Z",
            ),
            (named(&["b", "1.2.3.4"]), "is valid for b, 1.2.3.4, not a"),
            (
                named(&[]),
                "is not valid for any names, but wanted to match a",
            ),
        ];
        for (error, wanted) in cases {
            let wanted = format!("tls: failed to verify certificate: x509: certificate {wanted}");
            assert_eq!(certificate(&error, UNVERIFIED), wanted);
        }
    }
}
