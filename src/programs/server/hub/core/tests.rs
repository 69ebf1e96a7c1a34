//! Tests of the hub's core. Each response of a stream is rendered as a line of text.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::mvccpb::KeyValue;
use kv_net::rpc::shared_bytes::Joined;
use kv_overload::{Account, Kind};
use kv_streams::charge_watch;
use prost::Message;

use super::*;

/// Runs `work` to its end, and returns how often it has yielded.
fn run(work: impl Future<Output = ()>) -> usize {
    let (mut work, mut cx) = (pin!(work), Context::from_waker(Waker::noop()));
    let polls = std::iter::repeat_with(|| work.as_mut().poll(&mut cx));
    polls.take_while(Poll::is_pending).count()
}

/// An index that lets no watcher skip a revision.
const UNKNOWN: &FirstChange<'_> = &|_, from, _, _| from;

impl Core {
    fn watch(
        &mut self,
        stream: u64,
        request: &WatchCreateRequest,
        who: Option<Arc<Who>>,
        arrival_revision: i64,
    ) {
        let charge = charge_watch(self.streams[&stream].outbox.account(), request);
        self.create(
            stream,
            request,
            who,
            arrival_revision,
            charge.expect("a large budget"),
            UNKNOWN,
        );
    }

    /// Selects the next slice, and returns its first revision.
    fn wanted(&mut self) -> Option<i64> {
        self.unsynced.select().map(|(from, _)| from)
    }
}

/// A hub with one stream, and the history that a store would have.
struct Bench {
    core: Core,
    outbox: Arc<Outbox>,
    history: Vec<Arc<Event>>,
    compacted: i64,
}

impl Bench {
    fn new() -> Bench {
        let [client] = kv_overload::testing::accounts(16 << 30);
        let outbox = Outbox::new(client);
        let mut core = Core::new(ResponseHeader::default(), 1 << 20, 1);
        core.open(1, outbox.clone());
        Bench {
            core,
            outbox,
            history: Vec::new(),
            compacted: -1,
        }
    }

    fn event(key: &str, revision: i64) -> Arc<Event> {
        let (deleted, key) = match key.strip_prefix('-') {
            Some(key) => (true, key),
            None => (false, key),
        };
        let kv = KeyValue {
            key: key.to_string().into(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        Arc::new(if deleted {
            Event::delete(kv)
        } else {
            Event::put(kv)
        })
    }

    /// Writes the space-separated `keys` in one transaction. `-a` deletes the key `a`.
    /// Returns how often the hub would have yielded.
    fn write(&mut self, keys: &str) -> usize {
        let revision = self.next_revision();
        let events: Vec<_> = keys
            .split(' ')
            .map(|key| Bench::event(key, revision))
            .collect();
        self.history.extend(events.clone());
        let encode = &mut |event: &Event| event.encoded();
        run(self.core.dispatch(&events, revision, encode))
    }

    fn next_revision(&self) -> i64 {
        self.history.last().map_or(1, |event| event.revision()) + 1
    }

    fn create(&mut self, key: &str, start: i64) {
        let request = Bench::request(key, start);
        self.core.watch(1, &request, None, self.core.tip());
    }

    fn create_many(&mut self, key: &str, watchers: usize) {
        (0..watchers).for_each(|_| self.create(key, 0));
    }

    /// Makes the first watchers, which must be unsynced, accept no event. Their outbox then does not fill.
    fn filter_first(&mut self, watchers: usize) {
        for id in 0..watchers {
            let watcher = &mut self.core.watchers[id];
            (watcher.puts, watcher.deletes) = (false, false);
        }
    }

    fn request(key: &str, start: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: key.into(),
            range_end: if key == "a" { vec![] } else { vec![0] },
            start_revision: start,
            ..WatchCreateRequest::default()
        }
    }

    /// Serves the history before revision `to` as one slice.
    fn send_history(&mut self, to: i64) {
        let encode = &mut Event::encoded;
        run(self.core.catch_up(&self.history, to, encode, UNKNOWN));
    }

    /// Serves slices of `revisions` until no watcher needs more.
    fn catch_up(&mut self, revisions: i64) {
        while let Some(from) = self.core.wanted() {
            if from < self.compacted {
                run(self.core.end_before(self.compacted));
                continue;
            }
            let to = (from + revisions).min(self.core.tip() + 1);
            let slice: Vec<_> = self
                .history
                .iter()
                .filter(|event| (from..to).contains(&event.revision()))
                .cloned()
                .collect();
            let encode = &mut |event: &Event| event.encoded();
            run(self.core.catch_up(&slice, to, encode, UNKNOWN));
        }
    }

    /// All queued responses of the stream, as text.
    fn read(&mut self) -> Vec<String> {
        let mut cx = Context::from_waker(Waker::noop());
        let mut said = Vec::new();
        while let Poll::Ready(Some(Ok(frames))) = self.outbox.poll(&mut cx, 0) {
            let [frame] = &frames[..] else {
                panic!("expected one response per poll");
            };
            let mut message = Joined::default();
            frame.clone().encode(&mut message);
            let response = WatchResponse::decode(message.finish());
            said.push(tell(&response.expect("a response")));
            self.catch_up(2);
        }
        said
    }
}

fn tell(response: &WatchResponse) -> String {
    let revision = response.header.map_or(-1, |header| header.revision);
    let events: Vec<String> = response
        .events
        .iter()
        .map(|event| {
            let kv = event.kv.clone().unwrap_or_default();
            let sign = if event.r#type == 1 { "-" } else { "" };
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            format!("{sign}{key}@{}", kv.mod_revision)
        })
        .collect();
    let what = match (response.created, response.canceled) {
        (true, true) => format!("refused: {}", response.cancel_reason),
        (true, false) => "created".to_string(),
        (false, true) if response.compact_revision > 0 => {
            format!("compacted {}", response.compact_revision)
        }
        (false, true) => "canceled".to_string(),
        (false, false) if events.is_empty() => "progress".to_string(),
        (false, false) => events.join(" "),
    };
    format!("{} {what} rev {revision}", response.watch_id)
}

/// The revisions that each watcher has received, in order.
fn heard(lines: &[String]) -> HashMap<i64, Vec<i64>> {
    let mut heard: HashMap<i64, Vec<i64>> = HashMap::new();
    for line in lines {
        let (id, told) = line.split_once(' ').expect("an id and a response");
        let revisions = told.split(' ').filter_map(|word| word.strip_prefix("a@"));
        heard
            .entry(id.parse().expect("an id"))
            .or_default()
            .extend(revisions.map(|revision| revision.parse::<i64>().expect("a revision")));
    }
    heard
}

#[test]
fn a_synced_watcher_gets_one_response_per_revision() {
    let mut bench = Bench::new();
    bench.write("a");
    bench.create("a", 0);
    bench.create("", 0);
    bench.write("a b");
    bench.write("b");
    bench.write("-a");
    assert_eq!(
        bench.read(),
        [
            "0 created rev 2",
            "1 created rev 2",
            "0 a@3 rev 3",
            "1 a@3 b@3 rev 3",
            "1 b@4 rev 4",
            "0 -a@5 rev 5",
            "1 -a@5 rev 5",
        ]
    );
}

#[test]
fn history_is_sent_in_slices_before_live_events() {
    let mut bench = Bench::new();
    for _ in 0..4 {
        bench.write("a");
    }
    bench.create("a", 1);
    bench.catch_up(2);
    assert_eq!(
        bench.read(),
        [
            "0 created rev 5",
            "0 a@2 rev 2",
            "0 a@3 a@4 rev 4",
            "0 a@5 rev 5"
        ]
    );
    bench.write("a");
    assert_eq!(bench.read(), ["0 a@6 rev 6"]);
}

#[test]
fn a_slow_stream_falls_behind_and_misses_nothing() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    bench.create("", 0);
    for _ in 0..3000 {
        bench.write("a");
    }
    let heard = heard(&bench.read());
    let all: Vec<i64> = (2..=3001).collect();
    assert_eq!(heard[&0], all);
    assert_eq!(heard[&1], all);
    bench.write("a");
    assert_eq!(bench.read(), ["0 a@3002 rev 3002", "1 a@3002 rev 3002"]);
}

#[test]
fn watchers_of_a_slow_stream_get_each_event_once() {
    const LAST: i64 = 3000;
    let mut bench = Bench::new();
    for _ in 0..=LAST {
        bench.create("a", 0);
    }
    bench.read();
    for _ in 0..3 {
        bench.write("a");
    }
    assert_eq!(bench.core.wanted(), None, "the full stream is skipped");
    bench.core.cancel(1, LAST);
    let heard = heard(&bench.read());
    for id in 0..LAST {
        assert_eq!(heard[&id], [2, 3, 4], "watcher {id}");
    }
    assert!(
        heard[&LAST].is_empty(),
        "the watcher gets only its cancellation"
    );
    assert!(bench.core.unsynced.is_empty());
}

/// Watchers that match no event never fill the outbox, so their stream never reports that it has drained.
#[test]
fn watchers_without_events_do_not_block_others() {
    let mut bench = Bench::new();
    let deaf = WatchCreateRequest {
        filters: vec![FilterType::Noput as i32],
        ..Bench::request("a", 0)
    };
    for _ in 0..2 * WATCHERS_PER_SLICE {
        bench.core.watch(1, &deaf, None, 1);
    }
    bench.create("a", 0);
    bench.history.push(Bench::event("a", 2));
    run(bench.core.unsync_all(2));
    let heard = heard(&bench.read());
    assert_eq!(heard[&(2 * WATCHERS_PER_SLICE as i64)], [2]);
}

/// Loading a previous value may need a disk read, so it must be avoided where possible.
#[test]
fn previous_values_are_loaded_only_for_prev_kv_watchers() {
    let mut bench = Bench::new();
    let asking = |key, start| WatchCreateRequest {
        range_end: Vec::new(),
        prev_kv: true,
        ..Bench::request(key, start)
    };
    bench.write("a b c");
    bench.write("a b c");
    let wanted = |bench: &mut Bench| -> String {
        bench.core.wanted();
        let next = ["a", "b", "c"].map(|key| Bench::event(key, 4));
        let synced = bench.core.needing_previous(&next);
        let synced = synced.now_or_never().expect("too little work to yield");
        let behind = bench.core.needing_previous_in_slice(&bench.history, 4);
        let behind = behind.now_or_never().expect("too little work to yield");
        bench.send_history(2);
        let events = synced.iter().chain(&behind);
        let keys = events.map(|event| String::from_utf8_lossy(&event.kv.key));
        keys.collect()
    };
    bench.create("", 0);
    bench.create("", 2);
    assert_eq!(wanted(&mut bench), "");
    bench.core.watch(1, &asking("b", 0), None, 3);
    bench.core.watch(1, &asking("a", 2), None, 3);
    assert_eq!(wanted(&mut bench), "baa");
    bench.catch_up(10);
    let heard = heard(&bench.read());
    assert_eq!(heard[&3], [2, 3], "the watcher is still queued");
    run(bench.core.close(1));
    assert_eq!(wanted(&mut bench), "");
}

#[test]
fn watchers_catch_up_after_the_hub_skips_history() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    bench.read();
    for revision in 2..=4 {
        bench.history.push(Bench::event("a", revision));
    }
    run(bench.core.unsync_all(4));
    bench.catch_up(10);
    assert_eq!(bench.read(), ["0 a@2 a@3 a@4 rev 4"]);
}

/// Returns keys in the order in which each watcher has to check all of them.
fn descending_deletions(keys: usize) -> Vec<String> {
    (0..keys).rev().map(|key| format!("-k{key:05}")).collect()
}

/// Each slice may have to be read from disk, which takes a second for a million keys.
#[test]
fn watchers_of_few_keys_share_one_slice_of_a_large_deletion() {
    const KEYS: usize = 10_000;
    let synced_by_one_slice = |watchers: usize, range_end: &str| {
        let mut bench = Bench::new();
        for key in 0..watchers {
            let request = WatchCreateRequest {
                range_end: range_end.into(),
                filters: vec![FilterType::Nodelete as i32],
                ..Bench::request(&format!("k{key:05}"), 0)
            };
            bench.core.watch(1, &request, None, 1);
        }
        bench.read();
        run(bench.core.unsync_all(2));
        let events = (0..KEYS).map(|key| Bench::event(&format!("-k{key:05}"), 2));
        let events: Vec<_> = events.collect();
        assert_eq!(bench.core.wanted(), Some(2));
        let encode = &mut |event: &Event| event.encoded();
        run(bench.core.catch_up(&events, 3, encode, UNKNOWN));
        bench.core.matching.len()
    };
    assert_eq!(synced_by_one_slice(1000, ""), 1000);
    assert!(synced_by_one_slice(1000, "l") < 2 * MAX_PAIRS / KEYS);
}

#[test]
fn a_large_deletion_is_sent_to_watchers_in_groups() {
    const KEYS: usize = 10_000;
    const AT_ONCE: usize = MAX_PAIRS / KEYS;
    let mut bench = Bench::new();
    bench.create_many("", 2 * AT_ONCE);
    bench.create("", 0);
    bench.create("a", 0);
    bench.read();
    let keys: Vec<String> = descending_deletions(KEYS);
    bench.write(&keys.join(" "));
    assert_eq!(
        bench.core.matching.len(),
        1,
        "a watcher of other keys stays synced"
    );
    bench.filter_first(2 * AT_ONCE);
    let encode = &mut |event: &Event| event.encoded();
    assert_eq!(bench.core.wanted(), Some(2));
    run(bench.core.catch_up(&bench.history, 3, encode, UNKNOWN));
    assert_eq!(bench.core.matching.len(), 1 + AT_ONCE);
    bench.write("a");
    bench.catch_up(1);
    let (all, one) = (2 * AT_ONCE, 2 * AT_ONCE + 1);
    let deleted: Vec<String> = keys.iter().map(|key| format!("{key}@2")).collect();
    assert_eq!(
        bench.read(),
        [
            format!("{one} a@3 rev 3"),
            format!("{all} {} rev 2", deleted.join(" ")),
            format!("{all} a@3 rev 3"),
        ]
    );
}

/// One client has many streams that start at an old revision. Another client has missed only the newest revision.
#[test]
fn an_expensive_replay_delays_another_client_by_one_slice() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(9000));
    let [greedy] = kv_overload::testing::accounts(1 << 30);
    for stream in 2..100 {
        bench.core.open(stream, Outbox::new(greedy.clone()));
        bench
            .core
            .watch(stream, &Bench::request("a", 2), None, 9000);
    }
    bench.create("a", 9000);
    assert_eq!(bench.core.wanted(), Some(2));
    bench.core.unsynced.cost = 1000;
    assert_eq!([(); 2].map(|()| bench.core.wanted()), [Some(9000); 2]);
}

/// After a failover, the streams of many clients resume from about the same revision.
#[test]
fn streams_that_resume_together_share_their_slices() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(5000));
    let mut random = fastrand::Rng::with_seed(1);
    for stream in 2..2002 {
        bench.core.open(stream, Outbox::new(Arc::default()));
        let request = Bench::request("a", random.i64(2..100));
        bench.core.watch(stream, &request, None, 5000);
    }
    let mut slices = 0;
    while let Some(from) = bench.core.wanted() {
        let to = (from + 1000).min(5001);
        run(bench.core.catch_up(&[], to, &mut Event::encoded, UNKNOWN));
        slices += 1;
    }
    assert!(
        bench.core.unsynced_count() == 0 && slices < 200,
        "{slices} slices"
    );
}

/// Each quiet watch resumes from its own last event. The history has 120 slices.
#[test]
fn streams_that_resume_far_apart_share_their_slices() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(120_000));
    for stream in 2..102 {
        bench.core.open(stream, Outbox::new(Arc::default()));
        let request = Bench::request("a", 2 + (101 - stream as i64) * 1200);
        bench.core.watch(stream, &request, None, 120_000);
    }

    let mut slices = 0;
    while let Some(from) = bench.core.wanted() {
        let to = (from + 1000).min(120_001);
        bench.core.unsynced.cost += 1000;
        run(bench.core.catch_up(&[], to, &mut Event::encoded, UNKNOWN));
        slices += 1;
    }
    assert_eq!(bench.core.unsynced_count(), 0);
    assert!(slices < 3 * 120, "{slices} slices");
}

/// Another client asks for the oldest revision again and again. The slices that it causes are not counted.
#[test]
fn streams_share_their_slices_beside_a_client_that_starts_over() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(120_000));
    for stream in 2..102 {
        bench.core.open(stream, Outbox::new(Arc::default()));
        let request = Bench::request("a", 10 + (101 - stream as i64) * 1200);
        bench.core.watch(stream, &request, None, 120_000);
    }
    bench.create("a", 2);

    let mut slices = 0;
    while bench.core.unsynced_count() > 1 {
        let from = bench.core.wanted().expect("unsynced watchers");
        bench.core.unsynced.cost += 1000;
        if from > 2 {
            bench.send_history((from + 1000).min(120_001));
            slices += 1;
        }
    }
    assert!(slices < 3 * 120, "{slices} slices");
}

#[test]
fn one_costly_slice_lets_no_client_starve_another() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(120_000));
    bench.core.open(2, bench.outbox.clone());
    bench
        .core
        .watch(2, &Bench::request("a", 120_000), None, 120_000);
    bench.create("a", 2);
    assert_eq!(bench.core.wanted(), Some(120_000));
    bench.core.unsynced.cost += 50_000;
    bench.send_history(120_001);

    bench.core.open(3, Outbox::new(Arc::default()));
    bench
        .core
        .watch(3, &Bench::request("a", 120_000), None, 120_000);
    for _ in 0..4 {
        let from = bench.core.wanted().expect("unsynced watchers");
        bench.send_history(from + 1);
    }
    assert_eq!(bench.core.streams[&3].synced_count, 1);
}

/// The event is charged to each watcher, so together they need 25 times the budget.
#[tokio::test]
async fn many_streams_of_one_connection_get_a_large_event_once() {
    let mut bench = Bench::new();
    let [client] = kv_overload::testing::accounts(10 << 20);
    let outboxes = Vec::from_iter((0..250).map(|_| Outbox::new(client.clone())));
    for (stream, outbox) in (2..).zip(&outboxes) {
        bench.core.open(stream, outbox.clone());
        bench.core.watch(stream, &Bench::request("a", 0), None, 1);
    }
    bench.history.push(Arc::new(Event::put(KeyValue {
        key: "a".into(),
        value: vec![7; 1 << 20].into(),
        mod_revision: 2,
        ..KeyValue::default()
    })));
    run(bench.core.dispatch(&bench.history, 2, &mut Event::encoded));
    let (mut received, mut cx) = ([0; 250], Context::from_waker(Waker::noop()));
    while received.contains(&0) {
        bench.catch_up(10);
        assert!(client.used(Kind::Events) < 20 << 20);
        for (outbox, count) in outboxes.iter().zip(&mut received) {
            while let Poll::Ready(Some(Ok(frames))) = outbox.poll(&mut cx, 0) {
                *count += frames[0].events.as_slice().len();
            }
        }
        tokio::task::yield_now().await;
    }
    bench.catch_up(10);
    assert_eq!((received, client.used(Kind::Events)), ([1; 250], 0));
    assert_eq!(bench.core.unsynced_count(), 0);
}

#[test]
fn a_watcher_gets_no_event_before_its_start_revision() {
    let mut bench = Bench::new();
    bench.create("k", 3);
    bench.write("k");
    bench.write("-k");
    assert_eq!(bench.read(), ["0 created rev 1", "0 -k@3 rev 3"]);
}

#[test]
fn previous_values_are_loaded_for_a_watcher_that_is_about_to_start() {
    let mut bench = Bench::new();
    let request = WatchCreateRequest {
        prev_kv: true,
        ..Bench::request("k", 3)
    };
    bench.core.watch(1, &request, None, 1);
    let event = Bench::event("-k", 3);
    let wanted = bench.core.needing_previous(vec![&event]).now_or_never();
    assert_eq!(wanted.map(|events| events.len()), Some(1));
}

#[test]
fn a_watch_from_a_compacted_revision_is_created_and_then_cancelled() {
    let mut bench = Bench::new();
    for _ in 0..4 {
        bench.write("a");
    }
    bench.compacted = 4;
    bench.create("a", 2);
    bench.create("a", 4);
    bench.catch_up(10);
    assert_eq!(
        bench.core.unsynced_count(),
        0,
        "a cancelled watcher is not slow"
    );
    bench.core.progress(1);
    bench.core.cancel(1, 0);
    assert_eq!(bench.core.unsynced_count(), 0);
    bench.core.progress(1);
    assert_eq!(
        bench.read(),
        [
            "0 created rev 5",
            "1 created rev 5",
            "0 compacted 4 rev 0",
            "1 a@4 a@5 rev 5",
            "0 canceled rev 5",
            "-1 progress rev 5",
        ]
    );
}

#[test]
fn refused_creates_take_no_id() {
    let mut bench = Bench::new();
    let request = |key: &str, end: &str, start, watch_id| WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        start_revision: start,
        watch_id,
        ..WatchCreateRequest::default()
    };
    for (key, end, start, id) in [
        ("b", "a", 0, 0),
        ("a", "", 0, 7),
        ("a", "", 0, 7),
        ("a", "", 0, 0),
        ("a", "", 0, -1),
    ] {
        bench.core.watch(1, &request(key, end, start, id), None, 1);
    }
    bench.core.cancel(1, 7);
    bench.core.cancel(1, 7);
    bench.core.cancel(1, 55);
    bench.core.watch(1, &request("a", "", 0, 7), None, 1);
    assert_eq!(
        bench.read(),
        [
            format!("-1 refused: {EMPTY_RANGE} rev 1"),
            "7 created rev 1".into(),
            format!("-1 refused: {DUPLICATE_WATCH} rev 1"),
            "0 created rev 1".into(),
            "-1 created rev 1".into(),
            "7 canceled rev 1".into(),
            "7 created rev 1".into(),
        ]
    );
}

#[test]
fn a_reused_id_gets_no_events_of_its_former_watch() {
    let mut bench = Bench::new();
    bench.write("a");
    bench.write("b");
    let request = |key| WatchCreateRequest {
        watch_id: 7,
        range_end: Vec::new(),
        ..Bench::request(key, 1)
    };
    bench.core.watch(1, &request("a"), None, 3);
    bench.core.cancel(1, 7);
    bench.core.watch(1, &request("b"), None, 3);
    // The new watch has not received its first events, so this progress request gets no response.
    bench.core.progress(1);
    bench.catch_up(10);
    bench.core.progress(1);
    bench.write("a");
    assert_eq!(
        bench.read(),
        [
            "7 created rev 3",
            "7 canceled rev 3",
            "7 created rev 3",
            "7 b@3 rev 3",
            "-1 progress rev 3",
        ]
    );
}

#[test]
fn progress_waits_for_the_slowest_watcher() {
    let mut bench = Bench::new();
    bench.core.progress(1);
    bench.create("a", 0);
    bench.core.progress(1);
    bench.create("a", 3);
    bench.core.progress(1);
    bench.write("b");
    bench.core.progress(1);
    bench.write("b");
    bench.core.progress(1);
    assert_eq!(
        bench.read(),
        [
            "0 created rev 1",
            "-1 progress rev 1",
            "1 created rev 1",
            "-1 progress rev 3",
        ]
    );
}

#[test]
fn progress_requests_do_not_visit_the_watchers() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    bench.create("a", 1_000_000);
    let pairs = bench.core.pairs;
    bench.core.progress(1);
    assert_eq!((bench.core.pairs, bench.read().len()), (pairs, 2));
    bench.core.cancel(1, 1);
    bench.core.progress(1);
    assert_eq!(bench.read()[1..], ["-1 progress rev 1"]);
}

#[test]
fn a_stream_counts_its_synced_watchers() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut bench = Bench::new();
    for step in 0..2000 {
        match random.u8(0..20) {
            0 => bench.create("a", random.i64(0..=bench.core.tip() + 2)),
            1 => bench.core.cancel(1, random.i64(0..50)),
            2 => _ = run(bench.core.unsync_all(bench.core.tip())),
            3 => bench.catch_up(100),
            4 => _ = run(bench.core.end_before(bench.core.tip() / 2)),
            5 if step % 3 == 0 => drop(bench.read()),
            _ => _ = bench.write("a"),
        }
        let states = bench.core.watchers.iter().map(|(_, watcher)| watcher.state);
        let synced_count = states.filter(|state| *state == State::Synced).count();
        assert_eq!(
            bench.core.streams[&1].synced_count, synced_count,
            "step {step}"
        );
    }
    run(bench.core.close(1));
    assert!(bench.core.is_idle());
}

/// The store is at revision 4, and the hub has dispatched none of its changes.
#[test]
fn writes_before_a_create_are_not_reported() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    bench.core.watch(1, &Bench::request("a", 0), None, 4);
    bench.core.watch(1, &Bench::request("a", 3), None, 4);
    for _ in 2..=4 {
        bench.core.progress(1);
        bench.write("a");
    }
    bench.core.progress(1);
    bench.write("a");
    assert_eq!(
        bench.read(),
        [
            "0 created rev 1",
            "1 created rev 4",
            "2 created rev 4",
            "0 a@2 rev 2",
            "0 a@3 rev 3",
            "2 a@3 rev 3",
            "0 a@4 rev 4",
            "2 a@4 rev 4",
            "-1 progress rev 4",
            "0 a@5 rev 5",
            "1 a@5 rev 5",
            "2 a@5 rev 5",
        ]
    );
}

#[test]
fn progress_notifications_go_to_idle_watchers_only() {
    let mut bench = Bench::new();
    let request = WatchCreateRequest {
        progress_notify: true,
        ..Bench::request("a", 0)
    };
    bench.core.watch(1, &request, None, 1);
    bench.create("a", 0);
    bench.core.notify_idle(1);
    bench.write("a");
    bench.core.notify_idle(1);
    bench.core.notify_idle(1);
    assert_eq!(
        bench.read(),
        [
            "0 created rev 1",
            "1 created rev 1",
            "0 progress rev 1",
            "0 a@2 rev 2",
            "1 a@2 rev 2",
            "0 progress rev 2",
        ]
    );
}

#[test]
fn filters_drop_kinds_of_events() {
    let mut bench = Bench::new();
    for filter in [FilterType::Noput, FilterType::Nodelete] {
        let request = WatchCreateRequest {
            filters: vec![filter as i32],
            ..Bench::request("a", 0)
        };
        bench.core.watch(1, &request, None, 1);
    }
    bench.write("a");
    bench.write("-a");
    let heard = bench.read().split_off(2);
    assert_eq!(heard, ["1 a@2 rev 2", "0 -a@3 rev 3"]);
}

#[test]
fn ten_thousand_watches_leave_nothing_behind() {
    let mut bench = Bench::new();
    let client = Arc::<Account>::default();
    for stream in 2..102 {
        bench.core.open(stream, Outbox::new(client.clone()));
        for key in 0..100 {
            let request = Bench::request(&format!("k{key}"), key % 3);
            bench.core.watch(stream, &request, None, 1);
        }
    }
    assert_eq!(bench.core.watchers.len(), 10_000);
    for stream in 2..102 {
        run(bench.core.close(stream));
    }
    assert!(bench.core.watchers.is_empty() && bench.core.unsynced.is_empty());
    assert_eq!(bench.core.matching.len(), 0);
    assert_eq!(bench.core.streams.len(), 1);
    assert_eq!(
        [Kind::Watches, Kind::Events].map(|kind| client.used(kind)),
        [0, 0]
    );
}

#[test]
fn many_watches_are_removed_in_steps_and_free_their_slots() {
    let mut bench = Bench::new();
    bench.create_many("k", 2 * PAIRS_PER_YIELD / LISTING_PAIRS);
    assert_eq!(run(bench.core.yield_if_due()), 1);
    assert_eq!(run(bench.core.close(1)), 2);
    assert_eq!(bench.core.watchers.capacity(), 0);
}

#[test]
fn every_pass_over_many_watchers_yields() {
    let many = || {
        let mut bench = Bench::new();
        for _ in 0..3 * PAIRS_PER_YIELD / 10 {
            bench.create("a", 0);
        }
        run(bench.core.yield_if_due());
        bench
    };
    let mut bench = many();
    assert!(run(bench.core.recheck_permissions(|_, _| Ok(()))) >= 2);
    assert!(run(bench.core.unsync_all(2)) >= 2);
    assert!(run(bench.core.end_before(3)) >= 2);
    let denied = bench
        .core
        .recheck_permissions(|_, _| Err(ApiError::PermissionDenied));
    assert!(run(denied) >= 2 && bench.core.is_idle());
    // The outbox is full, so a single put makes all watchers fall behind.
    assert!(many().write("a") >= 2);
}

#[test]
fn a_revision_that_is_too_large_cancels_only_the_watchers_of_its_keys() {
    let mut bench = Bench::new();
    bench.write("x");
    bench.write("a");
    for key in ["x", "a"] {
        let request = WatchCreateRequest {
            range_end: Vec::new(),
            ..Bench::request(key, 2)
        };
        bench.core.watch(1, &request, None, 3);
    }
    assert_eq!(bench.core.wanted(), Some(2));
    run(bench.core.skip_revision(2, &KeyRange::new(b"w", b"y")));
    bench.catch_up(10);
    let states: Vec<State> = bench
        .core
        .watchers
        .iter()
        .map(|(_, watcher)| watcher.state)
        .collect();
    assert_eq!(states, [State::Dead, State::Synced]);
    assert_eq!(heard(&bench.read())[&1], [3]);
}

#[test]
fn a_watcher_that_replaces_a_served_one_does_not_get_its_slice() {
    let mut bench = Bench::new();
    bench.write("a");
    let request = WatchCreateRequest {
        prev_kv: true,
        ..Bench::request("a", 2)
    };
    bench.core.watch(1, &request, None, 2);
    assert_eq!(bench.core.wanted(), Some(2));
    let wanted = bench
        .core
        .needing_previous_in_slice(&bench.history, 3)
        .now_or_never();
    assert_eq!(wanted.map(|events| events.len()), Some(1));
    bench.core.cancel(1, 0);
    bench.core.watch(1, &request, None, 2);
    bench.send_history(3);
    assert_eq!(bench.core.watchers[0].state, State::Unsynced);
}

#[test]
fn the_watchers_of_one_stream_share_one_read_of_the_history() {
    let mut bench = Bench::new();
    bench.create_many("a", 40);
    bench.read();
    bench.history.push(Arc::new(Event::put(KeyValue {
        key: "a".into(),
        value: vec![7; 1 << 20].into(),
        mod_revision: 2,
        ..KeyValue::default()
    })));
    run(bench.core.unsync_all(2));

    assert_eq!(bench.core.wanted(), Some(2));
    bench.send_history(3);
    assert_eq!(bench.core.matching.len(), 16, "the queue is still bounded");
    assert_eq!(bench.read().len(), 40);
}

#[test]
fn thousands_of_watchers_without_events_pass_one_slice() {
    let mut bench = Bench::new();
    bench.create_many("unused", 20 * WATCHERS_PER_SLICE);
    bench.read();
    run(bench.core.unsync_all(1001));
    let events = Vec::from_iter(
        (2..1002).map(|revision| Bench::event(&format!("k{}", revision % 7), revision)),
    );
    assert_eq!(bench.core.wanted(), Some(2));
    run(bench
        .core
        .catch_up(&events, 1002, &mut Event::encoded, UNKNOWN));
    assert_eq!(bench.core.wanted(), None);
}

#[test]
fn previous_values_of_a_large_deletion_are_loaded_as_history() {
    let mut bench = Bench::new();
    let request = WatchCreateRequest {
        prev_kv: true,
        ..Bench::request("", 0)
    };
    bench.core.watch(1, &request, None, 1);
    bench.create("", 0);
    bench.write(&descending_deletions(MAX_SYNCED_PREVIOUS + 1).join(" "));
    let states: Vec<State> = bench
        .core
        .watchers
        .iter()
        .map(|(_, watcher)| watcher.state)
        .collect();
    assert_eq!(states, [State::Unsynced, State::Synced]);
}

#[test]
fn only_the_largest_watch_is_cancelled_if_previous_values_do_not_fit() {
    let mut bench = Bench::new();
    bench.write("-a -b -c");
    for (key, prev_kv) in [("", true), ("a", true), ("", false)] {
        let request = WatchCreateRequest {
            prev_kv,
            ..Bench::request(key, 2)
        };
        bench.core.watch(1, &request, None, 2);
    }
    assert_eq!(bench.core.wanted(), Some(2));
    run(bench
        .core
        .needing_previous_in_slice(&bench.history, 3)
        .map(drop));
    bench.core.hold_back(&bench.history, 2, |event| {
        (event.kv.key == "a").then_some(9)
    });
    bench.send_history(3);
    assert_eq!(bench.core.wanted(), Some(2), "the first one tries again");
    run(bench
        .core
        .needing_previous_in_slice(&bench.history, 3)
        .map(drop));
    bench.core.hold_back(&bench.history, 2, |event| {
        (event.kv.key == "a").then_some(9)
    });
    bench.send_history(3);
    let expected = [
        "1 -a@2 rev 2",
        "2 -a@2 -b@2 -c@2 rev 2",
        "0 compacted 3 rev 0",
    ];
    assert_eq!(bench.read()[3..], expected);
}

#[test]
fn a_failed_stream_gets_no_further_events() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    bench.outbox.end(ApiError::TooManyRequests.into());
    bench.write("a");
    assert_eq!(bench.read(), ["0 created rev 1"]);
    assert_eq!(
        (bench.core.unsynced_count(), bench.core.wanted()),
        (1, None)
    );
}

/// Writes run when the hub yields. The requests of other streams wait for all these searches.
#[test]
fn searches_for_many_resumed_watchers_stall_no_write_or_request() {
    let mut bench = Bench::new();
    run(bench.core.unsync_all(10));
    let gives_up: &FirstChange<'_> = &|_, from, _, keys_left| {
        let keys = std::mem::take(keys_left);
        assert!(keys <= 256, "a new watcher checks {keys} keys");
        from
    };

    let request = Bench::request("a", 2);
    let yields = run(async {
        for _ in 0..1000 {
            let charge = charge_watch(bench.outbox.account(), &request).expect("a large budget");
            bench.core.create(1, &request, None, 10, charge, gives_up);
            bench.core.yield_if_due().await;
        }
    });
    assert!(
        yields >= 1000 * FIRST_CHECKED_KEYS / PAIRS_PER_YIELD,
        "{yields}"
    );
}

/// Synced watchers get no events during a slice.
#[test]
fn searches_after_one_slice_are_bounded() {
    let mut bench = Bench::new();
    bench.create_many("a", 5000);
    bench.read();
    run(bench.core.unsync_all(10));
    bench.core.compacted = 2;
    let slow: &FirstChange<'_> = &|_, _, to, keys_left| {
        *keys_left = 0;
        to + 1
    };

    for slices in 1..=2 {
        let from = bench.core.wanted().expect("unsynced watchers");
        let before = bench.core.unsynced_count();
        run(bench
            .core
            .catch_up(&[], from + 1, &mut Event::encoded, slow));
        let searches = before - bench.core.unsynced_count();
        assert!(
            (1..=WATCHERS_PER_SLICE).contains(&searches),
            "{searches} searches in slice {slices}"
        );
    }
}

#[test]
fn quiet_watcher_skips_the_revisions_of_a_snapshot() {
    let mut bench = Bench::new();
    bench.create("a", 0);
    let unchanged: &FirstChange<'_> = &|_, _, to, _| to + 1;

    for tip in [1000, 2000] {
        run(bench.core.unsync_all(tip));
        let from = bench.core.wanted().expect("an unsynced watcher");
        run(bench
            .core
            .catch_up(&[], from + 1, &mut Event::encoded, unchanged));
        assert_eq!(bench.core.unsynced_count(), 0);
    }
}
