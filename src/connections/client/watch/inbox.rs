//! The queue of responses from a watch stream to a watcher's owner. It is bounded by count and by bytes.

use std::sync::Arc;

use kv_api::etcdserverpb::WatchResponse;
use kv_api::mvccpb::Event;
use kv_overload::{Account, Charge, Kind};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::Result;

/// A response smaller than this many bytes counts only towards the queue's limit on the number of responses, not
/// towards its byte limit.
const LARGE_BYTES: usize = 4 << 10;

/// The sending side of the queue. The `watch_id` of a response identifies its watcher; -1 means all watchers.
#[derive(Clone)]
pub struct Output {
    responses: mpsc::Sender<Unread>,
    budget: Arc<Semaphore>,
    bytes: u32,
    memory: Option<Arc<Account>>,
}

/// The receiving side of the queue.
pub struct Inbox(mpsc::Receiver<Unread>);

struct Unread {
    response: Result<WatchResponse>,
    _permit: Option<OwnedSemaphorePermit>,
    _charge: Option<Charge>,
}

impl Output {
    /// Creates a queue with these limits. A response larger than `bytes` is accepted, and uses the whole byte budget.
    pub fn new(responses: usize, bytes: u32) -> (Output, Inbox) {
        let (sender, receiver) = mpsc::channel(responses);
        let output = Output {
            responses: sender,
            budget: Arc::new(Semaphore::new(bytes as usize)),
            bytes,
            memory: None,
        };
        (output, Inbox(receiver))
    }

    /// Charges large responses to `account` until they are received. They are in memory already, so none is refused.
    pub fn charge_to(&mut self, account: &Arc<Account>) {
        self.memory = Some(account.clone());
    }

    /// Waits for capacity and queues the response. Discards it if the receiver was dropped.
    pub(super) async fn send(&self, response: Result<WatchResponse>) {
        let bytes = response.as_ref().map_or(0, size);
        let account = self.memory.as_ref().filter(|_| bytes >= LARGE_BYTES);
        let mut charge = account.map(|account| account.charge(Kind::Responses));
        if let Some(charge) = &mut charge {
            charge.set(bytes);
        }

        let budget = match bytes {
            ..LARGE_BYTES => None,
            size => {
                let size = u32::try_from(size).unwrap_or(u32::MAX).min(self.bytes);
                self.budget.clone().acquire_many_owned(size).await.ok()
            }
        };

        let unread = Unread {
            response,
            _permit: budget,
            _charge: charge,
        };
        let _ = self.responses.send(unread).await;
    }

    pub(super) fn is_same(&self, other: &Output) -> bool {
        self.responses.same_channel(&other.responses)
    }
}

impl Inbox {
    /// Waits for the next response. Returns `None` once all senders are dropped.
    pub async fn recv(&mut self) -> Option<Result<WatchResponse>> {
        Some(self.0.recv().await?.response)
    }

    /// Returns the next response without waiting.
    pub fn try_recv(&mut self) -> Option<Result<WatchResponse>> {
        Some(self.0.try_recv().ok()?.response)
    }
}

/// Estimates the memory of a response, in bytes.
fn size(response: &WatchResponse) -> usize {
    let size = |event: &Event| {
        let kvs = event.kv.iter().chain(&event.prev_kv);
        let bytes: usize = kvs.map(|kv| kv.key.len() + kv.value.len()).sum();
        size_of::<Event>() + bytes
    };
    response.events.iter().map(size).sum()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_api::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn unread_responses_are_bounded_by_count_and_bytes() {
        let response = |size| {
            let kv = KeyValue {
                value: vec![7; size].into(),
                ..KeyValue::default()
            };
            let event = Event {
                kv: Some(kv),
                ..Event::default()
            };
            Ok(WatchResponse {
                events: vec![event],
                ..WatchResponse::default()
            })
        };
        // Counts how many responses of this size fit into the queue.
        let fill = |output: &Output, size| {
            let send = || output.send(response(size)).now_or_never();
            std::iter::from_fn(send).count()
        };
        let (output, mut inbox) = Output::new(100, 1 << 20);
        assert_eq!(fill(&output, 2 << 20), 1);
        assert_eq!(fill(&output, 100), 99);
        assert!(inbox.try_recv().is_some());
        assert_eq!(
            fill(&output, 300 << 10),
            1,
            "the queue has capacity for one more response"
        );
        while inbox.try_recv().is_some() {}
        assert_eq!(fill(&output, 300 << 10), 3);
    }

    #[tokio::test]
    async fn a_response_is_charged_and_never_refused() {
        let [account] = kv_overload::testing::accounts(1 << 20);
        let (mut output, mut inbox) = Output::new(2, 16 << 20);
        output.charge_to(&account);
        for events in [100, 10_000] {
            let response = WatchResponse {
                events: vec![Event::default(); events],
                ..WatchResponse::default()
            };
            output.send(Ok(response)).await;
        }
        assert!(account.used(Kind::Responses) > 0);
        assert!(matches!(inbox.try_recv(), Some(Ok(_))));
        assert!(matches!(inbox.try_recv(), Some(Ok(_))));
        assert_eq!(account.used(Kind::Responses), 0);
    }
}
