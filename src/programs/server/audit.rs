//! The log of administrative changes, snapshots and denied requests: one line each, with the user and the address.
//!
//! A line has only the fields of a request that [`target`] names, so it never has a password or a token. gRPC and the
//! JSON gateway pass [`begin`] and [`end`]. The other HTTP requests make their own [`Entry`].

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kv_api::error::{ApiError, Error, StatusKind, Unlisted};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::FollowRequest;
use kv_api::kvpb::follow_request::Step;
use kv_net::Remote;
use kv_net::rpc::Method;
use kv_runtime::telemetry::{Spliced, fields};
use parking_lot::Mutex;
use prost::Message;
use tonic::Status;
use tracing::{info, warn};

use crate::call::{Call, Credentials};
use crate::member::Member;

/// Any client can cause denials, so their lines are limited.
const DENIALS_PER_MINUTE: u64 = 60;

/// A longer text is cut off, because a name can be as long as a request.
const TEXT_BYTES: usize = 512;

/// The start of the current minute, the denials that were logged in it, and those left out since the last line.
type DenialCount = Mutex<(Option<Instant>, u64, u64)>;

/// Failed logins have their own budget, so that a client without a permission cannot hide guesses of passwords.
static FAILED_LOGINS: DenialCount = Mutex::new((None, 0, 0));
static OTHER_DENIALS: DenialCount = Mutex::new((None, 0, 0));

/// The line for one request. It is written when it is dropped, because a cancelled change may still be applied.
pub(crate) struct Entry {
    fields: Spliced,
    /// `None` if the request is not logged as a change.
    result: Option<String>,
}

impl Entry {
    pub(crate) fn new(remote: &Remote, user: &str, action: &str, target: &str) -> Entry {
        let certificate = remote.common_name.as_deref().unwrap_or_default();
        let names = ["action", "target", "user", "certificate", "address"];
        let texts = [action, target, user, certificate, &remote.address];
        let texts = texts.map(|text| text[..text.floor_char_boundary(TEXT_BYTES)].into());
        Entry {
            fields: fields(names.into_iter().zip(texts).collect()),
            result: Some("unknown".into()),
        }
    }

    pub(crate) fn finish(mut self, result: &str) {
        self.result = Some(result.into());
    }

    pub(crate) fn deny(self, result: &str) {
        self.log_denial(&OTHER_DENIALS, result);
    }

    pub(crate) fn deny_login(self, result: &str) {
        self.log_denial(&FAILED_LOGINS, result);
    }

    fn log_denial(mut self, budget: &DenialCount, result: &str) {
        self.result = None;
        if let Some(suppressed) = admit_denial(budget) {
            warn!("" = ?self.fields, result, suppressed, "denied a request");
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(result) = &self.result {
            info!("" = ?self.fields, result, "administrative request");
        }
    }
}

/// Counts a denial. If it may be logged, returns the number of denials that were left out before it.
fn admit_denial(budget: &DenialCount) -> Option<u64> {
    let (start, logged, suppressed) = &mut *budget.lock();
    if start.is_none_or(|start| start.elapsed() >= Duration::from_secs(60)) {
        *start = Some(Instant::now());
        *logged = 0;
    }

    if *logged == DENIALS_PER_MINUTE {
        *suppressed += 1;
        return None;
    }

    *logged += 1;
    Some(std::mem::take(suppressed))
}

/// Returns the entry for an authorised call, if that is administrative or a login. It is boxed, so that the future of a
/// put stays small.
pub(crate) fn begin(call: &Call, method: Method, message: &[u8]) -> Option<Box<Entry>> {
    let target = target(method, message)?;
    if method == Method::Authenticate {
        // A login is logged only if it is denied.
        let mut entry = Entry::new(&call.remote, &target, method.name(), "");
        entry.result = None;
        return Some(Box::new(entry));
    }

    let entry = Entry::new(&call.remote, call.who.name(), method.name(), &target);
    Some(Box::new(entry))
}

/// Logs the result of a call that has an `entry`, or that was denied.
pub(crate) fn end(entry: Option<Box<Entry>>, call: &Call, method: Method, error: Option<&Status>) {
    match (entry, error) {
        (Some(entry), Some(error)) if is_denial(StatusKind::of(error)) => match method {
            Method::Authenticate => entry.deny_login(error.message()),
            _ => entry.deny(error.message()),
        },
        (Some(entry), _) if entry.result.is_some() => {
            entry.finish(error.map_or("ok", Status::message))
        }
        (None, Some(error)) => log_denial(call, method, StatusKind::of(error), error.message()),
        _ => {}
    }
}

/// Logs a call that has failed with `error`, if that is a denial.
pub(crate) fn refusal(call: &Call, method: Method, error: &Error) {
    let kind = match error {
        Error::Api(error) => StatusKind::Api(*error),
        Error::Status(status) => StatusKind::of(status),
        Error::Fault(_) => return,
    };
    log_denial(call, method, kind, &error.to_string());
}

fn log_denial(call: &Call, method: Method, kind: StatusKind, error: &str) {
    if !is_denial(kind) || call.is_probe {
        return;
    }

    // A call has no user yet if it was denied at once, or is a stream. An invalid token is not verified a second time.
    let user = match call.who.name() {
        "" if kind != StatusKind::Api(ApiError::InvalidAuthToken) => {
            user(&call.member, &call.credentials)
        }
        name => name.into(),
    };
    Entry::new(&call.remote, &user, method.name(), "").deny(error);
}

/// Returns true if a call may be marked as a probe, whose denial is not logged.
///
/// An idle proxy asks each member for its status twice a second, without a user. Such lines would hide real denials.
/// But any client can set the mark, so it counts only for calls that change nothing, and return no key or value.
pub(crate) fn may_be_probe(method: Method, message: &[u8]) -> bool {
    use Method::*;
    match method {
        Status | MemberList | HashKv | AuthStatus | UserList => true,
        Alarm => AlarmRequest::decode(message).is_ok_and(|alarm| alarm == AlarmRequest::default()),
        Range => RangeRequest::decode(message).is_ok_and(|range| range.count_only),
        _ => false,
    }
}

/// Returns the name of the user with these credentials, if that is known without waiting.
pub(crate) fn user(member: &Member, credentials: &Credentials) -> String {
    let who = member
        .identify(credentials)
        .now_or_never()
        .and_then(Result::ok);
    who.map(|who| who.name().into()).unwrap_or_default()
}

fn is_denial(kind: StatusKind) -> bool {
    use ApiError::{AuthFailed, InvalidAuthToken, PermissionDenied, UserEmpty};
    let denials = [AuthFailed, InvalidAuthToken, PermissionDenied, UserEmpty];
    denials.map(StatusKind::Api).contains(&kind)
        || kind == StatusKind::Unlisted(Unlisted::NeedsV2Root)
}

/// Describes what a call changes, or names the user of a login. Returns `None` for all other calls.
#[rustfmt::skip]
fn target(method: Method, message: &[u8]) -> Option<String> {
    fn of<M: Message + Default>(message: &[u8], describe: fn(M) -> String) -> Option<String> {
        M::decode(message).ok().map(describe)
    }

    let range = |key: &[u8], end: &[u8]| format!("key={} range-end={}", key.escape_ascii(), end.escape_ascii());
    match method {
        Method::AuthEnable | Method::AuthDisable | Method::Snapshot => Some(String::new()),
        Method::Compact => of(message, |compaction: CompactionRequest| format!("revision={}", compaction.revision)),
        Method::Authenticate => of(message, |login: AuthenticateRequest| login.name),
        Method::UserAdd => of(message, |user: AuthUserAddRequest| user.name),
        Method::UserDelete => of(message, |user: AuthUserDeleteRequest| user.name),
        Method::UserChangePassword => of(message, |user: AuthUserChangePasswordRequest| user.name),
        Method::UserGrantRole => of(message, |grant: AuthUserGrantRoleRequest| format!("{} role={}", grant.user, grant.role)),
        Method::UserRevokeRole => of(message, |grant: AuthUserRevokeRoleRequest| format!("{} role={}", grant.name, grant.role)),
        Method::RoleAdd => of(message, |role: AuthRoleAddRequest| role.name),
        Method::RoleDelete => of(message, |role: AuthRoleDeleteRequest| role.role),
        Method::RoleGrantPermission => {
            let grant = AuthRoleGrantPermissionRequest::decode(message).ok()?;
            let perm = grant.perm.unwrap_or_default();
            Some(format!("{} {} {}", grant.name, perm.perm_type().as_str_name(), range(&perm.key, &perm.range_end)))
        }
        Method::RoleRevokePermission => {
            let grant = AuthRoleRevokePermissionRequest::decode(message).ok()?;
            Some(format!("{} {}", grant.role, range(&grant.key, &grant.range_end)))
        }
        Method::MemberAdd => of(message, |member: MemberAddRequest| member.peer_urls.join(",")),
        Method::MemberUpdate => of(message, |member: MemberUpdateRequest| format!("{:x} {}", member.id, member.peer_urls.join(","))),
        Method::MemberRemove => of(message, |member: MemberRemoveRequest| format!("{:x}", member.id)),
        Method::MemberPromote => of(message, |member: MemberPromoteRequest| format!("{:x}", member.id)),
        Method::Alarm => {
            let alarm = AlarmRequest::decode(message).ok().filter(|alarm| alarm.action() != AlarmAction::Get)?;
            Some(format!("{} {} member={:x}", alarm.action().as_str_name(), alarm.alarm().as_str_name(), alarm.member_id))
        }
        Method::Follow => {
            let request = FollowRequest::decode(message).ok()?;
            let step = match request.step? {
                Step::Begin(_) => "begin",
                Step::Users(_) => "users",
                Step::Open(_) => "open",
                // These copy keys and leases, many times a second.
                Step::Changes(_) | Step::Leases(_) => return None,
            };
            Some(format!("{step} source={:x}", request.source))
        }

        // The work of applications.
        Method::Range | Method::RangeStream | Method::Put | Method::DeleteRange | Method::Txn | Method::Watch
        | Method::LeaseGrant | Method::LeaseRevoke | Method::LeaseKeepAlive | Method::LeaseTimeToLive | Method::LeaseLeases
        | Method::Lock | Method::Unlock | Method::Campaign | Method::Proclaim | Method::Leader | Method::Observe
        | Method::Resign | Method::Origins | Method::RevisionAt => None,
        // These change nothing.
        Method::MemberList | Method::Status | Method::Hash | Method::HashKv | Method::AuthStatus | Method::UserGet
        | Method::UserList | Method::RoleGet | Method::RoleList | Method::HealthCheck | Method::HealthList
        | Method::HealthWatch => None,
        // These change no data, user or member.
        Method::Defragment | Method::MoveLeader | Method::Downgrade => None,
    }
}
