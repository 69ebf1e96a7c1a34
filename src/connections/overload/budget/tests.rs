//! The promises of the memory budget.

use std::pin::pin;

use futures_util::FutureExt;
use kv_runtime::testing::schedules::explore;

use super::Kind::*;
use super::*;
use crate::Priority::Normal;
use crate::testing::{account, accounts, budget, fill};

const MIB: usize = 1 << 20;

async fn is_closed(account: &Account) -> bool {
    let stalled = account.stalled(|| account.held_by_flow());
    timeout(3 * STALL_TIME, stalled).await.is_ok()
}

#[test]
fn a_lone_connection_gets_three_quarters_and_returns_them() {
    let [client] = accounts(1000 * MIB);
    for kind in [Requests, Watches, Responses, Events] {
        assert!((760..770).contains(&fill(&client, kind, MIB).len()));
        assert_eq!(client.flow.budget.held.total(), 0);
    }
}

#[test]
fn greedy_connections_leave_memory_to_their_flow_and_to_other_flows() {
    for kind in [Requests, Responses] {
        let budget = budget(1000 * MIB);
        let connect = |user| account(budget, user, Normal);
        let _first = fill(&connect("greedy"), kind, MIB);
        assert!(fill(&connect("greedy"), kind, MIB).len() > 90);
        let _more = [(); 30].map(|()| fill(&connect("greedy"), kind, MIB));
        assert!(fill(&connect("quiet"), kind, MIB).len() > 90);
    }
}

#[test]
fn small_calls_are_served_when_all_memory_is_taken() {
    let [greedy, small] = accounts(100 * MIB);
    let mut requests = greedy.charge(Requests);
    requests.set(200 * MIB);
    assert_eq!(fill(&small, Requests, CALL_BYTES).len(), 8);
}

#[test]
fn input_and_output_do_not_block_each_other() {
    for (first, second) in [(Watches, Responses), (Responses, Requests)] {
        let [client] = accounts(1000 * MIB);
        let mut taken = client.charge(first);
        taken.set(1200 * MIB);
        assert!(fill(&client, second, MIB).len() > 180);
    }
}

#[tokio::test(start_paused = true)]
async fn one_response_can_have_all_free_memory() {
    let [client] = accounts(800 * MIB);
    client.flow.budget.data.store(100 * MIB, SeqCst);
    let _other = client.try_charge(Responses, 10 * MIB).expect("it fits");
    let mut list = client.charge(Responses);
    assert_eq!(list.resize(880 * MIB), Ok(()));
    let error = list.wait(901 * MIB).await.expect_err("it can never fit");
    let text = error.to_string();
    assert!(text.contains("needs 944766976 bytes"), "{text}");
    assert!(text.contains("943718400 are free"), "{text}");
    assert!(text.contains("--memory-limit"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_read_frees_its_memory_while_it_waits() {
    let [one, other] = accounts(80 * MIB);
    let (mut first, mut second) = (one.charge(Responses), other.charge(Responses));
    assert!(first.reserve(MIB, 40 * MIB).is_ok() && second.reserve(MIB, 40 * MIB).is_ok());
    assert!(first.reserve(70 * MIB, 0).is_err() && second.reserve(70 * MIB, 0).is_err());
    assert!(first.retry().now_or_never().is_none());
    second.retry().await.expect("the first has freed its part");
    let start = Instant::now();
    let refused = first.retry().await;
    assert!(matches!(
        refused,
        Err(Error::Api(ApiError::TooManyRequests))
    ));
    assert_eq!(start.elapsed(), WAIT_TIMEOUT);
    drop(second);
    assert!(first.reserve(MIB, usize::MAX).is_ok(), "only an estimate");
}

#[tokio::test(start_paused = true)]
async fn released_memory_goes_to_each_flow_in_turn() {
    let [noisy, quiet] = accounts(80 * MIB);
    let held = noisy.try_charge(Responses, 70 * MIB).expect("it fits");
    let wait = |account: &Arc<Account>| {
        let mut charge = account.charge(Responses);
        Box::pin(async move { charge.wait(70 * MIB).await.map(|()| charge) })
    };
    let mut waiting = [&noisy, &noisy, &noisy, &quiet].map(wait);
    assert!(waiting.iter_mut().all(|next| next.now_or_never().is_none()));
    drop(held);
    for turn in [0, 3, 1, 2] {
        let granted = (&mut waiting[turn]).now_or_never().expect("its turn");
        assert_eq!(granted.expect("memory").bytes(), 70 * MIB);
    }
    assert_eq!(noisy.flow.budget.held.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_small_lists_does_not_starve_a_large_one() {
    let [noisy, quiet] = accounts(800 * MIB);
    let mut small = fill(&noisy, Responses, 10 * MIB);
    let mut large = quiet.charge(Responses);
    let mut waiting = pin!(large.wait(600 * MIB));
    // Each list that ends is followed by a new one.
    for _ in 0..small.len() {
        if let Some(granted) = waiting.as_mut().now_or_never() {
            return granted.expect("memory");
        }
        small.pop();
        small.extend(noisy.try_charge(Responses, 10 * MIB));
    }
    panic!("the large list still waits");
}

#[tokio::test(start_paused = true)]
async fn a_small_read_does_not_wait_for_the_large_ones_of_its_flow() {
    let budget = budget(800 * MIB);
    let [stuck, large, small] = [(); 3].map(|()| account(budget, "user", Normal));
    let (mut held, mut list) = (stuck.charge(Responses), large.charge(Responses));
    held.set(800 * MIB);
    let mut list = pin!(list.wait(500 * MIB));
    let mut read = small.charge(Responses);
    let mut read = pin!(read.wait(MIB));
    assert!(list.as_mut().now_or_never().is_none() && read.as_mut().now_or_never().is_none());
    held.set(600 * MIB);
    read.await.expect("it fits");
    let more = [(); 2].map(|()| small.try_charge(Responses, MIB));
    assert!(more.iter().all(Result::is_ok), "new reads fit at once");
}

#[tokio::test(start_paused = true)]
async fn a_client_is_closed_only_while_others_lack_the_memory_that_it_does_not_read() {
    let [stuck, reading, paused, other] = accounts(80 * MIB);
    let unread = |account: &Arc<Account>, bytes| account.charge(Responses).unsent(bytes);
    let _unread = [(&stuck, 40), (&reading, 40), (&paused, 1)]
        .map(|(account, size)| unread(account, size * MIB));
    let wait = async |account: &Arc<Account>| {
        loop {
            let _ = account.charge(Responses).wait(50 * MIB).await;
        }
    };
    assert!(!is_closed(&stuck).await, "no call waits");
    tokio::select! {
        is_closed = is_closed(&stuck) => assert!(!is_closed, "only it waits"),
        () = wait(&stuck) => {}
    }
    let read = async {
        loop {
            tokio::time::sleep(STALL_TIME / 4).await;
            reading.note_sent(STALL_BYTES / 2);
        }
    };
    let closed = pin!(async {
        [
            is_closed(&stuck).await,
            is_closed(&reading).await,
            is_closed(&paused).await,
        ]
    });
    tokio::select! {
        closed = closed => assert_eq!(closed, [true, false, false]),
        () = wait(&other) => {}
        () = read => {}
    }
}

/// Only one charge fits at a time, so a lost wake-up is a deadlock.
#[test]
fn waiting_charges_get_released_memory_in_random_schedules() {
    explore(|| {
        let accounts = accounts::<3>(80 * MIB);
        let respond = |account: Arc<Account>| {
            shuttle::thread::spawn(move || {
                let mut charge = account.charge(Responses);
                shuttle::future::block_on(charge.wait(60 * MIB)).expect("memory");
            })
        };
        for thread in accounts.clone().map(respond) {
            thread.join().unwrap();
        }
        assert_eq!(accounts[0].flow.budget.held.total(), 0);
    });
}
