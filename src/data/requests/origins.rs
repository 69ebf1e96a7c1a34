//! Reads the origin of a change: when it was made, by which client, and by which kind of request. Origins are stored
//! only in the records, so each request reads from disk.

use std::sync::Arc;

use kv_api::error::{ApiError, Error};
use kv_api::kvpb::Origin;
use kv_api::kvpb::origins_request::Change;
use kv_interfaces::tables::View;
use kv_overload::Account;
use kv_runtime::blocking::blocking;
use kv_state::auth::Who;
use kv_state::machine::Machine;
use kv_state::mvcc::origin::Moment;

use crate::DataService;

impl DataService {
    /// Returns the origin of each change, if the user may read all their keys. Also returns the store's revision.
    pub async fn origins(
        &self,
        who: &Who,
        changes: &[Change],
        client: &Arc<Account>,
    ) -> Result<(Vec<Origin>, i64), Error> {
        let find =
            |machine: &Machine| Ok((machine.changes(who, changes)?, machine.store.revision()));
        self.read_for_client(client, find, |(changes, revision), view| {
            Ok((changes.origins(view)?, revision))
        })
        .await
    }

    /// Returns the revision that the store had at the wall clock time `time_ms`. Any authenticated user may ask.
    pub async fn moment(
        &self,
        who: &Who,
        time_ms: i64,
        client: &Arc<Account>,
    ) -> Result<Moment, Error> {
        let find = |machine: &Machine| {
            machine
                .auth
                .check_user(who)
                .map(|()| machine.store.timeline())
        };
        self.read_for_client(client, find, move |timeline, view| {
            timeline.find(view, time_ms)
        })
        .await
    }

    /// Runs `find` as a linearizable query on the state machine. Then passes its result to `read`, which reads the
    /// stored records on a blocking thread.
    async fn read_for_client<F: Send + 'static, T: Send + 'static>(
        &self,
        client: &Arc<Account>,
        find: impl FnOnce(&Machine) -> Result<F, ApiError>,
        read: impl FnOnce(F, &dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let found = self.node.query(find).await??;
        let tables = self.node.tables().clone();
        let read = move || read(found, &*tables);
        self.shared.disk.run(client, read).await
    }

    /// Like [`DataService::moment`], but for this member's own use: it checks no permissions, and does not queue behind client
    /// requests.
    pub async fn own_moment(&self, time_ms: i64) -> Result<Moment, Error> {
        let timeline = self.node.query(|machine| machine.store.timeline()).await?;
        let tables = self.node.tables().clone();
        blocking(move || timeline.find(&*tables, time_ms)).await
    }
}
