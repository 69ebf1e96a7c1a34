//! Is there an order of the operations that explains every answer?
//!
//! The search of Wing and Gong with Lowe's memory: take any operation that could come next, undo it when an
//! answer can no longer be explained, and never look twice at the same state with the same operations done.
//! Histories are not split by key: every answer carries the store's revision, which all keys share, and that
//! number leaves nearly no choice. An operation without an answer may take effect at any time, or never; so it is
//! tried last, where nothing goes on without it. One that came too early would be found out long after. A lease that
//! was granted without an answer comes right before the first request that names it: nothing else can tell the
//! difference, and all the orders that differ only in this need not be tried.

use std::collections::HashMap;
use std::collections::HashSet;
use std::fmt::Write;

use super::model::Answer;
use super::model::Request;
use super::model::State;

/// What the client knows in the end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing: it may have happened, may still happen, or never will.
    Unknown,
    /// No answer, but others have seen what it wrote, at this revision.
    Seen(i64),
    Answered(Answer),
}

/// One request and its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub call: u64,
    /// When the answer came; without one it is open for ever.
    pub end: u64,
    pub request: Request,
    pub outcome: Outcome,
}

impl Operation {
    /// The highest revision that the store may have when this takes effect.
    fn latest(&self) -> i64 {
        match &self.outcome {
            Outcome::Seen(revision) => revision - 1,
            Outcome::Answered(Ok(response)) => {
                response.revision - i64::from(response.body.has_written())
            }
            Outcome::Unknown | Outcome::Answered(Err(_)) => i64::MAX,
        }
    }

    /// The revision that the store must have when this takes effect, if the answer tells it.
    fn exact(&self) -> Option<i64> {
        // Whether a lease had keys does not show.
        let known = !matches!(self.request, Request::Revoke(_)) && self.latest() != i64::MAX;
        known.then(|| self.latest())
    }

    fn is_open(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    /// The lease that this grants, if nobody has heard so.
    fn open_grant(&self) -> Option<i64> {
        match self.request {
            Request::Grant(lease) if self.is_open() => Some(lease),
            _ => None,
        }
    }

    /// When its turn is to be tried for the next place.
    fn turn(&self) -> Turn {
        match self.is_open() {
            false => Turn::Answered,
            true if takes_revision(&self.request) => Turn::OpenWrite,
            true => Turn::Open,
        }
    }
}

/// Operations in the order in which they are tried. Without an answer, what leaves a revision behind is needed where
/// one is missing, and that is clear at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    Answered,
    OpenWrite,
    Open,
}

/// Steps that brought no longer order, after which a history counts as undecided.
const PATIENCE: usize = 2_000_000;

/// Where the longest explanation ends.
#[derive(Debug, Default)]
pub struct Unexplained {
    pub revision: i64,
    /// What came last, and what cannot follow.
    pub text: String,
    placed: usize,
}

/// Checks a history that begins with an empty store. The order found, as places in `history`, or the reason
/// why there is none.
pub fn check(history: &[Operation]) -> Result<Vec<usize>, Unexplained> {
    check_against(&|_, _| true, history)
}

/// Whether one state could become another in a new revision.
pub type Past<'a> = &'a dyn Fn(&State, &State) -> bool;

/// The same where it is known what each revision changed. Two requests without answers may both explain the
/// answers in either order, and only one order is what happened.
pub fn check_against(past: Past<'_>, history: &[Operation]) -> Result<Vec<usize>, Unexplained> {
    Search::new(past, history).run()
}

/// A call or an answer in the order of time.
#[derive(Clone, Copy)]
enum Mark {
    Call(usize),
    End(usize),
}

/// An operation that has its place, and how to take it back.
struct Placed {
    operation: usize,
    before: State,
    /// The leases that it had to name.
    granted: Vec<i64>,
    /// It changed nothing and fitted: no other order could do better.
    free: bool,
}

struct Search<'a> {
    past: Past<'a>,
    history: &'a [Operation],
    marks: Vec<Mark>,
    /// Place of each operation's call and answer in `marks`.
    places: Vec<(usize, Option<usize>)>,
    /// The marks of operations that have no place in the order yet, as a list in both directions. Mark 0 is
    /// the head; the last place is the end.
    next: Vec<usize>,
    previous: Vec<usize>,
    state: State,
    order: Vec<Placed>,
    /// Answers that are not explained yet.
    unexplained: usize,
    seen: HashSet<(u64, u64)>,
    /// The set of placed operations as one number.
    set: u64,
    /// The operations that name a lease.
    users: HashMap<i64, Vec<usize>>,
    /// Leases that were granted last, without an answer; what comes next has to name them all.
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
                // What was seen has happened by the end of time.
                Outcome::Seen(_) => u64::MAX,
                Outcome::Answered(_) => operation.end,
            };
            assert!(operation.call < end, "{operation:?}");
            moments.push((end, Mark::End(at)));
        }
        moments.sort_by_key(|(moment, mark)| (*moment, matches!(mark, Mark::End(_))));
        let marks: Vec<Mark> = moments.into_iter().map(|(_, mark)| mark).collect();
        let mut places = vec![(0, None); history.len()];
        for (at, mark) in (1..).zip(&marks) {
            match *mark {
                Mark::Call(operation) => places[operation].0 = at,
                Mark::End(operation) => places[operation].1 = Some(at),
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
            unexplained: places.iter().filter(|(_, end)| end.is_some()).count(),
            seen: HashSet::new(),
            set: 0,
            users,
            granted: Vec::new(),
            places,
            limits: Limits::new(history),
            best: Unexplained::default(),
        }
    }

    fn run(mut self) -> Result<Vec<usize>, Unexplained> {
        let mut at = self.next[0];
        let mut turn = Turn::Answered;
        let (mut longest, mut patience) = (0, PATIENCE);
        while patience > 0 {
            if self.order.len() > longest {
                (longest, patience) = (self.order.len(), PATIENCE);
            }
            patience -= 1;
            if self.unexplained == 0 {
                return Ok(self.order.iter().map(|placed| placed.operation).collect());
            }
            let mark = self.marks[at - 1];
            at = match (mark, turn) {
                (Mark::Call(operation), _) => {
                    if self.history[operation].turn() == turn && self.place(operation) {
                        turn = Turn::Answered;
                        self.next[0]
                    } else {
                        self.next[at]
                    }
                }
                (Mark::End(_), Turn::Answered) => {
                    turn = Turn::OpenWrite;
                    self.next[0]
                }
                (Mark::End(_), Turn::OpenWrite) => {
                    turn = Turn::Open;
                    self.next[0]
                }
                (Mark::End(_), Turn::Open) => {
                    self.remember_best(at);
                    let Some(operation) = self.take_back() else {
                        return Err(self.best);
                    };
                    turn = self.history[operation].turn();
                    self.next[self.places[operation].0]
                }
            };
        }
        self.best.text.insert_str(0, "undecided; so far ");
        Err(self.best)
    }

    /// Gives an operation the next place in the order, if it fits.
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
            // Without an effect it may as well never have happened.
            Outcome::Unknown => changed,
            Outcome::Seen(revision) => changed && next.revision() == *revision,
            Outcome::Answered(told) => answer == *told,
        };
        let fits =
            fits && (next.revision() == self.state.revision() || (self.past)(&self.state, &next));
        let set = self.set ^ name(operation);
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
        let (call, end) = self.places[operation];
        self.unexplained -= usize::from(end.is_some());
        for mark in [Some(call), end].into_iter().flatten() {
            let (previous, next) = (self.previous[mark], self.next[mark]);
            self.next[previous] = next;
            self.previous[next] = previous;
        }
        true
    }

    /// Whether an operation may follow the leases that were granted last: it names them all or, if it is such a grant
    /// itself, is still followed by one that names them all.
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

    /// Takes back the last operation that could stand elsewhere, and returns it.
    fn take_back(&mut self) -> Option<usize> {
        loop {
            let placed = self.order.pop()?;
            self.state = placed.before;
            match self.history[placed.operation].open_grant() {
                Some(_) => _ = self.granted.pop(),
                None => self.granted = placed.granted,
            }
            self.set ^= name(placed.operation);
            self.limits.take_back(placed.operation);
            let (call, end) = self.places[placed.operation];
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

    /// Keeps the text for a reader if no order has come further than this one.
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

/// The leases that a request names.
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

/// A random number for each operation: a set of them is the sum without carry.
fn name(operation: usize) -> u64 {
    let mixed = (operation as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Revisions only grow, so no operation may raise them above what one that is still to come needs.
struct Limits {
    /// Operations by the highest revision they may find.
    sorted: Vec<(i64, usize)>,
    position: Vec<usize>,
    placed: Vec<bool>,
    /// Everything before it is placed.
    lowest: usize,
}

impl Limits {
    fn new(history: &[Operation]) -> Limits {
        let limits = history.iter().enumerate();
        let mut sorted: Vec<_> = limits.map(|(at, it)| (it.latest(), at)).collect();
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

    fn take_back(&mut self, operation: usize) {
        let position = self.position[operation];
        self.placed[position] = false;
        self.lowest = self.lowest.min(position);
    }
}
