//! Flag names from earlier etcd releases, so that existing configurations still work.
//!
//! Each name is mapped to its current equivalent, with a warning.

use super::Kind;

/// What replaces a flag of an earlier etcd release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Now {
    /// The flag was renamed, and has the same type.
    Flag(&'static str),
    /// The flag was replaced by this feature gate.
    Gate(&'static str),
    /// The flag was renamed to the name in the first field. Setting it also enables the boolean flag in the second
    /// field.
    With(&'static str, &'static str),
    /// Setting the old boolean flag to true sets the flag in the first field to the value in the second field.
    Means(&'static str, &'static str),
    /// The flag no longer has an effect. The text suggests an alternative.
    Nothing(&'static str),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Former {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) now: Now,
}

impl Former {
    /// Returns the current flag that this former flag sets.
    pub(crate) fn flag(&self) -> Option<&'static str> {
        match self.now {
            Now::Flag(flag) | Now::With(flag, _) | Now::Means(flag, _) => Some(flag),
            // A flag of an earlier release that now sets a feature gate never conflicts with `--feature-gates`, because
            // the gates are merged.
            Now::Gate(_) | Now::Nothing(_) => None,
        }
    }

    /// Returns the warning for the operator.
    pub(crate) fn advice(&self) -> String {
        let now = match self.now {
            Now::Flag(flag) => format!("--{flag}"),
            Now::Gate(gate) => format!("--feature-gates={gate}=true"),
            Now::With(flag, switch) => format!("--{flag} and --{switch}"),
            Now::Means(flag, value) => format!("--{flag}={value}"),
            Now::Nothing(other) => {
                return format!("--{} no longer has an effect; use {other}", self.name);
            }
        };
        format!(
            "--{} was renamed and still works; use {now} instead",
            self.name
        )
    }
}

const fn flag(name: &'static str, kind: Kind, now: &'static str) -> Former {
    Former {
        name,
        kind,
        now: Now::Flag(now),
    }
}

const fn other(name: &'static str, kind: Kind, now: Now) -> Former {
    Former { name, kind, now }
}

const fn gate(name: &'static str, now: &'static str) -> Former {
    Former {
        name,
        kind: Kind::Bool,
        now: Now::Gate(now),
    }
}

use Kind::*;

#[rustfmt::skip]
pub(crate) const FORMER: &[Former] = &[
    flag("experimental-backend-bbolt-freelist-type", Text, "backend-bbolt-freelist-type"),
    flag("experimental-bootstrap-defrag-threshold-megabytes", Uint, "bootstrap-defrag-threshold-megabytes"),
    flag("experimental-compact-hash-check-time", Duration, "compact-hash-check-time"),
    flag("experimental-compaction-batch-limit", Int, "compaction-batch-limit"),
    flag("experimental-compaction-sleep-interval", Duration, "compaction-sleep-interval"),
    flag("experimental-corrupt-check-time", Duration, "corrupt-check-time"),
    flag("experimental-distributed-tracing-address", Text, "distributed-tracing-address"),
    flag("experimental-distributed-tracing-instance-id", Text, "distributed-tracing-instance-id"),
    flag("experimental-distributed-tracing-sampling-rate", Int, "distributed-tracing-sampling-rate"),
    flag("experimental-distributed-tracing-service-name", Text, "distributed-tracing-service-name"),
    flag("experimental-downgrade-check-time", Duration, "downgrade-check-time"),
    flag("experimental-enable-distributed-tracing", Bool, "enable-distributed-tracing"),
    flag("experimental-max-learners", Int, "max-learners"),
    flag("experimental-memory-mlock", Bool, "memory-mlock"),
    flag("experimental-peer-skip-client-san-verification", Bool, "peer-skip-client-san-verification"),
    // Configuration files of etcd 3.5 and 3.6 spell `catchup` as `catch-up`.
    flag("experimental-snapshot-catch-up-entries", Uint, "snapshot-catchup-entries"),
    flag("experimental-snapshot-catchup-entries", Uint, "snapshot-catchup-entries"),
    flag("experimental-warning-apply-duration", Duration, "warning-apply-duration"),
    flag("experimental-warning-unary-request-duration", Duration, "warning-unary-request-duration"),
    flag("experimental-watch-progress-notify-interval", Duration, "watch-progress-notify-interval"),
    flag("log-output", Unique, "log-outputs"),
    flag("max-snapshot", Uint, "max-snapshots"),
    flag("proxy-writer-timeout", Uint, "proxy-write-timeout"),
    other("ca-file", Text, Now::With("trusted-ca-file", "client-cert-auth")),
    other("debug", Bool, Now::Means("log-level", "debug")),
    other("experimental-enable-v2v3", Text, Now::Nothing("the v3 API to read and write v3 keys")),
    other("log-package-levels", Text, Now::Nothing("--log-level")),
    other("peer-ca-file", Text, Now::With("peer-trusted-ca-file", "peer-client-cert-auth")),
    gate("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    gate("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    gate("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    gate("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    gate("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    gate("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
];

#[cfg(test)]
mod tests {
    use super::super::{GATES, find, parse_value};
    use super::*;

    #[test]
    fn renamed_flags_keep_their_type() {
        for former in FORMER {
            assert!(find(former.name).is_none(), "{}", former.name);
            match former.now {
                Now::Flag(now) => {
                    let now = find(now).expect("a flag of the table");
                    assert_eq!(former.kind, now.kind, "{}", former.name);
                }
                Now::With(now, switch) => {
                    let kinds = [now, switch].map(|name| find(name).map(|flag| flag.kind));
                    assert_eq!(kinds, [Some(former.kind), Some(Bool)], "{}", former.name);
                }
                Now::Means(now, value) => {
                    let now = find(now).expect("a flag of the table");
                    assert!(parse_value(now.kind, value).is_ok() && former.kind == Bool);
                }
                Now::Nothing(_) => {}
                Now::Gate(now) => {
                    let mut gates = GATES.iter();
                    assert!(gates.any(|(gate, ..)| *gate == now), "{}", former.name);
                }
            }
        }
    }
}
