//! The catalogue of refusals: the gRPC code and the text of every error that a client can receive.
//!
//! There are three tables. [`ApiError`] has the errors that etcd's clients check for, [`Unlisted`] has all other fixed
//! texts, and [`Detailed`] has the texts that contain values. Clippy rejects other code that builds a status.

#![expect(
    clippy::disallowed_methods,
    reason = "the one place that builds a status"
)]

use tonic::{Code, Status};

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

            /// Returns the text that clients receive.
            pub const fn text(self) -> &'static str {
                self.wire().1
            }

            /// Finds the refusal for a status from a server, by its text.
            pub fn from_status(status: &Status) -> Option<$list> {
                $list::from_text(status.message())
            }

            /// Finds a refusal by its text.
            pub(crate) fn from_text(text: &str) -> Option<$list> {
                let mut all = $list::ALL.iter().copied();
                all.find(|refusal| refusal.text() == text)
            }
        }

        impl std::fmt::Display for $list {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.text())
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

macro_rules! refusals_with_values {
    ($(#[$about:meta])* $list:ident: $($name:ident { $($field:ident: $type:ty),* } $code:ident $text:literal,)*) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $list {
            $($name { $($field: $type),* },)*
        }

        impl $list {
            /// The gRPC code and the format string of each row.
            pub const TEMPLATES: &[(Code, &str)] = &[$((Code::$code, $text),)*];
        }

        impl From<$list> for Status {
            #[cold]
            fn from(refusal: $list) -> Status {
                match refusal {
                    $($list::$name { $($field),* } => Status::new(Code::$code, format!($text)),)*
                }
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
    MemberStuck Unavailable "etcdserver: this member cannot apply the changes of its cluster; use another member",
    DataReplaced Unavailable "etcdserver: a snapshot replaced the data during the read; try again",
    SnapshotNotTaken DeadlineExceeded "etcdserver: snapshot timed out: the client read it too slowly; start it again",
    NeedsV2Root PermissionDenied "etcdserver: this request could expose the v2 keys; send it as a v2 user with the role root, with a client certificate or as JSON with Basic authentication",
    WatcherUnknown Unavailable "etcdserver: watch stream closed: credentials are no longer valid; authenticate again",
    AnswerNotJson Internal "cannot convert the response to JSON; use gRPC for this request",
    NotEmpty FailedPrecondition "etcdserver: this cluster has keys, leases or users of its own, and cannot follow another one; use a new cluster with empty data directories",
    NotFollowing FailedPrecondition "etcdserver: this cluster does not follow that source any more; its alarm was cleared, or it has taken over",
    OtherRevision Aborted "etcdserver: this cluster is at another revision than the step expects; read the revision again",
    OtherHistory FailedPrecondition "etcdserver: the changes do not continue the history of this cluster; follow again with a new cluster with empty data directories",
    ServerSilent Unavailable "the server does not respond, or it has lost contact with the leader; try another endpoint",
    ResponseDropped ResourceExhausted "the proxy has no memory for this response; read fewer keys at a time, or raise the --memory-limit of the proxy",
    StreamClosed Unavailable "the server closed the stream; open it again",
}

refusals_with_values! {
    /// Refusals whose text contains values. A row lists its fields, and the text refers to them by name.
    Detailed:
    // Texts of gRPC for Go, about the headers of a call.
    WrongContentType { kind: String } InvalidArgument "invalid gRPC request content-type {kind:?}",
    WrongHttpMethod { method: String } Internal "Received a HEADERS frame with :method {method:?} which should be POST",
    MalformedTimeout { reason: String } Internal "malformed grpc-timeout: {reason}",
    MalformedPath { path: String } Unimplemented "malformed method name: {path:?}",
    NoSuchService { service: String } Unimplemented "unknown service {service}",
    NoSuchMethod { service: String, method: String } Unimplemented "unknown method {method} for service {service}",
    NotImplemented { method: &'static str } Unimplemented "method {method} not implemented",
    UnknownEncoding { name: String } Unimplemented "grpc: Decompressor is not installed for grpc-encoding {name:?}",
    // Texts of gRPC for Go, about a message or a connection.
    ReceivedTooLarge { length: usize, limit: usize } ResourceExhausted "grpc: received message larger than max ({length} vs. {limit})",
    DecompressedTooLarge { limit: usize } ResourceExhausted "grpc: received message after decompression larger than max {limit}",
    TooLargeToSend { length: usize, limit: usize } ResourceExhausted "trying to send message larger than max ({length} vs. {limit})",
    TooLargeToReturn { length: usize, limit: usize } ResourceExhausted "grpc: trying to send message larger than max ({length} vs. {limit})",
    UnknownPayloadFormat { format: u8 } Internal "grpc: received unexpected payload format {format}",
    BadCompression { reason: &'static str } Internal "grpc: failed to decompress the message: {reason}",
    MalformedRequest { reason: &'static str } Internal "grpc: error unmarshalling request: {reason}",
    MalformedResponse { reason: String } Internal "grpc: failed to unmarshal the received message: {reason}",
    ConnectionLost { reason: String } Unavailable "error reading from server: {reason}",
    NoConnectionInTime { problem: String } DeadlineExceeded "latest balancer error: {problem}",
    // Errors of the gRPC services.
    AlarmActionOutOfRange { action: i32 } InvalidArgument "etcdserver: unknown alarm action {action}",
    DeletionTooLarge { needed: usize, free: usize } ResourceExhausted "etcdserver: not enough memory to delete this many keys at once: it needs {needed} bytes, but {free} are free; delete them in smaller ranges, or raise --memory-limit",
    ResponseLost { reason: String } DataLoss "etcdserver: the request was applied, but its response cannot be loaded: {reason}",
    // Errors of the JSON gateway.
    InvalidTimeout { value: String } InvalidArgument "invalid grpc-timeout: {value}",
    // Errors of the proxy and of the load generator.
    ClusterUnreachable { problem: String } Unavailable "no server of the cluster can be reached: {problem}",
    MethodWithoutKeys { method: &'static str } Internal "internal error: {method} does not contain keys",
    WatchEnded { reason: String } Cancelled "the watch was canceled: {reason}",
    // Errors of a library or of another service. Each gets a gRPC code here, and keeps its original text.
    InvalidJson { reason: String } InvalidArgument "{reason}",
    WatchNotRecreated { reason: String } Unavailable "{reason}",
    ForwardedBodyFailed { reason: String } Unavailable "{reason}",
    NotEnoughMemory { needed: usize, free: usize } ResourceExhausted "etcdserver: the response needs {needed} bytes of memory, but {free} are free; read the keys in pages, or raise --memory-limit",
    KeptValuesTooLarge { needed: usize, free: usize } ResourceExhausted "etcdserver: the values that the transaction keeps need {needed} bytes of memory, but {free} are free; use smaller transactions, or raise --memory-limit",
    TooManyComparedKeys { keys: u64, limit: u64 } InvalidArgument "etcdserver: the transaction compares {keys} keys, but the limit is {limit}; compare fewer or smaller ranges",
    HashFailed { reason: String } Unknown "{reason}",
    LockCallFailed { reason: String } Unknown "{reason}",
    Bug { reason: String } Internal "{reason}",
    MemberFailed { reason: String } Internal "{reason}",
}

/// Cancel reason for a watcher that requests an ID already in use on its stream.
pub const DUPLICATE_WATCH: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Cancel reason for a watcher whose range ends before it begins.
pub const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

/// Rebuilds a status that the client has received, so that a proxy can pass it on. Only `client::Error` calls this.
pub fn received_status(code: Code, text: &str) -> Status {
    Status::new(code, text)
}

/// The refusal that a status stands for. A status has only a code and a text, and many refusals share a code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusKind {
    Api(ApiError),
    Unlisted(Unlisted),
    /// gRPC has rejected a request or a response for its size.
    SizeLimit,
    Other,
}

impl StatusKind {
    /// Ignores the code, because locks, elections and etcd 3.4 send known errors with the code Unknown.
    pub fn of(status: &Status) -> StatusKind {
        match (ApiError::from_status(status), Unlisted::from_status(status)) {
            (Some(refusal), _) => StatusKind::Api(refusal),
            (_, Some(refusal)) => StatusKind::Unlisted(refusal),
            _ if is_size_limit(status.message()) => StatusKind::SizeLimit,
            _ => StatusKind::Other,
        }
    }
}

/// Returns true if gRPC has rejected a message for its size. The code cannot show this: a full database has the same one.
fn is_size_limit(text: &str) -> bool {
    text.contains("larger than max")
}

/// Strips the prefix `etcdserver: ` from the text of a refusal, if present.
pub fn without_prefix(text: &str) -> &str {
    text.trim_start_matches("etcdserver: ")
}

/// Formats a refusal as the cancel reason of a watch response: the text of a Go gRPC error, which clients match on.
pub fn reason(error: ApiError) -> String {
    let (code, text) = error.wire();
    let code = super::CODE_NAMES[code as usize];
    format!("rpc error: code = {code} desc = {text}")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_errors_round_trip_through_their_text() {
        for error in ApiError::ALL {
            assert_eq!(ApiError::from_status(&Status::from(*error)), Some(*error));
            assert_eq!(plain_reason(&reason(*error)), error.text());
            assert_eq!(plain_reason(error.text()), error.text());
        }
    }

    #[test]
    fn unlisted_errors_are_not_in_the_catalogue() {
        for refusal in Unlisted::ALL {
            assert_eq!(ApiError::from_status(&Status::from(*refusal)), None);
        }
    }

    #[test]
    fn size_limits_are_recognised_in_both_directions() {
        let length = 5;
        let limit = 4;
        let cases = [
            (Detailed::ReceivedTooLarge { length, limit }, true),
            (Detailed::DecompressedTooLarge { limit }, true),
            (Detailed::TooLargeToSend { length, limit }, true),
            (Detailed::TooLargeToReturn { length, limit }, true),
            (Detailed::UnknownPayloadFormat { format: 2 }, false),
        ];
        for (refusal, expected) in cases {
            let status = Status::from(refusal);
            assert_eq!(is_size_limit(status.message()), expected, "{status}");
        }
    }
}
