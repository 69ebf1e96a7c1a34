//! Keeps one server connected: a task dials it, waits for the connection to end, and dials again with backoff.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;

use crate::Config;
use crate::endpoint::{Connection, DIALING, Endpoint, Keepalive, Problem};
use crate::ranking::Ranking;

/// Timeout for one dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(20);

/// The first pause between dials. It is short, because a server is usually back almost immediately.
const MIN_BACKOFF: Duration = Duration::from_millis(50);

/// The longest pause between dials.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// A connection that lasted this long resets the backoff, so the next dial starts immediately.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Range of the random factor for each pause, so that clients do not all reconnect at the same moment.
const JITTER: (f64, f64) = (0.8, 1.2);

/// One endpoint and the task that keeps it connected.
pub(super) struct Node {
    pub(super) endpoint: Endpoint,
    slot: Arc<Slot>,
    _task: Task,
}

impl Node {
    /// Starts connecting in the background. Notifies `changed` of every new connection.
    pub(super) fn start(
        endpoint: Endpoint,
        config: &Config,
        changed: &Arc<watch::Sender<()>>,
    ) -> Arc<Node> {
        let slot = Arc::<Slot>::default();
        let task = keep_connected(
            endpoint.clone(),
            (config.keepalive, config.stream_window_bytes),
            slot.clone(),
            changed.clone(),
        );
        Arc::new(Node {
            endpoint,
            slot,
            _task: task::spawn("keep connected", task),
        })
    }

    pub(super) fn ranking(&self) -> &Arc<Ranking> {
        &self.slot.ranking
    }

    /// Returns the connection if it is open.
    pub(super) fn usable(&self) -> Option<Connection> {
        let state = self.slot.state.lock();
        state.connection.as_ref().filter(|c| c.is_usable()).cloned()
    }

    /// Returns true if waiting is unlikely to help: the endpoint has rejected the TLS handshake, or has refused
    /// connections for `limit`.
    pub(super) fn is_refusing(&self, limit: Duration) -> bool {
        match self.slot.state.lock().refusal {
            Some(Refusal::Silent(since)) => since.elapsed() >= limit,
            Some(Refusal::Rejected) => true,
            None => false,
        }
    }

    /// Returns true if TLS failed: see [`Endpoint::dial`].
    pub(super) fn is_rejecting(&self) -> bool {
        matches!(self.slot.state.lock().refusal, Some(Refusal::Rejected))
    }

    /// Returns why the last connection broke or could not be opened. `None` before the first failure.
    pub(super) fn problem(&self) -> Option<Problem> {
        self.slot.state.lock().problem.clone()
    }
}

/// Why an endpoint that was never connected has no connection.
#[derive(Clone, Copy)]
enum Refusal {
    /// Nothing has listened on the address since this time. The server may still be starting.
    Silent(Instant),
    Rejected,
}

/// The connection state that the task shares with its [`Node`].
#[derive(Default)]
struct Slot {
    /// The connection, or why there is none. Only the task writes it.
    state: Mutex<State>,
    ranking: Arc<Ranking>,
}

#[derive(Default)]
struct State {
    /// The open connection. `None` while disconnected.
    connection: Option<Connection>,
    /// Why the last connection broke or could not be opened.
    problem: Option<Problem>,
    /// Set if the last connection attempt was refused.
    refusal: Option<Refusal>,
}

impl State {
    fn record_connection(&mut self, connection: Connection) {
        self.connection = Some(connection);
        self.refusal = None;
    }

    /// Records why there is no connection. The error kind decides whether this counts as a refusal.
    fn record_failure(&mut self, problem: Problem, kind: Option<io::ErrorKind>) {
        use io::ErrorKind::*;
        self.problem = Some(problem);
        self.refusal = match (kind, self.refusal) {
            (Some(InvalidData), _) => Some(Refusal::Rejected),
            (Some(ConnectionRefused | NotFound), Some(Refusal::Silent(since))) => {
                Some(Refusal::Silent(since))
            }
            (Some(ConnectionRefused | NotFound), _) => Some(Refusal::Silent(Instant::now())),
            _ => None,
        };
    }
}

/// Keeps one endpoint connected until aborted.
async fn keep_connected(
    endpoint: Endpoint,
    (keepalive, stream_window_bytes): (Keepalive, u32),
    slot: Arc<Slot>,
    changed: Arc<watch::Sender<()>>,
) {
    let mut failures = 0;
    let mut was_connected = false;
    loop {
        let dialled =
            tokio::time::timeout(DIAL_TIMEOUT, endpoint.dial(keepalive, stream_window_bytes)).await;
        let problem = match dialled {
            Ok(Ok((mut connection, ended))) => {
                connection.ranking = slot.ranking.clone();
                slot.state.lock().record_connection(connection);
                was_connected = true;
                changed.send_replace(());

                let since = Instant::now();
                let reason = ended.await;
                slot.state.lock().connection = None;
                failures = if since.elapsed() > STABLE_AFTER {
                    0
                } else {
                    failures + 1
                };
                reason
            }
            Ok(Err(problem)) => {
                failures += 1;
                problem
            }
            Err(_) => {
                failures += 1;
                let address = endpoint.target.address.authority();
                let cause = format!("dial tcp {address}: i/o timeout");
                Problem::new(DIALING, io::ErrorKind::TimedOut, cause)
            }
        };

        debug!(
            endpoint = endpoint.text,
            problem = problem.cause,
            "no connection"
        );
        // A server that was connected before is expected to return, so its errors do not count as a refusal.
        let kind = (!was_connected).then_some(problem.kind);
        slot.state.lock().record_failure(problem, kind);

        if failures > 0 {
            tokio::time::sleep(backoff(failures)).await;
        }
    }
}

fn backoff(failures: i32) -> Duration {
    let plain = MIN_BACKOFF.mul_f64(1.6_f64.powi((failures - 1).clamp(0, 20)));
    let (low, high) = JITTER;
    plain
        .min(MAX_BACKOFF)
        .mul_f64(low + (high - low) * fastrand::f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dial_backoff_grows_to_a_limit() {
        for (failures, low, high) in [(1, 0.04, 0.06), (3, 0.1, 0.16), (100, 4.0, 6.0)] {
            let seconds = backoff(failures).as_secs_f64();
            assert!((low..=high).contains(&seconds), "{failures}: {seconds}");
        }
    }
}
