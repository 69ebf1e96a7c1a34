//! Error types: refusals, which reject one request, and faults, which stop the member.
//!
//! A refusal of a log entry is deterministic: every member returns the same error and continues with the next entry. A
//! fault is local to this member, which stops so that its state does not diverge from the others.

use std::path::PathBuf;

use tonic::Code;
use tonic::Status;

macro_rules! refusals {
    ($(#[$about:meta])* $list:ident: $($name:ident $code:ident $text:literal,)*) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $list {
            $($name,)*
        }

        impl $list {
            pub const ALL: &[$list] = &[$($list::$name,)*];

            /// Returns the gRPC code and text that clients receive. This is the only such mapping.
            pub const fn wire(self) -> (Code, &'static str) {
                match self {
                    $($list::$name => (Code::$code, $text),)*
                }
            }

            /// Finds the refusal for a status from a server, by its text.
            pub fn from_status(status: &Status) -> Option<$list> {
                $list::from_text(status.message())
            }

            /// Finds a refusal by its text.
            pub fn from_text(text: &str) -> Option<$list> {
                let mut all = $list::ALL.iter().copied();
                all.find(|refusal| refusal.wire().1 == text)
            }
        }

        impl std::fmt::Display for $list {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.wire().1)
            }
        }

        impl std::error::Error for $list {}

        impl From<$list> for Status {
            fn from(refusal: $list) -> Status {
                let (code, text) = refusal.wire();
                Status::new(code, text)
            }
        }
    };
}

refusals! {
    /// etcd's error catalogue (`rpctypes`), which its clients match on. Server, gateway, proxy and client share it.
    ApiError:
    EmptyKey InvalidArgument "etcdserver: key is not provided",
    KeyNotFound InvalidArgument "etcdserver: key not found",
    ValueProvided InvalidArgument "etcdserver: value is provided",
    LeaseProvided InvalidArgument "etcdserver: lease is provided",
    TooManyOps InvalidArgument "etcdserver: too many operations in txn request",
    DuplicateKey InvalidArgument "etcdserver: duplicate key given in txn request",
    InvalidClientAPIVersion InvalidArgument "etcdserver: invalid client api version",
    InvalidSortOption InvalidArgument "etcdserver: invalid sort option",
    Compacted OutOfRange "etcdserver: mvcc: required revision has been compacted",
    FutureRev OutOfRange "etcdserver: mvcc: required revision is a future revision",
    NoSpace ResourceExhausted "etcdserver: mvcc: database space exceeded",
    RequestTooLarge InvalidArgument "etcdserver: request is too large",
    TooManyRequests Unknown "etcdserver: too many requests",
    LeaseNotFound NotFound "etcdserver: requested lease not found",
    LeaseExist FailedPrecondition "etcdserver: lease already exists",
    LeaseTTLTooLarge OutOfRange "etcdserver: too large lease TTL",
    WatchCanceled Cancelled "etcdserver: watch canceled",
    MemberExist FailedPrecondition "etcdserver: member ID already exist",
    PeerURLExist FailedPrecondition "etcdserver: Peer URLs already exists",
    MemberNotEnoughStarted Unknown "etcdserver: re-configuration failed due to not enough started members",
    MemberBadURLs InvalidArgument "etcdserver: given member URLs are invalid",
    MemberNotFound NotFound "etcdserver: member not found",
    MemberNotLearner FailedPrecondition "etcdserver: can only promote a learner member",
    LearnerNotReady FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader",
    TooManyLearners FailedPrecondition "etcdserver: too many learner members in cluster",
    ClusterIDMismatch FailedPrecondition "etcdserver: cluster ID mismatch",
    RootUserNotExist FailedPrecondition "etcdserver: root user does not exist",
    RootRoleNotExist FailedPrecondition "etcdserver: root user does not have root role",
    UserAlreadyExist FailedPrecondition "etcdserver: user name already exists",
    UserEmpty InvalidArgument "etcdserver: user name is empty",
    UserNotFound FailedPrecondition "etcdserver: user name not found",
    RoleAlreadyExist FailedPrecondition "etcdserver: role name already exists",
    RoleNotFound FailedPrecondition "etcdserver: role name not found",
    RoleEmpty InvalidArgument "etcdserver: role name is empty",
    AuthFailed InvalidArgument "etcdserver: authentication failed, invalid user ID or password",
    PermissionNotGiven InvalidArgument "etcdserver: permission not given",
    PermissionDenied PermissionDenied "etcdserver: permission denied",
    RoleNotGranted FailedPrecondition "etcdserver: role is not granted to the user",
    PermissionNotGranted FailedPrecondition "etcdserver: permission is not granted to the role",
    AuthNotEnabled FailedPrecondition "etcdserver: authentication is not enabled",
    InvalidAuthToken Unauthenticated "etcdserver: invalid auth token",
    InvalidAuthMgmt InvalidArgument "etcdserver: invalid auth management",
    AuthOldRevision InvalidArgument "etcdserver: revision of auth store is old",
    NoLeader Unavailable "etcdserver: no leader",
    NotLeader FailedPrecondition "etcdserver: not leader",
    LeaderChanged Unavailable "etcdserver: leader changed",
    NotCapable FailedPrecondition "etcdserver: not capable",
    Stopped Unavailable "etcdserver: server stopped",
    Timeout Unavailable "etcdserver: request timed out",
    TimeoutDueToLeaderFail Unavailable "etcdserver: request timed out, possibly due to previous leader failure",
    TimeoutDueToConnectionLost Unavailable "etcdserver: request timed out, possibly due to connection lost",
    TimeoutWaitAppliedIndex Unavailable "etcdserver: request timed out, waiting for the applied index took too long",
    Unhealthy Unavailable "etcdserver: unhealthy cluster",
    Corrupt DataLoss "etcdserver: corrupt cluster",
    NotSupportedForLearner FailedPrecondition "etcdserver: rpc not supported for learner",
    BadLeaderTransferee FailedPrecondition "etcdserver: bad leader transferee",
    Canceled Cancelled "etcdserver: request canceled",
    DeadlineExceeded DeadlineExceeded "etcdserver: context deadline exceeded",
    WrongDowngradeVersionFormat InvalidArgument "etcdserver: wrong downgrade target version format",
    InvalidDowngradeTargetVersion InvalidArgument "etcdserver: invalid downgrade target version",
    ClusterVersionUnavailable FailedPrecondition "etcdserver: cluster version not found during downgrade",
    DowngradeInProcess FailedPrecondition "etcdserver: cluster has a downgrade job in progress",
}

refusals! {
    /// Refusals outside etcd's catalogue: errors that etcd builds inline, and errors that only this server has.
    /// They are meant for humans. Clients match only `NotSent`, which means that the request is safe to retry.
    Unlisted:
    // etcd's texts.
    ContextDeadline DeadlineExceeded "context deadline exceeded",
    LeaderTransferTooLong Unknown "etcdserver: request timed out, leader transfer took too long",
    UnknownAlarmAction InvalidArgument "etcdserver: unknown alarm action",
    UnknownDowngradeAction Unknown "etcdserver: unknown method",
    UnknownService NotFound "unknown service",
    SortedStream Unimplemented "RangeStream does not support custom sort orders",
    FilteredStream Unimplemented "RangeStream does not support revision filters",
    NoPassword Unknown "auth: authentication failed, password was given for no password user",
    PasswordTooLong Unknown "bcrypt: password length exceeds 72 bytes",
    VerifyOnlyKey Unknown "auth: token signing attempted with verify-only key",
    ElectionNotLeader Unknown "election: not leader",
    ElectionNoLeader Unknown "election: no leader",
    ElectionLeaderMissing Unknown r#""leader" field must be provided"#,
    SessionExpired Unknown "mutex: session is expired",
    NotSent Unavailable "there is no connection available",
    WronglyCompressed Internal "grpc: compressed flag set with identity or empty encoding",
    PrefixCutShort Unknown "EOF",
    MessageCutShort Unknown "unexpected EOF",
    NoSuchPath NotFound "Not Found",
    MethodNotAllowed Unimplemented "Method Not Allowed",
    // Errors that etcd does not have.
    ResponseTooLarge ResourceExhausted "etcdserver: the request was applied, but its response is too large to return; do not retry it, read the keys in smaller parts",
    DiskFull Unavailable "etcdserver: the disk of this member is full, and it misses recent changes; use another member",
    DataReplaced Unavailable "etcdserver: a snapshot replaced the data during the read; try again",
    TooManyChanges InvalidArgument "etcdserver: too many changes in the request; ask for at most 1000 origins at a time",
    SnapshotNotTaken DeadlineExceeded "etcdserver: snapshot timed out: the client stopped reading it; start it again",
    UsersTooLarge ResourceExhausted "etcdserver: users and roles exceed their size limit; remove some roles or permissions first",
    WatcherUnknown Unavailable "etcdserver: watch stream closed: credentials are no longer valid; authenticate again",
    RequestUnfinished DeadlineExceeded "request timed out: the client did not send all of it; try again",
    TooManyHeaders ResourceExhausted "too many header fields",
    AnswerNotJson Internal "cannot convert the response to JSON; use gRPC for this request",
    NotEmpty FailedPrecondition "etcdserver: this cluster has keys, leases or users of its own, and cannot follow another one; use a new cluster with empty data directories",
    NotFollowing FailedPrecondition "etcdserver: this cluster does not follow that source any more; its alarm was cleared, or it has taken over",
    OtherRevision Aborted "etcdserver: this cluster is at another revision than the step expects; read the revision again",
    OtherHistory FailedPrecondition "etcdserver: the changes do not continue the history of this cluster; follow again with a new cluster with empty data directories",
    KeyAbsent NotFound "key not found",
    ValueForPrefix InvalidArgument "PUT writes a single key: remove ?prefix from the URL",
    ConditionsForPrefix InvalidArgument "If-Match and If-None-Match apply to a single key: remove them, or ?prefix from the URL",
    BadEventId InvalidArgument "invalid Last-Event-ID header: expected the id of an earlier event, which is a revision",
    ServerSilent Unavailable "the server does not respond, or it has lost contact with the leader; try another endpoint",
    StreamClosed Unavailable "the server closed the stream; open it again",
}

/// Cancel reason for a watcher that requests an ID already in use on its stream.
pub const DUPLICATE_WATCH: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Formats a refusal as the cancel reason of a watch response: the text of a Go gRPC error, which clients match on.
pub fn reason(error: ApiError) -> String {
    let (code, text) = error.wire();
    format!("rpc error: code = {code:?} desc = {text}")
}

impl ApiError {
    /// Finds the refusal in a cancel reason. The inverse of [`reason`].
    pub fn from_reason(reason: &str) -> Option<ApiError> {
        ApiError::from_text(plain_reason(reason))
    }
}

/// Strips the `rpc error: code = … desc = ` prefix from a cancel reason, if present.
pub fn plain_reason(reason: &str) -> &str {
    reason
        .split_once(" desc = ")
        .map_or(reason, |(_, text)| text)
}

/// An error after which this member cannot continue. The code that receives it prints it and stops the process.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// An I/O operation failed.
    #[error("cannot {action} {}: {}", path.display(), os_text(source))]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// Stored data is corrupt.
    #[error("damaged data in {place}: {reason}")]
    Damaged { place: String, reason: String },
    /// This member has lost what it acknowledged: its data was replaced by an older copy.
    #[error("{0}")]
    Outdated(String),
    /// Another process holds the resource, and may release it soon.
    #[error("{0}")]
    InUse(String),
    /// The flags are invalid, or do not match the files, the machine or the cluster. The operator must change them.
    #[error("{0}")]
    Misconfigured(String),
    /// The data has a format that this version of kv cannot read.
    #[error("{0}")]
    Unsupported(String),
    /// The log, the storage engine or a task has stopped, usually after another fault.
    #[error("{0}")]
    Stopped(String),
}

/// Returns the text of an OS error as Go prints it: lower-case first letter, no error number.
pub fn os_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_lowercase().to_string())
        + letters.as_str()
}

impl Fault {
    /// Returns true if this member must recover its data from the other members.
    pub fn is_damage(&self) -> bool {
        matches!(self, Fault::Damaged { .. } | Fault::Outdated(_))
    }

    /// Returns true if a disk or a disk quota is full.
    pub fn is_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Fault::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Fault {
        Fault::Io {
            action,
            path: path.into(),
            source,
        }
    }

    pub fn damaged(place: impl Into<String>, reason: impl Into<String>) -> Fault {
        Fault::Damaged {
            place: place.into(),
            reason: reason.into(),
        }
    }

    /// Copies the fault for another caller. `Fault` is not `Clone` because `io::Error` is not.
    pub fn duplicate(&self) -> Fault {
        match self {
            Fault::Io {
                action,
                path,
                source,
            } => Fault::io(
                action,
                path,
                std::io::Error::new(source.kind(), source.to_string()),
            ),
            Fault::Damaged { place, reason } => Fault::damaged(place, reason),
            Fault::Outdated(reason) => Fault::Outdated(reason.clone()),
            Fault::InUse(reason) => Fault::InUse(reason.clone()),
            Fault::Misconfigured(reason) => Fault::Misconfigured(reason.clone()),
            Fault::Unsupported(reason) => Fault::Unsupported(reason.clone()),
            Fault::Stopped(reason) => Fault::Stopped(reason.clone()),
        }
    }
}

/// The error of a request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A refusal from etcd's catalogue.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// Another refusal, with the code and text that go on the wire.
    #[error("{}", .0.message())]
    Status(Box<Status>),
    /// A local fault of this member.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl Error {
    /// Builds a refusal with a dynamic text. A refusal with a fixed text belongs in [`Unlisted`].
    pub fn other(code: Code, message: impl Into<String>) -> Error {
        Error::Status(Box::new(Status::new(code, message)))
    }

    /// Builds the error for a command that was applied, but whose reply cannot be loaded.
    pub fn reply_lost(error: Error) -> Error {
        match error {
            Error::Status(status) if status.code() == Code::ResourceExhausted => {
                Unlisted::ResponseTooLarge.into()
            }
            error => {
                let text = "the request was applied, but its response cannot be loaded";
                Error::other(Code::DataLoss, format!("etcdserver: {text}: {error}"))
            }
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

impl From<Unlisted> for Error {
    fn from(refusal: Unlisted) -> Error {
        Error::Status(Box::new(Status::from(refusal)))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::Api(error) => error.into(),
            Error::Status(status) => *status,
            Error::Fault(fault) => Status::new(Code::Internal, fault.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_errors_are_formatted_as_in_go() {
        let error = std::io::Error::from_raw_os_error(98);
        assert_eq!(os_text(&error), "address already in use");
        let fault = Fault::io("create", "/a", std::io::Error::from_raw_os_error(20));
        assert_eq!(fault.to_string(), "cannot create /a: not a directory");
    }

    #[test]
    fn api_errors_round_trip_through_their_text() {
        for error in ApiError::ALL {
            assert_eq!(ApiError::from_status(&Status::from(*error)), Some(*error));
            assert_eq!(plain_reason(&reason(*error)), error.wire().1);
            assert_eq!(plain_reason(error.wire().1), error.wire().1);
        }
    }

    #[test]
    fn unlisted_errors_are_not_in_the_catalogue() {
        for refusal in Unlisted::ALL {
            assert_eq!(ApiError::from_status(&Status::from(*refusal)), None);
        }
    }
}
