//! Shares, waits and stalls of the memory budget.

use std::pin::pin;

use futures_util::FutureExt;
use kv_runtime::testing::schedules::explore;
use tokio::time::timeout;

use super::Kind::*;
use super::*;
use crate::testing::{accounts, fill};

const MIB: usize = 1 << 20;

#[test]
fn a_connection_leaves_as_much_memory_free_as_it_holds() {
    let [one, other] = accounts(1000 * MIB);
    let (first, second) = (fill(&one, Requests, MIB), fill(&other, Requests, MIB));
    assert_eq!((first.len(), second.len()), (100, 50));
    drop((first, second));
    assert_eq!(one.budget.available(Requests), one.budget.share(Requests));
}

#[test]
fn connections_of_one_address_leave_memory_to_other_addresses() {
    let [any] = accounts(1000 * MIB);
    let connect = |from: &str| Arc::new(Account::of(crate::testing::client_key(from), any.budget));
    for kind in [Requests, Watches, Responses] {
        let flood: Vec<_> = (0..30)
            .flat_map(|_| fill(&connect("10.0.0.1:1"), kind, MIB))
            .collect();
        assert!(flood.len() * MIB > any.budget.share(kind) / 10 * 9);
        assert!(fill(&connect("10.0.0.2:1"), kind, CALL_BYTES).len() > 500);
        drop(flood);
        let used_by = &any.budget.pools[kind as usize].used_by;
        assert!(used_by.iter().all(|used| used.load(SeqCst) == 0));
    }
}

#[test]
fn one_address_cannot_block_the_large_responses_of_another() {
    let [any] = accounts(1000 * MIB);
    let connect = |from: &str| Arc::new(Account::of(crate::testing::client_key(from), any.budget));
    let _flood: Vec<_> = (0..30)
        .flat_map(|_| fill(&connect("10.0.0.1:1"), Responses, MIB))
        .collect();
    assert!(fill(&connect("10.0.0.1:1"), Responses, 20 * MIB).is_empty());
    assert_eq!(fill(&connect("10.0.0.2:1"), Responses, 20 * MIB).len(), 1);
}

#[test]
fn a_few_addresses_cannot_lock_out_another_and_many_exceed_a_share_by_a_quarter() {
    let [any] = accounts(1000 * MIB);
    let connect = |host: usize| {
        let client = crate::testing::client_key(&format!("10.0.0.{host}:1"));
        Arc::new(Account::of(client, any.budget))
    };
    for kind in [Requests, Responses, Watches] {
        let flood = |host| fill(&connect(host), kind, FREE_BYTES);
        let _few: Vec<_> = (0..150).map(|at| flood(at / 30)).collect();
        assert!(fill(&connect(5), kind, CALL_BYTES).len() > 250);
        let _many: Vec<_> = (6..100).map(flood).collect();
        let used = any.budget.pools[kind as usize].used.load(SeqCst);
        assert!(used <= any.budget.share(kind) / 4 * 5);
    }
}

#[test]
fn small_calls_and_single_values_are_served_while_lists_wait() {
    let [greedy, lists, values, small] = accounts(100 * MIB);
    let _list = greedy.try_charge(Responses, 43 * MIB).expect("alone");
    assert!(lists.try_charge(Responses, 5 * MIB).is_err());
    assert!(values.try_charge(Responses, 3 * MIB).is_ok());
    let mut requests = greedy.charge(Requests);
    requests.set(100 * MIB);
    assert_eq!(fill(&small, Requests, CALL_BYTES).len(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_blocks_only_its_own_connection() {
    let [slow, other] = accounts(16 << 30);
    assert_eq!(fill(&slow, Responses, 100 * MIB).len(), FEW_CHARGES + 1);
    let mut unread = fill(&slow, Responses, MIB);
    assert_eq!(unread.len(), 128);
    assert!(other.try_charge(Responses, MIB).is_ok());
    assert!(
        slow.caught_up().now_or_never().is_some(),
        "responses that are still being built do not count"
    );
    unread = unread
        .into_iter()
        .map(|charge| charge.unsent(MIB))
        .collect();
    assert!(slow.caught_up().now_or_never().is_none());
    let mut urgent = slow.charge(Responses);
    urgent.set_urgent();
    assert!(urgent.resize(MIB).is_ok());
    drop(urgent);
    let mut next = slow.charge(Responses);
    let mut waiting = pin!(next.wait(MIB));
    assert!(timeout(2 * WAIT_TIMEOUT, &mut waiting).await.is_err());
    unread.pop();
    assert_eq!(waiting.await, Ok(()));
}

#[test]
fn a_small_reservation_does_not_escape_the_backlog_limit() {
    let [slow] = accounts(16 << 30);
    let start = |bytes| slow.try_charge(Responses, bytes).expect("no backlog yet");
    let (mut list, mut stream) = (start(8 * MIB), start(SMALL_BYTES));
    let mut reads: Vec<_> = (0..500).map(|_| start(SMALL_BYTES)).collect();
    for read in &mut reads {
        let _ = read.reserve(MIB, MIB);
    }
    assert!((128 * MIB..130 * MIB).contains(&slow.used(Responses)));
    let _unread = slow.charge(Responses).unsent(1000 * MIB);
    assert_eq!(reads[0].resize(SMALL_BYTES), Ok(()), "it shrinks");
    assert_eq!(list.resize(9 * MIB), Ok(()));
    stream.set_urgent();
    assert_eq!(stream.resize(MIB), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_read_frees_its_memory_while_it_waits() {
    let [one, other] = accounts(100 * MIB);
    let (mut first, mut second) = (one.charge(Responses), other.charge(Responses));
    assert!(first.reserve(MIB, 20 * MIB).is_ok() && second.reserve(MIB, 20 * MIB).is_ok());
    assert!(first.reserve(30 * MIB, 30 * MIB).is_err());
    assert!(second.reserve(30 * MIB, 30 * MIB).is_err());
    assert_eq!(first.retry().now_or_never(), None);
    assert_eq!(second.retry().await, Ok(()));
    let start = Instant::now();
    assert_eq!(first.retry().await, Err(ApiError::TooManyRequests));
    assert_eq!(start.elapsed(), WAIT_TIMEOUT);
    drop(second);
    assert!(
        first.wait(60 * MIB).await.is_err(),
        "the charge can never fit"
    );
    assert_eq!(start.elapsed(), WAIT_TIMEOUT);
    assert!(first.reserve(MIB, usize::MAX).is_ok(), "only an estimate");
}

#[tokio::test(start_paused = true)]
async fn only_connections_that_do_not_read_stall_and_only_under_pressure() {
    let [idle, reading, building] = accounts(100 * MIB);
    let is_stalled = async |account: &Account| {
        let stalled = timeout(10 * STALL_TIME, account.stalled());
        stalled.await.is_ok()
    };
    let _unread = [&idle, &reading].map(|account| account.charge(Responses).unsent(10 * MIB));
    assert!(!is_stalled(&idle).await);
    let _reserved = building
        .try_charge(Responses, 20 * MIB)
        .expect("the charge fits");
    assert!(is_stalled(&idle).await);
    assert!(!is_stalled(&building).await);
    let read = async {
        loop {
            tokio::time::sleep(STALL_TIME / 4).await;
            reading.note_sent(STALL_BYTES / 2);
        }
    };
    tokio::select! {
        is_stalled = is_stalled(&reading) => assert!(!is_stalled),
        () = read => {}
    }
}

#[test]
fn a_list_does_not_block_small_responses_of_its_connection() {
    let [client] = accounts(100 * MIB);
    let _list = client.try_charge(Responses, 40 * MIB).expect("alone");
    let values = fill(&client, Responses, MIB);
    assert_eq!(values.len(), 5, "half of the rest");
    let mut reply = client.charge(Responses);
    reply.set_urgent();
    assert_eq!(reply.resize(3 * MIB), Ok(()));
}

#[test]
fn a_started_stream_continues_while_others_of_its_connection_are_unread() {
    let [client] = accounts(400 * MIB);
    let mut streams = fill(&client, Responses, 10 * MIB);
    assert!(streams[0].resize(50 * MIB).is_err());
    streams[0].set_urgent();
    assert_eq!(streams[0].resize(50 * MIB), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_list_that_cannot_fit_does_not_make_memory_short() {
    let [client] = accounts(100 * MIB);
    let (budget, mut list, start) = (client.budget, client.charge(Responses), Instant::now());
    assert!(list.wait(45 * MIB).await.is_err());
    assert!(!budget.pools[Responses as usize].was_short.load(SeqCst));
    assert_eq!(start.elapsed(), Duration::ZERO);
    // The stored data leaves too little capacity for this charge. It waits anyway, because caches may shrink.
    budget.capacity.store(50 * MIB, SeqCst);
    let mut waiting = pin!(list.wait(30 * MIB));
    assert_eq!((&mut waiting).now_or_never(), None);
    assert!(!budget.is_short(Responses));
    assert!(waiting.await.is_err());
    assert_eq!(start.elapsed(), GROWTH_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn the_timeout_starts_after_the_wait_for_a_backlog() {
    let [slow, other] = accounts(1000 * MIB);
    let unread = fill(&slow, Responses, MIB);
    let mut others = other.charge(Responses);
    others.set(1000 * MIB);
    let mut next = slow.charge(Responses);
    let mut waiting = pin!(next.wait(MIB));
    assert!(timeout(2 * WAIT_TIMEOUT, &mut waiting).await.is_err());
    drop(unread);
    assert!(timeout(WAIT_TIMEOUT / 2, &mut waiting).await.is_err());
    drop(others);
    assert_eq!(waiting.await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn cancelling_a_response_does_not_count_as_reading() {
    let [client, other] = accounts(100 * MIB);
    let _short = other.try_charge(Responses, 40 * MIB).expect("alone");
    let is_stalled = async || {
        let cancel = async {
            loop {
                let _unread = client.charge(Responses).unsent(2 * STALL_BYTES);
                tokio::time::sleep(STALL_TIME / 3).await;
            }
        };
        tokio::select! {
            stalled = timeout(10 * STALL_TIME, client.stalled()) => stalled.is_ok(),
            () = cancel => unreachable!(),
        }
    };
    assert!(!is_stalled().await, "no response stays unread");
    let _unread = client.charge(Responses).unsent(2 * STALL_BYTES);
    assert!(is_stalled().await);
}

/// Only one charge fits at a time, so a lost wake-up ends in a timeout.
#[test]
fn threads_neither_exceed_a_share_nor_miss_a_release() {
    let accounts: [_; 4] = accounts(100 * MIB);
    let holders = AtomicUsize::new(0);
    let run = async |account: &Arc<Account>| {
        for _ in 0..2000 {
            let mut charge = account.charge(Responses);
            charge.wait(30 * MIB).await.expect("in time");
            assert_eq!(holders.fetch_add(1, SeqCst), 0);
            tokio::task::yield_now().await;
            holders.fetch_sub(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        for account in &accounts {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().build().expect("a runtime");
            scope.spawn(move || runtime.block_on(run(account)));
        }
    });
    let budget = accounts[0].budget;
    assert_eq!(budget.available(Responses), budget.share(Responses));
}

#[test]
fn waiting_charges_get_released_memory_and_never_exceed_the_share_in_random_schedules() {
    let accounts = accounts::<3>(100 * MIB);
    explore(move || {
        let respond = |account: Arc<Account>| {
            shuttle::thread::spawn(move || {
                let mut charge = account.charge(Responses);
                shuttle::future::block_on(charge.wait(30 * MIB)).expect("memory");
                let used = account.budget.pools[Responses as usize].used.load(SeqCst);
                assert_eq!(used, 30 * MIB - FREE_BYTES, "only one of them fits");
            })
        };
        for thread in accounts.clone().map(respond) {
            thread.join().unwrap();
        }
        let budget = accounts[0].budget;
        assert_eq!(budget.available(Responses), budget.share(Responses));
    });
}

#[test]
fn one_address_does_not_crowd_out_the_events_of_another() {
    let [any] = accounts(1000 * MIB);
    let connect = |from: &str| Arc::new(Account::of(crate::testing::client_key(from), any.budget));
    let [first, second, other] = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"].map(connect);
    let mut held = [&first, &second].map(|account| account.charge(Kind::Events));
    held[0].set(200 * MIB);
    assert!(other.is_crowded_out(Kind::Events) && !first.is_crowded_out(Kind::Events));
    held[1].set(200 * MIB);
    assert!(!other.is_crowded_out(Kind::Events));
}

#[test]
fn many_addresses_without_a_user_leave_a_quarter_of_the_requests() {
    let [any] = accounts(1000 * MIB);
    any.budget.set_needs_users(true);
    let mut charges = Vec::new();
    for number in 0..=255 {
        let key = crate::testing::client_key(&format!("10.0.0.{number}:1"));
        let client = Arc::new(Account::of(key, any.budget));
        charges.extend(std::iter::from_fn(|| {
            client.try_charge(Kind::Requests, MIB).ok()
        }));
    }
    assert!(any.budget.available(Kind::Requests) >= any.budget.share(Kind::Requests) / 4);
}

#[test]
fn connections_without_a_user_leave_half_of_the_requests() {
    let [any] = accounts(1000 * MIB);
    any.budget.set_needs_users(true);
    let client = Arc::new(Account::of(
        crate::testing::client_key("10.0.0.1:1"),
        any.budget,
    ));
    assert!(client.try_charge(Kind::Requests, 90 * MIB).is_ok());
    assert!(client.try_charge(Kind::Requests, 110 * MIB).is_err());
    client.note_user();
    assert!(client.try_charge(Kind::Requests, 110 * MIB).is_ok());
}
