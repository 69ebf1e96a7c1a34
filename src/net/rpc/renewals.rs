//! Reads the requests of a keep-alive stream ahead.
//!
//! A client sends the renewals of all its leases at once, each in its own frame. The HTTP/2 library needs 256 bytes for
//! an unread frame, and closes a connection with about 35,000 of them. A lease ID takes 8 bytes.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use tonic::Status;

use crate::flow::{Charge, Kind};

/// The memory charge grows in steps of this many bytes. The first step is part of the charge for the call.
const STEP_BYTES: usize = 4 << 10;

/// The maximum number of IDs that one stream reads ahead. They take as much memory as a large request.
const MAX_WAITING: usize = 1 << 18;

/// The time for reading IDs until the task yields. It is enough for all that an HTTP/2 connection receives in one poll.
const READ_TIME: Duration = Duration::from_millis(10);

/// Runs `renew` for up to `most` of `ids` at a time, and returns the results in order. Reads further IDs meanwhile, as
/// long as `charge` can grow. Each renewal is charged like a call: without a leader, it waits just as long.
/// An error in `ids` ends the stream, after the earlier results.
pub fn in_order<T, F: Future<Output = Result<T, Status>>>(
    ids: impl Stream<Item = Result<i64, Status>>,
    mut charge: Charge,
    most: usize,
    mut renew: impl FnMut(i64, Charge) -> F,
) -> impl Stream<Item = Result<T, Status>> {
    // Do not yield after 128 messages: the connection would receive frames faster than they are taken.
    let mut ids = Box::pin(ids);
    let ids = stream::poll_fn(move |cx| unconstrained(ids.next()).poll_unpin(cx));
    let (mut ids, mut failure) = (Some(ids), None);
    let (mut waiting, mut running) = (VecDeque::new(), FuturesOrdered::new());
    // The caller polls again after each result, so the time adds up until this stream is pending.
    let mut spent = Duration::ZERO;
    stream::poll_fn(move |cx| {
        let start = Instant::now();
        loop {
            while running.len() < most
                && let Some(&id) = waiting.front()
            {
                match charge.account().open_call(0) {
                    Ok(call) => running.push_back(renew(id, call)),
                    // The queue itself may hold the memory, so one renewal always runs.
                    Err(_) if running.is_empty() => {
                        running.push_back(renew(id, charge.account().charge(Kind::Requests)));
                    }
                    Err(_) => break,
                }
                waiting.pop_front();
            }
            if waiting.is_empty() {
                waiting = VecDeque::new();
            }
            let bytes = waiting.capacity() * size_of::<i64>();
            let has_memory =
                waiting.len() < MAX_WAITING && charge.resize(bytes - bytes % STEP_BYTES).is_ok();
            if spent + start.elapsed() > READ_TIME {
                cx.waker().wake_by_ref();
                break;
            }
            match ids
                .as_mut()
                .filter(|_| has_memory)
                .map(|ids| ids.poll_next_unpin(cx))
            {
                Some(Poll::Ready(Some(Ok(id)))) => waiting.push_back(id),
                Some(Poll::Ready(end)) => (ids, failure) = (None, end.and_then(Result::err)),
                Some(Poll::Pending) | None => break,
            }
        }
        spent += start.elapsed();
        match running.poll_next_unpin(cx) {
            Poll::Ready(Some(result)) => Poll::Ready(Some(result)),
            Poll::Ready(None) if ids.is_none() => Poll::Ready(failure.take().map(Err)),
            Poll::Ready(None) | Poll::Pending => {
                spent = Duration::ZERO;
                Poll::Pending
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::testing::accounts;

    #[tokio::test(start_paused = true)]
    async fn ids_are_read_ahead_until_memory_is_short() {
        let ([account], mut read) = (accounts(10 << 20), 0);
        let ids = stream::repeat(Ok(7)).inspect(|_| read += 1);
        let mut results = in_order(ids, account.charge(Kind::Requests), 2, |_, _| {
            pending::<Result<(), _>>()
        });
        assert!(results.next().now_or_never().is_none());
        drop(results);
        assert!((50_000..=MAX_WAITING + 2).contains(&read), "{read}");
    }

    #[tokio::test]
    async fn error_follows_the_earlier_results() {
        let [account] = accounts(10 << 20);
        let ids = stream::iter([Ok(1), Ok(2), Ok(3), Err(Status::cancelled("")), Ok(4)]);
        let results = in_order(ids, account.charge(Kind::Requests), 2, |id, _| async move {
            Ok(id)
        });
        let results: Vec<_> = results.map(Result::ok).collect().await;
        assert_eq!(results, [Some(1), Some(2), Some(3), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_poll_takes_all_ids_that_have_arrived() {
        let ([account], (sender, mut arrived)) =
            (accounts(10 << 20), tokio::sync::mpsc::channel(1000));
        (0..1000).for_each(|id| sender.try_send(Ok(id)).expect("it has capacity"));
        let ids = stream::poll_fn(|cx| arrived.poll_recv(cx));
        let mut results = in_order(ids, account.charge(Kind::Requests), 2, |_, _| {
            pending::<Result<(), _>>()
        });
        assert!(results.next().now_or_never().is_none());
        assert_eq!(sender.capacity(), 1000);
    }

    #[test]
    fn ids_that_are_slow_to_decode_do_not_block_the_thread() {
        let ([account], mut read) = (accounts(10 << 20), 0);
        let ids = stream::repeat(Ok(7)).take(100).inspect(|_| {
            let start = Instant::now();
            while start.elapsed() <= READ_TIME {}
            read += 1;
        });
        let mut results = in_order(ids, account.charge(Kind::Requests), 2, |_, _| async {
            Ok(())
        });
        while let Some(Some(_)) = results.next().now_or_never() {}
        drop(results);
        assert!(read <= 1, "{read}");
    }
}
