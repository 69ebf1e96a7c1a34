//! Shares the process between its clients.
//!
//! Each call belongs to a [`Flow`]: an identity and a priority. An [`Account`] is the part of a flow that uses one
//! connection. Under contention, flows get shares in proportion to their priorities, and the accounts of a flow get
//! equal parts of its share. A client that is alone gets everything.
//!
//! Work waits in a [`FairQueue`], from which the resource takes it. So a client that stops reading holds no place in
//! any queue.
//!
//! | resource | queue | cost of an item |
//! |---|---|---|
//! | a thread that serves connections | `turns.rs` | the time of a poll |
//! | blocking threads | [`Workers`] | the time of a job |
//! | memory | `budget/` | bytes |
//! | the log | the proposer, in `kv_raft` | its part of an entry |
//! | older events | the watch hub, in `kv_server` | the events that are read |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod budget;
pub mod connections;
mod pressure;
mod queue;
mod remote;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod turns;
mod workers;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kv_metrics::ClientMetrics;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub use self::budget::{BUDGET, Budget, Charge, Kind, SMALL_BYTES, call_bytes};
pub(crate) use self::budget::{Held, Progress};
pub use self::pressure::{enforce, set_limit};
pub use self::queue::FairQueue;
pub use self::remote::Remote;
pub use self::workers::{Workers, convert};

/// At most this many range reads of an account are ready to run. A step takes up to 0.3 ms, so together they delay
/// the other calls of their connection by 5 ms.
const READY_READS: usize = 16;

/// Who makes a call: the first of these that is known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowOwner {
    User(String),
    /// The common name of a client certificate.
    Certificate(String),
    /// An IP address, or `@` for a Unix socket.
    Address(String),
    /// The process itself.
    Local,
}

impl fmt::Display for FlowOwner {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FlowOwner::User(name) => write!(out, "user:{name}"),
            FlowOwner::Certificate(name) => write!(out, "cert:{name}"),
            FlowOwner::Address(ip) => out.write_str(ip),
            FlowOwner::Local => out.write_str("local"),
        }
    }
}

/// Under contention, a flow gets four times the share of one with the next lower priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    High,
    #[default]
    Normal,
    Low,
}

impl Priority {
    pub fn name(self) -> &'static str {
        match self {
            Priority::High => "high",
            Priority::Normal => "normal",
            Priority::Low => "low",
        }
    }

    /// What one unit of a resource costs a flow with this priority.
    fn price(self) -> u64 {
        match self {
            Priority::High => 1,
            Priority::Normal => 4,
            Priority::Low => 16,
        }
    }
}

/// Returns an ID that no other flow or account has.
fn new_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed)
}

/// All calls with one identity and one priority.
pub struct Flow {
    id: u64,
    identity: FlowOwner,
    priority: Priority,
    budget: &'static Budget,
    held: Held,
    metrics: ClientMetrics,
}

/// The flows that are in use.
struct Flows(Mutex<BTreeMap<(FlowOwner, Priority), Weak<Flow>>>);

impl Flow {
    /// Returns the flow of `identity` and `priority`, and creates it if no account uses it.
    pub(crate) fn of(
        identity: FlowOwner,
        priority: Priority,
        budget: &'static Budget,
    ) -> Arc<Flow> {
        let mut flows = budget.flows.0.lock();
        let known = flows.entry((identity.clone(), priority)).or_default();
        known.upgrade().unwrap_or_else(|| {
            let is_address = matches!(identity, FlowOwner::Address(_));
            let flow = Arc::new(Flow {
                id: new_id(),
                metrics: ClientMetrics::of(&identity.to_string(), is_address, priority.name()),
                identity,
                priority,
                budget,
                held: Held::new(),
            });
            *known = Arc::downgrade(&flow);
            flow
        })
    }

    /// No other flow has this ID, also after this one has ended.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn identity(&self) -> &FlowOwner {
        &self.identity
    }

    pub fn priority(&self) -> Priority {
        self.priority
    }

    pub fn note_call(&self) {
        self.metrics.calls.inc();
    }

    /// Records the time that an item of this flow has spent in a [`FairQueue`].
    pub fn note_wait(&self, time: Duration) {
        self.metrics.wait_seconds.inc_by(time.as_secs_f64());
    }

    /// Records the time that a thread has worked for this flow.
    fn note_work(&self, time: Duration) {
        self.metrics.work_seconds.inc_by(time.as_secs_f64());
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        let key = (self.identity.clone(), self.priority);
        let mut flows = self.budget.flows.0.lock();
        // Another thread may have created a new flow with this key already.
        if flows.get(&key).is_some_and(|flow| flow.strong_count() == 0) {
            flows.remove(&key);
        }
    }
}

/// The calls of one flow on one connection.
pub struct Account {
    id: u64,
    flow: Arc<Flow>,
    held: Held,
    /// Shared by all accounts of the connection.
    progress: Arc<Progress>,
    /// The average time of the first poll of the connection's tasks, in nanoseconds.
    poll_nanos: AtomicU64,
    /// Permits for [`Account::next_step`].
    steps: Semaphore,
}

impl Default for Account {
    /// Returns an account for the work of the process itself.
    fn default() -> Account {
        let flow = Flow::of(FlowOwner::Local, Priority::High, &BUDGET);
        Account::new(flow, Arc::default())
    }
}

impl Account {
    pub(crate) fn new(flow: Arc<Flow>, progress: Arc<Progress>) -> Account {
        Account {
            id: new_id(),
            flow,
            held: Held::new(),
            progress,
            poll_nanos: AtomicU64::new(turns::FIRST_POLL_NANOS),
            steps: Semaphore::new(READY_READS),
        }
    }

    pub fn flow(&self) -> &Flow {
        &self.flow
    }

    /// Yields to other tasks before a step of a range read. A plain yield is not enough: with thousands of reads, the
    /// renewals on their connection would wait for one step of each.
    pub async fn next_step(&self) {
        let _permit = self.steps.acquire().await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::budget;

    #[test]
    fn a_flow_is_shared_by_its_connections_and_ends_with_the_last() {
        let budget = budget(1 << 20);
        let flow = |priority| Flow::of(FlowOwner::User("alice".into()), priority, budget);
        let flows = [Priority::Low, Priority::Low, Priority::High].map(flow);
        assert!(Arc::ptr_eq(&flows[0], &flows[1]) && !Arc::ptr_eq(&flows[0], &flows[2]));
        drop(flows);
        assert!(budget.flows.0.lock().is_empty());
    }
}
