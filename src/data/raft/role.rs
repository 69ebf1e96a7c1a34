//! The current leader, as this member knows it. `node/leaders.rs` keeps it up to date.
//!
//! This view routes requests and answers health checks. It proves nothing: only a quorum round does (`node/reads.rs`).

use std::sync::atomic::AtomicBool;

use kv_interfaces::Uptime;
use parking_lot::Mutex;
use tokio::sync::watch;

/// This member's view of the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// The ID of the leader of `term`, or 0 if none is known.
    pub leader: u64,
    /// True if this member is that leader.
    pub leads: bool,
    /// True if the leader was in contact within the election timeout: with this member, or with a quorum if it `leads`.
    /// The acknowledgements of a quorum get one more round trip.
    pub is_live: bool,
    /// True if this member is the live leader, has applied the entries from before it became that, and times the leases.
    pub is_established: bool,
    /// When this member learned of the leader.
    pub(crate) elected: Option<Uptime>,
    /// When `is_live` last became false.
    pub(crate) lost: Option<Uptime>,
}

/// The destination of proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Route {
    #[default]
    Nowhere,
    /// This member leads in `term`, so proposals go to the local openraft.
    Here { term: u64 },
    /// Another member leads in `term`, so proposals are forwarded to it.
    To { leader: u64, term: u64 },
}

impl Leadership {
    pub(crate) fn route(&self) -> Route {
        let term = self.term;
        match self.leader {
            0 => Route::Nowhere,
            _ if self.leads => Route::Here { term },
            leader => Route::To { leader, term },
        }
    }

    /// Returns the term if this member is its live leader.
    pub(crate) fn live_term(&self) -> Option<u64> {
        (self.leads && self.is_live).then_some(self.term)
    }
}

pub(crate) struct Role {
    pub(crate) view: watch::Sender<Leadership>,
    /// The sender and the time of the last message from a leader.
    pub(crate) contact: Mutex<Option<(u64, Uptime)>>,
    /// True while this member lets the others campaign first: see `node/step_down.rs`.
    pub(crate) abstains: AtomicBool,
    /// True while this leader pauses. It then appends no commands, not even its own: see `node/step_down.rs`.
    pub(crate) refuses_writes: AtomicBool,
}

impl Role {
    pub(crate) fn new(term: u64) -> Role {
        Role {
            view: watch::Sender::new(Leadership {
                term,
                ..Leadership::default()
            }),
            contact: Mutex::default(),
            abstains: AtomicBool::new(false),
            refuses_writes: AtomicBool::new(false),
        }
    }
}
