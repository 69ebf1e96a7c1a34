//! Keeps one server connected: a task dials it, waits for the connection to end, and dials again with backoff.
//!
//! A firewall can drop a connection without closing it. So if the server is probed, a silent connection is replaced once
//! a new one has opened. Reads and streams move to the new one. Writes finish on the old one, which may only be slow.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::{debug, info};

use crate::Config;
use crate::endpoint::{Connection, DIALING, Dialled, Endpoint, Keepalive, Problem};
use crate::ranking::Ranking;
use crate::reachability::Reachability;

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

/// A connection is silent if no byte arrives for this long. Probes are at most 1.5 s apart. A lease of 5 s survives an
/// interruption of 3.3 s.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// The pause after bytes have arrived, so that a busy connection does not wake its task for each read.
const SILENCE_CHECK_PAUSE: Duration = Duration::from_millis(100);

/// How long a silent connection may still answer after a new one has opened. A server that was busy answers both at once.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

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
        let slot = Arc::new(Slot {
            state: Mutex::default(),
            ranking: Arc::default(),
            reachability: Reachability::new(&endpoint.text, config.logs_reachability),
        });
        let connector = Connector {
            endpoint: endpoint.clone(),
            keepalive: config.keepalive,
            stream_window_bytes: config.stream_window_bytes,
            is_probed: config.ranks_endpoints,
            slot: slot.clone(),
            changed: changed.clone(),
        };
        Arc::new(Node {
            endpoint,
            slot,
            _task: task::spawn("keep connected", connector.run()),
        })
    }

    pub(super) fn ranking(&self) -> &Arc<Ranking> {
        &self.slot.ranking
    }

    pub(super) fn reachability(&self) -> &Reachability {
        &self.slot.reachability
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
            Some(Unconnected::Silent(since)) => since.elapsed() >= limit,
            Some(Unconnected::Rejected) => true,
            None => false,
        }
    }

    /// Returns true if TLS failed: see [`Endpoint::dial`].
    pub(super) fn is_rejecting(&self) -> bool {
        matches!(self.slot.state.lock().refusal, Some(Unconnected::Rejected))
    }

    /// Returns why the last connection broke or could not be opened. `None` before the first failure.
    pub(super) fn problem(&self) -> Option<Problem> {
        self.slot.state.lock().problem.clone()
    }
}

/// Why an endpoint that was never connected has no connection.
#[derive(Clone, Copy)]
enum Unconnected {
    /// Nothing has listened on the address since this time. The server may still be starting.
    Silent(Instant),
    Rejected,
}

/// The connection state that the task shares with its [`Node`].
struct Slot {
    /// The connection, or why there is none. Only the task writes it.
    state: Mutex<State>,
    ranking: Arc<Ranking>,
    reachability: Reachability,
}

#[derive(Default)]
struct State {
    /// The open connection. `None` while disconnected.
    connection: Option<Connection>,
    /// Why the last connection broke or could not be opened.
    problem: Option<Problem>,
    /// Set if the last connection attempt was refused.
    refusal: Option<Unconnected>,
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
            (Some(InvalidData), _) => Some(Unconnected::Rejected),
            (Some(ConnectionRefused | NotFound), Some(Unconnected::Silent(since))) => {
                Some(Unconnected::Silent(since))
            }
            (Some(ConnectionRefused | NotFound), _) => Some(Unconnected::Silent(Instant::now())),
            _ => None,
        };
    }
}

/// The task that keeps one endpoint connected.
struct Connector {
    endpoint: Endpoint,
    keepalive: Keepalive,
    stream_window_bytes: u32,
    is_probed: bool,
    slot: Arc<Slot>,
    changed: Arc<watch::Sender<()>>,
}

impl Connector {
    async fn run(self) {
        let mut failures = 0;
        let mut was_connected = false;
        loop {
            let problem = match self.dial().await {
                Ok(dialled) => {
                    was_connected = true;
                    self.slot.reachability.record_answer();
                    let since = Instant::now();
                    let reason = self.serve(dialled).await;
                    self.slot.state.lock().connection = None;
                    failures = if since.elapsed() > STABLE_AFTER {
                        0
                    } else {
                        failures + 1
                    };
                    reason
                }
                Err(problem) => {
                    failures += 1;
                    self.slot
                        .reachability
                        .record_failure(problem.kind, &problem.cause);
                    problem
                }
            };

            debug!(
                endpoint = self.endpoint.text,
                problem = problem.cause,
                "no connection"
            );
            // A server that was connected before is expected to return, so its errors do not count as a refusal.
            let kind = (!was_connected).then_some(problem.kind);
            self.slot.state.lock().record_failure(problem, kind);

            if failures > 0 {
                tokio::time::sleep(backoff(failures)).await;
            }
        }
    }

    async fn dial(&self) -> Result<Dialled, Problem> {
        let dial = self.endpoint.dial(self.keepalive, self.stream_window_bytes);
        let dialled = tokio::time::timeout(DIAL_TIMEOUT, dial).await;
        dialled.unwrap_or_else(|_| {
            let address = self.endpoint.target.address.authority();
            let cause = format!("dial tcp {address}: i/o timeout");
            Err(Problem::new(DIALING, io::ErrorKind::TimedOut, cause))
        })
    }

    /// Offers a connection to calls, and then its replacements. Returns why the last one has ended.
    async fn serve(&self, mut dialled: Dialled) -> Problem {
        loop {
            let Dialled {
                mut connection,
                ended,
                received,
            } = dialled;
            connection.ranking = self.slot.ranking.clone();
            self.slot.state.lock().record_connection(connection);
            self.changed.send_replace(());

            dialled = tokio::select! {
                problem = ended => return problem,
                replacement = self.replacement(&received), if self.is_probed => replacement,
            };
            // `ended` is dropped, so the calls that fail over cannot use the old connection again.
            self.slot.ranking.mark_replaced();
            info!(
                endpoint = self.endpoint.text,
                "replaced a silent connection"
            );
        }
    }

    /// Returns a new connection that has opened while the current one was silent.
    async fn replacement(&self, received: &Notify) -> Dialled {
        loop {
            let dial_later = async {
                tokio::time::sleep(SILENT_AFTER).await;
                let dialled = self.dial().await;
                tokio::time::sleep(LATE_ANSWER_TIMEOUT).await;
                dialled
            };

            tokio::select! {
                biased;
                () = received.notified() => {}
                dialled = dial_later => if let Ok(dialled) = dialled {
                    return dialled;
                },
            }
            tokio::time::sleep(SILENCE_CHECK_PAUSE).await;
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
