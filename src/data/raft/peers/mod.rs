//! The state of the other members, and the transport between members.

mod connection;
pub(crate) mod followed;
pub(crate) mod foreign;
pub(crate) mod introduction;
pub(crate) mod link;
pub(crate) mod message;
pub(crate) mod network;
pub(crate) mod sender;
pub(crate) mod traffic;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_api::kvpb::{LogId, Pong};
use kv_interfaces::Uptime;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::foreign::Foreign;
use self::traffic::RoundTrips;

/// A link counts as healthy after this long without a failure, as in etcd.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// The interval between log lines about a member that does not respond, as in etcd.
const LOG_SILENCE_EVERY: Duration = Duration::from_secs(5);

/// The state of the other members, mostly from their responses to pings.
#[derive(Default)]
pub struct Peers {
    /// The state of each peer, by member ID.
    known: Mutex<BTreeMap<u64, Peer>>,
    /// Notified when a member opens its first connection, or closes its last one.
    pub(super) changed: Notify,
    pub(super) foreign: Foreign,
}

#[derive(Clone, Debug, Default)]
struct Peer {
    /// The time since which the peer has responded to every ping.
    active_since: Option<Uptime>,
    /// The last response to a ping; the default if there was none.
    pong: Pong,
    /// When that response arrived.
    answered: Option<Uptime>,
    /// The number of open connections from the peer.
    connections: usize,
    /// The number of consecutive pings to the peer that have failed.
    missed: u32,
    /// When the first of the consecutive failed pings occurred.
    inactive_since: Option<Uptime>,
    /// Like `inactive_since`, but restarts whenever the silence is logged.
    silent_since: Option<Uptime>,
    trips: RoundTrips,
    /// True if the last ping was rejected by a member of another cluster.
    is_foreign: bool,
}

impl Peers {
    /// Records a successful ping. Returns true if the member was not active before.
    pub(super) fn answered(&self, id: u64, pong: &Pong, now: Uptime) -> bool {
        let mut peers = self.known.lock();
        let peer = peers.entry(id).or_default();
        peer.pong.clone_from(pong);
        peer.answered = Some(now);
        peer.missed = 0;
        peer.inactive_since = None;
        peer.silent_since = None;

        let was_inactive = peer.active_since.is_none();
        peer.active_since.get_or_insert(now);
        was_inactive
    }

    /// Records a failed ping. Returns true if the member was active before.
    pub(super) fn missed(&self, id: u64, now: Uptime) -> bool {
        let mut peers = self.known.lock();
        let peer = peers.entry(id).or_default();
        peer.missed += 1;
        peer.trips.missed += 1;
        peer.inactive_since.get_or_insert(now);
        peer.silent_since.get_or_insert(now);
        peer.active_since.take().is_some()
    }

    /// Returns the round-trip statistics of a member that does not respond, if the next log line about that member is
    /// due.
    pub(super) fn silence_to_log(&self, id: u64, now: Uptime) -> Option<RoundTrips> {
        let mut peers = self.known.lock();
        let peer = peers.get_mut(&id)?;
        peer.silent_since
            .take_if(|since| now.saturating_sub(*since) >= LOG_SILENCE_EVERY)?;
        peer.silent_since = Some(now);
        Some(peer.trips)
    }

    /// Records that the member has opened a connection.
    pub(crate) fn connected(&self, id: u64) {
        let mut peers = self.known.lock();
        let peer = peers.entry(id).or_default();
        peer.connections += 1;
        if peer.connections == 1 {
            self.changed.notify_one();
        }
    }

    /// Records that a connection from the member has closed. Returns true if it was the last one.
    pub(crate) fn disconnected(&self, id: u64) -> bool {
        let mut peers = self.known.lock();
        let peer = peers.entry(id).or_default();
        debug_assert!(peer.connections > 0, "{id:x} was not connected");
        peer.connections = peer.connections.saturating_sub(1);
        peer.connections == 0
    }

    /// Returns true if the member is known, and the predicate `fact` holds for it.
    fn is(&self, id: u64, fact: impl FnOnce(&Peer) -> bool) -> bool {
        self.known.lock().get(&id).is_some_and(fact)
    }

    pub(super) fn set_foreign(&self, id: u64, is_foreign: bool) {
        self.known.lock().entry(id).or_default().is_foreign = is_foreign;
    }

    /// Returns true if another cluster has answered the last ping at the member's address.
    pub fn is_foreign(&self, id: u64) -> bool {
        self.is(id, |peer| peer.is_foreign)
    }

    /// Returns true while a connection from the member is open.
    pub fn is_connected(&self, id: u64) -> bool {
        self.is(id, |peer| peer.connections > 0)
    }

    /// Forgets peers that are not in `members`. Connected peers stay, because the log may add them soon.
    pub(super) fn retain(&self, members: &BTreeSet<u64>) {
        let mut peers = self.known.lock();
        peers.retain(|id, peer| members.contains(id) || peer.connections > 0);
    }

    /// Returns true if the last ping to the member succeeded.
    pub fn is_active(&self, id: u64) -> bool {
        self.is(id, |peer| peer.active_since.is_some())
    }

    /// Returns true if the disk of the member is nearly full.
    pub(super) fn is_disk_low(&self, id: u64) -> bool {
        self.is(id, |peer| peer.pong.disk_low)
    }

    /// Returns true if the member responds to pings, and reports nothing that would delay new entries.
    pub(super) fn is_fit(&self, id: u64) -> bool {
        self.reports(id, |pong| !pong.unfit)
    }

    /// Returns true if at least the last two pings failed. A single failure has many harmless causes.
    pub fn is_silent(&self, id: u64) -> bool {
        self.is(id, |peer| peer.missed > 1)
    }

    /// Returns for how long all pings to the member have failed.
    pub(super) fn silence(&self, id: u64, now: Uptime) -> Duration {
        let peers = self.known.lock();
        let since = peers.get(&id).and_then(|peer| peer.inactive_since);
        since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Returns true if the last ping to the member succeeded, and `fact` holds for its response.
    pub(super) fn reports(&self, id: u64, fact: impl FnOnce(&Pong) -> bool) -> bool {
        self.is(id, |peer| peer.active_since.is_some() && fact(&peer.pong))
    }

    /// Returns the member's response to the last ping. `None` if that ping has failed.
    pub(super) fn pong(&self, id: u64) -> Option<Pong> {
        let peers = self.known.lock();
        let peer = peers.get(&id)?;
        peer.active_since.map(|_| peer.pong.clone())
    }

    /// Returns when the member last responded to a ping.
    pub(super) fn last_answer(&self, id: u64) -> Option<Uptime> {
        self.known.lock().get(&id)?.answered
    }

    /// Returns true if all pings to the member have succeeded for [`SETTLED_AFTER`].
    pub(crate) fn is_settled(&self, id: u64, now: Uptime) -> bool {
        let peers = self.known.lock();
        let since = peers.get(&id).and_then(|peer| peer.active_since);
        since.is_some_and(|since| now.saturating_sub(since) >= SETTLED_AFTER)
    }

    /// Returns the active members, each with the ID of its last log entry.
    pub(crate) fn active(&self) -> Vec<(u64, Option<LogId>)> {
        let peers = self.known.lock();
        let active = peers.iter().filter(|(_, peer)| peer.active_since.is_some());
        active.map(|(id, peer)| (*id, peer.pong.last)).collect()
    }

    /// Returns the state hash that each member has reported for the entry at `index`.
    pub(super) fn hashes(&self, index: u64) -> Vec<(u64, u64)> {
        let peers = self.known.lock();
        let reported = peers.iter().filter_map(|(id, peer)| {
            let mark = peer.pong.marks.iter().find(|mark| mark.index == index)?;
            Some((*id, mark.hash))
        });
        reported.collect()
    }

    /// Records how long the response to a ping took, even if it came too late. `None` if there was no response.
    pub(super) fn record_round_trip(&self, id: u64, took: Option<Duration>) {
        let mut peers = self.known.lock();
        let trips = &mut peers.entry(id).or_default().trips;
        match took {
            Some(took) => trips.add(took),
            None => trips.last = 0.0,
        }
    }

    /// Returns the time of the last ping to the member. Zero if that got no response.
    pub fn round_trip(&self, id: u64) -> Duration {
        let peers = self.known.lock();
        Duration::from_secs_f64(peers.get(&id).map_or(0.0, |peer| peer.trips.last))
    }

    /// Returns the longest time that the last ping to an active member took.
    pub(super) fn longest_round_trip(&self) -> Duration {
        let peers = self.known.lock();
        let active = peers.values().filter(|peer| peer.active_since.is_some());
        Duration::from_secs_f64(active.map(|peer| peer.trips.last).fold(0.0, f64::max))
    }

    /// Returns the round-trip statistics of each member.
    pub fn trips(&self) -> Vec<(u64, RoundTrips)> {
        let peers = self.known.lock();
        peers.iter().map(|(id, peer)| (*id, peer.trips)).collect()
    }

    /// Returns the version that the member runs, once it has reported one.
    pub fn version(&self, id: u64) -> Option<String> {
        let peers = self.known.lock();
        let version = peers.get(&id).map(|peer| peer.pong.version.clone());
        version.filter(|version| !version.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_the_first_connection_of_a_peer_notifies() {
        let peers = Peers::default();
        let is_notified = || peers.changed.notified().now_or_never().is_some();
        peers.connected(7);
        assert!(is_notified());
        peers.connected(7);
        assert!(!is_notified() && !peers.disconnected(7) && peers.disconnected(7));
        peers.connected(7);
        assert!(is_notified());
    }

    #[test]
    fn silent_peer_is_logged_every_five_seconds() {
        let at = |seconds| Uptime(Duration::from_secs(seconds));
        let peers = Peers::default();
        let reported = |seconds| {
            peers.missed(1, at(seconds));
            peers.silence_to_log(1, at(seconds)).is_some()
        };
        assert!(!reported(10) && !reported(14) && reported(15) && !reported(16) && reported(20));
        peers.answered(1, &Pong::default(), at(21));
        assert!(!reported(22) && !reported(26) && reported(27));
    }

    #[test]
    fn link_is_healthy_after_five_seconds_without_a_failure() {
        let at = |seconds| Uptime(Duration::from_secs(seconds));
        let peers = Peers::default();
        let pong = Pong {
            version: "3.7.1".into(),
            ..Pong::default()
        };
        assert!(!peers.is_active(1) && !peers.is_settled(1, at(9)));
        assert!(peers.answered(1, &pong, at(10)), "for the first time");
        assert!(!peers.answered(1, &pong, at(12)));
        assert!(peers.is_active(1) && !peers.is_settled(1, at(14)));
        assert!(peers.is_settled(1, at(15)));
        let now = Uptime::default();
        assert!(peers.missed(1, now) && !peers.missed(1, now));
        assert!(!peers.is_active(1) && !peers.is_settled(1, at(16)));
        assert_eq!(
            peers.version(1).as_deref(),
            Some("3.7.1"),
            "the last reported version"
        );
        assert!(peers.answered(1, &pong, at(20)) && !peers.is_settled(1, at(24)));
        peers.retain(&BTreeSet::new());
        assert_eq!(peers.version(1), None);
    }
}
