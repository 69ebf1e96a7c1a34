//! Tests of repair with damaged and lost data on a simulated disk, against fake members.

use bytes::BytesMut;
use futures_util::FutureExt;
use kv_api::error::ApiError;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{Greeting, LogId, PeerRequest, PeerResponse, Refusal};
use kv_runtime::clock::RealClock;
use kv_runtime::testing::wait::until;
use kv_storage::testing::sim_disk::SimDisk;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::*;
use crate::peers::link::{Answer, Ask};
use crate::peers::wire::{Frames, Lane, Wire, write_frame};
use crate::testing::Alone;
use crate::{Fatal, InitialCluster};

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

    fn find(&self) -> Result<KnownMember, String> {
        let has_run = self.registered.lock().has_run;
        Ok(KnownMember {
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
fn founders() -> Initial {
    Initial {
        name: "m".into(),
        cluster: InitialCluster::parse("m=http://m:1,a=http://a:1,b=http://b:1"),
        ..Initial::default()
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
    for path in FILES.map(Path::new) {
        let dir = path.parent().expect("a directory");
        disk.create_dir(dir).expect("made");
        let file = disk.open(path, true).expect("made");
        file.write_at(&[7; 600], 0).expect("written");
        file.sync().expect("synced");
        disk.sync_dir(dir).expect("synced");
    }
    disk
}

/// The member ID in the log.
fn owner(disk: &SimDisk) -> Option<u64> {
    let options = wal::Options {
        segment_bytes: options().segment_bytes,
        ..wal::Options::default()
    };
    let disk = Arc::new(disk.clone());
    let (log, found) = Wal::open(disk, Path::new("/log"), options, Box::new(|_| {})).ok()?;
    log.close().ok()?;
    Some(found.member_id)
}

const WAIT: Duration = Duration::from_secs(30);

/// Runs [`Repair::identify`], at `now` on the wall clock.
async fn identify<'a>(
    disk: &SimDisk,
    others: &Others,
    state: InitialState,
    now: i64,
    find: &'a Find<'a>,
) -> Result<Identity, Fault> {
    let initial = Initial {
        state,
        ..founders()
    };
    let connect: Arc<dyn Connect> = Arc::new(others.clone());
    let receive: &Receive<'_> = &|_, decision| decision;
    let repair = repair(disk);
    let joining = Joining {
        connect: &connect,
        find,
        wait: WAIT,
        receive,
    };
    let identified = repair.identify(&initial, now, joining);
    match identified.await? {
        InitialState::Existing(Some(identity)) => Ok(identity),
        state => panic!("{state:?}"),
    }
}

/// Asks the other members to replace damaged data, at wall clock time `now`.
async fn replace(disk: &SimDisk, others: &Others, now: i64) -> Result<Identity, Fault> {
    let find = || async { others.find() }.boxed();
    let existing = InitialState::Existing(None);
    let identity = identify(disk, others, existing, now, &find).await?;
    repair(disk).begin_as(identity, &options(), Some(now))?;
    Ok(identity)
}

fn damage() -> Note {
    Note::Damaged("nonsense".into())
}

/// Simulates one start of the process. Returns true if the member can run afterwards.
async fn start_once(disk: &SimDisk, others: &Others) -> Result<bool, Fault> {
    let repair = repair(disk);
    match repair.note()? {
        Some(Note::Damaged(_)) => Ok(replace(disk, others, 0).await? == others.identity()),
        None if owner(disk) == Some(others.identity().member_id) => Ok(true),
        _ => {
            repair.report_damage(&Fault::damaged("the log", "nonsense"))?;
            Ok(false)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repair_survives_a_crash_at_any_point() {
    let (mut cut, mut finished) = (0, false);
    while !finished {
        for seed in 0..4 {
            let (disk, others) = (damaged(), Others::new());
            disk.cut_at(cut);
            while let Ok(false) = start_once(&disk, &others).await {}
            finished = disk.has_power();
            let disk = match seed {
                0 => disk.after_kill(),
                _ => disk.after_power_cut(seed),
            };
            while !start_once(&disk, &others)
                .await
                .expect("nothing is in the way")
            {}
            let own = others.identity().member_id;
            assert_eq!(owner(&disk), Some(own), "cut at {cut}, seed {seed}");
            let times = others.registered.lock().replaced.len();
            assert_eq!(times, 1, "identities for one damage; cut at {cut}");
            let mut old = disk.files();
            old.retain(|path| disk.contents(path) == Some(vec![7; 600]));
            let kept = old.iter().position(|path| path == Path::new(FILES[3]));
            old.remove(kept.expect("it is not the member's"));
            let is_old_dir = |path: &PathBuf| path.display().to_string().contains(OLD_PREFIX);
            assert!(old.len() == 3 && old.iter().all(is_old_dir), "{old:?}");
        }
        cut += 1;
    }
}

#[tokio::test(start_paused = true)]
async fn files_are_kept_if_the_others_cannot_replace_them() {
    let (disk, mut others) = (damaged(), Others::new());
    others.leader = None;
    let outdated = Note::Outdated("nonsense".into());
    for (before, after, expected) in [
        (damage(), Note::Suspected("nonsense".into()), "no quorum"),
        (damage(), Note::Suspected("nonsense".into()), "addresses"),
        (
            damage(),
            Note::Suspected("nonsense".into()),
            "do not answer",
        ),
        (damage(), Note::Suspected("nonsense".into()), "no leader"),
        // Reading outdated data again would find no error, so the note that marks the data as outdated stays.
        (outdated.clone(), outdated, "no leader"),
    ] {
        repair(&disk).write(&before).expect("noted");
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
        assert!(reason.contains(expected), "{reason}");
        assert!(start.elapsed() < Duration::from_secs(100), "{expected}");
        let note = repair(&disk).note().expect("readable");
        assert_eq!(note, Some(after));
        assert!(FILES.iter().all(|file| disk.files().contains(&file.into())));
    }
    assert!(others.registered.lock().replaced.is_empty());
}

/// The power fails after the old files were moved. Then this member starts before the other members.
#[tokio::test(start_paused = true)]
async fn an_interrupted_repair_continues_once_the_others_answer() {
    let (disk, others) = (damaged(), Others::new());
    repair(&disk).write(&damage()).expect("noted");
    for dir in ["/log", "/data/member/snap"] {
        let moved = repair(&disk).move_old_files(Path::new(dir), others.identity().member_id);
        moved.expect("moved");
        let unreachable = || async { Err("no member responds".into()) }.boxed();
        let existing = InitialState::Existing(None);
        let refused = identify(&disk, &others, existing, 0, &unreachable).await;
        refused.expect_err("no member responds");
    }
    assert_eq!(repair(&disk).note().expect("readable"), Some(damage()));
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
async fn data_is_replaced_only_a_few_times_a_day() {
    let (disk, others) = (damaged(), Others::new());
    let hour = DAY_MS as i64 / 24;
    let replaced = async |at| {
        repair(&disk).write(&damage()).expect("noted");
        others.registered.lock().has_run = true;
        let replaced = replace(&disk, &others, at).await;
        replaced.map_err(|fault| fault.to_string())
    };
    for number in 0..REPLACEMENTS_PER_DAY as i64 {
        replaced(number * hour).await.expect("replaced");
    }
    let reason = replaced(23 * hour)
        .await
        .expect_err("too many replacements in one day");
    assert!(reason.contains("its disk may be failing"), "{reason}");
    replaced(24 * hour).await.expect("the first was a day ago");
}

#[tokio::test]
async fn damage_must_be_found_twice_before_data_is_replaced() {
    let disk = SimDisk::new(1);
    let environment = Environment {
        clock: Arc::new(RealClock::new()),
        disk: Arc::new(disk.clone()),
        connect: Arc::new(Alone),
        fatal: Fatal::new(|fault| panic!("{fault}")),
        threads: None,
    };
    let start = || start(options(), environment.clone());
    let node = start().await.expect("a new member");
    let identity = node.identity();
    node.shutdown().await;

    let log = || {
        let mut files = disk.files().into_iter();
        files.find(|path| path.starts_with("/log")).expect("a log")
    };
    disk.flip_cached(&log(), 99);
    let fault = start().await.err().expect("damage");
    assert!(fault.is_damage(), "{fault}");
    repair(&disk).report_damage(&fault).expect("noted");
    let node = start().await.expect("sound data");
    assert_eq!(node.identity(), identity);
    let is_cleared = || repair(&disk).note().expect("readable").is_none();
    until("the note is gone", is_cleared).await;
    node.shutdown().await;

    disk.flip(&log(), 99);
    for is_confirmed in [false, true] {
        let fault = start().await.err().expect("damage");
        assert!(fault.is_damage(), "{fault}");
        repair(&disk).report_damage(&fault).expect("noted");
        let note = repair(&disk).note().expect("readable");
        assert_eq!(matches!(note, Some(Note::Damaged(_))), is_confirmed);
    }
}
