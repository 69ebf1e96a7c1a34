//! The bounded queue between the hub and one watch stream.
//!
//! The hub pushes responses until the queue is full. The stream's watchers then fall behind, and the stream notifies
//! the hub when the queue is almost empty ("light"). Queued events are charged to the client's connection. While the
//! connection has no memory budget left, its streams accept only a few requests. They then get history only in small
//! responses, and only after the client has read the earlier ones.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kv_base::metrics;
use kv_net::flow::{Account, Charge, Kind, SMALL_BYTES};
use kv_runtime::sync::{Mutex, Notify};
use tokio::time::Instant;
use tonic::Status;

use super::backlog::Client;
use super::frame::{Events, Frame};

/// The response queue of a watch stream is full at this many responses, or at `MAX_BYTES` bytes. A single response is
/// accepted whatever its size.
const MAX_FRAMES: usize = 1024;
const MAX_BYTES: usize = 1 << 20;
/// With fewer queued responses and bytes than these limits, a stream's queue counts as almost empty. The hub may then
/// add events from history.
const LIGHT_FRAMES: usize = 16;
const LIGHT_BYTES: usize = 64 << 10;
const _: () = assert!(LIGHT_FRAMES < MAX_FRAMES && LIGHT_BYTES < MAX_BYTES);
/// The bytes of memory that a queued watch response needs in addition to its encoded size.
const FRAME_OVERHEAD: usize = 128;
/// The memory charge of a response queue is rounded down to a multiple of this size, so that a single small event
/// rarely changes it.
const CHARGE_STEP_BYTES: usize = 4 << 10;
/// A small response with at most this many events is queued even if the client is short of memory. Each stream copies
/// its small events, and this many copies take about 64 KiB.
const FEW_EVENTS: usize = 128;
/// A response with fewer bytes of events than this is small. The smallest slice of history usually fits, with its
/// previous values.
pub(crate) const SMALL_RESPONSE_BYTES: usize = 256 << 10;
/// How often streams that wait for the memory budget are checked again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Only this many of them are checked at once, which takes about 3 ms. The next ones follow after a pause.
const RETRY_BATCH: usize = 1024;
const RETRY_BATCH_PAUSE: Duration = Duration::from_millis(10);

/// The watch streams whose response queues were full and have drained, so that the hub can send them events again.
#[derive(Default)]
pub(crate) struct Drained {
    /// The IDs of the watch streams whose response queues have drained. Each queue adds its stream's ID, and the hub
    /// takes all IDs at once.
    streams: Mutex<Streams>,
    notify: Notify,
}

#[derive(Default)]
struct Streams {
    drained: Vec<u64>,
    /// The IDs of the watch streams that wait for free memory in the budget.
    held: BTreeSet<u64>,
    /// The streams that were taken from `held`, and are not checked yet.
    due: VecDeque<u64>,
    /// The time at which the streams that wait for memory are checked again.
    retry: Option<Instant>,
}

impl Drained {
    pub(crate) fn take(&self) -> Vec<u64> {
        let streams = &mut *self.streams.lock();
        if streams.retry.take_if(|at| *at <= Instant::now()).is_some() {
            if streams.due.is_empty() {
                streams.due = std::mem::take(&mut streams.held).into_iter().collect();
            }
            let count = streams.due.len().min(RETRY_BATCH);
            streams.drained.extend(streams.due.drain(..count));
            let pause = if streams.due.is_empty() {
                (!streams.held.is_empty()).then_some(RETRY_INTERVAL)
            } else {
                Some(RETRY_BATCH_PAUSE)
            };
            streams.retry = pause.map(|pause| Instant::now() + pause);
        }
        std::mem::take(&mut streams.drained)
    }

    /// Waits until an outbox has drained, or until streams that wait for memory must be checked again. Only the hub
    /// adds such streams, so none is added during this wait.
    pub(crate) async fn wait(&self) {
        let retry = self.streams.lock().retry;
        match retry {
            Some(at) => drop(tokio::time::timeout_at(at, self.notify.notified()).await),
            None => self.notify.notified().await,
        }
    }

    fn hold(&self, stream: u64) {
        let mut streams = self.streams.lock();
        streams.held.insert(stream);
        let next = || Instant::now() + RETRY_INTERVAL;
        streams.retry.get_or_insert_with(next);
    }
}

struct Queue {
    frames: VecDeque<Frame>,
    bytes: usize,
    /// Bytes of the last batch of responses that the stream took. They count as unsent until the stream polls again.
    sending: usize,
    /// The memory charge for the queued responses and for the batch that is being sent.
    charge: Charge,
    reader: Option<Waker>,
    /// Woken when the queue can take another response, so that the client's next request is read.
    request_waker: Option<Waker>,
    /// True if the hub waits for this response queue to become almost empty, and must then be notified.
    starved: bool,
    /// True if the stream's next response from history is not small, and must wait for memory.
    needs_memory: bool,
    /// Whether the stream stays open, or ends with a status after the queued responses.
    end: End,
}

enum End {
    Open,
    With(Status),
    Ended,
}

impl Queue {
    fn update_charge(&mut self) {
        let bytes = self.bytes + self.sending;
        self.charge.set(bytes - bytes % CHARGE_STEP_BYTES);
    }

    /// A failed stream gets no further events, because they would delay its status.
    fn is_open(&self) -> bool {
        matches!(self.end, End::Open)
    }

    fn has_capacity(&self) -> bool {
        self.is_open() && self.frames.len() < MAX_FRAMES && self.bytes < MAX_BYTES
    }

    fn is_light(&self) -> bool {
        self.is_open() && self.frames.len() < LIGHT_FRAMES && self.bytes < LIGHT_BYTES
    }
}

pub(crate) struct Outbox {
    pub(crate) stream: u64,
    /// The queued responses of one watch stream. The hub pushes them, and the stream pops them.
    queue: Mutex<Queue>,
    drained: Arc<Drained>,
    /// The account that is charged for the queued responses.
    events: Arc<Account>,
    /// The account that is charged for the stream's watches.
    pub(crate) watches: Arc<Account>,
}

impl Outbox {
    /// `client` is the account of the connection that reads the stream, or `None` if the member itself reads it.
    pub(crate) fn new(stream: u64, drained: Arc<Drained>, client: Option<Arc<Account>>) -> Outbox {
        let events = client.unwrap_or_default();
        let queue = Queue {
            frames: VecDeque::new(),
            bytes: 0,
            sending: 0,
            charge: events.charge(Kind::Events),
            reader: None,
            request_waker: None,
            starved: false,
            needs_memory: false,
            end: End::Open,
        };
        Outbox {
            stream,
            queue: Mutex::new(queue),
            drained,
            watches: events.clone(),
            events,
        }
    }

    pub(crate) fn client(&self) -> Client {
        (
            std::ptr::from_ref(self.events.flow()).addr(),
            Arc::as_ptr(&self.events).addr(),
        )
    }

    pub(crate) fn push(&self, frame: Frame) {
        let mut queue = self.queue.lock();
        let bytes = frame.size() + FRAME_OVERHEAD;
        queue.bytes += bytes;
        metrics::PENDING_EVENTS.add(frame.events.as_slice().len() as i64);
        queue.frames.push_back(frame);
        queue.update_charge();
        if let Some(reader) = queue.reader.take() {
            reader.wake();
        }
    }

    /// Returns true if another response may be queued. If the queue is full, the hub is notified once it is almost
    /// empty.
    pub(crate) fn has_capacity(&self) -> bool {
        !self.is_exhausted() && self.check(Queue::has_capacity)
    }

    /// Returns true if the client may use more of the budget for events.
    pub(crate) fn has_memory(&self) -> bool {
        self.events.room(Kind::Events) > 0
    }

    /// Returns the events from `encode` if they may be queued. A client that is short of memory gets only a single
    /// event, or a few small ones.
    pub(crate) fn admit(&self, encode: impl FnOnce() -> Events) -> Option<Events> {
        let events = self.has_capacity().then(encode)?;
        let count = events.as_slice().len();
        let is_small = count == 1 || count <= FEW_EVENTS && events.bytes() < SMALL_RESPONSE_BYTES;
        (is_small || self.has_memory()).then_some(events)
    }

    /// Returns the events from `encode` if they may be queued and are small. If they are not small, the stream gets no
    /// more history until there is memory, so that the hub does not load them again and again.
    pub(crate) fn admit_small(&self, encode: impl FnOnce() -> Events) -> Option<Events> {
        let events = self.has_capacity().then(encode)?;
        // One large event must not block a client that reads, as long as its address holds little memory.
        let last = events.as_slice().last();
        let is_small = events.bytes() - last.map_or(0, |event| event.len()) < SMALL_RESPONSE_BYTES;
        self.queue.lock().needs_memory = !is_small;
        is_small.then_some(events)
    }

    /// Returns true if the budget for events is used up, and the client has unread ones.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.events.room(Kind::Events) == 0
    }

    /// Waits until another response may be queued. This is back-pressure on the requests of a client that does not
    /// read. While the client's budget for events is used up, each of its streams can queue only a few responses.
    pub(crate) fn poll_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut queue = self.queue.lock();
        if queue.is_light() || queue.has_capacity() && self.has_memory() {
            return Poll::Ready(());
        }
        queue.request_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns true if the queue is almost empty, and the client has budget for events or has read its earlier ones.
    /// Otherwise the hub is notified later.
    pub(crate) fn is_light(&self) -> bool {
        if self.has_memory() {
            self.queue.lock().needs_memory = false;
        } else if self.events.used(Kind::Events) > LIGHT_BYTES || self.queue.lock().needs_memory {
            self.drained.hold(self.stream);
            return false;
        }
        self.check(Queue::is_light)
    }

    fn check(&self, holds: impl Fn(&Queue) -> bool) -> bool {
        let mut queue = self.queue.lock();
        let good = holds(&queue);
        queue.starved |= !good;
        good
    }

    /// Ends the stream with `status` after the queued responses.
    pub(crate) fn end(&self, status: Status) {
        let mut queue = self.queue.lock();
        queue.end = End::With(status);
        if let Some(reader) = queue.reader.take() {
            reader.wake();
        }
    }

    /// Takes the next response, and further ones while their total size is at most `bytes`.
    pub(crate) fn poll(
        &self,
        cx: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Option<Result<Vec<Frame>, Status>>> {
        let mut queue = self.queue.lock();
        if queue.charge.bytes() > 0 {
            // Count at most `SMALL_BYTES` of the last batch of responses as read by the client. The batch also has its
            // own memory charge, which counts its bytes as the client reads them.
            self.events.note_sent(queue.sending.min(SMALL_BYTES));
        }
        queue.sending = 0;
        if queue.frames.is_empty() {
            queue.update_charge();
            return match std::mem::replace(&mut queue.end, End::Ended) {
                End::With(status) => Poll::Ready(Some(Err(status))),
                End::Ended => Poll::Ready(None),
                End::Open => {
                    queue.end = End::Open;
                    queue.reader = Some(cx.waker().clone());
                    Poll::Pending
                }
            };
        }
        let (mut frames, mut size, mut events) = (Vec::new(), 0, 0);
        while let Some(next) = queue.frames.front()
            && (frames.is_empty() || size + next.size() <= bytes)
        {
            size += next.size();
            events += next.events.as_slice().len();
            frames.extend(queue.frames.pop_front());
        }
        // Free the slots of a burst, because only the queued responses are charged.
        let needed = queue.frames.len().max(LIGHT_FRAMES);
        if queue.frames.capacity() > 4 * needed {
            queue.frames.shrink_to(needed);
        }
        let freed = size + frames.len() * FRAME_OVERHEAD;
        debug_assert!(freed <= queue.bytes, "{freed} bytes of {}", queue.bytes);
        queue.bytes -= freed;
        queue.sending = freed;
        queue.update_charge();
        debug_assert_eq!(
            queue.bytes == 0,
            queue.frames.is_empty(),
            "bytes without a frame"
        );
        metrics::PENDING_EVENTS.sub(events as i64);
        if queue.has_capacity()
            && let Some(request_waker) = queue.request_waker.take()
        {
            request_waker.wake();
        }
        if queue.starved && queue.is_light() {
            queue.starved = false;
            self.drained.streams.lock().drained.push(self.stream);
            self.drained.notify.notify_one();
        }
        Poll::Ready(Some(Ok(frames)))
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        let queue = self.queue.get_mut();
        let events: usize = queue
            .frames
            .iter()
            .map(|frame| frame.events.as_slice().len())
            .sum();
        metrics::PENDING_EVENTS.sub(events as i64);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_net::testing::accounts;
    use kv_runtime::testing::schedules::explore;

    use super::*;

    /// Opens streams of a client, and queues one mebibyte on each.
    fn unread(drained: &Arc<Drained>, client: &Arc<Account>, streams: u64) -> Vec<Outbox> {
        let event = Bytes::from(vec![7; 1 << 20]);
        let full = |stream| {
            let outbox = Outbox::new(stream, drained.clone(), Some(client.clone()));
            let events = Events::One(event.clone());
            outbox.push(Frame::events(Bytes::new(), 1, events));
            outbox
        };
        (1..=streams).map(full).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_gets_no_history() {
        let ([client], drained) = (accounts(16 << 30), Arc::<Drained>::default());
        let last = Outbox::new(0, drained.clone(), Some(client.clone()));
        assert!(last.is_light());
        let others = unread(&drained, &client, 1000);
        assert!(!last.is_light());
        assert!(last.has_capacity(), "the client still gets new events");
        let mut context = Context::from_waker(Waker::noop());
        let mut read = || {
            for outbox in &others {
                let _ = outbox.poll(&mut context, 0);
            }
        };
        read();
        assert!(!last.is_light(), "the batch may still be unsent");
        assert!(drained.take().is_empty());
        read();
        drained.wait().await;
        assert_eq!(drained.take(), [0]);
        assert!(last.is_light());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_wait_for_memory_are_checked_in_batches() {
        let drained = Drained::default();
        let all: Vec<u64> = (0..3 * RETRY_BATCH as u64 + 1).collect();
        all.iter().for_each(|stream| drained.hold(*stream));
        for batch in all.chunks(RETRY_BATCH).cycle().take(8) {
            drained.wait().await;
            assert_eq!(drained.take(), batch);
            assert!(drained.take().is_empty());
            batch.iter().for_each(|stream| drained.hold(*stream));
        }
    }

    #[test]
    fn an_exhausted_budget_stops_events_only_for_clients_with_unread_ones() {
        let ([slow, other], drained) = (accounts(100 << 20), Arc::<Drained>::default());
        let outbox = |client: &Arc<Account>| Outbox::new(0, drained.clone(), Some(client.clone()));
        let queues = unread(&drained, &slow, 11);
        assert!(!outbox(&slow).has_capacity() && !outbox(&slow).is_light());
        assert!(outbox(&other).has_capacity() && outbox(&other).is_light());
        drop(queues);
        assert!(outbox(&slow).has_capacity() && outbox(&other).is_light());
    }

    #[test]
    fn an_exhausted_budget_admits_one_event_or_a_few_small_ones() {
        let ([slow, other], drained) = (accounts(100 << 20), Arc::<Drained>::default());
        let outbox = Outbox::new(0, drained.clone(), Some(other));
        let admits = |(count, bytes): (usize, usize)| {
            let events = Events::new(vec![Bytes::from(vec![7; bytes]); count]);
            outbox.admit(|| events).is_some()
        };
        let cases = [
            (1, 1 << 20),
            (FEW_EVENTS, 1),
            (FEW_EVENTS + 1, 1),
            (2, 1 << 20),
        ];
        assert_eq!(cases.map(admits), [true; 4]);
        let _unread = unread(&drained, &slow, 11);
        assert_eq!(cases.map(admits), [true, true, false, false]);
    }

    #[test]
    fn a_client_that_does_not_read_can_send_few_requests() {
        let ([client], drained) = (accounts(16 << 30), Arc::<Drained>::default());
        let outbox = Outbox::new(0, drained.clone(), Some(client.clone()));
        let mut context = Context::from_waker(Waker::noop());
        let _others = unread(&drained, &client, 1000);
        for _ in 0..LIGHT_FRAMES {
            assert!(outbox.poll_capacity(&mut context).is_ready());
            outbox.push(Frame::events(Bytes::new(), 1, Events::None));
        }
        assert!(outbox.poll_capacity(&mut context).is_pending());
        let _ = outbox.poll(&mut context, 0);
        assert!(outbox.poll_capacity(&mut context).is_ready());
    }

    #[test]
    fn a_drained_queue_frees_its_slots() {
        let outbox = Outbox::new(0, Arc::default(), None);
        for _ in 0..MAX_FRAMES {
            outbox.push(Frame::events(Bytes::new(), 1, Events::None));
        }
        let _ = outbox.poll(&mut Context::from_waker(Waker::noop()), usize::MAX);
        assert!(outbox.queue.lock().frames.capacity() <= 4 * LIGHT_FRAMES);
    }

    #[test]
    fn hub_and_stream_wake_each_other_in_random_schedules() {
        use shuttle::future::block_on;
        explore(|| {
            let drained = Arc::<Drained>::default();
            let outbox = Arc::new(Outbox::new(7, drained.clone(), None));
            let hub = outbox.clone();
            shuttle::thread::spawn(move || {
                for id in 0..4 {
                    while !hub.check(Queue::is_light) {
                        block_on(drained.wait());
                        assert!(drained.take().iter().all(|stream| *stream == 7));
                    }
                    let event = Bytes::from_static(&[0; LIGHT_BYTES]);
                    hub.push(Frame::events(Bytes::new(), id, Events::One(event)));
                }
                hub.end(kv_api::error::ApiError::Stopped.into());
            });
            let next = || block_on(std::future::poll_fn(|cx| outbox.poll(cx, 0)));
            let frames = std::iter::from_fn(|| next()?.ok()).flatten();
            assert_eq!(
                frames.map(|frame| frame.watch_id).collect::<Vec<_>>(),
                [0, 1, 2, 3]
            );
        });
    }
}
