//! Chooses the start revision of a watch whose request has none.
//!
//! The watch reports changes after the higher of two revisions:
//! - the revision that this member knew as committed when the request arrived,
//! - the revision that the leader had applied shortly before the request arrived.
//!
//! *No event is lost.* A write that is committed after the request arrived has a higher revision than both.
//!
//! *No old event is reported*, not even by a member that lags. The leader's revision covers all writes that were
//! acknowledged more than "shortly" before the request. Without a leader, only this member's own revision counts.
//!
//! "Shortly" is half a heartbeat interval, which is longer than most round trips. This margin has two reasons. First,
//! the leader cannot know exactly when the request arrived here. Second, the request may have waited for this process
//! to be scheduled, while other members committed a later write. The margin grows if the leader responds more slowly.
//!
//! A read index would not do. It is taken after the request, so it can cover a write that the client has sent without
//! waiting for the watch.

use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::kvpb;
use kv_base::Uptime;

use super::{Node, Store};
use crate::peers::link::{Answer, Ask};

/// The state of this member when a watch request arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    at: Uptime,
    revision: i64,
    committed: u64,
}

impl Arrival {
    /// The store's revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }
}

/// The leader's last answer to one watch stream. The stream's requests that arrived until `until` share it.
#[derive(Default)]
pub struct LeaderAnswer {
    until: Option<Uptime>,
    /// How far the leader had applied the log. Zeros if it did not respond in time.
    applied: kvpb::Applied,
}

impl Node {
    /// Asks the leader how far it had applied the log shortly before the time `at`, at most `margin` earlier. The
    /// margin doubles on each retry.
    async fn ask_applied_before(
        &self,
        at: Uptime,
        mut margin: Duration,
    ) -> Result<kvpb::Applied, Error> {
        loop {
            let sent = self.clock().uptime();
            let ago = (sent.saturating_sub(at) + margin).as_micros() as u64;
            let here = || async move { self.applied_before(ago).await.map(Answer::Applied) };
            let answer = self.ask_leader(Ask::AppliedBefore(ago), here).await?;
            let Answer::Applied(applied) = answer else {
                return Err(ApiError::LeaderChanged.into());
            };
            // If the round trip took longer than `margin`, the response may describe a time after `at`.
            if self.clock().uptime() <= sent + margin {
                return Ok(applied);
            }
            margin *= 2;
        }
    }

    /// Returns how far this member had applied the log `ago` microseconds ago, if it leads.
    pub(super) async fn applied_before(&self, ago: u64) -> Result<kvpb::Applied, Error> {
        let now = self.clock().uptime();
        let then = now.0.checked_sub(Duration::from_micros(ago)).map(Uptime);
        // Confirm the leadership first: a deposed leader would not know the writes that its successor has acknowledged.
        self.confirm_leadership().await?;
        let recent_changes = &self.0.state.recent_changes;
        let last = then.and_then(|then| recent_changes.last(|change| change.at <= then));
        Ok(
            last.map_or_else(kvpb::Applied::default, |last| kvpb::Applied {
                index: last.index,
                revision: last.revision,
            }),
        )
    }
}

impl Store {
    /// Captures this member's state for a watch request. Must be called as soon as the request has been read.
    pub fn arrival(&self) -> Arrival {
        Arrival {
            at: self.node.clock().uptime(),
            revision: self.node.0.state.applied.borrow().revision,
            committed: self.node.0.log.committed(),
        }
    }

    /// Returns the revision after which a watch without a start revision reports changes. This member has applied that
    /// revision. Requests that share `known` must be passed in the order of their arrival.
    pub async fn watch_start(&self, request: Arrival, known: &mut LeaderAnswer) -> i64 {
        let node = &self.node;
        let (view, election) = (node.view(), node.timing().election);
        // A member that was only paused finds its leader again soon. Otherwise create the watch at once, as etcd does.
        let expects_leader = view.is_live || view.lost.is_some_and(|at| request.at < at + election);
        if known.until < Some(request.at) && expects_leader && node.index_if_alone().is_none() {
            let (shortly, start) = (node.timing().heartbeat / 2, node.clock().uptime());
            let asked = node.ask_applied_before(request.at, shortly);
            let asked = tokio::time::timeout(election, asked).await;
            // An answer must be valid for at least as long as it took. Otherwise requests could arrive faster than they
            // are served, and their delay would grow without limit.
            let took = node.clock().uptime().saturating_sub(start);
            known.until = Some(request.at + shortly.max(took));
            known.applied = asked.ok().and_then(Result::ok).unwrap_or_default();
        }
        let (state, leader) = (node.state(), known.applied);
        let index = leader.index.max(request.committed);
        node.apply_within(node.timing().request(), index, &node.0.missed)
            .await;
        let own = state
            .recent_changes
            .last(|change| change.index <= request.committed);
        let own = own.map_or(0, |last| last.revision).max(request.revision);
        if state.index() >= leader.index {
            own.max(leader.revision)
        } else {
            own
        }
    }
}
