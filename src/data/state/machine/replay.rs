//! Continues a snapshot with archived revisions, outside of any cluster. No time passes, so no lease expires.

use std::collections::BTreeSet;
use std::sync::Arc;

use kv_api::error::Error;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, AlarmType};
use kv_api::kvpb::{FollowChanges, LeaseRecord, Origin};
use kv_interfaces::tables::{Batch, View};
use kv_interfaces::{Uptime, tables};

use super::Machine;
use super::drift::StateHash;
use super::snapshot::Status;
use crate::lease::LeaseId;
use crate::mvcc::Progress;

/// The state of a snapshot, and of the revisions that were appended to it.
pub struct Replay {
    machine: Machine,
    /// The leases that the snapshot does not have. An archive does not record their end.
    added: BTreeSet<LeaseId>,
}

impl Replay {
    /// Starts from the tables of a snapshot.
    pub fn new(view: &dyn View, snapshot: &Status) -> tables::Result<Replay> {
        let mut machine = Machine::restore(view, &Default::default())?;
        snapshot.check_keys(&machine.store)?;
        machine.hash = StateHash(snapshot.state_hash);
        let added = BTreeSet::new();
        Ok(Replay { machine, added })
    }

    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Appends revisions, and the leases that they use. Fails unless each change continues the history of its key.
    pub fn append(
        &mut self,
        batch: &mut Batch,
        changes: &FollowChanges,
        leases: &[LeaseRecord],
        origin: &Origin,
    ) -> Result<(), Error> {
        let machine = &mut self.machine;
        let now = Uptime::default();

        let used = changes
            .records
            .iter()
            .filter_map(|record| record.kv.as_ref());
        let used = used.map(|kv| LeaseId(kv.lease));
        self.added
            .extend(used.filter(|id| id.0 != 0 && !machine.lessor.exists(*id)));
        for lease in leases {
            machine.lessor.set(batch, LeaseId(lease.id), lease.ttl, now);
        }

        machine.follow_changes(batch, now, changes, origin)?;
        let events = machine.store.end_entry();
        machine.update_lease_keys(&events);
        Ok(())
    }

    /// Removes all old versions, the added leases that have no keys, and the NOSPACE alarms. Passes the changes of the
    /// tables to `write`.
    pub fn compact<E>(&mut self, write: &mut dyn FnMut(Batch) -> Result<(), E>) -> Result<(), E> {
        let machine = &mut self.machine;
        let mut batch = Batch::default();

        let is_unused = |id: &LeaseId| machine.lessor.key_count(*id) == 0;
        for id in Vec::from_iter(self.added.extract_if(.., is_unused)) {
            machine
                .lessor
                .revoke(&mut batch, id)
                .expect("an added lease exists");
        }

        // An archive does not record the end of an alarm. A member that still lacks space raises it again.
        for alarm in machine.cluster.alarms(AlarmType::Nospace.into()) {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            Arc::make_mut(&mut machine.cluster)
                .alarm(&mut batch, &request, false)
                .expect("the action is known");
        }

        let revision = machine.store.revision();
        if revision > machine.store.compacted() {
            machine
                .store
                .compact(&mut batch, revision)
                .expect("the revision exists");
        }

        // The ID of a restored cluster depends on the hash, so members from different revisions reject each other.
        machine.hash.number(revision as u64);
        machine.small.apply(&batch);
        write(batch)?;

        loop {
            let (batch, progress) = machine.store.compact_at_most(usize::MAX);
            write(batch)?;
            if progress == Progress::Done {
                return Ok(());
            }
        }
    }
}
