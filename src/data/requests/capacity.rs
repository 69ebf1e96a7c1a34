//! Decides whether this member has the memory for a command.
//!
//! Data has no totals by kind: one rule stops its growth, at 95 % of `--memory-limit`. A deletion is rejected only if it
//! does not fit, because it would then kill every member, and again at each replay of the log. An expiry cannot be
//! rejected, so its memory is [reserved](process_memory::reserve).

use std::sync::atomic::{AtomicU64, Ordering};

use kv_api::error::{ApiError, Detailed, Error};
use kv_api::etcdserverpb::PutRequest;
use kv_overload::BUDGET;
use kv_raft::Node;
use kv_runtime::process_memory;
use kv_state::auth::Caller;
use kv_state::lease::LeaseId;
use kv_state::machine::command::Class;
use kv_state::machine::{Command, command};
use kv_state::mvcc;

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

/// Stops the growth of the data at the memory limit.
#[derive(Default)]
pub(crate) struct GrowthLimit {
    /// The second of the uptime, counted from 1, in which Kubernetes' compaction key was last accepted at the memory limit.
    compaction_key_second: AtomicU64,
}

impl GrowthLimit {
    /// Fails if a command adds data while the memory is full.
    pub(crate) fn admit(
        &self,
        node: &Node,
        command: &Command,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let exceeds_limit = BUDGET.is_full() && adds_data(command);
        if exceeds_limit && !self.admit_compaction_key(node, command, caller) {
            node.log_rejection(
                "the data takes 95 % of --memory-limit; delete keys and compact, or raise --memory-limit",
            );
            return Err(ApiError::TooManyRequests);
        }
        Ok(())
    }

    /// Returns true for one permitted write of [`COMPACTION_KEY`] in each second.
    fn admit_compaction_key(&self, node: &Node, command: &Command, caller: &Caller) -> bool {
        let is_other = |put: &PutRequest| {
            put.key != COMPACTION_KEY || put.value.len() > REVISION_DIGITS || put.ignore_value
        };
        let second = node.clock().uptime().0.as_secs() + 1;

        matches!(command, Command::Txn(_))
            && command::sum_puts(command, |put| u64::from(is_other(put))) == 0
            && node.machine().check_access(&caller.who, command).is_ok()
            && self.compaction_key_second.swap(second, Ordering::Relaxed) != second
    }
}

/// Returns the memory in bytes that a command needs to delete keys now. It may visit each of them.
pub(crate) fn deletion_bytes(node: &Node, command: &Command) -> usize {
    match command::class(command) {
        Class::Delete(request) => node.machine().store.deletion_bytes(request),
        // Transactions without a deletion do not take the store's lock.
        Class::Txn(request) if mvcc::txn::has_deletion(request, |_| true) => {
            node.machine().store.txn_deletion_bytes(request)
        }
        Class::Revoke(request) => node.machine().lessor.deletion_bytes(LeaseId(request.id)),
        Class::Put(_) | Class::Txn(_) | Class::V2(_) | Class::Other => 0,
    }
}

/// Fails if the `bytes` for the deleted keys of a command do not fit into memory.
pub(crate) fn admit_deletion(node: &Node, bytes: usize) -> Result<(), Error> {
    // A full member must be able to delete keys.
    if bytes <= process_memory::limit() / 16 {
        return Ok(());
    }

    let free = process_memory::spare_for_deletion() + node.machine().store.cache_bytes();
    if bytes > free {
        let needed = bytes;
        return Err(Detailed::DeletionTooLarge { needed, free }.into());
    }
    Ok(())
}
