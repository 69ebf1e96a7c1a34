//! Checks linearizability: is there an order of the operations that explains every response?
//!
//! This is the search of Wing and Gong with Lowe's memoisation. It picks an operation that could come next, and
//! backtracks when a response cannot be explained. It never visits the same state with the same set of linearized
//! operations twice.
//!
//! Histories are not split by key. Every response contains the store's revision, which all keys share and which leaves
//! almost no choice of order.
//!
//! An open operation (one without a response) may take effect at any time, or never. Open operations are tried last,
//! because placing one too early would be detected only much later. An open lease grant is placed directly before the
//! first request that uses the lease: all earlier positions are equivalent.

use std::collections::{HashMap, HashSet};
use std::fmt::Write;

use super::model::{Answer, Request, State};

/// What is known about the result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No response. The operation may have taken effect, may do so later, or never.
    Unknown,
    /// No response, but the write was observed at this revision.
    Seen(i64),
    Answered(Answer),
}

/// One request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub call: u64,
    /// The time of the response, or `u64::MAX` if there was none.
    pub end: u64,
    pub request: Request,
    pub outcome: Outcome,
}

impl Operation {
    /// The highest revision that the store can have just before this operation.
    fn latest(&self) -> i64 {
        match &self.outcome {
            Outcome::Seen(revision) => revision - 1,
            Outcome::Answered(Ok(response)) => {
                response.revision - i64::from(response.body.has_written())
            }
            Outcome::Unknown | Outcome::Answered(Err(_)) => i64::MAX,
        }
    }

    /// The exact revision that the store must have just before this operation, if the outcome determines it.
    fn exact(&self) -> Option<i64> {
        // A revocation's response does not show whether it deleted keys, and so whether it used a revision.
        let known = !matches!(self.request, Request::Revoke(_)) && self.latest() != i64::MAX;
        known.then(|| self.latest())
    }

    fn is_open(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    /// Returns the lease ID if this is a grant without a response.
    fn open_grant(&self) -> Option<i64> {
        match self.request {
            Request::Grant(lease) if self.is_open() => Some(lease),
            _ => None,
        }
    }

    /// Returns the pass in which this operation is tried for the next position.
    fn pass(&self) -> Pass {
        match self.is_open() {
            false => Pass::Answered,
            true if takes_revision(&self.request) => Pass::OpenWrite,
            true => Pass::Open,
        }
    }
}

/// The order in which operations are tried. Unanswered writes come before other unanswered operations, because a gap in
/// the revisions shows at once whether one is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    Answered,
    OpenWrite,
    Open,
}

/// After this many steps without a longer order, the search gives up and reports the history as undecided.
const MAX_STEPS_WITHOUT_PROGRESS: usize = 2_000_000;

/// Describes where the longest valid order ends.
#[derive(Debug, Default)]
pub struct Unexplained {
    pub revision: i64,
    /// The last operations of that order, and the candidates that cannot follow.
    pub text: String,
    placed: usize,
}

/// Checks a history that starts with an empty store. Returns a valid order as indexes into `history`, or the reason why
/// there is none.
pub fn check(history: &[Operation]) -> Result<Vec<usize>, Unexplained> {
    check_against(&|_, _| true, history)
}

/// Returns true if the members applied this state transition at the new revision.
pub type Past<'a> = &'a dyn Fn(&State, &State) -> bool;

/// Like `check`, but each new revision must also match `past`. Two unanswered operations may explain the responses in
/// either order, although only one order really happened.
pub fn check_against(past: Past<'_>, history: &[Operation]) -> Result<Vec<usize>, Unexplained> {
    Search::new(past, history).run()
}

/// The call or the response of an operation, as an entry of the timeline.
#[derive(Clone, Copy)]
enum Mark {
    Call(usize),
    End(usize),
}

/// A linearized operation, with the data needed to undo it.
struct Placed {
    operation: usize,
    before: State,
    /// The leases of the unanswered grants that were placed directly before this operation, and that it had to use.
    granted: Vec<i64>,
    /// True if the operation did not change the state, so that trying it at another position cannot help.
    free: bool,
}

struct Search<'a> {
    past: Past<'a>,
    history: &'a [Operation],
    marks: Vec<Mark>,
    /// The indexes of each operation's call and response in the linked list.
    mark_indexes: Vec<(usize, Option<usize>)>,
    /// A doubly linked list of the marks of operations that are not linearized yet. Index 0 is the head, and the last
    /// index is the tail.
    next: Vec<usize>,
    previous: Vec<usize>,
    state: State,
    order: Vec<Placed>,
    /// The number of responses that are not explained yet.
    unexplained: usize,
    seen: HashSet<(u64, u64)>,
    /// A hash of the set of linearized operations.
    set: u64,
    /// The operations that use each lease.
    users: HashMap<i64, Vec<usize>>,
    /// The leases of the unanswered grants at the end of the current order. The next operation must use them all.
    granted: Vec<i64>,
    limits: Limits,
    best: Unexplained,
}

impl<'a> Search<'a> {
    fn new(past: Past<'a>, history: &'a [Operation]) -> Search<'a> {
        let mut moments: Vec<(u64, Mark)> = Vec::new();
        for (at, operation) in history.iter().enumerate() {
            moments.push((operation.call, Mark::Call(at)));
            let end = match operation.outcome {
                Outcome::Unknown => continue,
                // An observed write took effect at some time before the end of the run.
                Outcome::Seen(_) => u64::MAX,
                Outcome::Answered(_) => operation.end,
            };
            assert!(operation.call < end, "{operation:?}");
            moments.push((end, Mark::End(at)));
        }
        moments.sort_by_key(|(moment, mark)| (*moment, matches!(mark, Mark::End(_))));
        let marks: Vec<Mark> = moments.into_iter().map(|(_, mark)| mark).collect();
        let mut mark_indexes = vec![(0, None); history.len()];
        for (at, mark) in (1..).zip(&marks) {
            match *mark {
                Mark::Call(operation) => mark_indexes[operation].0 = at,
                Mark::End(operation) => mark_indexes[operation].1 = Some(at),
            }
        }
        let mut users: HashMap<i64, Vec<usize>> = HashMap::new();
        for (at, operation) in history.iter().enumerate() {
            let named = leases(&operation.request);
            named.for_each(|lease| users.entry(lease).or_default().push(at));
        }
        let len = marks.len() + 2;
        Search {
            past,
            history,
            next: (1..=len).collect(),
            previous: (0..len).map(|at| at.saturating_sub(1)).collect(),
            marks,
            state: State::default(),
            order: Vec::new(),
            unexplained: mark_indexes.iter().filter(|(_, end)| end.is_some()).count(),
            seen: HashSet::new(),
            set: 0,
            users,
            granted: Vec::new(),
            mark_indexes,
            limits: Limits::new(history),
            best: Unexplained::default(),
        }
    }

    fn run(mut self) -> Result<Vec<usize>, Unexplained> {
        let mut at = self.next[0];
        let mut pass = Pass::Answered;
        let (mut longest, mut steps_left) = (0, MAX_STEPS_WITHOUT_PROGRESS);
        while steps_left > 0 {
            if self.order.len() > longest {
                (longest, steps_left) = (self.order.len(), MAX_STEPS_WITHOUT_PROGRESS);
            }
            steps_left -= 1;
            if self.unexplained == 0 {
                return Ok(self.order.iter().map(|placed| placed.operation).collect());
            }
            let mark = self.marks[at - 1];
            at = match (mark, pass) {
                (Mark::Call(operation), _) => {
                    if self.history[operation].pass() == pass && self.place(operation) {
                        pass = Pass::Answered;
                        self.next[0]
                    } else {
                        self.next[at]
                    }
                }
                (Mark::End(_), Pass::Answered) => {
                    pass = Pass::OpenWrite;
                    self.next[0]
                }
                (Mark::End(_), Pass::OpenWrite) => {
                    pass = Pass::Open;
                    self.next[0]
                }
                (Mark::End(_), Pass::Open) => {
                    self.remember_best(at);
                    let Some(operation) = self.undo() else {
                        return Err(self.best);
                    };
                    pass = self.history[operation].pass();
                    self.next[self.mark_indexes[operation].0]
                }
            };
        }
        self.best.text.insert_str(0, "undecided; so far ");
        Err(self.best)
    }

    /// Appends an operation to the order, if it is valid there.
    fn place(&mut self, operation: usize) -> bool {
        let Operation {
            request, outcome, ..
        } = &self.history[operation];
        let open = self.history[operation].is_open();
        if self.history[operation]
            .exact()
            .is_some_and(|exact| exact != self.state.revision())
        {
            return false;
        }
        let grant = self.history[operation].open_grant();
        if !self.names_granted(operation, grant) {
            return false;
        }
        let limit = self.limits.lowest_without(operation);
        if open && takes_revision(request) && self.state.revision() >= limit {
            return false;
        }
        let (answer, next) = self.state.run(request);
        let changed = next.fingerprint() != self.state.fingerprint();
        let fits = match outcome {
            // An unanswered operation that has no effect can be treated as never executed.
            Outcome::Unknown => changed,
            Outcome::Seen(revision) => changed && next.revision() == *revision,
            Outcome::Answered(response) => answer == *response,
        };
        let fits =
            fits && (next.revision() == self.state.revision() || (self.past)(&self.state, &next));
        let set = self.set ^ operation_hash(operation);
        let granted = grant.map_or(0, |_| self.granted.len() as u64 + 1);
        let place = (set ^ granted, next.fingerprint());
        if !fits || next.revision() > limit || !self.seen.insert(place) {
            return false;
        }
        let before = std::mem::replace(&mut self.state, next);
        self.order.push(Placed {
            operation,
            before,
            granted: match grant {
                Some(lease) => {
                    self.granted.push(lease);
                    Vec::new()
                }
                None => std::mem::take(&mut self.granted),
            },
            free: !changed,
        });
        self.set = set;
        self.limits.place(operation);
        let (call, end) = self.mark_indexes[operation];
        self.unexplained -= usize::from(end.is_some());
        for mark in [Some(call), end].into_iter().flatten() {
            let (previous, next) = (self.previous[mark], self.next[mark]);
            self.next[previous] = next;
            self.previous[next] = previous;
        }
        true
    }

    /// True if an operation may follow the unanswered lease grants at the end of the order. It must use all their
    /// leases. If it is an unanswered grant itself, a later operation must use its lease and all of theirs.
    fn names_granted(&self, operation: usize, grant: Option<i64>) -> bool {
        let names = |at: usize, lease: i64| self.users[&lease].contains(&at);
        let names_all = |at| self.granted.iter().all(|lease| names(at, *lease));
        match grant {
            None => names_all(operation),
            Some(lease) => {
                let mut users = self.users[&lease].iter();
                users.any(|at| *at != operation && !self.limits.is_placed(*at) && names_all(*at))
            }
        }
    }

    /// Backtracks to the last operation that could be at another position, and returns it.
    fn undo(&mut self) -> Option<usize> {
        loop {
            let placed = self.order.pop()?;
            self.state = placed.before;
            match self.history[placed.operation].open_grant() {
                Some(_) => _ = self.granted.pop(),
                None => self.granted = placed.granted,
            }
            self.set ^= operation_hash(placed.operation);
            self.limits.undo(placed.operation);
            let (call, end) = self.mark_indexes[placed.operation];
            self.unexplained += usize::from(end.is_some());
            for mark in [end, Some(call)].into_iter().flatten() {
                let (previous, next) = (self.previous[mark], self.next[mark]);
                self.next[previous] = mark;
                self.previous[next] = mark;
            }
            if !placed.free {
                return Some(placed.operation);
            }
        }
    }

    /// Stores the failure description if this is the longest order so far.
    fn remember_best(&mut self, stuck: usize) {
        if !self.best.text.is_empty() && self.order.len() <= self.best.placed {
            return;
        }
        let mut text = String::from("no order explains every answer; the longest one ends with\n");
        for placed in &self.order[self.order.len().saturating_sub(8)..] {
            writeln!(text, "    {}", self.history[placed.operation]).expect("a string");
        }
        writeln!(
            text,
            "  at revision {}, and then one of these must follow",
            self.state.revision()
        )
        .expect("a string");
        let mut at = self.next[0];
        while at != stuck {
            if let Mark::Call(operation) = self.marks[at - 1] {
                writeln!(text, "    {}", self.history[operation]).expect("a string");
            }
            at = self.next[at];
        }
        self.best = Unexplained {
            revision: self.state.revision(),
            text,
            placed: self.order.len(),
        };
    }
}

/// Returns the leases that a request uses.
fn leases(request: &Request) -> Box<dyn Iterator<Item = i64> + '_> {
    match request {
        Request::Put(_, _, lease) | Request::Grant(lease) | Request::Revoke(lease) => {
            Box::new(std::iter::once(*lease))
        }
        Request::Txn(txn) => Box::new(txn.success.iter().chain(&txn.failure).flat_map(leases)),
        Request::Get(..) | Request::Delete(_) | Request::Compact(_) => Box::new(std::iter::empty()),
    }
}

fn takes_revision(request: &Request) -> bool {
    matches!(
        request,
        Request::Put(..) | Request::Delete(_) | Request::Txn(_)
    )
}

/// A pseudo-random number for each operation. The hash of a set is the XOR of these numbers.
fn operation_hash(operation: usize) -> u64 {
    let mixed = (operation as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Prunes the search. Revisions only grow, so no operation may raise the revision above what a remaining one needs.
struct Limits {
    /// Operations sorted by the highest revision at which they can run.
    sorted: Vec<(i64, usize)>,
    position: Vec<usize>,
    placed: Vec<bool>,
    /// All operations before this index of `sorted` are linearized.
    lowest: usize,
}

impl Limits {
    fn new(history: &[Operation]) -> Limits {
        let limits = history.iter().enumerate();
        let mut sorted: Vec<_> = limits
            .map(|(at, operation)| (operation.latest(), at))
            .collect();
        sorted.sort_unstable();
        let mut position = vec![0; history.len()];
        for (at, (_, operation)) in sorted.iter().enumerate() {
            position[*operation] = at;
        }
        Limits {
            position,
            placed: vec![false; sorted.len()],
            sorted,
            lowest: 0,
        }
    }

    fn lowest_without(&self, operation: usize) -> i64 {
        let own = self.position[operation];
        let mut others =
            (self.lowest..self.sorted.len()).filter(|at| *at != own && !self.placed[*at]);
        others.next().map_or(i64::MAX, |at| self.sorted[at].0)
    }

    fn is_placed(&self, operation: usize) -> bool {
        self.placed[self.position[operation]]
    }

    fn place(&mut self, operation: usize) {
        self.placed[self.position[operation]] = true;
        while self.placed.get(self.lowest) == Some(&true) {
            self.lowest += 1;
        }
    }

    fn undo(&mut self, operation: usize) {
        let position = self.position[operation];
        self.placed[position] = false;
        self.lowest = self.lowest.min(position);
    }
}
