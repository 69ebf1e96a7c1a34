//! Whether a client reaches one server. A proxy logs each change, because its operator sees no errors of calls.

use std::io;

use parking_lot::Mutex;
use tracing::{info, warn};

/// Ordered so that a failure is logged only if it says more than the previous state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Unknown,
    Reachable,
    Unreachable,
    /// The server runs, but TLS fails.
    Rejected,
}

pub(super) struct Reachability {
    endpoint: String,
    logs: bool,
    state: Mutex<State>,
}

impl Reachability {
    pub(super) fn new(endpoint: &str, logs: bool) -> Reachability {
        Reachability {
            endpoint: endpoint.into(),
            logs,
            state: Mutex::new(State::Unknown),
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        *self.state.lock() == State::Reachable
    }

    pub(super) fn record_answer(&self) {
        let before = std::mem::replace(&mut *self.state.lock(), State::Reachable);
        let endpoint = &self.endpoint;
        match before {
            _ if !self.logs => {}
            State::Reachable => {}
            State::Unknown => info!(endpoint, "connected to the member"),
            // A terminal shows only warnings, and must also show the end of an outage.
            State::Unreachable | State::Rejected => {
                warn!(endpoint, "the member is reachable again")
            }
        }
    }

    pub(super) fn record_failure(&self, kind: io::ErrorKind, error: &str) {
        let (now, message) = match kind {
            io::ErrorKind::InvalidData => (
                State::Rejected,
                "cannot reach the member; check the endpoint's scheme, --cacert, --cert and --key",
            ),
            _ => (State::Unreachable, "cannot reach the member"),
        };

        let mut state = self.state.lock();
        let is_change = now > *state;
        *state = now.max(*state);
        drop(state);

        if is_change && self.logs {
            warn!(endpoint = self.endpoint, error, "{message}");
        }
    }
}
