//! Writes for clients: checks the permission and the memory for a command, proposes it, and reads its reply.

use std::sync::Arc;

use kv_api::error::{ApiError, Detailed, Error, Succeeded};
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::kvpb::V2Request;
use kv_overload::{Account, BUDGET, Charge, Kind};
use kv_raft::KEPT_COPIES;
use kv_state::auth::{Caller, Who};
use kv_state::machine::command::Class;
use kv_state::machine::{Command, Machine, Reply, Unfilled, command};
use kv_state::mvcc;

use crate::{DataService, capacity};

/// Comparing a key of a range takes about as long as copying this many bytes.
const COMPARED_KEY_BYTES: usize = 64;

/// The most keys that the range comparisons of a logged transaction may cover. Each member compares them in one step,
/// and again after a crash. etcd compared under half a million in a second of CPU time, so this allows for faster machines.
const MAX_COMPARED_KEYS: u64 = 4_000_000;

fn deletes_range(command: &Command) -> bool {
    let is_range = |request: &DeleteRangeRequest| !request.range_end.is_empty();
    match command::class(command) {
        Class::Delete(request) => is_range(request),
        Class::Txn(request) => mvcc::txn::has_deletion(request, is_range),
        Class::Put(_) | Class::Revoke(_) | Class::V2(_) | Class::Other => false,
    }
}

impl DataService {
    /// Proposes a client's command, unless the early permission check rejects it. A rejected command needs no log entry.
    pub async fn write(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        let allowed = |machine: &Machine| machine.check_access(&caller.who, &command);
        if self.node.query_local(allowed).is_err() {
            Box::pin(self.allow(allowed)).await?;
        }
        self.propose_for(command, caller, memory).await
    }

    /// Proposes a change of the v2 tree. Its permissions are not checked here, or when it is applied.
    pub async fn v2_write(&self, request: V2Request, memory: &mut Charge) -> Result<Reply, Error> {
        let command = Command::V2(request);
        self.propose_for(command, Caller::member(), memory).await
    }

    /// Fails and raises a NOSPACE alarm if `cost` more bytes would exceed the `quota`.
    pub async fn check_space(
        &self,
        who: &Who,
        cost: u64,
        quota: Option<u64>,
        command: impl Fn() -> Command,
    ) -> Result<(), Error> {
        let node = &self.node;
        let fits = cost == 0 || quota.is_none_or(|quota| node.size().saturating_add(cost) < quota);
        if fits {
            return Ok(());
        }

        // Check the permission first: the NOSPACE alarm stops all writes, so raising it requires write access.
        let allowed = self.allow(|machine| machine.check_access(who, &command()));
        if allowed.await.is_err() || self.shared.quota.raise_alarm(node, cost).await {
            return Err(ApiError::NoSpace.into());
        }
        Ok(())
    }

    /// Like [`DataService::write`] without the early check, for a command that the member makes, possibly on a client's behalf.
    pub async fn propose(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        let mut memory = self.node.account().charge(Kind::Responses);
        self.propose_for(command, caller, &mut memory).await
    }

    /// Like [`DataService::propose`], for a client. The size of the reply is charged to `memory`.
    pub(crate) async fn propose_for(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        let Unfilled { mut reply, ranges } = self.submit(command, caller, memory.account()).await?;
        if !ranges.is_empty() {
            // Box this future, so that the futures of calls that read no ranges stay small.
            let mut found = Box::pin(self.read_reply(ranges, memory)).await;
            if let (Err(Error::Status(status)), Reply::Txn(txn)) = (&mut found, &reply)
                && let Some(header) = txn.header.filter(|_| txn.succeeded)
            {
                Succeeded(header.revision).attach(status);
            }
            reply.fill(found?);
        }
        Ok(reply)
    }

    /// Estimates the stored data that applying a command handles, in bytes, apart from deleted keys and kept values.
    /// Fails if a transaction compares too many keys.
    fn visited_bytes(&self, command: &Command) -> Result<usize, Error> {
        match command::class(command) {
            Class::V2(request) => Ok(self.node.machine().v2.copied_bytes(request)),
            Class::Txn(request) => {
                let keys = self.node.machine().store.compared_keys(request);
                let limit = MAX_COMPARED_KEYS;
                if keys > limit {
                    return Err(Detailed::TooManyComparedKeys { keys, limit }.into());
                }
                Ok(keys as usize * COMPARED_KEY_BYTES)
            }
            Class::Put(_) | Class::Delete(_) | Class::Revoke(_) | Class::Other => Ok(0),
        }
    }

    /// Preloads the stored values of a command, and returns the bytes of those that it writes again. Fails if these do not
    /// fit into memory. Such a command stops every member, also after a restart.
    async fn admit_values(&self, command: &Command, client: &Arc<Account>) -> Result<usize, Error> {
        let loaded = self.load_stored(command, client);
        let loaded = tokio::time::timeout(self.node.timing().request(), loaded).await;
        let kept = loaded.map_err(|_| ApiError::Timeout)??;

        let needed = KEPT_COPIES * kept;
        let free = BUDGET.largest();
        if needed > free && kept > self.node.max_request_bytes() {
            return Err(Detailed::KeptValuesTooLarge { needed, free }.into());
        }
        Ok(kept)
    }

    /// Proposes a command in the turn of `client`, and waits until it is applied.
    async fn submit(
        &self,
        command: Command,
        caller: Caller,
        client: &Arc<Account>,
    ) -> Result<Unfilled, Error> {
        let node = &self.node;
        let mut memory = client.charge(Kind::Requests);
        // The memory of a deletion depends on the stored data, which a follower that lags does not know yet.
        if deletes_range(&command) && !node.is_leader() {
            memory.set(command.encoded_len());
            // Box the futures that few commands need, so that those of ordinary puts stay small.
            Box::pin(node.read_index()).await?;
        }

        node.admit(&command)?;
        self.shared.growth.admit(node, &command, &caller)?;
        let proposal = node.build_proposal(command, caller, &mut memory)?;
        let command = command::of(&proposal).expect("it was built from a command");

        let mut stored = self.visited_bytes(command)?;
        if !command::stored(command).is_empty() {
            stored += Box::pin(self.admit_values(command, client)).await?;
        }

        let deletion = capacity::deletion_bytes(node, command);
        capacity::admit_deletion(node, deletion)?;
        node.submit(proposal, memory, stored + deletion).await
    }
}
