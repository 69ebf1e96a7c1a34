//! The table of all API methods: path, streaming type, retry policy and required permission.
//!
//! Code that handles methods uses an exhaustive `match` on [`Method`], so a forgotten method is a compile error.
//! To add a method, add a row here and follow the steps in `docs/internals/extending.md`.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Which directions of a call are streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Unary,
    ServerStream,
    Bidirectional,
}

/// Whether a call can be retried if its outcome is unknown, and which member should handle it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// The call is safe to retry. Any member can handle it, so the nearest member is best.
    Read,
    /// The call is a write that is harmless to retry. The leader handles it.
    Change,
    /// The call is not safe to retry, because the write might be applied twice. The leader handles it.
    Once,
}

/// The permission that a call requires while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The call needs no permission and no login.
    Anyone,
    /// Any authenticated user may make the call.
    User,
    /// The call requires the root role, which is checked again when the log entry is applied.
    Root,
    /// The call requires the root role, and is not checked again when applied. So the check needs up-to-date auth data.
    RootUpToDate,
    /// The permission depends on the keys, lease or user in the request. It is checked when the data is read, or when
    /// the log entry is applied.
    PerRequest,
}

/// The properties of a method.
struct Row {
    service: &'static str,
    name: &'static str,
    path: &'static str,
    shape: Shape,
    repeats: RetryPolicy,
    access: Access,
    /// True if a learner serves the method. For Range, this applies only to serializable requests.
    learner: bool,
    /// The `type` label for the method's duration metric. `None` if durations are not recorded.
    timed_as: Option<&'static str>,
}

const LEARNER: bool = true;
const VOTER: bool = false;

macro_rules! methods {
    ($($service:literal { $($method:ident $name:literal $shape:ident $repeats:ident $access:ident $learner:ident $timed:expr,)* })*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Method {
            $($($method,)*)*
        }

        impl Method {
            pub const ALL: &[Method] = &[$($(Method::$method,)*)*];

            const fn row(self) -> &'static Row {
                match self {
                    $($(Method::$method => &Row {
                        service: $service,
                        name: $name,
                        path: concat!("/", $service, "/", $name),
                        shape: Shape::$shape,
                        repeats: RetryPolicy::$repeats,
                        access: Access::$access,
                        learner: $learner,
                        timed_as: $timed,
                    },)*)*
                }
            }
        }
    };
}

#[rustfmt::skip]
methods! {
    "etcdserverpb.KV" {
        Range "Range" Unary Read PerRequest LEARNER Some("Range"),
        RangeStream "RangeStream" ServerStream Read PerRequest VOTER Some("RangeStream"),
        Put "Put" Unary Once PerRequest VOTER Some("Put"),
        DeleteRange "DeleteRange" Unary Once PerRequest VOTER Some("DeleteRange"),
        Txn "Txn" Unary Once PerRequest VOTER Some("Txn"),
        Compact "Compact" Unary Once Root VOTER Some("Compaction"),
    }
    "etcdserverpb.Watch" {
        Watch "Watch" Bidirectional Read PerRequest VOTER None,
    }
    "etcdserverpb.Lease" {
        LeaseGrant "LeaseGrant" Unary Change User VOTER Some("LeaseGrant"),
        LeaseRevoke "LeaseRevoke" Unary Change PerRequest VOTER Some("LeaseRevoke"),
        LeaseKeepAlive "LeaseKeepAlive" Bidirectional Change PerRequest VOTER None,
        LeaseTimeToLive "LeaseTimeToLive" Unary Read PerRequest VOTER Some("LeaseTimeToLive"),
        LeaseLeases "LeaseLeases" Unary Read PerRequest VOTER Some("LeaseLeases"),
    }
    "etcdserverpb.Cluster" {
        MemberAdd "MemberAdd" Unary Once Root VOTER None,
        MemberRemove "MemberRemove" Unary Once Root VOTER None,
        MemberUpdate "MemberUpdate" Unary Once Root VOTER None,
        MemberList "MemberList" Unary Read User VOTER None,
        MemberPromote "MemberPromote" Unary Once Root VOTER None,
    }
    "etcdserverpb.Maintenance" {
        Alarm "Alarm" Unary Change PerRequest VOTER Some("Alarm"),
        Status "Status" Unary Read User LEARNER None,
        Defragment "Defragment" Unary Once RootUpToDate VOTER None,
        Hash "Hash" Unary Read RootUpToDate VOTER None,
        HashKv "HashKV" Unary Read RootUpToDate VOTER None,
        Snapshot "Snapshot" ServerStream Read RootUpToDate LEARNER None,
        MoveLeader "MoveLeader" Unary Change RootUpToDate VOTER None,
        Downgrade "Downgrade" Unary Once RootUpToDate VOTER None,
    }
    "etcdserverpb.Auth" {
        AuthEnable "AuthEnable" Unary Once Root VOTER None,
        AuthDisable "AuthDisable" Unary Once Root VOTER None,
        AuthStatus "AuthStatus" Unary Read Anyone VOTER None,
        Authenticate "Authenticate" Unary Read Anyone VOTER None,
        UserAdd "UserAdd" Unary Once Root VOTER None,
        UserGet "UserGet" Unary Read PerRequest VOTER None,
        UserList "UserList" Unary Read Root VOTER None,
        UserDelete "UserDelete" Unary Once Root VOTER None,
        UserChangePassword "UserChangePassword" Unary Once Root VOTER None,
        UserGrantRole "UserGrantRole" Unary Once Root VOTER None,
        UserRevokeRole "UserRevokeRole" Unary Once Root VOTER None,
        RoleAdd "RoleAdd" Unary Once Root VOTER None,
        RoleGet "RoleGet" Unary Read PerRequest VOTER None,
        RoleList "RoleList" Unary Read Root VOTER None,
        RoleDelete "RoleDelete" Unary Once Root VOTER None,
        RoleGrantPermission "RoleGrantPermission" Unary Once Root VOTER None,
        RoleRevokePermission "RoleRevokePermission" Unary Once Root VOTER None,
    }
    "kvpb.Adopt" {
        Follow "Follow" Unary Once Root VOTER None,
    }
    "kvpb.History" {
        Origins "Origins" Unary Read User VOTER None,
        RevisionAt "RevisionAt" Unary Read User VOTER None,
    }
    "v3lockpb.Lock" {
        Lock "Lock" Unary Once PerRequest VOTER None,
        Unlock "Unlock" Unary Once PerRequest VOTER None,
    }
    "v3electionpb.Election" {
        Campaign "Campaign" Unary Once PerRequest VOTER None,
        Proclaim "Proclaim" Unary Once PerRequest VOTER None,
        Leader "Leader" Unary Read PerRequest VOTER None,
        Observe "Observe" ServerStream Read PerRequest VOTER None,
        Resign "Resign" Unary Once PerRequest VOTER None,
    }
    "grpc.health.v1.Health" {
        HealthCheck "Check" Unary Read Anyone VOTER None,
        HealthList "List" Unary Read Anyone VOTER None,
        HealthWatch "Watch" ServerStream Read Anyone VOTER None,
    }
}

/// A pattern for the unary methods without keys that a proxy's namespace would change. With it, a `match` on methods needs
/// no wildcard. `Method` must be in scope.
#[rustfmt::skip]
#[macro_export]
macro_rules! keyless_methods {
    () => {
        Method::Compact | Method::LeaseGrant | Method::LeaseRevoke | Method::LeaseLeases | Method::MemberAdd
            | Method::MemberRemove | Method::MemberUpdate | Method::MemberList | Method::MemberPromote | Method::Alarm
            | Method::Status | Method::Defragment | Method::Hash | Method::HashKv | Method::MoveLeader
            | Method::Downgrade | Method::AuthEnable | Method::AuthDisable | Method::AuthStatus | Method::Authenticate
            | Method::UserAdd | Method::UserGet | Method::UserList | Method::UserDelete | Method::UserChangePassword
            | Method::UserGrantRole | Method::UserRevokeRole | Method::RoleAdd | Method::RoleGet | Method::RoleList
            | Method::RoleDelete | Method::RoleGrantPermission | Method::RoleRevokePermission | Method::Follow
            | Method::RevisionAt | Method::Lock | Method::Unlock | Method::Campaign | Method::Proclaim
            | Method::Leader | Method::Resign | Method::HealthCheck | Method::HealthList
    };
}

/// A pattern for the other unary methods.
#[macro_export]
macro_rules! keyed_methods {
    () => {
        Method::Range
            | Method::Put
            | Method::DeleteRange
            | Method::Txn
            | Method::LeaseTimeToLive
            | Method::Origins
    };
}

/// A pattern for the methods whose response is a stream.
#[macro_export]
macro_rules! stream_methods {
    () => {
        Method::RangeStream
            | Method::Watch
            | Method::LeaseKeepAlive
            | Method::Snapshot
            | Method::Observe
            | Method::HealthWatch
    };
}

static BY_PATH: LazyLock<HashMap<&'static str, Method>> = LazyLock::new(|| {
    let methods = Method::ALL.iter();
    methods.map(|method| (method.path(), *method)).collect()
});

impl Method {
    /// Finds a method by its path, as in `/etcdserverpb.KV/Put`.
    pub fn find(path: &str) -> Option<Method> {
        BY_PATH.get(path).copied()
    }

    pub const fn path(self) -> &'static str {
        self.row().path
    }

    pub fn service(self) -> &'static str {
        self.row().service
    }

    pub fn name(self) -> &'static str {
        self.row().name
    }

    pub fn shape(self) -> Shape {
        self.row().shape
    }

    pub const fn repeats(self) -> RetryPolicy {
        self.row().repeats
    }

    /// Returns true if the method can change keys, and can return keys in its response.
    pub fn writes_keys(self) -> bool {
        matches!(self, Method::Put | Method::DeleteRange | Method::Txn)
    }

    pub fn access(self) -> Access {
        self.row().access
    }

    /// Returns true if a learner serves this method. For Range, this applies only to serializable requests.
    pub fn is_for_learners(self) -> bool {
        self.row().learner
    }

    /// Returns the `type` label for the method's duration metric, or `None` if durations are not recorded.
    pub fn timed_as(self) -> Option<&'static str> {
        self.row().timed_as
    }
}

/// Returns true if a service with this name exists.
pub fn is_service(name: &str) -> bool {
    let mut services = Method::ALL.iter().map(|method| method.service());
    services.any(|service| service == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table must match the methods and streaming types in `proto/`.
    #[test]
    fn the_table_has_the_methods_of_the_declared_services() {
        use crate::DESCRIPTORS;
        let pool =
            prost_reflect::DescriptorPool::decode(DESCRIPTORS).expect("written by the build");
        let mut declared = 0;
        for service in pool.services() {
            let full = service.full_name();
            if !is_service(full) {
                continue;
            }
            for method in service.methods() {
                declared += 1;
                let found = Method::find(&format!("/{full}/{}", method.name()));
                let shape = match (method.is_client_streaming(), method.is_server_streaming()) {
                    (false, false) => Shape::Unary,
                    (false, true) => Shape::ServerStream,
                    _ => Shape::Bidirectional,
                };
                let found = found.map(Method::shape);
                assert_eq!(found, Some(shape), "{full}/{}", method.name());
            }
        }
        assert_eq!(declared, Method::ALL.len());
    }
}
