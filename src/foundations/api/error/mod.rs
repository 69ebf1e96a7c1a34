//! The two kinds of error: refusals, which reject one request, and faults, which stop the member.
//!
//! A refusal of a log entry is deterministic: every member returns the same error and continues with the next entry. A
//! fault is local to this member, which stops so that its state does not diverge from the others.
//!
//! `catalogue.rs` lists all refusals, and [`Fault`] lists the kinds of fault.

mod catalogue;

pub use catalogue::{
    ApiError, DUPLICATE_WATCH, Detailed, EMPTY_RANGE, StatusKind, Unlisted, plain_reason, reason,
    received_status, without_prefix,
};
use kv_interfaces::Fault;
use tonic::{Code, Status};

/// The names of the gRPC status codes as Go prints them, indexed by code.
pub const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The error of a request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A refusal from etcd's catalogue.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// A refusal from [`Unlisted`] or [`Detailed`], as the gRPC status that the client receives.
    #[error("{}", .0.message())]
    Status(Box<Status>),
    /// A local fault of this member.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl Error {
    /// Builds the error for a command that was applied, but whose reply cannot be loaded.
    pub fn reply_lost(error: Error) -> Error {
        match error {
            Error::Status(status) if status.code() == Code::ResourceExhausted => {
                Unlisted::ResponseTooLarge.into()
            }
            error => Detailed::ResponseLost {
                reason: error.to_string(),
            }
            .into(),
        }
    }
}

/// Attached to the error of a transaction that was applied with true comparisons, but whose response could not be
/// built. Holds the revision after the transaction. It is not sent to clients.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the transaction succeeded at revision {0}")]
pub struct Succeeded(pub i64);

impl Succeeded {
    pub fn of(status: &Status) -> Option<Succeeded> {
        std::error::Error::source(status)?.downcast_ref().copied()
    }

    pub fn attach(self, status: &mut Status) {
        status.set_source(std::sync::Arc::new(self));
    }
}

kv_interfaces::conversions! {
    Error:
    |refusal: Unlisted| Error::Status(Box::new(refusal.into())),
    |refusal: Detailed| Error::Status(Box::new(refusal.into())),
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::Api(error) => error.into(),
            Error::Status(status) => *status,
            Error::Fault(fault) => Detailed::MemberFailed {
                reason: fault.to_string(),
            }
            .into(),
        }
    }
}
