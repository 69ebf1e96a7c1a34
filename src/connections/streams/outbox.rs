//! The bounded queue of responses of one watch stream, in a member or a proxy.
//!
//! The writer never waits. If the queue is full or the client lacks memory, the stream's watchers fall behind. A refused
//! response parks the stream: its reader waits in the budget, and then wakes the writer. So a stream whose client does
//! not read asks for no memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BufMut;
use kv_metrics as metrics;
use kv_net::rpc::shared_bytes::{Data, Joined};
use kv_overload::{Account, BUDGET, Charge, Kind, SMALL_BYTES};
use kv_runtime::sync::Mutex;
use kv_runtime::task::{Boxed, boxed};
use tokio::time::timeout;
use tonic::Status;

use super::watch_frame::Frame;

/// The queue is full at this many responses, or at `MAX_BYTES` bytes. A single response can have any size.
pub const MAX_FRAMES: usize = 1024;
const MAX_BYTES: usize = 1 << 20;
/// Older events may fill the queue up to the size of one slice of history. One watcher of all keys gets that much anyway.
const MAX_OLD_BYTES: usize = 16 << 20;
/// With fewer responses and bytes than these, the queue is almost empty, and worth a read of older events.
const LIGHT_FRAMES: usize = 16;
const LIGHT_BYTES: usize = 64 << 10;
/// Responses that are ready at the same time are sent in one batch of up to this many bytes.
pub const BATCH_BYTES: usize = 32 << 10;
/// The bytes of memory that a queued response needs in addition to its encoded size.
const FRAME_OVERHEAD: usize = 128;
/// The approximate size in bytes of an encoded response without its events.
const HEAD_BYTES: usize = 64;
/// The charge is rounded down to a multiple of this size, so that a single small event rarely changes it.
const CHARGE_STEP_BYTES: usize = 4 << 10;
/// A wait for memory starts again after this time, before the budget would log it as a rejection.
const WAIT_TIME: Duration = Duration::from_secs(20);

pub struct Outbox {
    queue: Mutex<Queue>,
    account: Arc<Account>,
}

struct Queue {
    frames: VecDeque<Frame>,
    bytes: usize,
    /// The bytes that the budget has granted for a response that was refused.
    granted: usize,
    /// The charge for `bytes` and `granted`.
    charge: Charge,
    /// The wait for memory of a parked stream.
    waiting: Option<Boxed<Charge>>,
    reader: Option<Waker>,
    /// See [`Outbox::is_ready`].
    on_ready: Option<Waker>,
    /// See [`Outbox::poll_capacity`].
    on_capacity: Option<Waker>,
    is_open: bool,
    /// The status that follows the queued responses.
    end: Option<Status>,
}

fn rounded(bytes: usize) -> usize {
    bytes - bytes % CHARGE_STEP_BYTES
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

fn count_events<'a>(frames: impl IntoIterator<Item = &'a Frame>) -> i64 {
    let counts = frames
        .into_iter()
        .map(|frame| frame.events.as_slice().len());
    counts.sum::<usize>() as i64
}

/// Waits for `wanted` bytes, without a deadline. Requests and watches may never leave more than an eighth of the budget
/// free. So each further attempt is content with half as much, down to that.
async fn wait_for_memory(mut charge: Charge, wanted: usize) -> Charge {
    let mut bytes = wanted;
    while !matches!(timeout(WAIT_TIME, charge.wait(bytes)).await, Ok(Ok(()))) {
        bytes = (bytes / 2).max(BUDGET.capacity() / 8).min(wanted);
    }
    charge.set(wanted);
    charge
}

impl Queue {
    fn update_charge(&mut self) {
        self.charge.set(rounded(self.bytes + self.granted));
    }

    /// A failed stream gets no further events, because they would delay its status.
    fn has_capacity(&self) -> bool {
        self.is_open && self.frames.len() < MAX_FRAMES && self.bytes < MAX_BYTES
    }

    fn is_ready(&self) -> bool {
        let is_light = self.frames.len() < LIGHT_FRAMES && self.bytes < LIGHT_BYTES;
        self.is_open && is_light && self.waiting.is_none()
    }
}

impl Outbox {
    /// The queued responses are charged to `account`.
    pub fn new(account: Arc<Account>) -> Arc<Outbox> {
        let queue = Mutex::new(Queue {
            frames: VecDeque::new(),
            bytes: 0,
            granted: 0,
            charge: account.charge(Kind::Events),
            waiting: None,
            reader: None,
            on_ready: None,
            on_capacity: None,
            is_open: true,
            end: None,
        });
        Arc::new(Outbox { queue, account })
    }

    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Queues a response, even if the queue is full.
    pub fn push(&self, frame: Frame) {
        let mut queue = self.queue.lock();
        queue.bytes += frame.size() + FRAME_OVERHEAD;
        metrics::PENDING_EVENTS.add(count_events([&frame]));
        queue.frames.push_back(frame);
        queue.update_charge();
        wake(&mut queue.reader);
    }

    /// Like [`Outbox::push`]. With a `limit` in bytes, a larger response is split into fragments.
    pub fn push_fragments(&self, frame: Frame, limit: Option<usize>) {
        match limit {
            Some(limit) => frame
                .split(limit)
                .into_iter()
                .for_each(|piece| self.push(piece)),
            None => self.push(frame),
        }
    }

    /// Returns true if a response with new events may be queued. Its size does not matter, because new events are in
    /// memory anyway. So a client that has read its events gets the next ones, whatever other clients hold.
    pub fn takes_new_events(&self) -> bool {
        let has_capacity = self.queue.lock().has_capacity();
        has_capacity
            && (self.account.room(Kind::Events) > 0
                || self.account.try_charge(Kind::Events, SMALL_BYTES).is_ok())
    }

    /// Waits until [`Outbox::takes_new_events`] is likely to return true.
    pub async fn wait_for_new_events(&self) {
        std::future::poll_fn(|cx| self.poll_capacity(cx)).await;
        wait_for_memory(self.account.charge(Kind::Events), SMALL_BYTES).await;
    }

    /// Waits until the queue is not full. This is back-pressure on the requests of a client that does not read.
    pub fn poll_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut queue = self.queue.lock();
        if queue.has_capacity() {
            return Poll::Ready(());
        }
        queue.on_capacity = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns the bytes of older events that the stream can get without waiting for memory.
    pub fn room(&self) -> usize {
        self.account.room(Kind::Events) + self.queue.lock().granted
    }

    /// Returns true if another response with older events may be queued. Otherwise their slice has to be read again. Like
    /// a slice, the limit shrinks if the client is short of memory.
    pub fn takes_old_events(&self) -> bool {
        let max_bytes = (self.room() / 16).clamp(MAX_BYTES, MAX_OLD_BYTES);
        let queue = self.queue.lock();
        queue.is_open && queue.bytes < max_bytes
    }

    /// Charges the `bytes` of a response with older events, which the caller then pushes. Without memory, parks the
    /// stream and returns false.
    pub fn reserve(&self, bytes: usize) -> bool {
        let mut queue = self.queue.lock();
        let total = rounded(queue.bytes + bytes);
        queue.granted = 0;
        let fits = queue.charge.resize(total).is_ok();
        drop(queue);

        if !fits {
            self.park(bytes);
        }
        fits
    }

    /// Makes the stream wait until the budget grants it `bytes`.
    pub fn park(&self, bytes: usize) {
        self.release();
        let waiting = boxed(wait_for_memory(self.account.charge(Kind::Events), bytes));
        let mut queue = self.queue.lock();
        queue.waiting = Some(waiting);
        wake(&mut queue.reader);
    }

    /// Gives up the memory that the stream was granted or waits for.
    pub fn release(&self) {
        let mut queue = self.queue.lock();
        queue.granted = 0;
        queue.waiting = None;
        queue.update_charge();
    }

    /// Returns true if the queue is almost empty and the stream is not parked. Otherwise `waker` is woken once that is so.
    pub fn is_ready(&self, waker: Waker) -> bool {
        let mut queue = self.queue.lock();
        let is_ready = queue.is_ready();
        queue.on_ready = (!is_ready).then_some(waker);
        is_ready
    }

    /// Ends the stream with `status` after the queued responses.
    pub fn end(&self, status: Status) {
        let mut queue = self.queue.lock();
        queue.is_open = false;
        queue.end = Some(status);
        wake(&mut queue.reader);
    }

    /// Takes the next response, and further ones while their total size is at most `bytes`.
    pub fn poll(
        &self,
        cx: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Option<Result<Vec<Frame>, Status>>> {
        let queue = &mut *self.queue.lock();
        if queue.frames.is_empty() {
            if !queue.is_open {
                return Poll::Ready(queue.end.take().map(Err));
            }

            if let Some(waiting) = &mut queue.waiting
                && let Poll::Ready(grant) = waiting.as_mut().poll(cx)
            {
                queue.granted = grant.bytes();
                queue.waiting = None;
                queue.charge = grant;
                wake(&mut queue.on_ready);
            }
            queue.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let mut frames = Vec::new();
        let mut size = 0;
        while let Some(next) = queue.frames.front()
            && (frames.is_empty() || size + next.size() <= bytes)
        {
            size += next.size();
            frames.extend(queue.frames.pop_front());
        }

        // Free the slots of a burst, because only the queued responses are charged.
        let needed = queue.frames.len().max(LIGHT_FRAMES);
        if queue.frames.capacity() > 4 * needed {
            queue.frames.shrink_to(needed);
        }

        queue.bytes -= size + frames.len() * FRAME_OVERHEAD;
        queue.update_charge();
        metrics::PENDING_EVENTS.sub(count_events(&frames));

        if queue.has_capacity() {
            wake(&mut queue.on_capacity);
        }
        if queue.is_ready() {
            wake(&mut queue.on_ready);
        }
        Poll::Ready(Some(Ok(frames)))
    }

    /// Encodes responses as consecutive gRPC messages. They are charged until the socket has taken them.
    pub fn encode(&self, frames: Vec<Frame>) -> Data {
        let mut out = Joined::default();
        out.small().reserve(frames.len() * HEAD_BYTES);
        for frame in frames {
            out.small().put_u8(0);
            out.small().put_u32(frame.size() as u32);
            frame.encode(&mut out);
        }
        out.finish()
            .charged_frame(self.account.charge(Kind::Events))
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        metrics::PENDING_EVENTS.sub(count_events(&self.queue.get_mut().frames));
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::{Buf, Bytes};
    use kv_api::etcdserverpb::WatchResponse;
    use kv_overload::testing::accounts;
    use kv_runtime::testing::schedules::explore;
    use prost::Message;

    use super::*;
    use crate::watch_frame::Events;

    fn frame(id: i64, bytes: usize) -> Frame {
        Frame::events(Bytes::new(), id, Events::One(vec![7; bytes].into()))
    }

    fn take(outbox: &Outbox) -> Vec<Frame> {
        match outbox.poll(&mut Context::from_waker(Waker::noop()), usize::MAX) {
            Poll::Ready(Some(Ok(frames))) => frames,
            _ => Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_stream_waits_without_a_deadline_and_keeps_its_grant() {
        let [other, client] = accounts(100 << 20);
        let unread = other.charge(Kind::Events).unsent(200 << 20);
        let outbox = Outbox::new(client.clone());
        assert!(!outbox.reserve(1 << 20));
        let reader = poll_fn(|cx| outbox.poll(cx, 0));
        assert!(
            timeout(10 * WAIT_TIME + WAIT_TIME / 3, reader)
                .await
                .is_err()
        );
        assert!(!outbox.is_ready(Waker::noop().clone()));
        drop(unread);
        assert!(take(&outbox).is_empty() && outbox.is_ready(Waker::noop().clone()));
        let _unread = other.charge(Kind::Events).unsent(200 << 20);
        assert!(outbox.reserve(1 << 20));
        outbox.release();
        assert_eq!(client.used(Kind::Events), 0);
    }

    #[test]
    fn without_memory_only_a_client_that_reads_gets_new_events() {
        let [slow, other] = accounts(100 << 20);
        let _unread = slow.charge(Kind::Events).unsent(200 << 20);
        assert!(!Outbox::new(slow).takes_new_events());
        let outbox = Outbox::new(other);
        assert!(outbox.takes_new_events());
        outbox.push(frame(1, MAX_BYTES / 2));
        let unsent = outbox.encode(take(&outbox));
        assert!(!outbox.takes_new_events());
        drop(unsent);
        assert!(outbox.takes_new_events());
    }

    #[test]
    fn the_queue_is_bounded_by_count_and_bytes_and_frees_its_slots() {
        for (size, most) in [(10, MAX_FRAMES), (300 << 10, 4), (16 << 20, 1)] {
            let outbox = Outbox::new(Arc::default());
            while outbox.queue.lock().has_capacity() {
                outbox.push(frame(1, size));
            }
            assert_eq!(take(&outbox).len(), most, "of {size} bytes");
            assert!(outbox.queue.lock().frames.capacity() <= 4 * LIGHT_FRAMES);
            assert_eq!(outbox.account.used(Kind::Events), 0);
        }
    }

    #[test]
    fn each_message_has_a_length_prefix() {
        let frames = [1, -1].map(|id| Frame::events(Bytes::new(), id, Events::None));
        let mut sent = Outbox::new(Arc::default()).encode(frames.into());
        for id in [1, -1] {
            assert_eq!(sent.get_u8(), 0);
            let length = sent.get_u32() as usize;
            let message = WatchResponse::decode(sent.copy_to_bytes(length));
            assert_eq!(message.expect("a message").watch_id, id);
        }
        assert!(!sent.has_remaining());
    }

    #[test]
    fn writer_and_reader_wake_each_other_in_random_schedules() {
        use shuttle::future::block_on;
        explore(|| {
            let [account] = accounts(100 << 20);
            let outbox = Outbox::new(account);
            let writer = outbox.clone();
            shuttle::thread::spawn(move || {
                for id in 0..4 {
                    block_on(poll_fn(|cx| {
                        if writer.is_ready(cx.waker().clone()) {
                            Poll::Ready(())
                        } else {
                            Poll::Pending
                        }
                    }));
                    writer.push(frame(id, LIGHT_BYTES));
                }
                writer.end(kv_api::error::ApiError::Stopped.into());
            });
            let next = || block_on(poll_fn(|cx| outbox.poll(cx, 0)));
            let frames = std::iter::from_fn(|| next()?.ok()).flatten();
            assert_eq!(
                Vec::from_iter(frames.map(|frame| frame.watch_id)),
                [0, 1, 2, 3]
            );
        });
    }
}
