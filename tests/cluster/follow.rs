//! `kv adopt follow` between real servers. The tests in `real_etcd` run the same migration with each version of etcd.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use kv_api::error::{ApiError, Unlisted};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AuthenticateRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseStatus, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use kv_api::fence::{Fence, Stage};
use kv_api::kvpb::FollowRequest;
use kv_api::kvpb::follow_request::Step;
use kv_api::mvccpb::{Event, KeyValue};
use kv_client::{Client, Config};
use kv_net::Dialer;
use kv_net::tls::Options;
use tokio::task::JoinHandle;

use crate::harness::http::metric;
use crate::harness::process::{Process, signal};
use crate::harness::{
    LONG_REQUESTS, Server, TempDir, ask_until, binary, eventually, inject_delay,
    inject_delay_async, scaled, test_seed, tls,
};

/// A cluster of one member, and a client that is root if authentication is on.
struct Cluster {
    server: Server,
    url: String,
    client: Client,
    /// The flags that a command needs for this cluster.
    flags: Vec<String>,
    dir: TempDir,
}

/// Client certificates. The commands present the one without permissions, so they need the password too.
struct Certificates {
    nobody: Options,
    root: Options,
}

impl Cluster {
    async fn kv() -> Cluster {
        Cluster::start(None, None, &[LONG_REQUESTS]).await
    }

    async fn start(etcd: Option<&Path>, tls: Option<&Certificates>, flags: &[&str]) -> Cluster {
        let dir = TempDir::new("follow");
        let mut server = Server::prepare(dir.path(), &[flags, &["--bcrypt-cost=4"]].concat());
        if let Some(etcd) = etcd {
            // Run the real etcd through a shell that drops the first three words, `kv server --threads=N`.
            let words = [
                "sh",
                "-c",
                r#"shift 3; exec "$0" "$@""#,
                etcd.to_str().unwrap(),
            ];
            server = server.behind(words.map(String::from).into());
        }
        let flags = [
            "--user=root:secret",
            "--command-timeout=60s",
            "--dial-timeout=60s",
        ];
        let mut flags = flags.map(String::from).to_vec();
        let mut config = Config::new([server.client_url()]);
        if let Some(Certificates { nobody: tls, root }) = tls {
            tls::secure(&mut server, tls);
            let peer_url = server.peer_url().replace("http", "https");
            server.add_flag(format!("--initial-cluster=default={peer_url}"));
            config.endpoints[0] = server.client_url().replace("http", "https");
            config.dialer = Dialer::new(root.clone());
            flags.push(format!("--cacert={}", tls.trusted_ca));
            flags.extend([format!("--cert={}", tls.cert), format!("--key={}", tls.key)]);
        }
        server.restart();
        (config.user, config.password) = (Some("root".into()), Some("secret".into()));
        config.dial_timeout = Duration::from_secs(60);
        config.request_timeout = Some(config.dial_timeout);
        let url = config.endpoints[0].clone();
        let client = Client::connect(config).await.unwrap();
        Cluster {
            server,
            url,
            client,
            flags,
            dir,
        }
    }

    /// Runs a client command that has to succeed.
    fn ctl(&self, line: &str) -> String {
        let mut command = Command::new(binary());
        command.args(&self.flags).args(["--endpoints", &self.url]);
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn put(&self, key: &str, lease: i64) -> kv_client::Result<i64> {
        let response = self.client.kv().put(put(key, lease)).await?;
        Ok(response.header.unwrap().revision)
    }

    async fn grant(&self, id: i64, ttl: i64) {
        let request = LeaseGrantRequest { id, ttl };
        self.client.lease().grant(request).await.unwrap();
    }

    async fn rejects_writes(&self) -> bool {
        let written = self.put("probe", 0).await;
        written.is_err_and(|error| error.is(ApiError::Corrupt))
    }

    /// Returns the cluster ID, the revision and all keys.
    async fn all(&self) -> (u64, i64, Vec<KeyValue>) {
        let request = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..Default::default()
        };
        let response = self.client.kv().range(request).await.unwrap();
        let header = response.header.unwrap();
        (header.cluster_id, header.revision, response.kvs)
    }

    /// Returns the ID, the granted TTL and the keys of each lease.
    async fn leases(&self) -> Vec<(i64, i64, Vec<Vec<u8>>)> {
        let mut leases = Vec::new();
        for LeaseStatus { id } in self.client.lease().list().await.unwrap().leases {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let mut lease = self.client.lease().time_to_live(request).await.unwrap();
            lease.keys.sort();
            leases.push((id, lease.granted_ttl, lease.keys));
        }
        leases.sort();
        leases
    }

    async fn events(&self, from: i64, to: i64) -> Vec<Event> {
        let request = WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: from,
            ..Default::default()
        };
        let (mut watcher, mut events) = (self.client.watch().start(request).unwrap(), Vec::new());
        let revision = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
        while events.last().is_none_or(|last| revision(last) < to) {
            events.extend(watcher.next().await.unwrap().unwrap().events);
        }
        events.retain(|event| revision(event) <= to);
        events
    }

    /// Starts `kv adopt follow` from this cluster to `to`.
    fn follow(&self, to: &Cluster, flags: &[&str]) -> Follow {
        let log = self
            .dir
            .path()
            .join(format!("follow-{}.log", fastrand::u32(..)));
        let mut command = Command::new(binary());
        command
            .args(["adopt", "follow", "--from", &self.url, "--to", &to.url])
            .args(&self.flags)
            .args(flags)
            .env("TMPDIR", self.dir.path());
        Follow(Process::spawn(&mut command, log))
    }
}

fn put(key: &str, lease: i64) -> PutRequest {
    let (key, value) = (key.into(), b"value".to_vec());
    PutRequest {
        key,
        value,
        lease,
        ..Default::default()
    }
}

/// A running `kv adopt follow`. Dropping it kills it.
struct Follow(Process);

impl Follow {
    /// Waits until the command has printed `text`, or has ended. Returns its output.
    fn until(&mut self, text: &str) -> String {
        let read = || (self.0.exited().is_some(), self.0.log());
        ask_until(read, |(has_ended, log)| *has_ended || log.contains(text)).1
    }

    #[track_caller]
    fn prints(&mut self, text: &str) {
        let log = self.until(text);
        assert!(log.contains(text), "{log}");
    }

    #[track_caller]
    fn ends(mut self, code: i32, text: &str) -> String {
        let log = self.until("\0");
        assert_eq!(self.0.exited().unwrap().code(), Some(code), "{log}");
        assert!(log.contains(text), "{log}");
        log
    }

    fn signal(&self, name: &str) {
        signal(name, self.0.pid());
    }
}

/// Clients that create keys, each key once.
struct Writers {
    state: Arc<Route>,
    tasks: Vec<JoinHandle<Vec<(String, i64)>>>,
}

#[derive(Default)]
struct Route {
    /// The cluster that the writers use: 0 for the old one, 1 for the new one.
    cluster: AtomicUsize,
    /// A rejected write is also sent to the other cluster, as by a client that has both addresses.
    tries_both: AtomicBool,
    stop: AtomicBool,
    acknowledged: AtomicUsize,
}

impl Writers {
    fn start(clusters: [&Cluster; 2]) -> Writers {
        let state = Arc::new(Route::default());
        let start = |number| {
            let clients = clusters.map(|cluster| cluster.client.clone());
            tokio::spawn(Writers::write(number, clients, state.clone()))
        };
        let tasks = (0..3).map(start).collect();
        Writers { state, tasks }
    }

    async fn write(number: usize, clients: [Client; 2], route: Arc<Route>) -> Vec<(String, i64)> {
        let (mut written, mut failures) = (Vec::new(), 0);
        while !route.stop.load(SeqCst) {
            let other = usize::from(route.tries_both.load(SeqCst)) * failures;
            let client = &clients[(route.cluster.load(SeqCst) + other) % 2];
            let start = Instant::now();
            let key = format!("written/{number}/{}", written.len());
            // Each transaction also changes the key `hot`, which is in turn deleted, created and overwritten.
            let last = match written.len() % 3 {
                0 => Request::RequestDeleteRange(DeleteRangeRequest {
                    key: "hot".into(),
                    ..Default::default()
                }),
                _ => Request::RequestPut(put("hot", 0)),
            };
            let ops = [Request::RequestPut(put(&key, number as i64 % 2)), last];
            let success = ops.map(|op| RequestOp { request: Some(op) }).into();
            match client
                .kv()
                .txn(TxnRequest {
                    success,
                    ..Default::default()
                })
                .await
            {
                Ok(response) => {
                    written.push((key, response.header.unwrap().revision));
                    route.acknowledged.fetch_add(1, SeqCst);
                }
                Err(error) if error.is(ApiError::Corrupt) => failures += 1,
                // etcd 3.4 rejects a write that races with a change of users, with a text that no client retries.
                Err(error)
                    if error
                        .to_string()
                        .ends_with("auth: revision in header is old") => {}
                Err(error) => panic!("{key}: {error}"),
            }
            // Limit the rate of this background load: 100 writes per second, and fewer on a busy machine.
            let pause = Duration::from_millis(10) + start.elapsed() * 5;
            inject_delay_async(pause.min(Duration::from_secs(1))).await;
        }
        written
    }

    /// Waits for some more acknowledged writes.
    fn progress(&self) {
        let count = || self.state.acknowledged.load(SeqCst);
        let before = count();
        ask_until(count, |now| *now > before + 10);
    }

    /// Checks that `cluster` has exactly the acknowledged writes, each once and at its revision.
    async fn check(self, cluster: &Cluster) {
        self.state.stop.store(true, SeqCst);
        let mut written = Vec::new();
        for task in self.tasks {
            written.extend(
                task.await
                    .unwrap()
                    .into_iter()
                    .map(|(key, revision)| (key.into_bytes(), revision, 1)),
            );
        }
        written.sort();
        let stored = cluster
            .all()
            .await
            .2
            .into_iter()
            .filter(|kv| kv.key.starts_with(b"written/"));
        let stored: Vec<_> = stored
            .map(|kv| (kv.key.to_vec(), kv.mod_revision, kv.version))
            .collect();
        assert_eq!(stored, written);
    }
}

/// Starts cut-overs, and kills each one during the copy, while it follows, or while it blocks the source.
fn kill_at_random(from: &Cluster, to: &Cluster, flags: &[&str], random: &mut fastrand::Rng) {
    // Waiting for a newline waits for the first line of output, which announces either the snapshot copy or the
    // following.
    let phases = [
        ("\n", "--cut-over=false", 200_000),
        ("Blocking", "--cut-over", 20_000),
    ];
    for (text, flag, most_us) in phases {
        for _ in 0..scaled(2) {
            let mut follow = from.follow(to, &[flags, &[flag]].concat());
            let log = follow.until(text);
            assert!(!log.contains("Error"), "{log}");
            inject_delay(Duration::from_micros(random.u64(..most_us)));
        }
    }
}

/// Migrates to kv and back, under load, with TLS and authentication. If `etcd` is `None`, the old cluster is kv too.
async fn there_and_back(etcd: Option<&Path>) {
    let seed = test_seed();
    let (mut random, dir) = (fastrand::Rng::with_seed(seed), TempDir::new("follow-tls"));
    let authority = tls::Authority::new("authority");
    let [nobody, root] =
        ["nobody", "root"].map(|name| tls::files(dir.path(), name, &authority, &authority));
    let files = Certificates { nobody, root };
    let long: &[&str] = if etcd.is_some() {
        &[]
    } else {
        &[LONG_REQUESTS]
    };
    let old = Cluster::start(etcd, Some(&files), long).await;
    let new = Cluster::start(None, Some(&files), &[LONG_REQUESTS]).await;
    for line in [
        "user add root:secret",
        "role add root",
        "user grant-role root root",
        "auth enable",
    ] {
        old.ctl(line);
    }
    for id in 1..=4 {
        old.grant(id, 1000 * id).await;
    }
    for number in 0..40 {
        old.put(&format!("history/{}", number % 7), number % 4)
            .await
            .unwrap();
    }
    old.ctl("lease revoke 2");
    old.ctl("compaction 30");
    // Write enough data that copying it takes more than one request.
    for key in ["large/a", "large/b", "large/c"] {
        let large = PutRequest {
            value: vec![7; 600_000],
            ..put(key, 0)
        };
        old.client.kv().put(large).await.unwrap();
    }
    old.ctl("del --prefix large/");

    let writers = Writers::start([&old, &new]);
    let mut follow = old.follow(&new, &[]);
    follow.prints("Copying a snapshot");
    writers.state.tries_both.store(true, SeqCst);
    old.ctl("user add late:password");
    old.ctl("lease revoke 3");
    old.grant(5, 5000).await;
    drop(follow);
    kill_at_random(&old, &new, &[], &mut random);
    println!(
        "{}",
        old.follow(&new, &["--cut-over"])
            .ends(0, "Move the clients")
    );
    writers.progress();
    assert!(old.rejects_writes().await);
    let (_, last, _) = old.all().await;
    assert_eq!(new.events(31, last).await, old.events(31, last).await);
    let hash = async |cluster: &Cluster| {
        let hashed = cluster
            .client
            .maintenance()
            .hash_kv(HashKvRequest { revision: last })
            .await;
        hashed
            .map(|response| (response.hash, response.compact_revision))
            .unwrap()
    };
    assert_eq!(hash(&new).await, hash(&old).await);
    let ttls = new.leases().await.into_iter().map(|(id, ttl, _)| (id, ttl));
    assert_eq!(ttls.collect::<Vec<_>>(), [(1, 1000), (4, 4000), (5, 5000)]);
    let login = AuthenticateRequest {
        name: "late".into(),
        password: "password".into(),
    };
    new.client.auth().authenticate(login).await.unwrap();

    // On the way back, the old cluster accepts writes while it follows. So the writers must use only the new cluster.
    writers.state.cluster.store(1, SeqCst);
    writers.state.tries_both.store(false, SeqCst);
    new.grant(6, 6000).await;
    for part in 0..3 {
        let op = |number| RequestOp {
            request: Some(Request::RequestPut(put(
                &format!("many/{part}/{number}"),
                6 * i64::from(number % 2 == 1),
            ))),
        };
        let success = (0..128).map(op).collect();
        new.client
            .kv()
            .txn(TxnRequest {
                success,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    // Two revisions with more changes than a transaction of etcd may have.
    new.ctl("lease revoke 6");
    new.ctl("del --prefix many/");
    new.ctl("lease revoke 4");
    new.grant(7, 7000).await;
    new.ctl(&format!("compaction {last}"));
    kill_at_random(&new, &old, &["--to-etcd"], &mut random);
    println!(
        "{}",
        new.follow(&old, &["--to-etcd", "--cut-over"])
            .ends(0, "Move the clients")
    );
    assert!(new.rejects_writes().await);
    let ((_, end, keys), (_, old_end, old_keys)) = (new.all().await, old.all().await);
    assert_eq!((end, keys), (old_end, old_keys));
    assert_eq!(old.leases().await, new.leases().await);
    assert_eq!(
        old.events(last + 1, end).await,
        new.events(last + 1, end).await
    );
    writers.state.cluster.store(0, SeqCst);
    writers.progress();

    // Migrate to kv again. It continues from the data that it has, and this cut-over is not interrupted.
    let mut follow = old.follow(&new, &[]);
    follow.prints("Equal at revision");
    writers.state.tries_both.store(true, SeqCst);
    follow.signal("-USR1");
    println!("{}", follow.ends(0, "Cut over at revision"));
    writers.progress();
    writers.check(&new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "full set: slow"]
async fn no_write_is_lost_or_repeated_there_and_back() {
    there_and_back(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn copy_rejects_writes_and_keeps_leases_until_the_cut_over() {
    let old = Cluster::kv().await;
    let mut new = Cluster::kv().await;
    old.grant(1, 1000).await;
    let revision = old.put("leased", 1).await.unwrap();
    old.follow(&new, &[]).prints("Equal at revision");
    new.server.kill();
    new.server.restart();
    new.all().await;
    assert!(new.rejects_writes().await);

    // A lease that is renewed only at the source passes its deadline on the copy.
    let (source, ..) = old.all().await;
    let step = async |revision, step| {
        let request = FollowRequest {
            source,
            revision,
            step: Some(step),
        };
        new.client.maintenance().follow(request).await.map(drop)
    };
    let granted = vec![kv_api::kvpb::LeaseRecord {
        id: 2,
        ttl: 4,
        ..Default::default()
    }];
    let leases = kv_api::kvpb::FollowLeases {
        granted,
        revoked: vec![1],
    };
    step(revision, Step::Leases(leases)).await.unwrap();
    let ttl = async || {
        let request = LeaseTimeToLiveRequest { id: 2, keys: false };
        let lease = new.client.lease().time_to_live(request).await.unwrap();
        assert_eq!(lease.granted_ttl, 4, "the lease has expired");
        lease.ttl
    };
    eventually("the TTL runs out", async || ttl().await < 0).await;
    assert_eq!(
        step(revision - 1, Step::Open(true)).await,
        Err(Unlisted::OtherRevision.into())
    );
    step(revision, Step::Open(true)).await.unwrap();
    assert!(ttl().await >= 0);
    assert_eq!(
        new.all().await.2,
        old.all().await.2,
        "a lease with keys was removed"
    );
    assert_eq!(
        step(revision, Step::Open(true)).await,
        Err(Unlisted::NotFollowing.into())
    );
    new.put("own", 0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn interrupted_cut_over_is_cancelled_or_completed() {
    let (old, new) = (Cluster::kv().await, Cluster::kv().await);
    old.put("a", 0).await.unwrap();
    old.follow(&new, &[]).prints("Equal at revision");
    let probed = new.client.maintenance().follow(Default::default()).await;
    let id = new.all().await.0 ^ probed.unwrap().incarnation;
    let raise = async |stage| {
        let request = Fence::new(stage, id).request(AlarmAction::Activate);
        old.client.maintenance().alarm(request).await.unwrap();
    };
    raise(Stage::Blocked).await;
    assert!(old.rejects_writes().await);
    old.follow(&new, &[]).prints("accepts writes again");
    old.put("b", 0).await.unwrap();
    old.grant(1, 1000).await;
    raise(Stage::Retired).await;
    for _ in 0..2 {
        old.follow(&new, &[]).ends(0, "The cut-over is complete");
    }
    assert!(old.rejects_writes().await);
    assert_eq!(new.all().await.2, old.all().await.2);
    new.put("c", 1).await.unwrap();
    let third = Cluster::kv().await;
    old.follow(&third, &["--cut-over"])
        .ends(1, "was replaced in an earlier cut-over");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn second_copy_with_the_same_cluster_id_does_not_take_over() {
    let flags = [
        LONG_REQUESTS,
        "--initial-advertise-peer-urls=http://localhost:1",
        "--initial-cluster=default=http://localhost:1",
    ];
    let old = Cluster::kv().await;
    let rehearsal = Cluster::start(None, None, &flags).await;
    let new = Cluster::start(None, None, &flags).await;
    assert_eq!(rehearsal.all().await.0, new.all().await.0);
    old.put("a", 0).await.unwrap();
    old.follow(&rehearsal, &[]).prints("Equal at revision");
    old.follow(&new, &["--cut-over"])
        .ends(0, "Cut over at revision");
    old.follow(&rehearsal, &[])
        .ends(1, "was replaced in an earlier cut-over");
    assert!(rehearsal.rejects_writes().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn wrong_clusters_are_rejected_and_stay_unchanged() {
    let (old, new, other) = (
        Cluster::kv().await,
        Cluster::kv().await,
        Cluster::kv().await,
    );
    old.put("a", 0).await.unwrap();
    other.put("b", 0).await.unwrap();
    old.follow(&old, &[]).ends(1, "are the same cluster");
    old.follow(&other, &[])
        .ends(1, "has keys, leases or users of its own");
    old.follow(&other, &["--to-etcd"])
        .ends(1, "differ in the key \"a\"");
    new.follow(&old, &["--to-etcd"])
        .ends(1, "Check the order of --from and --to");
    new.ctl("user add alice:password");
    old.follow(&new, &[])
        .ends(1, "has keys, leases or users of its own");
    new.ctl("user delete alice");
    let mut follow = old.follow(&new, &[]);
    follow.prints("Equal at revision");
    old.follow(&new, &["--cut-over"])
        .ends(1, "another process on this machine");
    new.follow(&old, &[]).ends(1, "is itself a copy");
    other.follow(&new, &[]).ends(1, "differ in the key \"a\"");
    assert_eq!(
        (old.put("c", 0).await, other.put("c", 0).await),
        (Ok(3), Ok(3))
    );
    follow.signal("-TERM");
    follow.ends(5, "run the command again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn compaction_past_the_copy_never_brings_a_key_back() {
    let (old, new) = (Cluster::kv().await, Cluster::kv().await);
    let overtake = async || {
        old.put("a", 0).await.unwrap();
        let revision = old.put("a", 0).await.unwrap();
        old.ctl(&format!("compaction {revision}"));
    };
    old.put("deleted", 0).await.unwrap();
    for _ in 0..2 {
        overtake().await;
        old.follow(&new, &[]).prints("Equal at revision");
        assert_eq!(new.all().await.2, old.all().await.2);
    }
    old.ctl("del deleted");
    overtake().await;
    old.follow(&new, &["--cut-over"])
        .ends(1, "differ in the key \"deleted\"");
    assert!(new.rejects_writes().await);
    old.put("b", 0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn follower_copies_compactions_and_revisions_above_the_request_limit() {
    let old = Cluster::kv().await;
    let new = Cluster::start(None, None, &[LONG_REQUESTS, "--max-request-bytes=1000"]).await;
    let mut follow = old.follow(&new, &[]);
    follow.prints("Equal at revision");
    old.put("a", 0).await.unwrap();
    let large = PutRequest {
        value: vec![7; 1_400_000],
        ..put("a", 0)
    };
    old.client.kv().put(large).await.unwrap();
    old.put("a", 0).await.unwrap();
    assert_eq!(new.events(2, 4).await, old.events(2, 4).await);
    old.ctl("compaction 3");
    ask_until(
        || new.ctl("endpoint hashkv -w json"),
        |output| output.contains("\"compact_revision\":3"),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn foreign_write_to_a_following_etcd_ends_the_return() {
    let (old, new) = (Cluster::kv().await, Cluster::kv().await);
    let mut follow = new.follow(&old, &["--to-etcd"]);
    follow.prints("Equal at revision");
    old.put("foreign", 0).await.unwrap();
    new.put("a", 0).await.unwrap();
    follow.ends(1, "cannot take over");
    assert!(old.rejects_writes().await);
    new.put("b", 0).await.unwrap();
}

/// The test simulates a cut-over from another machine by raising that command's fences (CORRUPT alarms) itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn follower_ends_when_another_process_has_cut_over() {
    let (old, new) = (Cluster::kv().await, Cluster::kv().await);
    let (id, ..) = new.all().await;
    let alarm = async |other, action| {
        let request = Fence::new(Stage::Retired, other).request(action);
        old.client.maintenance().alarm(request).await.unwrap();
    };
    let mut follow = old.follow(&new, &[]);
    follow.prints("Equal at revision");
    follow.signal("-STOP");
    alarm(id ^ 1, AlarmAction::Activate).await;
    follow.signal("-USR1");
    follow.signal("-CONT");
    follow.ends(1, "another process has cut over");
    assert!(new.rejects_writes().await, "a second copy has taken over");
    alarm(id ^ 1, AlarmAction::Deactivate).await;

    let mut follow = old.follow(&new, &["--to-etcd"]);
    follow.prints("Equal at revision");
    alarm(id, AlarmAction::Activate).await;
    new.grant(1, 1000).await;
    follow.ends(0, "The cut-over is complete");
    new.put("leased", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stopped_return_blocks_writes_to_etcd_again() {
    let (old, new) = (Cluster::kv().await, Cluster::kv().await);
    let mut follow = new.follow(&old, &["--to-etcd"]);
    follow.prints("Equal at revision");
    // Send SIGHUP and then SIGTERM, because the command ignores SIGHUP if the tests run under nohup.
    follow.signal("-HUP");
    follow.signal("-TERM");
    follow.ends(5, "The copy rejects writes again");
    assert!(old.rejects_writes().await);
}

mod real_etcd {
    use super::*;

    fn versions() -> impl Iterator<Item = PathBuf> {
        let dir = PathBuf::from(std::env::var_os("REAL_ETCD").expect("REAL_ETCD"));
        let program = move |version| dir.join(version).join("etcd");
        let programs = ["3.4", "3.5", "3.6", "3.7"].into_iter().map(program);
        programs.inspect(|program| println!("{}", program.display()))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "needs the real etcd: make test-compat SUITE=migration"]
    async fn no_write_is_lost_or_repeated_there_and_back() {
        for etcd in versions() {
            there_and_back(Some(&etcd)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "needs the real etcd: make test-compat SUITE=migration"]
    async fn fence_outlasts_a_restart_and_leases_that_expire_behind_it_do_not_break_the_return() {
        for etcd in versions() {
            let (mut old, new) = (
                Cluster::start(Some(&etcd), None, &[]).await,
                Cluster::kv().await,
            );
            old.grant(1, 5).await;
            let renewals = old.client.lease().keep_alive(1);
            let revision = old.put("leased", 1).await.unwrap();
            old.follow(&new, &["--cut-over"]).ends(0, "Cut over");
            drop(renewals);
            let _renewals = new.client.lease().keep_alive(1);
            let delete = DeleteRangeRequest {
                key: "leased".into(),
                ..Default::default()
            };
            assert!(
                old.client
                    .kv()
                    .delete(delete)
                    .await
                    .unwrap_err()
                    .is(ApiError::Corrupt)
            );
            let revoked = old
                .client
                .lease()
                .revoke(LeaseRevokeRequest { id: 1 })
                .await;
            assert!(revoked.unwrap_err().is(ApiError::Corrupt));
            let request = LeaseTimeToLiveRequest { id: 1, keys: false };
            eventually("the TTL runs out", async || {
                if old.client.lease().time_to_live(request).await.unwrap().ttl <= -2 {
                    return true;
                }
                assert_eq!(
                    old.all().await.1,
                    revision,
                    "the lease has expired behind the fence"
                );
                false
            })
            .await;
            new.put("later", 1).await.unwrap();
            let mut follow = new.follow(&old, &[]);
            follow.prints("Restart its leader");
            assert!(old.rejects_writes().await);
            follow.signal("-STOP");
            old.server.kill();
            old.server.restart();
            old.all().await;
            assert!(old.rejects_writes().await);
            follow.signal("-CONT");
            follow.prints("Equal at revision");
            // The lease outlives its TTL, although its client renews it only at the source. The client renews three
            // times per TTL, so six renewals take longer than the TTL plus etcd's delay in revoking a lease.
            let renewed = || metric(&new.server, "etcd_debugging_lease_renewed_total");
            let goal = renewed() + 6.0;
            eventually("six renewals at the source", async || {
                let is_reached = renewed() >= goal;
                assert_eq!(old.leases().await.len(), 1);
                is_reached
            })
            .await;
            follow.signal("-USR1");
            follow.ends(0, "Cut over");
            assert_eq!(old.all().await.2, new.all().await.2);
        }
    }
}
