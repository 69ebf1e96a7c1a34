//! Reads the requests of a keep-alive stream ahead.
//!
//! A client sends the renewals of all its leases at once, each in its own frame. The HTTP/2 library needs 256 bytes for
//! an unread frame, and closes a connection with about 35,000 of them. A lease ID takes 8 bytes.

use std::collections::VecDeque;
use std::task::Poll;

use bytes::Bytes;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use http_body::Body;
use kv_api::etcdserverpb::LeaseKeepAliveRequest;
use kv_net::BoxError;
use kv_net::rpc::Inbound;
use kv_overload::{Charge, Kind};
use tokio::task::coop::unconstrained;
use tonic::Status;

/// The maximum number of IDs that one stream reads ahead. They take as much memory as a large request.
const MAX_WAITING: usize = 1 << 18;

/// The maximum number of concurrent renewals on one stream. Concurrency hides the latency to the leader.
pub const MAX_RUNNING: usize = 64;

/// Returns the lease IDs that a client sends on a keep-alive stream.
pub fn ids<B>(requests: Inbound<B>) -> impl Stream<Item = Result<i64, Status>>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    stream::try_unfold(requests, |mut requests| async move {
        let request = requests.message::<LeaseKeepAliveRequest>().await;
        request.map(|request| Some((request?.id, requests)))
    })
}

/// Runs `renew` for several of `ids` at a time, and returns the results in order. Reads further IDs meanwhile, as long
/// as `charge` has room to grow. An error in `ids` ends the stream, after the earlier results.
pub fn in_order<T, F: Future<Output = Result<T, Status>>>(
    ids: impl Stream<Item = Result<i64, Status>>,
    mut charge: Charge,
    mut renew: impl FnMut(i64) -> F,
) -> impl Stream<Item = Result<T, Status>> {
    // Do not yield after 128 messages: the connection would receive frames faster than they are taken.
    let mut ids = Box::pin(ids);
    let ids = stream::poll_fn(move |cx| unconstrained(ids.next()).poll_unpin(cx));
    let mut ids = Some(ids);
    let mut failure = None;
    let mut waiting = VecDeque::new();
    let mut running = FuturesOrdered::new();

    stream::poll_fn(move |cx| {
        loop {
            while running.len() < MAX_RUNNING
                && let Some(id) = waiting.pop_front()
            {
                running.push_back(renew(id));
            }

            if waiting.is_empty() {
                waiting = VecDeque::new();
            }
            charge.set(waiting.capacity() * size_of::<i64>());

            let has_room = waiting.is_empty()
                || waiting.len() < MAX_WAITING && charge.account().room(Kind::Requests) > 0;
            let ids_to_read = ids.as_mut().filter(|_| has_room);
            match ids_to_read.map(|ids| ids.poll_next_unpin(cx)) {
                Some(Poll::Ready(Some(Ok(id)))) => waiting.push_back(id),
                Some(Poll::Ready(end)) => {
                    ids = None;
                    failure = end.and_then(Result::err);
                }
                Some(Poll::Pending) | None => break,
            }
        }

        match running.poll_next_unpin(cx) {
            Poll::Ready(None) if ids.is_none() => Poll::Ready(failure.take().map(Err)),
            Poll::Ready(None) => Poll::Pending,
            polled => polled,
        }
    })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use kv_overload::testing::accounts;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ids_are_read_ahead_until_memory_is_short() {
        let ([account], mut read) = (accounts(10 << 20), 0);
        let ids = stream::repeat(Ok(7)).inspect(|_| read += 1);
        let mut results = in_order(ids, account.charge(Kind::Requests), |_| {
            pending::<Result<(), _>>()
        });
        assert!(results.next().now_or_never().is_none());
        drop(results);
        assert!(
            (50_000..=MAX_WAITING + MAX_RUNNING).contains(&read),
            "{read}"
        );
    }

    #[tokio::test]
    async fn error_follows_the_earlier_results() {
        let [account] = accounts(10 << 20);
        let ids = stream::iter([Ok(1), Ok(2), Ok(3), Err(Status::cancelled("")), Ok(4)]);
        let results = in_order(
            ids,
            account.charge(Kind::Requests),
            |id| async move { Ok(id) },
        );
        let results: Vec<_> = results.map(Result::ok).collect().await;
        assert_eq!(results, [Some(1), Some(2), Some(3), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_poll_takes_all_ids_that_have_arrived() {
        let ([account], (sender, mut arrived)) =
            (accounts(10 << 20), tokio::sync::mpsc::channel(1000));
        (0..1000).for_each(|id| sender.try_send(Ok(id)).expect("it has capacity"));
        let ids = stream::poll_fn(|cx| arrived.poll_recv(cx));
        let mut results = in_order(ids, account.charge(Kind::Requests), |_| {
            pending::<Result<(), _>>()
        });
        assert!(results.next().now_or_never().is_none());
        assert_eq!(sender.capacity(), 1000);
    }
}
