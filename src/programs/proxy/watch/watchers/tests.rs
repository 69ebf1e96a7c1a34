//! Tests of one client's watch stream. There is no cluster: the tests inject its responses.

use kv_api::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};
use kv_api::mvccpb::{Event, KeyValue};
use kv_client::{Client, Config};
use kv_streams::outbox::MAX_FRAMES;

use super::super::batch::tests::take;
use super::*;

/// The cluster's revision when the watchers are created.
const NOW: i64 = 5;

async fn empty_watchers() -> Watchers {
    let client = Client::connect(Config::new(["127.0.0.1:1"])).await;
    let hub = Hub::new(client.expect("connecting without a login cannot fail"));
    let [account] = kv_overload::testing::accounts(100 << 20);
    Watchers::new(
        hub,
        Credentials::default(),
        Outbox::new(account),
        Arc::default(),
    )
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader {
        revision,
        ..ResponseHeader::default()
    }
}

fn change(revision: i64) -> WatchResponse {
    let kv = KeyValue {
        mod_revision: revision,
        ..KeyValue::default()
    };
    let event = Event {
        kv: Some(kv),
        ..Event::default()
    };
    WatchResponse {
        header: Some(header(revision)),
        events: vec![event],
        ..WatchResponse::default()
    }
}

impl Watchers {
    fn request(&mut self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.handle_request(request).expect("an open stream");
    }

    /// Creates a watcher that gets `number` as the ID of its watch on the cluster.
    fn create(&mut self, number: i64, request: WatchCreateRequest) {
        self.request(RequestUnion::CreateRequest(request));
        let created = WatchResponse {
            header: Some(header(NOW)),
            watch_id: number,
            created: true,
            ..WatchResponse::default()
        };
        self.handle_response(Ok(created)).expect("an open stream");
    }

    /// Creates two watchers of the same range. The first stays on the dedicated stream, and the second starts a feed.
    fn create_two(&mut self) {
        for number in 0..2 {
            self.create(number, WatchCreateRequest::default());
        }
        assert!(matches!(self.all[&0].source, EventSource::Dedicated(0)));
        assert!(matches!(self.all[&1].source, EventSource::Shared(_)));
    }

    fn cancel_first(&mut self) {
        let cancel = WatchCancelRequest { watch_id: 0 };
        self.request(RequestUnion::CancelRequest(cancel));
    }

    fn request_progress(&mut self) {
        self.request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Reads the feeds once, and returns the responses queued for the client.
    fn received(&mut self) -> Vec<WatchResponse> {
        self.read().expect("an open stream");
        take(&self.outbox)
    }
}

#[tokio::test]
async fn slow_client_gets_no_progress_before_its_events() {
    let mut watchers = empty_watchers().await;
    watchers.create_two();
    watchers.cancel_first();
    watchers.received();
    let last = NOW + 2 * MAX_FRAMES as i64 + 1;
    let EventSource::Shared(reader) = &watchers.all[&1].source else {
        panic!("the watcher reads a feed");
    };
    for revision in NOW + 1..=last {
        reader.feed().take(change(revision));
    }
    watchers.request_progress();
    watchers.notifier.push_progress(header(last));
    let mut seen = Vec::new();
    loop {
        let received = watchers.received();
        assert!(received.len() <= MAX_FRAMES, "{} responses", received.len());
        if received.is_empty() {
            break;
        }
        assert!(received.iter().all(|response| response.watch_id == 1));
        seen.extend(
            received
                .iter()
                .flat_map(|response| &response.events)
                .map(revision),
        );
    }
    assert_eq!(seen, (NOW + 1..=last).collect::<Vec<_>>());
    watchers.request_progress();
    watchers.notifier.push_progress(header(last));
    let responses = watchers.received();
    assert_eq!((responses.len(), responses[0].watch_id), (1, -1));
}

#[tokio::test]
async fn progress_does_not_wait_for_a_watch_that_is_cancelled() {
    let mut watchers = empty_watchers().await;
    watchers.create_two();
    watchers.request_progress();
    watchers.cancel_first();
    watchers.received();
    watchers.notifier.push_progress(header(NOW));
    let responses = watchers.received();
    assert_eq!((responses.len(), responses[0].watch_id), (1, -1));
}

#[tokio::test]
async fn watch_over_the_limit_is_rejected_in_request_order() {
    let mut watchers = empty_watchers().await;
    let create = |watchers: &mut Watchers| {
        let request = WatchCreateRequest::default();
        watchers.request(RequestUnion::CreateRequest(request));
    };
    create(&mut watchers);
    let own = watchers.outbox.account().clone();
    let request = WatchCreateRequest::default();
    let taken: Vec<_> = std::iter::from_fn(|| charge_watch(&own, &request)).collect();
    create(&mut watchers);
    assert!(watchers.received().is_empty() && !watchers.takes_requests());
    let created = WatchResponse {
        created: true,
        ..WatchResponse::default()
    };
    watchers
        .handle_response(Ok(created))
        .expect("an open stream");
    let received = watchers.received();
    let outcomes: Vec<bool> = received.iter().map(|response| response.canceled).collect();
    assert_eq!(outcomes, [false, true]);
    assert_eq!(received[1].cancel_reason, reason(ApiError::TooManyRequests));
    drop(taken);
    create(&mut watchers);
    assert_eq!(watchers.creating.len(), 1);
}

#[tokio::test]
async fn a_create_request_without_memory_is_dropped_and_rejected_in_order() {
    use kv_overload::Kind;
    let mut watchers = empty_watchers().await;
    let [memory] = kv_overload::testing::accounts(1 << 20);
    watchers.outbox = Outbox::new(memory.clone());
    for key_bytes in [1, 1 << 20] {
        watchers.request(RequestUnion::CreateRequest(WatchCreateRequest {
            key: vec![7; key_bytes],
            ..WatchCreateRequest::default()
        }));
    }
    assert!(
        (1..2000).contains(&memory.used(Kind::Watches)),
        "only the first watch is charged"
    );
    assert!(matches!(watchers.held, Some(Held::Rejection)));
    let created = WatchResponse {
        header: Some(header(NOW)),
        created: true,
        ..WatchResponse::default()
    };
    watchers
        .handle_response(Ok(created))
        .expect("an open stream");
    assert_eq!(take(&watchers.outbox).len(), 2);
    assert!(watchers.takes_requests());
}

#[tokio::test]
async fn a_stream_with_many_watchers_does_not_occupy_the_thread() {
    use kv_api::etcdserverpb::watch_create_request::FilterType;
    let mut watchers = empty_watchers().await;
    let filtered = WatchCreateRequest {
        filters: vec![FilterType::Noput as i32],
        ..WatchCreateRequest::default()
    };
    for number in 0..1000 {
        watchers.create(number, filtered.clone());
        watchers.received();
    }
    let EventSource::Shared(reader) = &watchers.all[&1].source else {
        panic!("the watcher reads a feed");
    };
    let mut large = change(NOW + 1);
    large.events = vec![large.events[0].clone(); 3 * EVENTS_PER_YIELD / 2 / 1000];
    reader.feed().take(large);
    let has_more = [(); 2].map(|()| watchers.read().expect("an open stream"));
    assert_eq!(has_more, [true, false]);
}

#[tokio::test]
async fn a_watch_of_a_future_revision_starts_no_feed() {
    let mut watchers = empty_watchers().await;
    for number in 0..2 {
        let request = WatchCreateRequest {
            start_revision: NOW + 2,
            ..WatchCreateRequest::default()
        };
        watchers.create(number, request);
    }
    assert!(matches!(watchers.all[&1].source, EventSource::Dedicated(1)));
}

#[tokio::test]
async fn watcher_starts_no_feed_until_it_has_caught_up() {
    let mut watchers = empty_watchers().await;
    for number in 0..2 {
        let request = WatchCreateRequest {
            start_revision: 2,
            ..WatchCreateRequest::default()
        };
        watchers.create(number, request);
    }

    for revision in 2..=NOW {
        let handled = watchers.handle_response(Ok(change(revision)));
        handled.expect("an open stream");
        let is_shared = matches!(watchers.all[&0].source, EventSource::Shared(_));
        assert_eq!(is_shared, revision == NOW, "at revision {revision}");
    }
}
