//! Decides whether this member has the memory for a command.
//!
//! Data has no totals by kind: one rule stops its growth, at 95 % of `--memory-limit`. A deletion is rejected only if it
//! does not fit, because it would then kill every member, and again at each replay of the log. An expiry cannot be
//! rejected, so its memory is [reserved](process_memory::reserve).

use std::sync::atomic::{AtomicU64, Ordering};

use kv_api::error::{ApiError, Detailed, Error};
use kv_api::etcdserverpb::PutRequest;
use kv_net::flow::BUDGET;
use kv_runtime::process_memory;
use kv_state::auth::Caller;
use kv_state::lease::LeaseId;
use kv_state::machine::command::Class;
use kv_state::machine::{Command, command};
use kv_state::mvcc;
use tracing::warn;

use super::Node;

/// New proposals are rejected if more entries than this are committed but not applied. The limit is etcd's.
const MAX_BACKLOG: u64 = 5000;

/// Rejections are logged once in this many seconds.
const WARNING_SECONDS: u64 = 10;

/// Kubernetes writes a revision to this key before each compaction. A member whose memory is full needs that compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
const REVISION_DIGITS: usize = i64::MAX.ilog10() as usize + 1;

/// Returns true if a command can make the data larger. Users and roles do not count against the quota.
fn adds_data(command: &Command) -> bool {
    command::cost(command) > 0
        || matches!(
            command,
            Command::AuthUserAdd(_)
                | Command::AuthUserGrantRole(_)
                | Command::AuthRoleAdd(_)
                | Command::AuthRoleGrantPermission(_)
        )
}

impl Node {
    /// Returns true if a command must be rejected, because too many entries wait to be applied.
    pub(super) fn has_backlog(&self, command: &Command) -> bool {
        // Revoking a lease frees resources, so revocations have a higher limit.
        let is_revocation = matches!(command, Command::LeaseRevoke(_));
        let most = MAX_BACKLOG * if is_revocation { 2 } else { 1 };
        let applied = self.0.state.index();
        let has_backlog = self.0.log.committed().saturating_sub(applied) > most;
        if has_backlog {
            self.log_rejection(
                "more than 5000 committed entries are not applied yet; no flag sets this limit: check the disk and the CPU of this member",
            );
        }
        has_backlog
    }

    /// Fails if a command adds data while the memory is full.
    pub(super) fn admit_growth(&self, command: &Command, caller: &Caller) -> Result<(), ApiError> {
        if BUDGET.is_full() && adds_data(command) && !self.admit_compaction_key(command, caller) {
            self.log_rejection(
                "the data takes 95 % of --memory-limit; delete keys and compact, or raise --memory-limit",
            );
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }

    /// Logs the limit behind a rejection. The error cannot name it, because its text is etcd's.
    fn log_rejection(&self, limit: &str) {
        static LAST_PERIOD: AtomicU64 = AtomicU64::new(u64::MAX);
        let period = self.0.clock.uptime().0.as_secs() / WARNING_SECONDS;
        if LAST_PERIOD.swap(period, Ordering::Relaxed) != period {
            warn!("rejecting writes with \"too many requests\": {limit}");
        }
    }

    /// Returns true for one permitted write of [`COMPACTION_KEY`] in each second.
    fn admit_compaction_key(&self, command: &Command, caller: &Caller) -> bool {
        let is_other = |put: &PutRequest| {
            put.key != COMPACTION_KEY || put.value.len() > REVISION_DIGITS || put.ignore_value
        };
        let second = self.0.clock.uptime().0.as_secs();
        matches!(command, Command::Txn(_))
            && command::sum_puts(command, |put| u64::from(is_other(put))) == 0
            && self.machine().check_access(&caller.who, command).is_ok()
            && self.0.compaction_key_second.swap(second, Ordering::Relaxed) != second
    }

    /// Returns the memory in bytes that a command needs to delete keys now. It may visit each of them.
    pub(super) fn deletion_bytes(&self, command: &Command) -> usize {
        match command::class(command) {
            Class::Delete(request) => self.machine().store.deletion_bytes(request),
            // Transactions without a deletion do not take the store's lock.
            Class::Txn(request) if mvcc::txn::has_deletion(request, |_| true) => {
                self.machine().store.txn_deletion_bytes(request)
            }
            Class::Revoke(request) => self.machine().lessor.deletion_bytes(LeaseId(request.id)),
            Class::Put(_) | Class::Txn(_) | Class::V2(_) | Class::Other => 0,
        }
    }

    /// Fails if the `bytes` for the deleted keys of a command do not fit into memory.
    pub(super) fn admit_deletion(&self, bytes: usize) -> Result<(), Error> {
        // A full member must be able to delete keys.
        if bytes <= process_memory::limit() / 16 {
            return Ok(());
        }
        let free = process_memory::spare_for_deletion() + self.machine().store.cache_bytes();
        if bytes > free {
            let needed = bytes;
            return Err(Detailed::DeletionTooLarge { needed, free }.into());
        }
        Ok(())
    }
}
