//! Runs the simulation's workload and checkers against clusters of real processes.
//!
//! Under load, members are killed (one or all at once), paused, stopped, partitioned, corrupted on disk and replaced.
//!
//! `SCALE` multiplies the faults and the replacements. `SEED` repeats the choice of faults and seeds the clients.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    HashKvRequest, HashKvResponse, LeaseLeasesRequest, LeaseLeasesResponse, MemberAddRequest,
    MemberAddResponse, MemberListRequest, MemberListResponse, MemberRemoveRequest,
    MemberRemoveResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::checker::check_run;
use super::history::Recorder;
use super::network::Host;
use super::partition_proxy::Cuts;
use super::transport::Transport;
use super::watch_checker::WatchMessage;
use super::workload;
use super::workload::ClientContext;
use crate::harness::files::corrupt_files;
use crate::harness::proxy::Proxy;
use crate::harness::{Server, TempDir, scaled, test_seed};

/// Default number of faults.
const ROUNDS: u64 = 12;
/// After this many faults, the cluster settles and is checked. The test then continues with a new cluster.
const ROUNDS_PER_CHECK: u64 = 12;
/// Default number of members that are replaced in a row.
const REPLACED: u64 = 3;

const MEMBERS: usize = 3;

/// Timeout for a membership change, or for members to converge.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How clients reach a member.
#[derive(Clone, Copy, PartialEq)]
enum Route {
    Direct,
    /// Through a gRPC proxy, which may forward to another member.
    Proxy,
}

struct World {
    route: Route,
    proxies: BTreeMap<Host, Proxy>,
    rng: Rng,
    runtime: Runtime,
    dir: TempDir,
    context: ClientContext,
    ports: Arc<Mutex<BTreeMap<Host, u16>>>,
    servers: BTreeMap<Host, Server>,
    last_host: Host,
    cuts: Cuts,
    /// The delay of each message between members.
    delay: Duration,
}

impl World {
    fn new(mut rng: Rng, route: Route) -> World {
        let delay = Duration::from_millis([0, 0, 1, 5, 25][rng.usize(..5)]);
        println!("a round trip between members takes {:?}", 2 * delay);
        let dir = TempDir::new("chaos");
        let ports = Arc::new(Mutex::new(BTreeMap::new()));
        let context = ClientContext {
            transport: Transport::Real(ports.clone()),
            recorder: Recorder::default(),
        };
        context
            .recorder
            .with(|records| records.began = Some(Instant::now()));
        let mut world = World {
            route,
            proxies: BTreeMap::new(),
            rng,
            runtime: Runtime::new().expect("a runtime"),
            dir,
            context,
            ports,
            servers: BTreeMap::new(),
            last_host: 0,
            cuts: Cuts::default(),
            delay,
        };
        let prepared = (0..MEMBERS).map(|number| world.prepare(number, &[]));
        let founders = Server::found(prepared.collect());
        let urls: Vec<String> = founders.iter().map(Server::client_url).collect();
        for server in founders {
            world.admit(server, &urls);
        }
        // The clients take their seeds from the generator of this thread.
        fastrand::seed(world.rng.u64(..));
        workload::spawn_clients(&world.context, |worker| {
            world.runtime.spawn(worker);
        });
        world
    }

    /// Prepares a member whose peers connect through a partition proxy. Its host number will be `number + 1`.
    fn prepare(&self, number: Host, args: &[&str]) -> Server {
        let mut server = Server::prepare_member(self.dir.path(), number, args);
        server.add_flag("--wait-for-disk=0s".into());
        let runtime = self.runtime.handle();
        let gate = self
            .cuts
            .gate(runtime, number + 1, server.peer_port(), self.delay);
        server.set_advertised_peer_port(gate);
        server
    }

    /// Makes a new member known to the clients and starts recording its events. If clients use proxies, its proxy
    /// starts with `urls` as endpoints.
    fn admit(&mut self, server: Server, urls: &[String]) {
        self.last_host += 1;
        let host = self.last_host;
        let mut port = server.client_port();
        if self.route == Route::Proxy {
            let words = [
                &format!("--endpoints={}", urls.join(",")),
                "--endpoints-auto-sync-interval=500ms",
                "--advertise-client-url=",
            ];
            let proxy = Proxy::start(self.dir.path(), &words, "started gRPC proxy");
            port = proxy.port();
            self.proxies.insert(host, proxy);
        }
        self.ports.lock().insert(host, port);
        self.context
            .recorder
            .with(|records| records.hosts.push(host));
        self.servers.insert(host, server);
        self.runtime.spawn(record(self.context.clone(), host));
    }

    fn server(&mut self, host: Host) -> &mut Server {
        self.servers.get_mut(&host).expect("it is one of them")
    }

    fn sleep_random(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.rng.u64(millis)));
    }

    /// Injects one random fault and then repairs it.
    fn inject_fault(&mut self) {
        let hosts: Vec<Host> = self.servers.keys().copied().collect();
        let host = hosts[self.rng.usize(..hosts.len())];
        match self.rng.u8(..15) {
            0..3 => {
                eprintln!("member {host} is killed");
                self.server(host).kill();
                self.sleep_random(0..1500);
                self.server(host).restart();
            }
            3..6 => {
                eprintln!("member {host} sleeps");
                self.server(host).signal("-STOP");
                self.sleep_random(10..4000);
                self.server(host).signal("-CONT");
            }
            6..8 => {
                eprintln!("member {host} is asked to end");
                self.server(host).stop();
                self.sleep_random(0..500);
                self.server(host).restart();
            }
            8 => {
                eprintln!("all members are killed");
                self.servers.values_mut().for_each(Server::kill);
                self.servers.values_mut().for_each(Server::spawn);
                for server in self.servers.values_mut() {
                    server.wait_ready_or_end().expect("it starts again");
                }
            }
            9 => {
                eprintln!("the files of member {host} rot");
                let cluster = format!("--initial-cluster={}", self.cluster().join(","));
                let url = self.server(host).peer_url();
                let former = self.eventually("a list of members", async |world, client| {
                    let list = world.members(client).await?;
                    list.iter()
                        .find(|member| member.1 == url)
                        .map(|member| member.0)
                });
                let server = self.server(host);
                server.kill();
                forget_repairs(server);
                corrupt_files(&server.data_dir().join("member"));
                server.add_flag(cluster);
                server.restart();
                self.await_vote(&url, Some(former));
            }
            10..12 => self.replace(host),
            _ => {
                let (can_receive, can_send) =
                    [(false, false), (false, true), (true, false)][self.rng.usize(..3)];
                eprintln!("member {host} can receive: {can_receive}, can send: {can_send}");
                let others = || hosts.iter().copied().filter(|other| *other != host);
                if !can_receive {
                    self.cuts.cut(others().map(|other| (other, host)));
                }
                if !can_send {
                    self.cuts.cut(others().map(|other| (host, other)));
                }
                self.sleep_random(10..4000);
                self.cuts.heal();
            }
        }
        self.sleep_random(0..500);
    }

    fn cluster(&self) -> Vec<String> {
        let members = self.servers.iter();
        members
            .map(|(host, server)| format!("m{}={}", host - 1, server.peer_url()))
            .collect()
    }

    /// Removes a member permanently and adds a new one with an empty data directory.
    fn replace(&mut self, host: Host) {
        eprintln!("member {host} is replaced");
        let gone = self.server(host).peer_url();
        self.context
            .recorder
            .with(|records| records.hosts.retain(|other| *other != host));
        self.eventually("a removal", async |world, client| {
            let list = world.members(client).await?;
            let Some(member) = list.iter().find(|member| member.1 == gone) else {
                return Some(());
            };
            let remove = MemberRemoveRequest { id: member.0 };
            let path = "/etcdserverpb.Cluster/MemberRemove";
            let _: MemberRemoveResponse = client.call(path, remove).await.ok()?;
            Some(())
        });
        let mut old = self.servers.remove(&host).expect("it is one of them");
        self.ports.lock().remove(&host);
        self.proxies.remove(&host);
        let status = old.wait_exit(TIMEOUT);
        assert!(status.success(), "a removed member ended with {status}");

        let mut server = self.prepare(self.last_host, &["--initial-cluster-state=existing"]);
        let url = server.peer_url();
        self.eventually("an addition", async |world, client| {
            let list = world.members(client).await?;
            if list.iter().any(|member| member.1 == url) {
                return Some(());
            }
            let add = MemberAddRequest {
                peer_urls: vec![url.clone()],
                is_learner: false,
            };
            let path = "/etcdserverpb.Cluster/MemberAdd";
            let _: MemberAddResponse = client.call(path, add).await.ok()?;
            Some(())
        });
        let mut cluster = self.cluster();
        cluster.push(format!("m{}={url}", self.last_host));
        server.add_flag(format!("--initial-cluster={}", cluster.join(",")));
        server.restart();
        let urls: Vec<String> = self.servers.values().map(Server::client_url).collect();
        self.admit(server, &urls);
        self.await_vote(&url, None);
    }

    /// Waits until the member at `url` is a voter, unless it still has the `former` ID. Until then, the permanent loss
    /// of another member would lose the quorum.
    fn await_vote(&self, url: &str, former: Option<u64>) {
        self.eventually("a vote for the new member", async |world, client| {
            let list = world.members(client).await?;
            let (id, _) = list.iter().find(|member| member.1 == url)?;
            let promoted = format!("is now a voter\",\"added-peer-id\":\"{id:x}\"");
            let mut servers = world.servers.values();
            let votes =
                former == Some(*id) || servers.any(|server| server.log().contains(&promoted));
            votes.then_some(())
        });
    }

    /// Returns the ID and peer URL of each member.
    async fn members(&self, client: &super::client::Client) -> Option<Vec<(u64, String)>> {
        let list = MemberListRequest { linearizable: true };
        let path = "/etcdserverpb.Cluster/MemberList";
        let list: MemberListResponse = client.call(path, list).await.ok()?;
        let members = list.members.into_iter();
        Some(
            members
                .map(|mut member| (member.id, member.peer_urls.remove(0)))
                .collect(),
        )
    }

    /// Tries `ask` on each member in turn until it returns `Some`.
    fn eventually<T>(
        &self,
        what: &str,
        mut ask: impl AsyncFnMut(&World, &super::client::Client) -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let hosts = self.context.recorder.with(|records| records.hosts.clone());
        for host in hosts.iter().cycle() {
            let asked = async {
                let client = self.context.transport.connect(*host).await.ok()?;
                ask(self, &client).await
            };
            let asked = async { timeout(Duration::from_secs(5), asked).await.ok().flatten() };
            if let Some(answer) = self.runtime.block_on(asked) {
                return answer;
            }
            assert!(Instant::now() < deadline, "not in time: {what}");
            sleep(Duration::from_millis(50));
        }
        unreachable!("a cluster has members")
    }

    /// Waits until the cluster has settled, runs the checkers, and returns the violations.
    fn check_run(self) -> Vec<String> {
        self.context.recorder.with(|records| records.closing = true);
        self.eventually("leases to end", async |_, client| {
            let path = "/etcdserverpb.Lease/LeaseLeases";
            let leases: LeaseLeasesResponse =
                client.call(path, LeaseLeasesRequest {}).await.ok()?;
            leases.leases.is_empty().then_some(())
        });
        let hash = async |client: &super::client::Client| {
            let newest = HashKvRequest { revision: 0 };
            let path = "/etcdserverpb.Maintenance/HashKV";
            let hash: HashKvResponse = client.call(path, newest).await.ok()?;
            Some((hash.header?.revision, hash.hash, hash.compact_revision))
        };
        self.eventually("members to agree", async |world, client| {
            let first = hash(client).await?;
            for host in world.servers.keys() {
                let client = world.context.transport.connect(*host).await.ok()?;
                if hash(&client).await? != first {
                    return None;
                }
            }
            let is_recorded = world.context.recorder.with(|records| {
                let mut watches = records.watches.iter().filter(|watch| !watch.lost);
                records.revision_log.last() == first.0
                    && watches.all(|watch| watch.next() > first.0)
            });
            is_recorded.then_some(())
        });
        let (violations, summary) = self.context.recorder.with(|records| {
            let (requests, watches) = (records.operations.len(), records.watches.len());
            let violations = check_run(records, 1000);
            let last = records.revision_log.last();
            let summary = format!("{requests} requests, {last} revisions, {watches} watches");
            (violations, summary)
        });
        eprintln!("{summary}");
        self.runtime.shutdown_background();
        violations
    }
}

/// Deletes the files that earlier repairs have saved. With them, a member refuses a second repair within an hour.
fn forget_repairs(server: &Server) {
    for entry in fs::read_dir(server.data_dir().join("member/snap")).expect("a directory") {
        let entry = entry.expect("an entry");
        if entry.file_name().to_string_lossy().starts_with("old.") {
            fs::remove_dir_all(entry.path()).expect("saved files");
        }
    }
}

/// Records the revisions that one member applies, by watching all keys.
async fn record(context: ClientContext, host: Host) {
    let mut next = 1;
    while context
        .recorder
        .with(|records| records.hosts.contains(&host))
    {
        let recorded = listen(&context, host, &mut next);
        recorded.await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn listen(context: &ClientContext, host: Host, next: &mut i64) -> Option<()> {
    let client = context.transport.connect(host).await.ok()?;
    let create = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: *next,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let opened = client.stream("/etcdserverpb.Watch/Watch", requests);
    let mut responses: Streaming<WatchResponse> = opened.await.ok()?;
    loop {
        match workload::parse_response(&responses.message().await.ok()??) {
            WatchMessage::Compacted(revision) => {
                // A compaction cancels the watch although its stream stays open. Start a new watch after the compacted
                // revision.
                *next = revision + 1;
                return None;
            }
            WatchMessage::Events(_, events) => {
                for events in events.chunk_by(|one, other| one.0 == other.0) {
                    let revision = events[0].0;
                    let events: Vec<_> = events.iter().map(|(_, event)| *event).collect();
                    context.recorder.applied(host, revision, &events);
                    *next = revision + 1;
                }
            }
            WatchMessage::Created(_) | WatchMessage::Progress(_) => (),
        }
    }
}

fn seeded() -> Rng {
    Rng::with_seed(test_seed())
}

#[test]
#[ignore = "full set: slow"]
fn real_cluster_is_linearizable_under_faults() {
    run_with_faults(Route::Direct);
}

#[test]
#[ignore = "full set: slow"]
fn cluster_behind_proxies_is_linearizable_under_faults() {
    run_with_faults(Route::Proxy);
}

fn run_with_faults(route: Route) {
    let usual = match route {
        Route::Direct => ROUNDS,
        Route::Proxy => ROUNDS / 2,
    };
    let rounds = scaled(usual);
    let mut rng = seeded();
    for first in (0..rounds).step_by(ROUNDS_PER_CHECK as usize) {
        let mut world = World::new(rng.fork(), route);
        for _ in first..rounds.min(first + ROUNDS_PER_CHECK) {
            world.inject_fault();
        }
        let violations = world.check_run();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

#[test]
#[ignore = "full set: slow"]
fn cluster_is_linearizable_while_members_are_replaced() {
    let mut world = World::new(seeded(), Route::Direct);
    for _ in 0..scaled(REPLACED) {
        let hosts: Vec<Host> = world.servers.keys().copied().collect();
        let host = hosts[world.rng.usize(..hosts.len())];
        world.replace(host);
    }
    let violations = world.check_run();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
