//! Flag names from earlier etcd releases, so that existing configurations still work.
//!
//! Each name is mapped to its current equivalent, with a warning.

use super::{Flag, Kind, find};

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
    pub(crate) fn flag(&self) -> Option<&'static Flag> {
        match self.now {
            Now::Flag(flag) | Now::With(flag, _) | Now::Means(flag, _) => find(flag),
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

const fn row(name: &'static str, kind: Kind, now: Now) -> Former {
    Former { name, kind, now }
}

use Kind::*;

#[rustfmt::skip]
pub(crate) const FORMER: &[Former] = &[
    row("experimental-backend-bbolt-freelist-type", Text, Now::Flag("backend-bbolt-freelist-type")),
    row("experimental-bootstrap-defrag-threshold-megabytes", Uint, Now::Flag("bootstrap-defrag-threshold-megabytes")),
    row("experimental-compact-hash-check-time", Duration, Now::Flag("compact-hash-check-time")),
    row("experimental-compaction-batch-limit", Int, Now::Flag("compaction-batch-limit")),
    row("experimental-compaction-sleep-interval", Duration, Now::Flag("compaction-sleep-interval")),
    row("experimental-corrupt-check-time", Duration, Now::Flag("corrupt-check-time")),
    row("experimental-distributed-tracing-address", Text, Now::Flag("distributed-tracing-address")),
    row("experimental-distributed-tracing-instance-id", Text, Now::Flag("distributed-tracing-instance-id")),
    row("experimental-distributed-tracing-sampling-rate", Int, Now::Flag("distributed-tracing-sampling-rate")),
    row("experimental-distributed-tracing-service-name", Text, Now::Flag("distributed-tracing-service-name")),
    row("experimental-downgrade-check-time", Duration, Now::Flag("downgrade-check-time")),
    row("experimental-enable-distributed-tracing", Bool, Now::Flag("enable-distributed-tracing")),
    row("experimental-max-learners", Int, Now::Flag("max-learners")),
    row("experimental-memory-mlock", Bool, Now::Flag("memory-mlock")),
    row("experimental-peer-skip-client-san-verification", Bool, Now::Flag("peer-skip-client-san-verification")),
    // Configuration files of etcd 3.5 and 3.6 spell `catchup` as `catch-up`.
    row("experimental-snapshot-catch-up-entries", Uint, Now::Flag("snapshot-catchup-entries")),
    row("experimental-snapshot-catchup-entries", Uint, Now::Flag("snapshot-catchup-entries")),
    row("experimental-warning-apply-duration", Duration, Now::Flag("warning-apply-duration")),
    row("experimental-warning-unary-request-duration", Duration, Now::Flag("warning-unary-request-duration")),
    row("experimental-watch-progress-notify-interval", Duration, Now::Flag("watch-progress-notify-interval")),
    row("log-output", Unique, Now::Flag("log-outputs")),
    row("max-snapshot", Uint, Now::Flag("max-snapshots")),
    row("proxy-writer-timeout", Uint, Now::Flag("proxy-write-timeout")),
    row("ca-file", Text, Now::With("trusted-ca-file", "client-cert-auth")),
    row("debug", Bool, Now::Means("log-level", "debug")),
    row("experimental-enable-v2v3", Text, Now::Nothing("the v3 API to read and write v3 keys")),
    row("log-package-levels", Text, Now::Nothing("--log-level")),
    row("peer-ca-file", Text, Now::With("peer-trusted-ca-file", "peer-client-cert-auth")),
    row("experimental-compact-hash-check-enabled", Bool, Now::Gate("CompactHashCheck")),
    row("experimental-enable-lease-checkpoint", Bool, Now::Gate("LeaseCheckpoint")),
    row("experimental-enable-lease-checkpoint-persist", Bool, Now::Gate("LeaseCheckpointPersist")),
    row("experimental-initial-corrupt-check", Bool, Now::Gate("InitialCorruptCheck")),
    row("experimental-stop-grpc-service-on-defrag", Bool, Now::Gate("StopGRPCServiceOnDefrag")),
    row("experimental-txn-mode-write-with-shared-buffer", Bool, Now::Gate("TxnModeWriteWithSharedBuffer")),
];

#[cfg(test)]
mod tests {
    use super::super::{GATES, parse_value};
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
