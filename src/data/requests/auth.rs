//! Answers a service's questions about users, roles and permissions.
//!
//! A method `allow_…` checks this member's data first, and catches up with the leader only before it rejects a request. A
//! method `require_…` always catches up, for operations that are not checked again when applied.

use kv_api::KeyRange;
use kv_api::error::{ApiError, Error};
use kv_state::auth::{Access, Who, tokens};
use kv_state::machine::Machine;

use crate::DataService;

impl DataService {
    /// Returns true if authentication is enabled on this member.
    pub fn is_auth_enabled(&self) -> bool {
        self.node.machine().auth.is_enabled()
    }

    /// The user of a simple token. Another member may have issued it in an entry that is not applied here yet.
    pub async fn bearer(&self, token: &str) -> Result<Option<Who>, Error> {
        let node = &self.node;
        let find = |machine: &Machine| machine.auth.bearer(token, node.clock().uptime());
        // Read the applied index before the token lookup, because the token's entry may be applied between the two.
        let applied = node.applied().borrow().index;
        let known = node.query_local(find);
        if known.is_some() || tokens::index(token).is_none_or(|index| index < applied) {
            return Ok(known);
        }

        node.query(find).await
    }

    /// Checks the root role on this member's data only. Returns true if authentication is enabled.
    pub fn check_root(&self, who: &Who) -> Result<bool, ApiError> {
        let auth = &self.node.machine().auth;
        auth.check_root(who).map(|()| auth.is_enabled())
    }

    pub async fn allow_user(&self, who: &Who) -> Result<(), Error> {
        let check = |machine: &Machine| machine.auth.check_user(who);
        self.allow(check).await
    }

    pub async fn allow_root(&self, who: &Who) -> Result<(), Error> {
        let check = |machine: &Machine| machine.auth.check_root(who);
        self.allow(check).await
    }

    pub async fn allow_write(&self, who: &Who, key: &[u8]) -> Result<(), Error> {
        let check = |machine: &Machine| machine.auth.check_keys(who, Access::Write, key, &[]);
        self.allow(check).await
    }

    /// `range` creates the key range for each check. That copy is not charged to the memory budget, so it must not
    /// exist while this member catches up with the leader.
    pub async fn allow_watch(&self, who: &Who, range: impl Fn() -> KeyRange) -> Result<(), Error> {
        let check = |machine: &Machine| machine.watch(who, &range()).map(drop);
        self.allow(check).await
    }

    pub async fn require_root(&self, who: &Who) -> Result<(), Error> {
        self.read(|machine| machine.auth.check_root(who)).await
    }

    /// Runs a linearizable query that can fail. It must check the permission, as those in `data/state/machine/read.rs` do.
    pub async fn read<T>(
        &self,
        query: impl FnOnce(&Machine) -> Result<T, ApiError>,
    ) -> Result<T, Error> {
        Ok(self.node.query(query).await??)
    }

    /// Returns true if authentication is enabled on this member. Also true if `token` was issued by a log entry that
    /// is not applied here yet: authentication may have been enabled before that entry.
    pub fn needs_user(&self, token: Option<&str>) -> bool {
        let issued = token.and_then(tokens::index);
        let machine = self.node.machine();
        let applied = machine.applied().map_or(0, |last| last.index);
        machine.auth.is_enabled() || issued.is_some_and(|index| index > applied)
    }

    /// Runs `check` on this member's data. If it fails, catches up with the leader and runs it again.
    pub(crate) async fn allow(
        &self,
        check: impl Fn(&Machine) -> Result<(), ApiError>,
    ) -> Result<(), Error> {
        let local = self.node.query_local(&check);
        if local.is_ok() {
            return Ok(());
        }

        // If this member cannot catch up with the leader, for example because there is none, return the result of the
        // check on its own data.
        Ok(self.node.query(&check).await.unwrap_or(local)?)
    }
}
