//! The client's error type. Its texts match those of etcd's client.

use std::time::Duration;
use std::{fmt, io, iter};

use kv_api::error::{ApiError, CODE_NAMES, Detailed, StatusKind, Unlisted, received_status};
use kv_interfaces::LocalCause;
use kv_net::{Address, tls};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::endpoint::Problem;

/// Tolerated difference between the client's timer and the server's timer for the same deadline.
const TIMER_MARGIN: Duration = Duration::from_millis(10);

/// The cause of an error, by which the command line chooses its advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Api(ApiError),
    Deadline,
    Tls(tls::Cause),
    NothingListens,
    /// The name of an endpoint has no address.
    Lookup,
    Local(LocalCause),
}

impl Cause {
    /// Classifies a failed lookup, connection attempt or handshake.
    pub fn of_dial(address: &Address, error: &io::Error) -> Option<Cause> {
        match (address.dial_failure(error), error.raw_os_error()) {
            (Some(_), None) => Some(Cause::Lookup),
            (Some(_), Some(_)) => LocalCause::of(error).map(Cause::Local),
            (None, _) => tls::Cause::of(error).map(Cause::Tls),
        }
    }

    /// Recognises the text of a status or of a cancel reason. Proxies and members quote their own errors there.
    pub fn from_remote(text: &str) -> Option<Cause> {
        use LocalCause::*;
        let general = [
            ("dial tcp: lookup", Cause::Lookup),
            (Unlisted::ContextDeadline.text(), Cause::Deadline),
        ];
        // A text also matches the longer texts that begin with it, which is right for `Timeout`. `LearnerNotReady`
        // comes first, because its text begins with that of `MemberNotLearner`.
        let api = iter::once(&ApiError::LearnerNotReady)
            .chain(ApiError::ALL)
            .map(|api| (api.text(), Cause::Api(*api)));
        let files = [
            ("damaged data in", Cause::Local(Damaged)),
            ("no space left on device", Cause::Local(DiskFull)),
            ("permission denied", Cause::Local(NoAccess)),
        ];

        let mut parts = general.into_iter().chain(api).chain(files);
        let tls = tls::Cause::from_remote(text).map(Cause::Tls);
        tls.or_else(|| Some(parts.find(|(part, _)| text.contains(part))?.1))
    }
}

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// A gRPC status from the server or the transport.
    Status {
        code: Code,
        message: String,
        kind: StatusKind,
    },
    /// The caller's deadline passed.
    DeadlineExceeded,
    /// The call or watch was cancelled.
    Canceled,
    /// All endpoints refuse the connection. Nothing was sent.
    Refused {
        message: String,
        /// The first failed handshake. `None` if nothing listens on any endpoint.
        rejection: Option<Box<Problem>>,
    },
    /// The configuration is invalid. Nothing was sent.
    Setup(String),
}

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Error::Status { code, .. } => *code,
            Error::DeadlineExceeded => Code::DeadlineExceeded,
            Error::Canceled => Code::Cancelled,
            Error::Refused { .. } => Code::Unavailable,
            Error::Setup(_) => Code::InvalidArgument,
        }
    }

    /// Converts the server's deadline error into the client's own if `now` is at the deadline. The server knows the
    /// deadline too, and its status may arrive just before the client's timer fires.
    pub(super) fn at(self, deadline: Instant, now: Instant) -> Error {
        match self.code() {
            Code::DeadlineExceeded if now + TIMER_MARGIN >= deadline => Error::DeadlineExceeded,
            _ => self,
        }
    }

    /// Returns the error message without the gRPC code.
    pub fn message(&self) -> &str {
        match self {
            Error::Status { message, .. }
            | Error::Refused { message, .. }
            | Error::Setup(message) => message,
            Error::DeadlineExceeded => Unlisted::ContextDeadline.text(),
            Error::Canceled => "context canceled",
        }
    }

    /// Returns what the status was recognised as when it arrived.
    pub fn kind(&self) -> StatusKind {
        match self {
            Error::Status { kind, .. } => *kind,
            _ => StatusKind::Other,
        }
    }

    pub fn cause(&self) -> Option<Cause> {
        match self {
            Error::Status { message, .. } => Cause::from_remote(message),
            Error::DeadlineExceeded => Some(Cause::Deadline),
            Error::Refused { rejection, .. } => match rejection {
                Some(problem) => problem.known,
                None => Some(Cause::NothingListens),
            },
            Error::Canceled | Error::Setup(_) => None,
        }
    }

    /// Returns the matching etcd API error, if there is one.
    pub fn refusal(&self) -> Option<ApiError> {
        match self.kind() {
            StatusKind::Api(refusal) => Some(refusal),
            _ => None,
        }
    }

    pub fn is(&self, refusal: ApiError) -> bool {
        self.refusal() == Some(refusal)
    }

    /// Returns true if the request or its response exceeds a size limit of the server or of gRPC.
    pub fn is_too_large(&self) -> bool {
        self.is(ApiError::RequestTooLarge) || self.kind() == StatusKind::SizeLimit
    }

    /// Formats the error as Go prints a raw gRPC status.
    pub fn status_text(&self) -> String {
        let code = CODE_NAMES[self.code() as usize];
        format!("rpc error: code = {code} desc = {}", self.message())
    }
}

impl fmt::Display for Error {
    /// Prints only the message for etcd API errors, and adds the code for other statuses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Status { .. } if self.refusal().is_none() => f.write_str(&self.status_text()),
            _ => f.write_str(self.message()),
        }
    }
}

impl std::error::Error for Error {}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error::Status {
            code: status.code(),
            message: status.message().to_string(),
            kind: StatusKind::of(&status),
        }
    }
}

kv_interfaces::conversions! {
    Error:
    |refusal: ApiError| Status::from(refusal).into(),
    |refusal: Unlisted| Status::from(refusal).into(),
    |refusal: Detailed| Status::from(refusal).into(),
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        received_status(error.code(), error.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_deadline_error_at_the_deadline_becomes_the_client_error() {
        let (now, late) = (Instant::now(), Error::from(Unlisted::ContextDeadline));
        let at = |error: &Error, left| error.clone().at(now + Duration::from_millis(left), now);
        assert_eq!(at(&late, 0), Error::DeadlineExceeded);
        assert_eq!(at(&late, 2), Error::DeadlineExceeded);
        assert_eq!(at(&late, 1000), late, "the server's own limit");
        let denied = Error::from(ApiError::PermissionDenied);
        assert_eq!(at(&denied, 0), denied);
    }

    #[test]
    fn api_errors_print_without_their_code() {
        let cases = [
            (
                Error::from(ApiError::PermissionDenied),
                "etcdserver: permission denied",
            ),
            (
                Error::from(Status::unknown("auth: no")),
                "rpc error: code = Unknown desc = auth: no",
            ),
            (Error::DeadlineExceeded, "context deadline exceeded"),
            (Error::Canceled, "context canceled"),
        ];
        for (error, text) in cases {
            assert_eq!(error.to_string(), text);
        }
    }
}
