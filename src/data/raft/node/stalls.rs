//! Detects that this member makes no progress, reports it, and transfers the leadership away from it.
//!
//! The consensus thread sends heartbeats whatever the rest of the process does. Without these checks, a leader with a
//! hanging disk would stay the leader, and the whole cluster would wait for it. The checks run on the monitor thread,
//! and continue during a shutdown.
//!
//! An expensive request can lock the store for many seconds. That is no stall: another leader would need as long.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_api::error::Unlisted;
use kv_interfaces::Uptime;
use kv_metrics as metrics;
use kv_runtime::supervisor::Group;
use kv_runtime::task::Task;
use kv_runtime::{task, threads};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::Node;
use super::blocked::{self, Blocked};
use super::decide::{self, Fitness};
use crate::timing::Timing;

/// A process that uses this much CPU time between two checks is computing. Heartbeats alone take far less.
const COMPUTING_TIME: Duration = Duration::from_millis(30);

/// A flush of the tables may take this many times longer than other work before it counts as stalled. A flush
/// is large, and no request waits for it.
const FLUSH_FACTOR: u32 = 6;

/// The kind of work that is stalled. If several are, the one listed first is the most likely cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    #[error("disk writes of this member hang")]
    Log,
    #[error("a thread of this member does not respond")]
    Thread,
    #[error("disk writes of this member's tables hang")]
    Flush,
    #[error("this member does not apply committed entries")]
    Apply,
}

/// The result of the last check for stalled work on this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) stall: Option<Stall>,
    pub(crate) blocked: Option<Blocked>,
    /// True if some work has made no progress for half of the time after which it counts as stalled. Applying a long
    /// entry causes this on all members at once.
    pub(crate) is_slow: bool,
    /// See [`Stalls::stuck`].
    is_stuck: bool,
    /// For how many checks one request has been computing. It is halved at each check after that.
    computed: u32,
}

/// Counts for how long one kind of work has waited without progress.
#[derive(Default)]
pub(super) struct Wait {
    position: u64,
    time: Duration,
}

impl Wait {
    pub(super) fn check(&mut self, is_waiting: bool, position: u64) -> Duration {
        self.time = if is_waiting && position == self.position {
            self.time + Timing::CHECK
        } else {
            Duration::ZERO
        };
        self.position = position;
        self.time
    }
}

/// Detects a request that computes for a long time: the store is locked, no entry is completed, and CPU time is used.
#[derive(Default)]
struct Computation {
    applied: u64,
    cpu_time: Option<Duration>,
    /// See [`Progress::computed`].
    checks: u32,
}

impl Computation {
    /// Returns true while such a request runs. `cpu_time` is `None` if the store is not locked.
    fn check(&mut self, applied: u64, cpu_time: Option<Duration>) -> bool {
        let times = self.cpu_time.zip(cpu_time);
        let is_running = applied == self.applied
            && times.is_some_and(|(before, now)| now >= before + COMPUTING_TIME);
        self.applied = applied;
        self.cpu_time = cpu_time;

        self.checks = if is_running {
            self.checks + 1
        } else {
            self.checks / 2
        };
        is_running
    }
}

#[derive(Default)]
struct Watchdog {
    computation: Computation,
    log: Wait,
    threads: Wait,
    apply: Wait,
    stuck: Wait,
    flush: Wait,
    links: blocked::Waits,
    /// One empty task for each monitored thread. If a task has not finished by the next stall check, its thread has
    /// made no progress.
    probes: Vec<Task>,
}

impl Watchdog {
    fn check(&mut self, node: &Node) -> Progress {
        let is_responding = self.probes.iter().all(Task::is_finished);
        if is_responding {
            let threads = node.threads().serving().chain([&node.threads().consensus]);
            let probe = |thread| task::spawn_on("probe thread", thread, async {});
            self.probes = threads.map(probe).collect();
        }

        // A shutdown leaves unapplied entries for the next start. They do not count as a stall.
        let is_running = !node.0.tasks.stop.is_cancelled();
        let is_behind = node.is_behind() && (is_running || node.stall() == Some(Stall::Apply));
        let log = node.log();
        let tables = node.tables();
        let (is_flushing, flushes) = tables.progress();
        let flush = self.flush.check(is_flushing, flushes);

        let applied = node.state().index();
        let is_locked = node.state().machine.is_locked();
        let cpu_time = is_locked.then(threads::cpu_time).flatten();
        let is_computing = self.computation.check(applied, cpu_time);
        if !is_computing {
            self.threads.check(!is_responding, 0);
            let loaded = node.state().loaded.load(Ordering::Relaxed);
            self.apply.check(is_behind, applied + loaded);
        }

        let waits = [
            (Stall::Log, self.log.check(log.is_writing(), log.durable())),
            (Stall::Thread, self.threads.time),
            (Stall::Flush, flush / FLUSH_FACTOR),
            (Stall::Apply, self.apply.time),
        ];
        let limit = node.timing().stalled();
        let computed = self.computation.checks;
        let is_delayed = waits.iter().any(|wait| wait.1 >= limit / 2);
        let computes_long = is_computing && Timing::CHECK * computed >= limit / 2;
        let ignores_leader = node.has_leader() && !node.follows_leader();
        let stuck = self.stuck.check(ignores_leader, 0);

        Progress {
            is_stuck: stuck >= node.timing().stuck(),
            stall: waits.iter().find(|wait| wait.1 >= limit).map(|wait| wait.0),
            blocked: self.links.check(node),
            is_slow: is_delayed || computes_long,
            computed,
        }
    }
}

/// Publishes the results of the checks.
pub struct Stalls {
    pub(super) progress: watch::Sender<Progress>,
    /// The election timeout.
    pub(super) election: Duration,
}

impl Stalls {
    fn report(&self, now: Progress) {
        // Thousands of streams wait for a change.
        let before = *self.progress.borrow();
        self.progress
            .send_if_modified(|progress| std::mem::replace(progress, now) != now);
        metrics::STALLED.set(i64::from(now.stall.is_some()));

        match now.stall {
            stall if stall == before.stall => {}
            Some(stall) => error!(
                "{stall}; check its disks. Clients should use the other members until it continues"
            ),
            None => info!("this member makes progress again"),
        }
        match now.blocked {
            blocked if blocked == before.blocked => {}
            Some(blocked) => {
                error!(
                    "{blocked}; check the firewall and the MTU between them, or run `kv doctor --endpoints=THIS_MEMBER`"
                )
            }
            None => info!("this member no longer waits for another one"),
        }
    }

    /// Returns true if some work is delayed, even if it does not count as stalled yet. See [`Progress::is_slow`].
    pub(super) fn is_slow(&self) -> bool {
        self.progress.borrow().is_slow
    }

    /// Returns the time that delayed renewals get after a pause of the leader. It is longer after an expensive entry,
    /// because a slower follower forwards no renewal until it has applied that entry too.
    pub fn renewal_grace(&self) -> Duration {
        self.election + Timing::CHECK * self.progress.borrow().computed / 2
    }

    /// Returns once this member is stalled.
    pub async fn stalled(&self) -> Stall {
        let mut progress = self.progress.subscribe();
        loop {
            if let Some(stall) = progress.borrow_and_update().stall {
                return stall;
            }
            // Waiting on the channel cannot fail, because this struct owns the sender.
            let _ = progress.changed().await;
        }
    }

    /// Returns once this member has had a leader for several seconds, but has not [followed](Node::follows_leader) it.
    /// A call that waits for a change must then end. Otherwise its client could get a lock, and never learn of it.
    pub async fn stuck(&self) -> Unlisted {
        let _ = self
            .progress
            .subscribe()
            .wait_for(|progress| progress.is_stuck)
            .await;
        // Clients open their stream again at once, possibly on this member.
        tokio::time::sleep(self.election).await;
        Unlisted::MemberStuck
    }
}

/// Starts the periodic stall checks. They end when the node is dropped.
pub(super) fn watch(node: &Node) {
    let weak = Arc::downgrade(&node.0);
    let check = async move {
        let mut watchdog = Watchdog::default();
        while let Some(node) = weak.upgrade().map(Node) {
            node.stalls().report(watchdog.check(&node));
            drop(node);
            tokio::time::sleep(Timing::CHECK).await;
        }
    };
    let tasks = node.tasks().supervisor.group(Group::Stalls);
    tasks.spawn_on("stalls", &node.threads().monitor, check);
}

fn fitness(node: &Node) -> Fitness {
    Fitness {
        is_disk_low: node.is_disk_low(),
        is_damaged: node.tables().damage().is_some(),
        unapplied: node.log().committed().saturating_sub(node.state().index()),
        is_stalled: node.stall().is_some(),
    }
}

/// Returns true if this member would delay writes as the leader.
pub(super) fn is_unfit(node: &Node) -> bool {
    decide::unfit_reason(fitness(node)).is_some()
}

/// Transfers the leadership to a fit voter whenever this member is unfit.
pub(super) async fn transfer_when_unfit(node: Node) {
    let mut transferred: Option<Uptime> = None;
    loop {
        tokio::time::sleep(Timing::CHECK).await;
        if !node.leads() {
            continue;
        }

        let now = node.clock().uptime();
        let since_transfer = transferred.map(|last| now.saturating_sub(last));
        let Some(reason) = decide::hands_over(fitness(&node), since_transfer, node.timing()) else {
            continue;
        };

        for to in node.successors() {
            if node.is_prepared(to).await && node.hand_over(to).await.is_ok() {
                warn!(
                    "transferee-member-id" = format!("{to:x}"),
                    "{reason}; transferring leadership"
                );
                transferred = Some(now);
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_computes_only_while_it_locks_the_store_and_uses_the_cpu() {
        let mut computation = Computation::default();
        // Columns: applied index, CPU time in milliseconds if the store is locked, result.
        let checks = [
            (1, Some(0), false),
            (1, Some(400), true),
            (1, Some(410), false),
            (2, Some(900), false),
            (2, None, false),
        ];
        for (applied, millis, expected) in checks {
            let cpu_time = millis.map(Duration::from_millis);
            assert_eq!(computation.check(applied, cpu_time), expected, "{millis:?}");
        }
        assert!(threads::cpu_time().is_some());
    }
}
