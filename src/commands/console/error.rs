//! The errors of the console's API: a code for the web page's script, and a message for the user.

use std::fmt::Display;

use http::StatusCode;
use kv_api::error::StatusKind::Api;
use kv_api::error::{ApiError, StatusKind, Unlisted, without_prefix};
use kv_client::history;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Code {
    /// The call lacks the token that `kv console` has printed.
    Token,
    /// The cluster rejects the credentials that `kv console` was started with.
    Login,
    Denied,
    ReadOnly,
    Invalid,
    NotFound,
    Conflict,
    Compacted,
    TooLarge,
    Busy,
    /// The cluster did not answer. A write may still have been applied.
    Unavailable,
    Failed,
}

impl Code {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Code::Token | Code::Login => StatusCode::UNAUTHORIZED,
            Code::Denied | Code::ReadOnly => StatusCode::FORBIDDEN,
            Code::Invalid => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Conflict => StatusCode::CONFLICT,
            Code::Compacted => StatusCode::GONE,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::Busy => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(super) code: Code,
    pub(super) message: String,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Display) -> Error {
        let message = message.to_string();
        Error { code, message }
    }

    /// An error in the request itself.
    pub(crate) fn invalid(message: impl Display) -> Error {
        Error::new(Code::Invalid, message)
    }

    pub(super) fn to_json(&self) -> Value {
        json!({ "error": { "code": self.code, "message": self.message } })
    }
}

impl From<kv_client::Error> for Error {
    fn from(error: kv_client::Error) -> Error {
        use ApiError::*;
        let said = without_prefix(error.message());
        let (code, message) = match (error.kind(), error.code()) {
            (Api(UserEmpty), _) => (
                Code::Login,
                "this cluster requires a user; start kv console with --user",
            ),
            (Api(InvalidAuthToken | AuthOldRevision), _) => (Code::Login, "the login has expired"),
            (Api(AuthFailed), _) => (Code::Login, "wrong user name or password"),
            (Api(PermissionDenied), _) => (
                Code::Denied,
                "permission denied: this user's roles do not allow it",
            ),
            (Api(Compacted), _) => (Code::Compacted, "this revision has been compacted"),
            (Api(FutureRev), _) => (Code::Invalid, "this revision does not exist yet"),
            (Api(RequestTooLarge), _) => (
                Code::TooLarge,
                "the value exceeds the cluster's --max-request-bytes",
            ),
            (Api(NoSpace), _) => (
                Code::Failed,
                "the database or a disk is full; the members view shows how to free space",
            ),
            (Api(TooManyRequests), _) => (
                Code::Busy,
                "the member is overloaded or short of memory; try again",
            ),
            (_, tonic::Code::ResourceExhausted) => (Code::TooLarge, said),
            // etcd 3.4 without a quorum reports a deadline with the code Unknown.
            (Api(DeadlineExceeded) | StatusKind::Unlisted(Unlisted::ContextDeadline), _)
            | (_, tonic::Code::DeadlineExceeded) => (
                Code::Unavailable,
                "the cluster did not answer in time; it may have no quorum",
            ),
            (_, tonic::Code::Unavailable | tonic::Code::Cancelled) => (Code::Unavailable, said),
            (_, tonic::Code::InvalidArgument | tonic::Code::FailedPrecondition) => {
                (Code::Invalid, said)
            }
            _ => (Code::Failed, said),
        };
        Error::new(code, message)
    }
}

impl From<history::Error> for Error {
    fn from(error: history::Error) -> Error {
        use history::Error::*;
        let code = match &error {
            Client(error) => return error.clone().into(),
            Compacted { .. } => Code::Compacted,
            Changed => Code::Conflict,
            TooLarge => Code::TooLarge,
            Watch(_, Some(ApiError::PermissionDenied)) => Code::Denied,
            Watch(..) => Code::Unavailable,
            Future { .. } | NoTimes | TooEarly => Code::Invalid,
        };
        Error::new(code, error)
    }
}
