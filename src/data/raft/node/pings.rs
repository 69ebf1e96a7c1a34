//! Pings the other members, even while there are no entries to replicate. The responses show which members are
//! reachable, and whether this member was removed. Runs on the consensus thread, because this member needs the results
//! to campaign.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kv_api::etcdserverpb::AlarmType;
use kv_api::kvpb::{Ping, Pong, StateMark};
use kv_interfaces::RECOVER_LOSS;
use kv_metrics as metrics;
use kv_runtime::telemetry::raw;
use kv_text as text;
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::Node;
use super::decide::{self, Memory};
use crate::apply::hashes;
use crate::peers::link::{Answer, Ask, LinkError};
use crate::peers::wire::Lane;
use crate::timing::Timing;

/// How a member with the data of a former cluster becomes a member of the current one.
const JOIN_AGAIN: &str = "To add a refused member to the working cluster, stop it, move its data directory aside, and \
    start it as always. Without --join, `kv member list --endpoints=RUNNING_MEMBER` must show its address: if not, \
    first run `kv member add NAME --peer-urls=URL --endpoints=RUNNING_MEMBER`, and start it with the settings that this prints";

impl Node {
    /// Pings the other members until this member stops.
    pub(crate) async fn watch_peers(self) {
        let mut next = Instant::now();
        let mut memory = Memory::default();
        let mut views = self.leadership();
        let mut asked = BTreeSet::new();
        let mut logged_faults = BTreeSet::new();
        let mut answers = FuturesUnordered::new();

        loop {
            tokio::select! {
                biased;
                Some((id, answer)) = answers.next() => {
                    asked.remove(&id);
                    self.handle_ping_result(id, answer);
                    self.log_link_fault(id, &mut logged_faults);
                    let is_heard = self.peers().reports(id, |pong| !pong.unanswered);
                    if !is_heard || self.link_fault(id).is_some() {
                        next = next.min(Instant::now() + Timing::RETRY);
                    }
                }
                // Ping a member as soon as it connects or disconnects. Requests may be waiting for it to count as healthy.
                () = self.peers().changed.notified() => next = Instant::now(),
                Ok(()) = views.changed() => next = Instant::now(),
                () = tokio::time::sleep_until(next) => {
                    let evidence = self.evidence();
                    let decision = decide::after_pings(&mut memory, &evidence);

                    let is_removed = self.cluster().is_removed(self.identity().member_id);
                    let is_steady = evidence.view.is_live && !is_removed && !decision.pauses;
                    next = Instant::now() + if is_steady { Timing::PING } else { self.timing().leaderless_ping() };
                    self.carry_out(decision, &evidence).await;

                    self.log_foreign();
                    let others = self.others();
                    self.peers().retain(&others);
                    self.links().retain(|id| others.contains(&id) || self.peers().is_connected(id));
                    for id in others {
                        if asked.insert(id) {
                            answers.push(self.ping(id));
                        }
                    }

                    if is_removed && !self.leads() {
                        self.0.removed.cancel();
                    }
                    self.0.changes.pinged.notify_one();
                }
            }
        }
    }

    /// Pings the members that count as active, and returns when each has responded or counts as inactive.
    pub(super) async fn ping_active_members(&self) {
        let active = self.peers().active().into_iter();
        let mut answers: FuturesUnordered<_> = active.map(|(id, _)| self.ping(id)).collect();
        while let Some((id, answer)) = answers.next().await {
            self.handle_ping_result(id, answer);
        }
    }

    /// Returns the other members, including those that are only in the log so far. Otherwise a member that is removed
    /// before it applies any entry would never ping a peer, and never learn of its removal.
    fn others(&self) -> BTreeSet<u64> {
        let own = self.identity().member_id;
        let (_, effective) = self.effective();
        let cluster = self.cluster();

        let mut others = BTreeSet::new();
        // The links also learn this member's own URLs, which they send with each new connection.
        let mut learn = |id, urls: &[String]| {
            if others.insert(id) {
                self.links().learn(id, urls);
            }
        };
        // The log can have a newer address than the applied state.
        for (id, peer) in effective.nodes() {
            learn(*id, &peer.peer_urls);
        }
        for member in cluster.members() {
            learn(member.id, &member.peer_urls);
        }

        others.remove(&own);
        others
    }

    /// Fails after an election timeout. A later response is still measured, so that an operator learns the cause.
    fn ping(
        &self,
        id: u64,
    ) -> impl Future<Output = (u64, Result<Answer, LinkError>)> + Send + use<> {
        let node = self.clone();
        async move {
            let mut measured = Box::pin(node.clone().measure_round_trip(id));
            if let Ok(answer) = tokio::time::timeout(node.timing().election, &mut measured).await {
                return (id, answer);
            }

            node.tasks()
                .spawn_consensus("late ping", measured.map(drop));
            (
                id,
                Err(LinkError::after(
                    id,
                    "no response within --election-timeout",
                )),
            )
        }
    }

    async fn measure_round_trip(self, id: u64) -> Result<Answer, LinkError> {
        let start = self.clock().uptime();
        let link = self.links().to(id, Lane::Control);
        let answer = link
            .ask_within(Ask::Ping(Ping {}), self.timing().request())
            .await;

        let is_answered = matches!(answer, Ok(Answer::Pong(_)));
        let took = is_answered.then(|| self.clock().uptime().saturating_sub(start));
        self.peers().record_round_trip(id, took);

        let peer = [format!("{id:x}")];
        if let Some(took) = took {
            metrics::PEER_ROUND_TRIP
                .with_label_values(&peer)
                .observe(took.as_secs_f64());
        }
        metrics::PEER_TOO_SLOW
            .with_label_values(&peer)
            .set(self.answers_too_slowly(id).into());
        answer
    }

    /// Returns true if the member has answered the last ping, but only after the election timeout.
    pub fn answers_too_slowly(&self, id: u64) -> bool {
        self.peers().round_trip(id) > self.timing().election
    }

    /// Records that a member belongs to another cluster.
    pub fn record_foreign(&self, id: u64) {
        self.peers().foreign.note(id, self.clock().uptime());
    }

    /// Returns the peer URLs of the members at whose address another cluster answers. They come from the log, because a
    /// founder applies nothing before its first leader.
    pub fn foreign_urls(&self) -> Vec<String> {
        let (_, effective) = self.effective();
        let foreign = effective
            .nodes()
            .filter(|(id, _)| self.peers().is_foreign(**id));
        Vec::from_iter(foreign.flat_map(|(_, peer)| peer.peer_urls.clone()))
    }

    /// Logs the members of other clusters that this member has rejected or was rejected by, with advice for the
    /// operator.
    fn log_foreign(&self) {
        let now = self.clock().uptime();
        let Some(foreign) = self.peers().foreign.take_due(now) else {
            return;
        };

        let members: Vec<String> = foreign.iter().map(|id| self.describe(*id)).collect();
        if self.has_leader() {
            return warn!(
                "foreign-members" = ?raw(members),
                "refusing members of another cluster: an address or --initial-cluster-token is wrong, a backup was restored, \
                 this cluster was recovered, or members were started without their data. The refused members may have \
                 the only copy of some writes. If they have a leader too, there are two clusters: stop the clients, and keep \
                 the one that `kv doctor --endpoints=ALL_MEMBERS` shows to have your data. {JOIN_AGAIN}"
            );
        }
        // Bitnami's start script waits for this error of etcd, and then deletes the member's data.
        error!(
            error = "cluster ID mismatch",
            "foreign-members" = ?raw(members),
            "other members belong to another cluster: an address or --initial-cluster-token is wrong, a backup was restored, \
             they were recovered without this member, or were started without their data. This member may have the only \
             copy of some writes. Find out which side has your data, with `kv doctor --endpoints=ALL_MEMBERS`. If only this \
             member has it, stop the others, and add --recover once to this member's command. {RECOVER_LOSS}. Otherwise: \
             {JOIN_AGAIN}"
        );
    }

    /// Returns the ID and the peer URLs of a member, for the log.
    pub(super) fn describe(&self, id: u64) -> String {
        match self.cluster().member(id) {
            Some(member) => format!("{id:x} ({})", member.peer_urls.join(",")),
            None => format!("{id:x}"),
        }
    }

    fn handle_ping_result(&self, id: u64, answer: Result<Answer, LinkError>) {
        let own = format!("{:x}", self.identity().member_id);
        let peer = format!("{id:x}");
        let active = metrics::ACTIVE_PEERS.with_label_values(&[&own, &peer]);

        // One report is enough: the peer has applied the removal, and belongs to the same cluster.
        if matches!(&answer, Ok(Answer::Refusal(refusal)) if refusal.removed) {
            return self.0.removed.cancel();
        }

        let is_foreign = match &answer {
            Ok(Answer::Refusal(refusal)) => refusal.foreign,
            Ok(_) => false,
            Err(error) => error.foreign,
        };
        self.peers().set_foreign(id, is_foreign);
        if is_foreign {
            self.record_foreign(id);
        }

        match answer {
            Ok(Answer::Pong(pong)) => {
                self.handle_pong(id, &pong);
                active.set(i64::from(self.link_fault(id).is_none()));
            }
            other => {
                active.set(0);
                let error = match other {
                    Ok(Answer::Refusal(refusal)) => refusal.reason,
                    Ok(_) => String::new(),
                    Err(error) => error.to_string(),
                };
                self.handle_failed_ping(id, &error, is_foreign);
            }
        }
    }

    /// Records that a member has responded to a ping.
    fn handle_pong(&self, id: u64, pong: &Pong) {
        let peer = format!("{id:x}");
        let now = self.clock().uptime();
        let has_returned = self.peers().answered(id, pong, now);
        self.links().keep_open(id, has_returned);

        if has_returned {
            info!(
                "peer-id" = peer,
                "kv-version" = pong.kv_version,
                "format-level" = pong.format_level,
                "peer became active"
            );
            // Bitnami's start script waits for this line of etcd.
            info!(
                "remote-peer-id" = peer,
                "established TCP streaming connection with remote peer"
            );
            self.reset_backoff(vec![id]);
        }

        self.compare_hashes(&pong.marks);
    }

    /// Ends openraft's pause before it retries these members.
    pub(super) fn reset_backoff(&self, ids: Vec<u64>) {
        let raft = self.raft().clone();
        self.tasks().spawn_consensus("reset backoff", async move {
            raft.trigger().reset_backoff(ids).await.ok();
        });
    }

    /// Returns the reason if the member answers pings, but other messages do not reach it.
    pub(super) fn link_fault(&self, id: u64) -> Option<String> {
        if !self.peers().is_active(id) {
            return None;
        }

        let is_starved = self.peers().reports(id, |pong| pong.starved);
        let starved = is_starved.then(|| "it receives no entries".to_string());
        self.links().fault(id).or(starved)
    }

    /// Logs each change of [`Node::link_fault`]. `logged` has the members whose last line was a fault.
    fn log_link_fault(&self, id: u64, logged: &mut BTreeSet<u64>) {
        let fault = self.link_fault(id);
        let has_changed = match fault {
            Some(_) => logged.insert(id),
            None => self.peers().is_active(id) && logged.remove(&id),
        };
        if !has_changed {
            return;
        }

        let peer = self.describe(id);
        match fault {
            Some(error) => warn!(
                peer,
                error,
                "a member answers pings, but other messages do not reach it; check the firewall and the MTU, or run `kv doctor --endpoints=THIS_MEMBER`"
            ),
            None => info!(peer, "the links to a member work again"),
        }
    }

    /// Records that a member has rejected a ping or has not responded, and logs etcd's warnings.
    fn handle_failed_ping(&self, id: u64, error: &str, is_foreign: bool) {
        let own = format!("{:x}", self.identity().member_id);
        let peer = format!("{id:x}");
        let now = self.clock().uptime();
        if self.peers().missed(id, now) {
            metrics::DISCONNECTED_PEERS
                .with_label_values(&[&own, &peer])
                .inc();
            warn!(
                "peer-id" = peer,
                error, "peer became inactive (message send to peer failed)"
            );
        }

        if !is_foreign && let Some(trips) = self.peers().silence_to_log(id, now) {
            let last = Duration::from_secs_f64(trips.last);
            warn!(
                "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE",
                "remote-peer-id" = peer,
                rtt = %text::format_duration(last),
                error,
                "prober detected unhealthy status"
            );
        }
    }

    /// On the leader, compares state hashes, and raises the CORRUPT alarm if they differ.
    fn compare_hashes(&self, theirs: &[StateMark]) {
        if !self.is_leader() {
            return;
        }
        let Some(own) = self.state().hashes.difference(theirs) else {
            return;
        };

        let mut reported = self.peers().hashes(own.index);
        reported.push((self.identity().member_id, own.hash));
        let members = self.cluster().members().len();
        for member_id in hashes::diverged_members(&reported, members) {
            if self.has_alarm(AlarmType::Corrupt, member_id) {
                continue;
            }

            error!(
                index = own.index,
                "member-id" = format!("{member_id:x}"),
                "members have different data at the same log index; raising alarm"
            );
            let node = self.clone();
            self.tasks().spawn("corrupt alarm", async move {
                node.raise_alarm(AlarmType::Corrupt, member_id).await;
            });
        }
    }
}
