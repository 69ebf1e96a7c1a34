//! Turns a command into a proposal, by adding an ID and the identity of the caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_api::kvpb::{Origin, Proposal};
use kv_runtime::clock::Clock;
use kv_state::auth::Caller;
use kv_state::machine::{Command, command};

use crate::timing::Timing;

pub(crate) struct Requests {
    /// The ID of the next proposal. The first ID is random, because IDs must be unique across all members and restarts:
    /// the ID alone matches a proposal to its waiter. etcd's scheme (two bytes of the member ID, and the start time)
    /// can give two members the same IDs.
    next: AtomicU64,
    /// The minimum TTL of a lease, in seconds.
    min_lease_ttl: i64,
    clock: Arc<dyn Clock>,
}

impl Requests {
    pub(crate) fn new(timing: &Timing, clock: &Arc<dyn Clock>) -> Requests {
        let (election_ms, heartbeat_ms) = timing.millis();
        Requests {
            // The first proposal ID is below 2^62, so the IDs never overflow.
            next: AtomicU64::new(fastrand::u64(1..1 << 62)),
            min_lease_ttl: command::min_lease_ttl(election_ms, heartbeat_ms),
            clock: clock.clone(),
        }
    }

    pub(crate) fn proposal(&self, mut command: Command, caller: Caller) -> Proposal {
        command::fill_defaults(&mut command, self.min_lease_ttl);
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut header = caller.who.header(id);
        if matches!(command, Command::LeaseGrant(_)) {
            header.generation = id as u32;
        }

        let origin = Origin {
            user: (caller.on_behalf_of).unwrap_or_else(|| header.username.clone()),
            certificate: caller.certificate,
            address: caller.address,
            wall_time_ms: self.clock.wall_ms(),
            kind: command::kind(&command) as i32,
            lease: 0,
        };
        command::proposal(0, Some(header), command, origin)
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::PutRequest;
    use kv_runtime::testing::manual_clock::ManualClock;

    use super::*;
    use crate::log::entry::proposal_id;

    #[test]
    fn members_that_start_together_use_different_proposal_ids() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::default());
        let member = || Requests::new(&Timing::default(), &clock);
        let number = |requests: &Requests| {
            let put = Command::Put(PutRequest::default());
            proposal_id(&requests.proposal(put, Caller::default()))
        };
        let (one, other) = (member(), member());
        let first = number(&one);
        assert_eq!(number(&one), first + 1);
        assert!(number(&other).abs_diff(first) > 1 << 20);
    }
}
