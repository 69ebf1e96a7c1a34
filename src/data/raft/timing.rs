//! All times that judge a link or change the leader. They follow from `--heartbeat-interval` and `--election-timeout`.
//!
//! [`Timing::assert_order`] states how they depend on each other. `docs/internals/leader.md` shows them on a time line.

use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// etcd replaces a silent connection after this time, whatever the election timeout is.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// The heartbeat interval and the election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election: Duration,
    /// Enables pre-vote: a candidate first checks that it could win, so that it does not disrupt the cluster.
    pub pre_vote: bool,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            pre_vote: true,
        }
    }
}

impl Timing {
    /// Returns the election timeout and the heartbeat interval in milliseconds.
    pub(crate) fn millis(&self) -> (u64, u64) {
        let millis = |duration: Duration| duration.as_millis() as u64;
        (millis(self.election), millis(self.heartbeat))
    }

    /// How long a request may take: etcd's `ReqTimeout`.
    pub fn request(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election
    }
}

/// Connections.
impl Timing {
    /// The limit for the name lookup and the TCP handshake. It allows for one lost SYN, which is sent again after a second.
    /// A link that has no connection begins another attempt at least this often.
    pub const TCP_CONNECT: Duration = Duration::from_secs(2);

    /// The interval between the probes that keep a link open.
    pub(crate) const KEEP_OPEN: Duration = Duration::from_secs(2);

    /// The pause after a failed dial or ping, as between two of etcd's dials. A first member that has lost its disk waits
    /// only briefly for a ping before it founds a new cluster: see `admission/newcomer.rs`.
    pub(crate) const RETRY: Duration = Duration::from_millis(100);

    /// The election timeout, but at least a second. Pings and TCP's retransmissions get no faster with a shorter one.
    fn unit(&self) -> Duration {
        self.election.max(SECOND)
    }

    /// The limit for opening a connection. TCP, TLS and the upgrade take up to four round trips. To check a certificate, the
    /// receiver may also ask DNS, which waits 5 s for a server that is down.
    pub(crate) fn connect(&self) -> Duration {
        5 * SECOND + 4 * self.election.min(Timing::TCP_CONNECT)
    }

    /// While a long frame arrives, or reading is paused, its sender gets a receipt this often.
    pub(crate) fn receipt(&self) -> Duration {
        self.election.min(SECOND) / 4
    }

    /// A connection for small requests counts as silent after this time.
    pub(crate) fn silence(&self) -> Duration {
        self.election.min(MAX_SILENCE)
    }

    /// The same for entries. A replacement sends all unanswered ones again, so TCP first gets time for several attempts.
    pub(crate) fn append_silence(&self) -> Duration {
        (3 * self.election).min(MAX_SILENCE)
    }

    /// The same for a snapshot, which has a connection of its own. It would have to start again.
    pub(crate) fn separate_silence(&self) -> Duration {
        6 * self.unit()
    }

    /// A silent connection with writes on it is closed after this time, even if no new one opens.
    pub(crate) fn abandon(&self) -> Duration {
        MAX_SILENCE + self.election
    }

    /// A link is broken once it has failed for this long. The restart of a sidecar proxy takes less.
    pub(crate) fn broken(&self) -> Duration {
        2 * self.unit()
    }

    /// The limit for a quorum round. Its minimum is etcd's retry interval for ReadIndex.
    pub(crate) fn round(&self) -> Duration {
        self.election.max(SECOND / 2)
    }

    /// The leader answers a follower's read or lease request within this time, if necessary with a refusal.
    pub(crate) fn answer(&self) -> Duration {
        self.election * 3 / 4
    }

    /// The follower waits this long for that answer.
    pub(crate) fn relay(&self) -> Duration {
        self.round() + self.election
    }
}

/// Elections.
impl Timing {
    /// The interval between two rounds of pings. Each round also decides whether to pause and to campaign.
    pub(crate) const PING: Duration = Duration::from_millis(500);

    /// The limit for one question of whether the leader is dead, and for the pauses between such questions. An exiting
    /// process closes all its sockets within this time.
    pub(crate) const DEATH_CHECK: Duration = Duration::from_millis(100);

    /// After the leader's death, a voter waits this long for each voter that should campaign before it.
    pub(crate) const DELAY_PER_RANK: Duration = Duration::from_millis(60);

    /// After this silence of the leader, the best voter campaigns. Voters reject candidates for one election timeout after
    /// the last heartbeat. Another voter may have received one more heartbeat, which can be a little late.
    pub(crate) fn early_campaign(&self) -> Duration {
        self.election + self.heartbeat * 3 / 2
    }

    /// openraft's timer runs for a random time between this and the election timeout.
    pub(crate) fn shortest_timer(&self) -> Duration {
        (self.election / 2).max(2 * self.heartbeat)
    }

    /// The interval between two rounds of pings while there is no leader. It delays the early campaign, so it may use
    /// only half of that campaign's lead over the timers. A former leader could otherwise win by its timer.
    pub(crate) fn leaderless_ping(&self) -> Duration {
        let lead = self.election + self.shortest_timer() - self.early_campaign();
        (lead / 2).min(Duration::from_millis(50))
    }
}

/// A leader that cannot work.
impl Timing {
    /// The interval between two checks for progress. Waiting time is counted in checks, so that a pause of the whole
    /// process does not count.
    pub(crate) const CHECK: Duration = Duration::from_millis(500);

    /// A disk or a thread is stalled if it makes no progress for this long.
    pub(crate) fn stalled(&self) -> Duration {
        (3 * self.election).max(5 * SECOND)
    }

    /// A member that has not followed its leader for this long ends the calls that wait for a change.
    pub(crate) fn stuck(&self) -> Duration {
        3 * self.election
    }

    /// The pause between two transfers by an unfit leader, because the successor may have the same problem.
    pub(crate) fn between_transfers(&self) -> Duration {
        2 * self.request()
    }

    /// Work between two members is blocked if it makes no progress for this long.
    pub(crate) fn blocked(&self) -> Duration {
        5 * self.unit()
    }

    /// A voter that has answered no ping for this long does not count towards the leader's working majority.
    pub(crate) fn unresponsive(&self) -> Duration {
        self.unit()
    }

    /// If no majority has answered for this long, the leader pauses until one does. Its remaining followers then report
    /// that they have no leader.
    pub(crate) fn cut_off(&self) -> Duration {
        3 * self.unit()
    }

    /// A leader pauses for this long, so that a better one is elected.
    pub(crate) fn pause(&self) -> Duration {
        7 * self.unit()
    }

    /// It then sends for this long. Only that shows whether entries get through again, and the better leader may need them
    /// to get this member's vote.
    pub(crate) fn resume(&self) -> Duration {
        3 * self.unit()
    }

    /// A member abstains for this long after it has stepped down, because the next leaders may fail in the same way.
    pub(crate) fn abstain(&self) -> Duration {
        30 * self.unit()
    }
}

impl Timing {
    /// Panics if one time undercuts another that it depends on. A round trip can take almost an election timeout.
    pub(crate) fn assert_order(&self) {
        let election = self.election;

        // A host that is unreachable is reported as that.
        assert!(self.connect() > Timing::TCP_CONNECT);
        // A connection that carries a long frame is not silent, even if a receipt is late.
        assert!(self.silence() > 2 * self.receipt());
        // The more work a replacement repeats, the later it comes.
        assert!(self.append_silence() >= self.silence());
        assert!(self.separate_silence() > self.append_silence());
        // One silent connection for pings breaks no link, and one for entries fails no health check.
        assert!(self.broken() > self.silence());
        assert!(self.blocked() > self.append_silence() + Timing::CHECK);
        // The connection of a forwarded write is replaced, or else closed, before the write times out.
        assert!(self.abandon() > self.append_silence());
        assert!(self.request() > self.abandon());
        // A follower gets the leader's refusal before it gives up.
        assert!(self.relay() > self.answer() + election);

        // The best voter campaigns after the others accept candidates, and before their timers end.
        assert!(self.early_campaign() > election + self.heartbeat);
        assert!(election + self.shortest_timer() > self.early_campaign() + self.leaderless_ping());
        // A leader judges no voter between two pings, and looks for a better leader before it counts as cut off.
        assert!(self.unresponsive() >= 2 * Timing::PING);
        assert!(self.cut_off() > self.unresponsive() + Timing::PING);
        // A member reports a delay at half of this time. The leader learns of it before it chooses a successor.
        assert!(self.stalled() / 2 > Timing::CHECK + Timing::PING);

        // Within one pause, each timer ends, even the four timeouts for a shorter log. An election takes two round trips.
        assert!(self.pause() >= 4 * election + 2 * election);
        // Between two pauses, a connection has time to show that it still hangs.
        assert!(self.resume() >= self.append_silence());
        // A member still abstains when its successor finds the same fault, and pauses.
        assert!(self.abstain() > self.blocked() + 2 * (self.pause() + self.resume()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::config;

    /// The server accepts an election timeout of at most 50 s, and of at least five heartbeat intervals.
    #[test]
    fn times_keep_their_order_with_all_valid_flags() {
        for election in 5..=50_000_u64 {
            for heartbeat in [1, election.div_ceil(10), election / 5] {
                let timing = Timing {
                    heartbeat: Duration::from_millis(heartbeat),
                    election: Duration::from_millis(election),
                    pre_vote: true,
                };
                timing.assert_order();
                config(&timing).expect("openraft accepts the flags");
            }
        }
    }

    #[test]
    fn a_request_may_take_five_seconds_plus_two_election_timeouts() {
        assert_eq!(Timing::default().request(), Duration::from_secs(7));
    }
}
