//! Tests of repair with damaged and lost data on a simulated disk, against fake members.

use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kv_api::error::ApiError;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{Greeting, LogId, PeerRequest, PeerResponse, Refusal};
use kv_interfaces::Reason;
use kv_runtime::clock::Clock;
use kv_storage::testing::sim_disk::SimDisk;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::Instant;

use super::*;
use crate::InitialCluster;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::{Connect, Frames, Lane, Wire, write_frame};
use crate::tests::Find;

const SILENT: u64 = 2;
const FOLLOWER: u64 = 3;
const LEADER: u64 = 4;

/// The member that the cluster has at this process's address.
struct Registered {
    id: u64,
    /// True if the member has started before.
    has_run: bool,
    /// The times at which the member was replaced.
    replaced: Vec<Instant>,
}

#[derive(Clone)]
struct Others {
    registered: Arc<Mutex<Registered>>,
    /// The member that leads, if any.
    leader: Option<u64>,
}

impl Others {
    fn new() -> Others {
        Others {
            registered: Arc::new(Mutex::new(Registered {
                id: 1,
                has_run: true,
                replaced: Vec::new(),
            })),
            leader: Some(LEADER),
        }
    }

    fn identity(&self) -> Identity {
        Identity {
            cluster_id: founders().plan().expect("valid flags").identity.cluster_id,
            member_id: self.registered.lock().id,
        }
    }

    fn find(&self) -> Result<KnownMember, Reason> {
        let has_run = self.registered.lock().has_run;
        Ok(KnownMember {
            is_awaited: false,
            own: self.identity(),
            members: [SILENT, FOLLOWER, LEADER].map(|id| (id, vec![])).into(),
            has_run,
            removed: Vec::new(),
            dispensable: true,
        })
    }

    /// Simulates the leader's decision on a request to start as the registered member, or to replace it.
    fn change(&self, change: &Change, new_id: u64) -> Result<(), ApiError> {
        let registered = &mut *self.registered.lock();
        match change {
            Change::Begin(id) if *id == registered.id && registered.has_run => {
                Err(ApiError::MemberExist)
            }
            Change::Begin(id) if *id == registered.id => Ok(()),
            Change::Replace(id) if *id == registered.id => {
                (registered.id, registered.has_run) = (new_id, false);
                registered.replaced.push(Instant::now());
                Ok(())
            }
            _ => Err(ApiError::MemberNotFound),
        }
    }

    async fn answer(self, to: u64, mut wire: DuplexStream) {
        let asked = Frames::new(&mut wire).next::<PeerRequest>().await;
        let (number, request) = asked.expect("sound").expect("a question");
        let answer = match request.ask {
            _ if to == SILENT => return std::future::pending().await,
            Some(Ask::Hello(_)) => Ok(Answer::Greeting(Greeting {
                member_id: to,
                bootstrapped: true,
                known: true,
                ..Greeting::default()
            })),
            _ if self.leader != Some(to) => Err(ApiError::NoLeader),
            Some(Ask::Change(change)) => {
                let asked = change.change.expect("a change");
                let changed = self.change(&asked, change.new_id);
                changed.map(|()| Answer::Changed(LogId::default()))
            }
            ask => panic!("{ask:?}"),
        };
        let answer = answer.unwrap_or_else(|reason| {
            Answer::Refusal(Refusal {
                reason: reason.to_string(),
                ..Refusal::default()
            })
        });
        let mut out = BytesMut::new();
        let answer = Some(answer);
        write_frame(&mut out, number, &PeerResponse { answer });
        // Ignore a write error: the member that sent the request may have disconnected.
        wire.write_all(&out).await.ok();
    }
}

impl Connect for Others {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(
        &self,
        _: Identity,
        to: u64,
        _: Lane,
    ) -> BoxFuture<'static, std::io::Result<Box<dyn Wire>>> {
        if to == self.registered.lock().id {
            return Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) });
        }
        let (near, far) = tokio::io::duplex(1 << 10);
        tokio::spawn(self.clone().answer(to, far));
        Box::pin(async { Ok(Box::new(near) as Box<dyn Wire>) })
    }
}

/// The flags with which the cluster was founded.
fn founders() -> InitialFlags {
    InitialFlags {
        name: "m".into(),
        cluster: InitialCluster::parse("m=http://m:1,a=http://a:1,b=http://b:1"),
        ..InitialFlags::default()
    }
}

fn options() -> Options {
    Options {
        data_dir: "/data".into(),
        wal_dir: Some("/log".into()),
        segment_bytes: 1 << 14,
        ..Options::default()
    }
}

fn repair(disk: &SimDisk) -> Repair {
    let options = options();
    let disk = Arc::new(disk.clone());
    Repair::new(disk, &options.data_dir, options.wal_dir.as_deref())
}

const FILES: [&str; 4] = [
    "/data/member/snap/db/metadata/log",
    "/data/member/snap/db.format",
    "/log/0000000000000000-0000000000000001.wal",
    "/log/lost+found/inode",
];

/// A member whose files are all garbage. The log is on its own file system.
fn damaged() -> SimDisk {
    let disk = SimDisk::new(1);
    write_garbage(&disk);
    disk
}

fn write_garbage(disk: &SimDisk) {
    for path in FILES.map(Path::new) {
        let dir = path.parent().expect("a directory");
        disk.create_dir(dir).expect("made");
        let file = disk.open(path, true).expect("made");
        file.write_at(&[7; 600], 0).expect("written");
        file.sync().expect("synced");
        disk.sync_dir(dir).expect("synced");
    }
}

const WAIT: Duration = Duration::from_secs(30);

/// Determines the member's identity, at `now` on the wall clock.
async fn identify<'a>(
    disk: &SimDisk,
    others: &Others,
    state: InitialState,
    now: i64,
    find: &'a Find<'a>,
) -> Result<Identity, Fault> {
    let initial = InitialFlags {
        state,
        ..founders()
    };
    struct Stopped(i64);
    impl Clock for Stopped {
        fn uptime(&self) -> kv_interfaces::Uptime {
            kv_interfaces::Uptime::default()
        }

        fn wall_ms(&self) -> i64 {
            self.0
        }
    }
    let environment = Environment {
        clock: Arc::new(Stopped(now)),
        disk: Arc::new(disk.clone()),
        ..Environment::real(Arc::new(others.clone()))
    };
    let options = Options {
        initial,
        ..options()
    };
    let identified = crate::tests::identify(&options, &environment, find, WAIT);
    match identified.await? {
        InitialState::Existing(Some(identity)) => Ok(identity),
        state => panic!("{state:?}"),
    }
}

/// Notes damage at wall clock time `now`, unless a repair is in progress. Then starts again, up to the new log.
async fn replace(disk: &SimDisk, others: &Others, now: i64) -> Result<(), Fault> {
    let repair = repair(disk);
    if repair.note()?.is_none() {
        repair.report_damage(&Fault::damaged("the log", "nonsense"), now)?;
    }
    let find = || async { others.find() }.boxed();
    identify(disk, others, InitialState::New, now, &find).await?;
    repair.save_files(&repair.note()?.expect("a note"))
}

fn is_blank(disk: &SimDisk) -> bool {
    data_dir::is_blank(disk, Path::new("/data"), Some(Path::new("/log"))).expect("readable")
}

/// Counts the files of [`write_garbage`] that a repair has saved.
fn saved(disk: &SimDisk) -> usize {
    let mut files = disk.files();
    files.retain(|path| path.to_string_lossy().contains(SAVED_PREFIX));
    files.retain(|path| disk.contents(path) == Some(vec![7; 600]));
    files.len()
}

#[tokio::test(start_paused = true)]
async fn repair_survives_a_crash_at_any_point() {
    let (mut cut, mut finished) = (0, false);
    while !finished {
        for seed in 0..4 {
            let (disk, others) = (damaged(), Others::new());
            disk.cut_at(cut);
            finished = replace(&disk, &others, 0).await.is_ok();
            let disk = match seed {
                0 => disk.after_kill(),
                _ => disk.after_power_cut(seed),
            };
            if repair(&disk).note().expect("readable").is_some() || !is_blank(&disk) {
                replace(&disk, &others, 1).await.expect("it continues");
            }
            let times = others.registered.lock().replaced.len();
            assert_eq!(times, 1, "identities for one damage; cut at {cut}");
            assert!(is_blank(&disk), "cut at {cut}, seed {seed}");
            assert_eq!(saved(&disk), 3, "cut at {cut}, seed {seed}");
            assert!(disk.files().contains(&FILES[3].into()), "not the member's");
        }
        cut += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn data_is_replaced_only_if_the_others_have_a_quorum() {
    let (disk, mut others) = (damaged(), Others::new());
    others.leader = None;
    let damage = || Fault::damaged("the log", "nonsense");
    for (fault, expected) in [
        (damage(), "no quorum"),
        (damage(), "addresses"),
        (damage(), "do not answer"),
        (damage(), "no leader"),
        (Fault::Outdated("nonsense".into()), "no leader"),
    ] {
        repair(&disk).report_damage(&fault, 0).expect("noted");
        let find = || {
            let known = others.find().map(|known| KnownMember {
                dispensable: expected != "no quorum",
                ..known
            });
            async move {
                match expected {
                    "addresses" => Err("no member has this one's addresses".into()),
                    "do not answer" => std::future::pending().await,
                    _ => known,
                }
            }
            .boxed()
        };
        let start = Instant::now();
        let existing = InitialState::Existing(None);
        let replaced = identify(&disk, &others, existing, 0, &find).await;
        let reason = replaced.expect_err(expected).to_string();
        assert!(
            reason.contains(expected) && reason.contains(REMEDY),
            "{reason}"
        );
        assert!(start.elapsed() < Duration::from_secs(100), "{expected}");
        // Reading outdated data again would find no error, so its note stays.
        let note = repair(&disk).note().expect("readable");
        assert_eq!(note.is_some(), matches!(fault, Fault::Outdated(_)));
        assert!(FILES.iter().all(|file| disk.files().contains(&file.into())));
    }
    assert!(others.registered.lock().replaced.is_empty());
}

/// The member waits with either value of `--initial-cluster-state`, because the other members know it.
#[tokio::test(start_paused = true)]
async fn member_without_data_waits_for_its_disk_before_it_is_replaced() {
    for state in [InitialState::New, InitialState::Existing(None)] {
        let (disk, others) = (SimDisk::new(1), Others::new());
        let find = || async { others.find() }.boxed();
        let start = Instant::now();
        let identity = identify(&disk, &others, state, 0, &find).await;
        assert_eq!(identity.expect("admitted"), others.identity());
        let replaced = others.registered.lock().replaced[0] - start;
        assert!(replaced >= WAIT, "replaced after {replaced:?}");

        // The process exited before it had a log. The new member has never run, so there is nothing to wait for.
        let start = Instant::now();
        let again = identify(&disk, &others, state, 0, &find).await;
        assert_eq!(again.expect("admitted"), others.identity());
        assert!(start.elapsed() < WAIT / 2);
        assert_eq!(others.registered.lock().replaced.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn data_is_replaced_at_most_once_an_hour_and_saved_files_are_never_deleted() {
    let (disk, others) = (SimDisk::new(1), Others::new());
    for (minute, repairs) in [(0, 1), (59, 1), (60, 2), (61, 2), (120, 3)] {
        write_garbage(&disk);
        others.registered.lock().has_run = true;
        if let Err(fault) = replace(&disk, &others, minute * 60_000).await {
            assert!(fault.to_string().contains("an hour ago"), "{fault}");
        }
        assert_eq!(others.registered.lock().replaced.len(), repairs);
        assert_eq!(saved(&disk), 3 * repairs);
    }
}
