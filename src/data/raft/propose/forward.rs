//! Forwards proposals to the leader, and sends them again if their connection is lost.
//!
//! The sender cannot know whether such a request has arrived. So it numbers its requests, and the leader takes each number
//! once. That needs no durable state: a request is valid in one term, and a leader that restarts has lost its term.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_api::error::ApiError;
use kv_api::kvpb::Forward;
use kv_state::machine::command;
use parking_lot::Mutex;

use super::PAUSE;
use crate::apply::waiters::Waiters;
use crate::log::entry::ProposalBatch;
use crate::peers::link::{Answer, Ask, Link, LinkError, Links};
use crate::peers::wire::Lane;
use crate::role::Role;

/// The sender's side.
pub(crate) struct Forwarder {
    links: Arc<Links>,
    role: Arc<Role>,
    waiters: Arc<Waiters>,
    /// Identifies this process, because numbers begin again after a restart.
    session: u64,
    numbers: Mutex<Numbers>,
}

#[derive(Default)]
struct Numbers {
    last: u64,
    /// The numbers of the requests that may still be sent.
    open: BTreeSet<u64>,
}

impl Forwarder {
    pub(crate) fn new(links: Arc<Links>, role: Arc<Role>, waiters: Arc<Waiters>) -> Arc<Forwarder> {
        Arc::new(Forwarder {
            links,
            role,
            waiters,
            session: fastrand::u64(..),
            numbers: Mutex::default(),
        })
    }

    /// Forwards a batch to the leader of `term`. Returns true if the batch was certainly not appended.
    pub(super) async fn forward(
        self: Arc<Self>,
        leader: u64,
        term: u64,
        batch: ProposalBatch,
    ) -> bool {
        // A follower has no other use for this link, because it sends no entries to the leader.
        let link = self.links.to(leader, Lane::Append);
        let request = self.number(term, &batch);
        let mut views = self.role.view.subscribe();

        let is_refused = tokio::select! {
            is_refused = self.send(&link, &request, &batch) => is_refused,
            // Lost proposals are requeued when an entry of the new term is applied.
            _ = views.wait_for(|now| now.term > term) => false,
        };
        self.numbers.lock().open.remove(&request.number);
        is_refused
    }

    /// A request can wait long for a connection. It is not sent if its clients have given up by then.
    async fn ask(
        &self,
        link: &Link,
        request: &Forward,
        batch: &ProposalBatch,
    ) -> Result<Answer, LinkError> {
        let waiters = self.waiters.clone();
        let batch = batch.clone();
        let is_awaited = Box::new(move || waiters.is_awaited(&batch));
        link.ask_if(Ask::Forward(request.clone()), Some(is_awaited))
            .await
    }

    fn number(&self, term: u64, batch: &ProposalBatch) -> Forward {
        let mut numbers = self.numbers.lock();
        numbers.last += 1;
        let number = numbers.last;
        let oldest_open = numbers.open.first().copied().unwrap_or(number);
        numbers.open.insert(number);

        Forward {
            term,
            entry: batch.encoded().clone(),
            session: self.session,
            number,
            oldest_open,
        }
    }

    async fn send(&self, link: &Link, request: &Forward, batch: &ProposalBatch) -> bool {
        match self.ask(link, request, batch).await {
            Ok(Answer::Forwarded(done)) => {
                if done.no_space {
                    self.reject_for_space(batch, request.term);
                }
                !done.taken
            }
            Err(error) if !error.sent => true,
            // The entry may be in the log, even if the leader has stopped. If it is not, its proposals are requeued in the
            // next term.
            Ok(_) => false,
            Err(_) => {
                self.repeat(link, request, batch).await;
                false
            }
        }
    }

    /// Sends a request once more, as soon as there is a connection. It gets no third attempt, because it may itself make
    /// connections hang, if large packets vanish.
    ///
    /// The response is ignored. A refusal may come from a restarted leader, which has appended the first copy.
    async fn repeat(&self, link: &Link, request: &Forward, batch: &ProposalBatch) {
        while self.waiters.is_awaited(batch) {
            let answer = self.ask(link, request, batch).await;
            if answer.err().is_none_or(|error| error.sent) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn reject_for_space(&self, batch: &ProposalBatch, term: u64) {
        for proposal in batch.proposals() {
            if command::needs_space(proposal)
                && let Some(waiter) = self.waiters.take_refused(proposal, term)
            {
                waiter.send(Err(ApiError::NoSpace.into())).ok();
            }
        }
    }
}

/// The leader's side: the requests that have arrived for its latest term.
#[derive(Default)]
pub(crate) struct Arrived {
    term: u64,
    sessions: BTreeMap<u64, Session>,
}

#[derive(Default)]
struct Session {
    /// The sender has given up all lower numbers, or has their responses. They all count as duplicates.
    oldest_open: u64,
    numbers: BTreeSet<u64>,
}

impl Arrived {
    /// Records a request. Returns true if it may have arrived before.
    pub(crate) fn is_duplicate(&mut self, request: &Forward) -> bool {
        if request.term < self.term {
            return true;
        }
        if request.term > self.term {
            self.term = request.term;
            self.sessions.clear();
        }

        let session = self.sessions.entry(request.session).or_default();
        session.oldest_open = session.oldest_open.max(request.oldest_open);
        while session
            .numbers
            .first()
            .is_some_and(|first| *first < session.oldest_open)
        {
            session.numbers.pop_first();
        }
        request.number < session.oldest_open || !session.numbers.insert(request.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_is_taken_at_most_once_in_any_order() {
        let mut arrived = Arrived::default();
        let steps = [
            // Columns: term, session, number, oldest open number, and whether the request is a duplicate.
            (4, 7, 2, 1, false),
            (4, 7, 1, 1, false),
            (4, 7, 2, 1, true),
            (4, 7, 3, 3, false),
            (4, 7, 1, 1, true),
            // The sender has restarted.
            (4, 8, 1, 1, false),
            (4, 7, 3, 3, true),
            (6, 8, 2, 2, false),
            (4, 7, 3, 3, true),
        ];

        for (term, session, number, oldest_open, expected) in steps {
            let request = Forward {
                term,
                session,
                number,
                oldest_open,
                ..Forward::default()
            };
            assert_eq!(arrived.is_duplicate(&request), expected, "{request:?}");
        }
    }
}
