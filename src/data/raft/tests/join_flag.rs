//! `--join`, with a simulated clock and simulated disks.

use kv_api::kvpb::Join;
use kv_interfaces::{Reason, Uptime};
use kv_runtime::blocking::SimScheduler;
use kv_runtime::clock::Clock;
use kv_storage::testing::sim_disk::SimDisk;
use tokio::time::timeout;

use super::*;
use crate::peers::link::{Answer, Ask, ask_once};

const SECOND: Duration = Duration::from_secs(1);

/// Follows tokio's paused clock. The wall clock is off by `skew_ms`.
struct PausedClock {
    start: tokio::time::Instant,
    skew_ms: i64,
}

impl Clock for PausedClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.start.elapsed())
    }

    fn wall_ms(&self) -> i64 {
        1_800_000_000_000 + self.skew_ms
    }
}

/// A machine with the flags of one member.
struct Host {
    net: Net,
    options: Options,
    disk: SimDisk,
    skew_ms: i64,
    wait_for_disk: Duration,
    /// False if the leader cannot reach the member while it asks to join.
    is_reachable: bool,
}

impl Host {
    fn new(net: &Net, name: &str, address: &str) -> Host {
        let url = format!("http://{address}:1");
        let initial = InitialFlags {
            name: name.into(),
            cluster: InitialCluster::parse(&format!("{name}={url}")),
            advertise_peer_urls: Url::parse_list(&url).expect("a URL"),
            ..InitialFlags::default()
        };
        Host {
            net: net.clone(),
            options: Options {
                data_dir: "/data".into(),
                initial,
                segment_bytes: 64 << 10,
                ..Options::default()
            },
            disk: SimDisk::new(1),
            skew_ms: 0,
            wait_for_disk: Duration::ZERO,
            is_reachable: true,
        }
    }

    fn environment(&self) -> Environment {
        Environment {
            clock: Arc::new(PausedClock {
                start: tokio::time::Instant::now(),
                skew_ms: self.skew_ms,
            }),
            disk: Arc::new(self.disk.clone()),
            connect: Arc::new(self.net.clone()),
            fatal: Fatal::new(|fault| panic!("{fault}")),
            threads: None,
        }
    }

    /// Determines the identity of the member, as the server does with `--join`.
    async fn ask(&self) -> Result<InitialState, Fault> {
        let mut options = self.options.clone();
        options.initial.state = InitialState::Existing(None);
        let admission = Admission {
            mode: Mode::Join,
            options: &options,
            environment: &self.environment(),
            port: self,
            wait_for_disk: self.wait_for_disk,
            init_command: "",
        };
        admission.identify().await
    }

    /// Starts the member, but no other member reaches it.
    async fn start_hidden(&self, state: InitialState) -> Node {
        let mut options = self.options.clone();
        options.initial.state = state;
        let started = repair::start(options, self.environment()).await;
        started.expect("the member starts")
    }

    async fn start(&self, state: InitialState) -> Node {
        let node = self.start_hidden(state).await;
        self.net.0.lock().insert(id(&node), node.clone());
        node
    }

    async fn found(&self) -> Node {
        let node = self.start(InitialState::New).await;
        until("a leader", || node.is_leader()).await;
        put_at(&node, "k", "v").await;
        node
    }

    /// Joins, and waits until the member votes and has the data.
    async fn join(&self) -> Node {
        let state = timeout(100 * SECOND, self.ask()).await.expect("no hang");
        let node = self.start(state.expect("the member is admitted")).await;
        until("its vote", || node.has_vote(id(&node))).await;
        retry("a read", async || node.read_index().await.ok()).await;
        assert_eq!(get(&node, "k"), "v");
        node
    }

    async fn stop(&mut self, node: Node) {
        self.net.stop(node).await;
        self.disk = self.disk.after_kill();
    }

    async fn rejection(&self) -> String {
        let state = timeout(100 * SECOND, self.ask()).await.expect("no hang");
        state.expect_err("the member is rejected").to_string()
    }

    /// Asserts that the member is neither admitted nor rejected within `time`.
    async fn waits_for(&self, time: Duration) {
        let state = timeout(time, self.ask()).await;
        assert!(state.is_err(), "{state:?}");
    }
}

fn id(node: &Node) -> u64 {
    node.identity().member_id
}

impl PeerPort for Host {
    fn clusters(&self) -> BoxFuture<'_, Vec<admission::PeerReply>> {
        let nodes = self.net.0.lock();
        let newest = nodes.values().max_by_key(|node| node.status().applied);
        let reply = newest.map(|node| admission::PeerReply::Clusters(vec![node.cluster_info()]));
        std::future::ready(Vec::from_iter(reply)).boxed()
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>> {
        unreachable!("no member needs a repair")
    }

    fn listen(&self, newcomer: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        struct Listener(Net, u64);
        impl Drop for Listener {
            fn drop(&mut self) {
                self.0.2.lock().remove(&self.1);
            }
        }
        Ok(Box::new(newcomer.filter(|_| self.is_reachable).map(
            |newcomer| {
                let id = newcomer.identity().member_id;
                self.net.2.lock().insert(id, newcomer);
                Listener(self.net.clone(), id)
            },
        )))
    }
}

/// The members as `name@address`, sorted.
fn members(node: &Node) -> String {
    let cluster = node.cluster();
    let mut members = Vec::from_iter(cluster.members().map(|member| {
        let address = member.peer_urls[0].trim_start_matches("http://");
        format!("{}@{}", member.name, address.trim_end_matches(":1"))
    }));
    members.sort();
    members.join(" ")
}

/// Returns a network whose members run all their work on this thread, so that the paused clock waits for it.
fn simulated() -> Net {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    Net::default()
}

/// Starts the members a, b and c. Returns them, and the machine of c.
async fn three(net: &Net) -> ([Node; 3], Host) {
    let a = Host::new(net, "a", "1").found().await;
    let b = Host::new(net, "b", "2").join().await;
    let host = Host::new(net, "c", "3");
    let c = host.join().await;
    ([a, b, c], host)
}

#[tokio::test(start_paused = true)]
async fn joiner_never_founds_a_cluster() {
    let host = Host::new(&simulated(), "b", "2");
    host.waits_for(3600 * SECOND).await;
    assert!(host.disk.files().is_empty());
}

#[tokio::test(start_paused = true)]
async fn joiner_waits_for_a_quorum() {
    let net = simulated();
    let a = Host::new(&net, "a", "1").found().await;
    let mut host = Host::new(&net, "b", "2");
    let b = host.join().await;
    host.stop(b).await;
    // Neither an addition nor a replacement may begin.
    Host::new(&net, "c", "3").waits_for(5 * SECOND).await;
    Host::new(&net, "b", "4").waits_for(40 * SECOND).await;
    assert_eq!(a.raft().voter_ids().count(), 2);
    host.join().await;
    Host::new(&net, "c", "3").join().await;
    until("three members", || members(&a) == "a@1 b@2 c@3").await;
}

#[tokio::test(start_paused = true)]
async fn stuck_joiner_blocks_no_other_joiners() {
    let net = simulated();
    let a = Host::new(&net, "a", "1").found().await;
    let stuck = Host::new(&net, "stuck", "2").ask().await;
    stuck.expect("the member is admitted");
    let hosts = ["3", "4", "5", "6"].map(|name| Host::new(&net, name, name));
    join_all(hosts.iter().map(Host::join)).await;
    assert_eq!(a.raft().voter_ids().count(), 5);
}

#[tokio::test(start_paused = true)]
async fn repeated_request_and_restart_continue_the_same_join() {
    let net = simulated();
    let a = Host::new(&net, "a", "1").found().await;
    let mut host = Host::new(&net, "b", "2");
    let start = tokio::time::Instant::now();
    // The first process ends before it has written a file.
    host.ask().await.expect("the member is admitted");
    let state = host.ask().await.expect("the member is admitted again");
    // The second one ends before it has received an entry.
    let hidden = host.start_hidden(state).await;
    let own = hidden.identity();
    host.stop(hidden).await;

    let wire = net.open(own, id(&a), Lane::Control).await.expect("a wire");
    let again = Join {
        name: "b".into(),
        peer_urls: vec!["http://2:1".into()],
        wall_time_ms: a.clock().wall_ms(),
    };
    let answer = ask_once(wire, Ask::Join(again)).await.expect("an answer");
    assert_eq!(answer, Answer::Joined(kvpb::Joined { obstacle: None }));

    assert_eq!(host.join().await.identity(), own);
    assert_eq!(members(&a), "a@1 b@2");
    assert!(start.elapsed() < 30 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn wrong_joiner_changes_nothing() {
    let net = simulated();
    let ([a, ..], _) = three(&net).await;
    for (name, address, skew_ms, reason) in [
        ("a", "4", 0, "the name \"a\" is in use"),
        ("b", "4", 0, "the name \"b\" is in use"),
        ("b", "2", 0, "the name \"b\" is in use"),
        ("d", "2", 0, "http://2:1 is in use by member \"b\""),
        ("d", "4", 86_400_000, "clock"),
        ("d", "4", -86_400_000, "clock"),
    ] {
        let mut host = Host::new(&net, name, address);
        host.skew_ms = skew_ms;
        let error = host.rejection().await;
        assert!(error.contains(reason), "{error}");
    }
    let mut hidden = Host::new(&net, "d", "4");
    hidden.is_reachable = false;
    hidden.waits_for(10 * SECOND).await;
    assert_eq!(members(&a), "a@1 b@2 c@3");
    assert_eq!(a.cluster().removed().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn open_peer_port_admits_only_known_addresses_if_clients_need_credentials() {
    let net = simulated();
    let mut founder = Host::new(&net, "a", "1");
    founder.options.rules.verifies_clients = true;
    let a = founder.found().await;
    let host = Host::new(&net, "b", "2");
    let error = host.rejection().await;
    assert!(error.contains("anyone could copy the data"), "{error}");
    assert_eq!(members(&a), "a@1");
    add(&a, "http://2:1").await;
    host.join().await;
    assert_eq!(members(&a), "a@1 b@2");
}

/// Adds a member as `member add` does.
async fn add(leader: &Node, url: &str) {
    let request = MemberAddRequest {
        peer_urls: vec![url.into()],
        is_learner: false,
    };
    let change = MemberChange {
        change: Some(Change::Add(request)),
        new_id: 77,
        skip_strict_check: true,
    };
    leader.lead_change(&change).await.expect("an addition");
}

#[tokio::test(start_paused = true)]
async fn dead_member_is_replaced_after_30_seconds_and_cannot_return() {
    let net = simulated();
    let ([a, _, c], mut host) = three(&net).await;
    let died = tokio::time::Instant::now();
    host.stop(c).await;
    inject_delay_async(SECOND).await;
    Host::new(&net, "c", "4").join().await;
    assert!((30..40).contains(&died.elapsed().as_secs()));
    assert_eq!(members(&a), "a@1 b@2 c@4");

    let returned = host.start(host.ask().await.expect("it has data")).await;
    let stops = timeout(60 * SECOND, returned.removed()).await;
    stops.expect("the member learns of its removal");
    assert_eq!(members(&a), "a@1 b@2 c@4");
}

#[tokio::test(start_paused = true)]
async fn replacement_at_the_same_address_waits_for_its_disk() {
    let net = simulated();
    let ([a, _, c], mut host) = three(&net).await;
    let before = id(&c);
    let publish = kvpb::ClusterMemberAttrSetRequest {
        member_id: before,
        member_attributes: Some(kvpb::Attributes {
            name: "c".into(),
            client_urls: vec!["http://3:2".into()],
        }),
    };
    let published = a.propose(Command::ClusterMemberAttrSet(publish), Caller::member());
    published.await.expect("there is a quorum");
    host.stop(c).await;
    let (mut empty, start) = (Host::new(&net, "c", "3"), tokio::time::Instant::now());
    empty.wait_for_disk = 10 * SECOND;
    assert_ne!(id(&empty.join().await), before);
    assert!((10..20).contains(&start.elapsed().as_secs()));
    assert_eq!(members(&a), "a@1 b@2 c@3");
}

#[tokio::test(start_paused = true)]
async fn only_a_silent_joiner_is_removed_by_a_timer() {
    let net = simulated();
    let ([a, _, c], mut voter) = three(&net).await;
    add(&a, "http://4:1").await;
    let mut joiner = Host::new(&net, "e", "5");
    let state = joiner.ask().await.expect("the member is admitted");
    let hidden = joiner.start_hidden(state).await;
    joiner.stop(hidden).await;
    voter.stop(c).await;
    inject_delay_async(290 * SECOND).await;
    assert_eq!(members(&a), "@4 a@1 b@2 c@3 e@5");
    inject_delay_async(30 * SECOND).await;
    assert_eq!(members(&a), "@4 a@1 b@2 c@3");
    // The log of the joiner is empty, so the same command joins again.
    joiner.join().await;
    assert_eq!(members(&a), "@4 a@1 b@2 c@3 e@5");
}

#[tokio::test(start_paused = true)]
async fn one_known_url_does_not_make_an_address_known() {
    let net = simulated();
    let mut founder = Host::new(&net, "a", "1");
    founder.options.rules.verifies_clients = true;
    let a = founder.found().await;
    add(&a, "http://2:1").await;
    let mut host = Host::new(&net, "b", "9");
    host.options.initial.advertise_peer_urls =
        Url::parse_list("http://2:1,http://9:1").expect("URLs");
    let error = host.rejection().await;
    assert!(error.contains("anyone could copy the data"), "{error}");
    assert_eq!(members(&a), "@2 a@1");
}

#[tokio::test(start_paused = true)]
async fn replacement_of_a_learner_stays_a_learner() {
    let net = simulated();
    let a = Host::new(&net, "a", "1").found().await;
    let request = MemberAddRequest {
        peer_urls: vec!["http://2:1".into()],
        is_learner: true,
    };
    let change = MemberChange {
        change: Some(Change::Add(request)),
        new_id: 77,
        skip_strict_check: true,
    };
    a.lead_change(&change).await.expect("an addition");
    let host = Host::new(&net, "b", "2");
    let b = host
        .start(host.ask().await.expect("the member is admitted"))
        .await;
    inject_delay_async(10 * SECOND).await;
    assert!(!a.has_vote(id(&b)));
    assert!(a.cluster().member(id(&b)).expect("a member").is_learner);
}

#[tokio::test(start_paused = true)]
async fn name_in_use_is_rejected_at_an_added_address() {
    let net = simulated();
    let a = Host::new(&net, "a", "1").found().await;
    add(&a, "http://2:1").await;
    let error = Host::new(&net, "a", "2").rejection().await;
    assert!(error.contains("the name \"a\" is in use"), "{error}");
    assert_eq!(members(&a), "@2 a@1");
}

#[tokio::test(start_paused = true)]
async fn replacement_must_answer_at_the_members_address_if_clients_need_credentials() {
    let net = simulated();
    let mut founder = Host::new(&net, "a", "1");
    founder.options.rules.verifies_clients = true;
    let a = founder.found().await;
    add(&a, "http://2:1").await;
    let replace = MemberChange {
        change: Some(Change::Replace(77)),
        new_id: 78,
        ..MemberChange::default()
    };
    // First nothing answers at the address, then another process, and then the sender.
    for (there, is_replaced) in [(None, false), (Some(79), false), (Some(78), true)] {
        if let Some(member_id) = there {
            let own = Identity {
                member_id,
                ..a.identity()
            };
            net.2
                .lock()
                .insert(77, Arc::new(Newcomer::new(own, [], Arc::new(net.clone()))));
        }
        assert_eq!(
            a.lead_change(&replace).await.is_ok(),
            is_replaced,
            "{there:?}"
        );
    }
}
