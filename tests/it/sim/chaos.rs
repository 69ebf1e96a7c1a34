//! Clusters of real processes, under the clients and the judge of the simulated ones.
//!
//! What goes wrong here is real: members are killed, put to sleep and asked to end, all of them lose their
//! processes at once, lines are cut, files rot, and members are replaced while everybody works.
//! `KV_CHAOS_ROUNDS=200` has 200 troubles instead of those of every test run, `KV_CHAOS_REPLACED=50` replaces
//! 50 members one after the other; `KV_CHAOS_SEED` chooses the same ones again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;
use std::time::Instant;

use fastrand::Rng;
use kv::proto::etcdserverpb::HashKvRequest;
use kv::proto::etcdserverpb::HashKvResponse;
use kv::proto::etcdserverpb::LeaseLeasesRequest;
use kv::proto::etcdserverpb::LeaseLeasesResponse;
use kv::proto::etcdserverpb::MemberAddRequest;
use kv::proto::etcdserverpb::MemberAddResponse;
use kv::proto::etcdserverpb::MemberListRequest;
use kv::proto::etcdserverpb::MemberListResponse;
use kv::proto::etcdserverpb::MemberRemoveRequest;
use kv::proto::etcdserverpb::MemberRemoveResponse;
use kv::proto::etcdserverpb::WatchCreateRequest;
use kv::proto::etcdserverpb::WatchRequest;
use kv::proto::etcdserverpb::WatchResponse;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::checker::judge;
use super::history::Book;
use super::network::Host;
use super::partition_proxy::Cuts;
use super::transport::Reach;
use super::watch_checker::Told;
use super::workload;
use super::workload::Surroundings;
use crate::cluster::rot;
use crate::proxy::Proxy;
use crate::support::Server;
use crate::support::TempDir;
use crate::support::number;

/// Troubles of every test run.
const ROUNDS: u64 = 12;
/// Troubles after which everything comes to rest and is judged; then it begins anew.
const CHAPTER: u64 = 12;
/// Members replaced in a row in every test run.
const REPLACED: u64 = 3;

const MEMBERS: usize = 3;

/// How long members may take to agree on something.
const WITHIN: Duration = Duration::from_secs(60);

/// How clients come to a member.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Straight,
    /// Through a proxy, which may choose another.
    Proxy,
}

struct World {
    way: Way,
    proxies: BTreeMap<Host, Proxy>,
    rng: Rng,
    runtime: Runtime,
    dir: TempDir,
    around: Surroundings,
    ports: Arc<Mutex<BTreeMap<Host, u16>>>,
    servers: BTreeMap<Host, Server>,
    last_host: Host,
    cuts: Cuts,
}

impl World {
    fn new(rng: Rng, way: Way) -> World {
        let dir = TempDir::new("chaos");
        let ports = Arc::new(Mutex::new(BTreeMap::new()));
        let around = Surroundings {
            reach: Reach::Real(ports.clone()),
            book: Book::default(),
        };
        around.book.open(|pages| pages.began = Some(Instant::now()));
        let mut world = World {
            way,
            proxies: BTreeMap::new(),
            rng,
            runtime: Runtime::new().expect("a runtime"),
            dir,
            around,
            ports,
            servers: BTreeMap::new(),
            last_host: 0,
            cuts: Cuts::default(),
        };
        let prepared = (0..MEMBERS).map(|number| world.prepare(number, &[]));
        let founders = Server::found(prepared.collect());
        let urls: Vec<String> = founders.iter().map(Server::client_url).collect();
        for server in founders {
            world.admit(server, &urls);
        }
        workload::everybody(&world.around, |visitor| {
            world.runtime.spawn(visitor);
        });
        world
    }

    /// Prepares a member that the others reach through a gate. Its host will be `number` and one.
    fn prepare(&self, number: Host, args: &[&str]) -> Server {
        let mut server = Server::prepare_member(self.dir.path(), number, args);
        server.add_flag("--wait-for-disk=0s".into());
        let runtime = self.runtime.handle();
        let gate = self.cuts.gate(runtime, number + 1, server.peer_port());
        server.set_gate(gate);
        server
    }

    /// Lets everybody know of a new member. A proxy before it begins with these addresses.
    fn admit(&mut self, server: Server, urls: &[String]) {
        self.last_host += 1;
        let host = self.last_host;
        let mut port = server.client_port();
        if self.way == Way::Proxy {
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
        self.around.book.open(|pages| pages.hosts.push(host));
        self.servers.insert(host, server);
        self.runtime.spawn(record(self.around.clone(), host));
    }

    fn server(&mut self, host: Host) -> &mut Server {
        self.servers.get_mut(&host).expect("it is one of them")
    }

    fn nap(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.rng.u64(millis)));
    }

    /// Something goes wrong, and comes right again.
    fn trouble(&mut self) {
        let hosts: Vec<Host> = self.servers.keys().copied().collect();
        let host = hosts[self.rng.usize(..hosts.len())];
        match self.rng.u8(..15) {
            0..3 => {
                eprintln!("member {host} is killed");
                self.server(host).kill();
                self.nap(0..1500);
                self.server(host).restart();
            }
            3..6 => {
                eprintln!("member {host} sleeps");
                self.server(host).signal("-STOP");
                self.nap(10..4000);
                self.server(host).signal("-CONT");
            }
            6..8 => {
                eprintln!("member {host} is asked to end");
                self.server(host).stop();
                self.nap(0..500);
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
                    list.iter().find(|it| it.1 == url).map(|it| it.0)
                });
                let server = self.server(host);
                server.kill();
                rot(&server.data_dir().join("member"));
                server.add_flag(cluster);
                server.restart();
                self.await_vote(&url, Some(former));
            }
            10..12 => self.replace(host),
            _ => {
                let (hears, is_heard) =
                    [(false, false), (false, true), (true, false)][self.rng.usize(..3)];
                eprintln!("member {host} hears others: {hears}, is heard: {is_heard}");
                let others = || hosts.iter().copied().filter(|other| *other != host);
                if !hears {
                    self.cuts.cut(others().map(|other| (other, host)));
                }
                if !is_heard {
                    self.cuts.cut(others().map(|other| (host, other)));
                }
                self.nap(10..4000);
                self.cuts.mend();
            }
        }
        self.nap(0..500);
    }

    fn cluster(&self) -> Vec<String> {
        let members = self.servers.iter();
        members
            .map(|(host, server)| format!("m{}={}", host - 1, server.peer_url()))
            .collect()
    }

    /// Removes a member for good, and adds another one with nothing.
    fn replace(&mut self, host: Host) {
        eprintln!("member {host} is replaced");
        let gone = self.server(host).peer_url();
        self.around
            .book
            .open(|pages| pages.hosts.retain(|it| *it != host));
        self.eventually("a removal", async |world, client| {
            let list = world.members(client).await?;
            let Some(member) = list.iter().find(|it| it.1 == gone) else {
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
        let status = old.wait_exit(WITHIN);
        assert!(status.success(), "a removed member ended with {status}");

        let mut server = self.prepare(self.last_host, &["--initial-cluster-state=existing"]);
        let url = server.peer_url();
        self.eventually("an addition", async |world, client| {
            let list = world.members(client).await?;
            if list.iter().any(|it| it.1 == url) {
                return Some(());
            }
            let add = MemberAddRequest {
                peer_ur_ls: vec![url.clone()],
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

    /// Waits until the member at `url` votes, unless it still is the `former` one. Before that, the loss of one of the
    /// others for good would be one too many.
    fn await_vote(&self, url: &str, former: Option<u64>) {
        self.eventually("a vote for the new member", async |world, client| {
            let list = world.members(client).await?;
            let (id, _) = list.iter().find(|it| it.1 == url)?;
            let told = format!("is now a voter\",\"added-peer-id\":\"{id:x}\"");
            let mut servers = world.servers.values();
            let votes = former == Some(*id) || servers.any(|it| it.log().contains(&told));
            votes.then_some(())
        });
    }

    /// The IDs of all members and where they are.
    async fn members(&self, client: &super::client::Client) -> Option<Vec<(u64, String)>> {
        let list = MemberListRequest { linearizable: true };
        let path = "/etcdserverpb.Cluster/MemberList";
        let list: MemberListResponse = client.call(path, list).await.ok()?;
        let members = list.members.into_iter();
        Some(
            members
                .map(|mut it| (it.id, it.peer_ur_ls.remove(0)))
                .collect(),
        )
    }

    /// Asks one member after the other until there is an answer.
    fn eventually<T>(
        &self,
        what: &str,
        mut ask: impl AsyncFnMut(&World, &super::client::Client) -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + WITHIN;
        let hosts = self.around.book.open(|pages| pages.hosts.clone());
        for host in hosts.iter().cycle() {
            let asked = async {
                let client = self.around.reach.connect(*host).await.ok()?;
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

    /// Waits until nobody has anything left to do, and says what was wrong.
    fn judge(self) -> Vec<String> {
        self.around.book.open(|pages| pages.closing = true);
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
                let client = world.around.reach.connect(*host).await.ok()?;
                if hash(&client).await? != first {
                    return None;
                }
            }
            let is_told = world.around.book.open(|pages| {
                let mut watches = pages.watches.iter().filter(|watch| !watch.lost);
                pages.chronicle.last() == first.0 && watches.all(|watch| watch.next() > first.0)
            });
            is_told.then_some(())
        });
        let (wrongs, summary) = self.around.book.open(|pages| {
            let (requests, watches) = (pages.operations.len(), pages.watches.len());
            let wrongs = judge(pages, 1000);
            let last = pages.chronicle.last();
            let summary = format!("{requests} requests, {last} revisions, {watches} watches");
            (wrongs, summary)
        });
        eprintln!("{summary}");
        self.runtime.shutdown_background();
        wrongs
    }
}

/// Writes down what one member tells of its past.
async fn record(around: Surroundings, host: Host) {
    let mut next = 1;
    while around.book.open(|pages| pages.hosts.contains(&host)) {
        let recorded = listen(&around, host, &mut next);
        recorded.await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn listen(around: &Surroundings, host: Host, next: &mut i64) -> Option<()> {
    let client = around.reach.connect(host).await.ok()?;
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
        match workload::told(&responses.message().await.ok()??) {
            Told::Compacted(revision) => {
                // The stream goes on, but nothing will ever come.
                *next = revision + 1;
                return None;
            }
            Told::Events(_, events) => {
                for events in events.chunk_by(|one, other| one.0 == other.0) {
                    let revision = events[0].0;
                    let events: Vec<_> = events.iter().map(|(_, event)| *event).collect();
                    around.book.applied(host, revision, &events);
                    *next = revision + 1;
                }
            }
            Told::Created(_) | Told::Progress(_) => (),
        }
    }
}

fn seeded() -> Rng {
    let seed = number("KV_CHAOS_SEED").unwrap_or_else(|| fastrand::u64(..1 << 32));
    eprintln!("KV_CHAOS_SEED={seed}");
    Rng::with_seed(seed)
}

#[test]
fn real_members_keep_their_promises_whatever_happens() {
    go_through_troubles(Way::Straight);
}

#[test]
fn proxies_keep_the_promises_of_the_members_behind_them() {
    go_through_troubles(Way::Proxy);
}

fn go_through_troubles(way: Way) {
    let usual = match way {
        Way::Straight => ROUNDS,
        Way::Proxy => ROUNDS / 2,
    };
    let rounds = number("KV_CHAOS_ROUNDS").unwrap_or(usual);
    let mut rng = seeded();
    for first in (0..rounds).step_by(CHAPTER as usize) {
        let mut world = World::new(rng.fork(), way);
        for _ in first..rounds.min(first + CHAPTER) {
            world.trouble();
        }
        let wrongs = world.judge();
        assert!(wrongs.is_empty(), "{}", wrongs.join("\n"));
    }
}

#[test]
fn every_member_can_be_replaced_again_and_again() {
    let mut world = World::new(seeded(), Way::Straight);
    for _ in 0..number("KV_CHAOS_REPLACED").unwrap_or(REPLACED) {
        let hosts: Vec<Host> = world.servers.keys().copied().collect();
        let host = hosts[world.rng.usize(..hosts.len())];
        world.replace(host);
    }
    let wrongs = world.judge();
    assert!(wrongs.is_empty(), "{}", wrongs.join("\n"));
}
