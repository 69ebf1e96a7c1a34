//! The options of a member, and its environment: disk, clock and network.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kv_runtime::clock::{Clock, RealClock};
use kv_runtime::threads::Threads;
use kv_state::machine;
use kv_storage::disk::{Disk, RealDisk};
use kv_storage::wal;

use super::fatal::Fatal;
use super::initial::InitialFlags;
use super::peers::wire::Connect;
use super::timing::Timing;

#[derive(Clone, Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    /// Directory of the log, if not inside the data directory.
    pub wal_dir: Option<PathBuf>,
    pub initial: InitialFlags,
    /// Removes all other members and continues with this member's data.
    pub force_new_cluster: bool,
    /// With `force_new_cluster`, or without other members: continues at a revision that no client has seen, and compacts all earlier ones.
    pub raise_revision: bool,
    pub rules: MembershipRules,
    /// The etcd version that this member reports to its peers.
    pub version: String,
    pub timing: Timing,
    /// How many entries are applied between two snapshots.
    pub snapshot_count: u64,
    /// How many entries the log retains for slow followers, although a snapshot covers them.
    pub snapshot_catchup_entries: u64,
    /// The log may always keep this many bytes. With larger data, the limit grows with the size of the data.
    pub kept_log_bytes: u64,
    /// An index checkpoint is written after this many new records, or for a compaction. Fewer are quick to read at startup.
    pub checkpoint_records: u64,
    /// The size limit of an encoded request.
    pub max_request_bytes: usize,
    pub machine: machine::Options,
    pub tables: kv_storage::tables::Options,
    /// How many bytes of recent changes are kept in memory for watchers.
    pub history_bytes: usize,
    /// How many bytes of the newest log entries are kept decoded in memory.
    pub log_bytes: usize,
    pub segment_bytes: u64,
    /// Skips every sync of the log. For throw-away data only.
    pub no_sync: bool,
    /// A warning is logged for entries that take longer than this to apply.
    pub warn_apply: Duration,
}

impl Default for Options {
    fn default() -> Options {
        let wal = wal::Options::default();
        Options {
            data_dir: PathBuf::from("default.etcd"),
            wal_dir: None,
            initial: InitialFlags::default(),
            force_new_cluster: false,
            raise_revision: false,
            rules: MembershipRules::default(),
            version: String::new(),
            timing: Timing::default(),
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5000,
            kept_log_bytes: 256 << 20,
            // At startup, reading this many records takes about 0.1 s.
            checkpoint_records: 50_000,
            max_request_bytes: 1_572_864,
            machine: machine::Options::default(),
            tables: kv_storage::tables::Options::default(),
            history_bytes: 4 << 20,
            log_bytes: 4 << 20,
            segment_bytes: wal.segment_bytes,
            no_sync: wal.no_sync,
            warn_apply: Duration::from_millis(100),
        }
    }
}

/// Rules for membership changes.
#[derive(Clone, Copy, Debug)]
pub struct MembershipRules {
    /// If true, membership changes that could cost the cluster its quorum are rejected.
    pub strict: bool,
    pub max_learners: usize,
    /// How long a member must be silent before a joiner with its name replaces it from another address.
    pub replace_after: Duration,
    /// True if the peer port accepts only members: by the cluster key, or by the names that the operator has pinned. A
    /// trusted CA is not enough, because it may also sign for clients.
    pub verifies_peers: bool,
    /// True if a client port accepts only trusted certificates.
    pub verifies_clients: bool,
    /// True if the flags would make this member found a cluster by itself after a loss of its disk.
    pub founds_alone: bool,
}

impl Default for MembershipRules {
    fn default() -> MembershipRules {
        MembershipRules {
            strict: true,
            max_learners: 1,
            replace_after: Duration::from_secs(30),
            verifies_peers: false,
            verifies_clients: false,
            founds_alone: false,
        }
    }
}

/// The external dependencies of a member. Simulations replace them.
#[derive(Clone)]
pub struct Environment {
    pub clock: Arc<dyn Clock>,
    pub disk: Arc<dyn Disk>,
    pub connect: Arc<dyn Connect>,
    pub fatal: Fatal,
    /// The threads on which the member's tasks run. With `None`, all tasks run on the runtime that starts the member.
    pub threads: Option<Threads>,
}

impl Environment {
    /// Uses the real clock and disk. A fatal fault exits the process.
    pub fn real(connect: Arc<dyn Connect>) -> Environment {
        Environment {
            clock: Arc::new(RealClock::default()),
            disk: Arc::new(RealDisk),
            connect,
            fatal: Fatal::exit(),
            threads: None,
        }
    }
}
