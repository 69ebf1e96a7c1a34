//! Compares resumed watches with a model, while keys change, history is compacted, and snapshots are installed.

use std::collections::BTreeMap;
use std::task::Waker;

use bytes::Bytes;
use fastrand::Rng;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest, WatchResponse,
};
use kv_raft::testing::cluster::install_snapshot;
use kv_requests::DataService;
use kv_runtime::testing::seed::seeds;
use kv_state::auth::Caller;
use kv_state::machine::Command;
use kv_state::mvcc::{EventType, Progress};

use super::core::{FIRST_CHECKED_KEYS, MAX_CHECKED_KEYS};
use super::tests::decode;
use super::*;
use crate::testing::single_member::with_member;

const KEYS: usize = MAX_CHECKED_KEYS + 100;
/// For each limit, the last key that a search from the first key can check.
const LAST_CHECKED: [usize; 2] = [FIRST_CHECKED_KEYS - 1, MAX_CHECKED_KEYS - 1];
const STREAMS: usize = 3;

fn key(number: usize) -> Vec<u8> {
    format!("{number:05}").into()
}

/// An event. Its revision identifies the value.
#[derive(Clone, Debug, PartialEq)]
struct Change {
    revision: i64,
    key: Bytes,
    kind: EventType,
    previous: Option<i64>,
}

struct Watch {
    request: WatchCreateRequest,
    /// The position in the history after the last received event.
    position: usize,
    starts_compacted: bool,
    is_created: bool,
    is_cancelled: bool,
}

impl Watch {
    /// Returns the position of the event that must come next.
    fn due(&self, history: &[Change]) -> Option<usize> {
        let keys = range(&self.request);
        (self.position..history.len()).find(|at| {
            let change = &history[*at];
            // A filter has the number of the type that it excludes.
            let is_filtered = self.request.filters.contains(&change.kind.into());
            change.revision >= self.request.start_revision
                && keys.contains(&change.key)
                && !is_filtered
        })
    }

    fn assert_complete(&self, history: &[Change], revision: i64) {
        let due = self.due(history).map(|at| &history[at]);
        assert!(
            due.is_none_or(|due| due.revision > revision),
            "{:?} lacks {due:?}",
            self.request
        );
    }

    fn receive(&mut self, response: &WatchResponse, history: &[Change], compacted: i64) {
        assert!(!self.is_cancelled);
        if response.canceled {
            assert!(
                (self.request.start_revision + 1..=compacted).contains(&response.compact_revision)
            );
            self.is_cancelled = true;
            return;
        }

        assert!(!self.starts_compacted);
        for event in &response.events {
            let kv = event.kv.as_ref().expect("a key");
            let received = Change {
                revision: kv.mod_revision,
                key: kv.key.clone(),
                kind: event.r#type(),
                previous: event.prev_kv.as_ref().map(|kv| kv.mod_revision),
            };

            let at = self.due(history).expect("an event is due");
            let mut due = history[at].clone();
            let is_gone = due.revision <= compacted && received.previous.is_none();
            due.previous.take_if(|_| is_gone || !self.request.prev_kv);
            assert_eq!(received, due, "{:?}", self.request);
            self.position = at + 1;
        }

        // A client may resume after the header.
        self.assert_complete(history, response.header.expect("a header").revision);
    }
}

struct World<'a> {
    random: Rng,
    /// The members that apply the commands.
    writers: Vec<&'a DataService>,
    revision: i64,
    compacted: i64,
    live: BTreeMap<Bytes, i64>,
    history: Vec<Change>,
    task: HubTask,
    streams: Vec<(Requests, Responses, Vec<Watch>)>,
}

impl World<'_> {
    async fn propose(&self, command: Command) {
        for node in &self.writers {
            node.propose(command.clone(), Caller::default())
                .await
                .expect("applied");
        }
    }

    /// Most choices are among a few keys, so that those change often, and the others stay quiet.
    fn pick(&mut self) -> usize {
        match self.random.u8(..4) {
            0 => self.random.usize(..KEYS),
            _ => self.random.usize(..8) * (KEYS / 8),
        }
    }

    /// Puts some keys and deletes a later range, in one revision.
    async fn write(&mut self, puts: std::ops::Range<usize>, deleted: usize, bytes: usize) {
        let revision = self.revision + 1;
        let mut requests = Vec::new();
        for key in puts.clone().map(key).map(Bytes::from) {
            requests.push(Request::RequestPut(PutRequest::new(
                key.to_vec(),
                vec![7; bytes],
            )));
            let previous = self.live.insert(key.clone(), revision);
            self.history.push(Change {
                revision,
                key,
                kind: EventType::Put,
                previous,
            });
        }

        for key in (puts.end..puts.end + deleted).map(key).map(Bytes::from) {
            if let previous @ Some(_) = self.live.remove(&key) {
                self.history.push(Change {
                    revision,
                    key,
                    kind: EventType::Delete,
                    previous,
                });
            }
        }
        requests.push(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key(puts.end),
            range_end: key(puts.end + deleted),
            prev_kv: false,
        }));

        self.revision = self.history.last().map_or(1, |last| last.revision);
        self.propose(Command::Txn(TxnRequest::of(requests))).await;
    }

    async fn compact(&mut self) {
        let revision = self.random.i64(self.compacted..=self.revision);
        if std::mem::replace(&mut self.compacted, revision) == revision {
            return;
        }

        self.propose(Command::Compaction(CompactionRequest::at(revision)))
            .await;
        for node in &self.writers {
            let mut machine = node.machine_mut();
            let applied = machine.applied().map_or(0, |applied| applied.index);
            loop {
                let (batch, progress) = machine.store.compact_slice();
                node.tables().write(batch, applied);
                if progress == Progress::Done {
                    break;
                }
            }
        }
    }

    /// Returns the revision of the member with the watches, and its last compaction.
    fn bounds(&self) -> (i64, i64) {
        let node = &self.task.node;
        node.query_local(|machine| (machine.store.revision(), machine.store.compacted()))
    }

    async fn watch(&mut self, stream: usize) {
        let (newest, compacted) = self.bounds();
        let picked = self.pick();
        let (first, range_end, inner) = match self.random.u8(..10) {
            0..3 => {
                let last = LAST_CHECKED[self.random.usize(..2)];
                (0, key(last + self.random.usize(1..=2)), last)
            }
            3 => (picked, vec![0], picked),
            4..7 => (picked, key(picked + self.random.usize(1..100)), picked),
            _ => (picked, Vec::new(), picked),
        };

        let inner = key(inner);
        let changes = Vec::from_iter(self.history.iter().filter(|change| change.key == inner));
        let around = match self.random.u8(..8) {
            0 => compacted,
            1 => newest,
            2..5 => self
                .random
                .choice(changes)
                .map_or(1, |change| change.revision),
            _ => self.random.i64(compacted..=newest),
        };
        let request = WatchCreateRequest {
            key: key(first),
            range_end,
            start_revision: (around + self.random.i64(-1..=1)).max(1),
            filters: Vec::from_iter((0..2).filter(|_| self.random.u8(..5) == 0)),
            prev_kv: self.random.bool(),
            progress_notify: self.random.bool(),
            ..WatchCreateRequest::default()
        };
        self.create(stream, request).await;
    }

    /// Watches ranges on both sides of each limit. A search has to check all their later changes before it finds the first.
    async fn watch_at_limits(&mut self) {
        // This fills a slice, after which a watcher searches with the higher limit.
        self.write(KEYS - 1..KEYS, 0, SMALL_SLICE_BYTES).await;
        let start_revision = self.revision;

        let [low, high] = LAST_CHECKED;
        for keys in [high..KEYS, low..high, 0..low] {
            self.write(keys, 0, 1).await;
        }
        for end in [low + 1, low + 2, high + 1, high + 2] {
            let request = WatchCreateRequest {
                key: key(0),
                range_end: key(end),
                start_revision,
                ..WatchCreateRequest::default()
            };
            self.create(end % STREAMS, request).await;
        }
    }

    async fn create(&mut self, stream: usize, request: WatchCreateRequest) {
        let (newest, compacted) = self.bounds();
        let (requests, _, watches) = &mut self.streams[stream];
        requests
            .create(request.clone(), Ok(Who::Anonymous), newest)
            .await
            .expect("a hub");
        watches.push(Watch {
            starts_compacted: request.start_revision < compacted,
            request,
            position: 0,
            is_created: false,
            is_cancelled: false,
        });
    }

    /// Checks the queued responses of a stream, and returns them.
    async fn read(&mut self, stream: usize) -> Vec<WatchResponse> {
        let (requests, queued, watches) = &mut self.streams[stream];
        let Poll::Ready(frames) = queued.poll(&mut Context::from_waker(Waker::noop()), usize::MAX)
        else {
            return Vec::new();
        };

        let responses = Vec::from_iter(
            frames
                .expect("open")
                .expect("no error")
                .into_iter()
                .map(decode),
        );
        for response in &responses {
            match usize::try_from(response.watch_id) {
                // These only confirm a request.
                _ if response.created || response.canceled && response.compact_revision == 0 => {}
                Ok(id) => watches[id].receive(response, &self.history, self.compacted),
                Err(_) => {
                    let running = watches
                        .iter_mut()
                        .filter(|watch| watch.is_created && !watch.is_cancelled);
                    running
                        .for_each(|watch| watch.receive(response, &self.history, self.compacted));
                }
            }

            if response.created {
                watches[response.watch_id as usize].is_created = true;
            } else if response.compact_revision != 0 {
                requests.cancel(response.watch_id).await.expect("a hub");
            }
        }
        responses
    }

    async fn act(&mut self) {
        let stream = self.random.usize(..STREAMS);
        match self.random.u8(..100) {
            0 => self.compact().await,
            1..40 => {
                let first = self.pick();
                let puts = first..first + self.random.usize(..3);
                let deleted = self.random.usize(..3);
                let bytes = self.random.usize(..SMALL_SLICE_BYTES / 2);
                self.write(puts, deleted, bytes).await;
            }
            40..55 => self.watch(stream).await,
            55..60 => self.streams[stream].0.progress().await.expect("a hub"),
            60..62 => self.streams[stream].0.notify_idle().await.expect("a hub"),
            62..72 => drop(self.task.step().await.expect("readable")),
            72..88 => drop(self.task.send_next_slice().await.expect("readable")),
            _ => drop(self.read(stream).await),
        }
    }

    /// Runs the hub until it is idle. Each watch must then have all its events.
    async fn settle(&mut self) {
        let mut is_busy = true;
        while is_busy {
            is_busy = self
                .task
                .step_and_send_next_slice()
                .await
                .expect("readable");
            for stream in 0..STREAMS {
                is_busy |= !self.read(stream).await.is_empty();
            }
        }

        for stream in 0..STREAMS {
            let (requests, _, watches) = &self.streams[stream];
            let running = Vec::from_iter(watches.iter().filter(|watch| !watch.is_cancelled));
            running
                .iter()
                .for_each(|watch| watch.assert_complete(&self.history, i64::MAX));
            let last_start = running
                .iter()
                .map(|watch| watch.request.start_revision)
                .max();

            requests.progress().await.expect("a hub");
            self.task.step().await.expect("readable");
            let is_answered = !self.read(stream).await.is_empty();
            assert_eq!(
                is_answered,
                last_start.is_some_and(|start| start <= self.revision)
            );
        }
    }
}

/// `member` has the watches. It first applies the same commands as `leader`, and later gets only its snapshots.
async fn compare(seed: u64, member: &DataService, leader: &DataService) {
    let (hub, mut task) = Hub::new(member, 1 << 20, false);
    task.slice_bytes = SMALL_SLICE_BYTES;
    let mut world = World {
        random: Rng::with_seed(seed),
        writers: vec![leader, member],
        revision: 1,
        compacted: 0,
        live: BTreeMap::new(),
        history: Vec::new(),
        task,
        streams: Vec::new(),
    };
    for _ in 0..STREAMS {
        let (requests, responses) = hub.open(None, Arc::default()).await.expect("a hub");
        world.streams.push((requests, responses, Vec::new()));
    }

    for round in 0..6 {
        match round {
            1 => world.watch_at_limits().await,
            4 => world.writers.truncate(1),
            _ => {}
        }
        for _ in 0..60 {
            world.act().await;
        }

        if world.writers.len() == 1 {
            let install = async { install_snapshot(leader, member) };
            let (read, ()) = tokio::join!(world.task.send_next_slice(), install);
            read.expect("readable");
        } else if world.random.bool() {
            world.settle().await;
        }
    }

    for number in 0..12 {
        world.watch(number % STREAMS).await;
    }
    world.settle().await;
}

#[tokio::test]
async fn resumed_watches_agree_with_the_model() {
    for seed in seeds(0..6) {
        println!("to repeat this run, set SEED={seed}");
        with_member("resume", async |member, _| {
            with_member("resume-leader", async |leader, _| {
                compare(seed, member, leader).await
            })
            .await;
        })
        .await;
    }
}
