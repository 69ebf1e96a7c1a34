//! Members without a log: when they found a cluster, wait or are admitted, and under which ID.

use kv_api::etcdserverpb::MemberUpdateRequest;
use kv_interfaces::Reason;
use kv_storage::wal;
use kv_storage::wal::Wal;

use super::*;
use crate::peers::link::Links;
use crate::repair::Repair;

impl Net {
    /// Creates a founder that has not started yet, and makes it reachable.
    fn newcomer(&self, options: &Options) -> Arc<Newcomer> {
        let newcomer = Newcomer::founder(&options.initial, Arc::new(self.clone()));
        let newcomer = Arc::new(newcomer.expect("valid flags"));
        let id = newcomer.identity().member_id;
        self.2.lock().insert(id, newcomer.clone());
        newcomer
    }

    /// Lets a founder negotiate with the other founders, then starts it.
    async fn begin(&self, mut options: Options) -> Node {
        let newcomer = self.newcomer(&options);
        options.initial.state = newcomer
            .found(&UNREACHED)
            .await
            .expect("the cluster can be founded");
        self.2.lock().remove(&newcomer.identity().member_id);
        self.start(options).await
    }

    /// Lets a newcomer join. The other members reach it at the member's address.
    async fn join(&self, find: &Find<'_>) -> Result<InitialState, String> {
        let known = find().await.expect("the members respond");
        let id = known.own.member_id;
        let joiner = Arc::new(Newcomer::joiner(&known, Arc::new(self.clone())));
        self.2.lock().insert(id, joiner.clone());
        let joined = joiner.join(known, &Finds(find), Duration::ZERO).await;
        self.2.lock().remove(&id);
        joined.map_err(|reason| reason.text)
    }
}

impl Net {
    /// Starts a member as the server does: determines its identity, then opens the data directory. It is not reachable.
    async fn start_like_server<'a>(
        &self,
        mut options: Options,
        find: &'a Find<'a>,
    ) -> Result<Node, Fault> {
        let (mut environment, _) = environment();
        environment.connect = Arc::new(self.clone());
        options.initial.state = identify(&options, &environment, find, Duration::ZERO).await?;
        repair::start(options, environment).await
    }

    /// Makes a member reachable.
    fn admit(&self, node: &Node) {
        let id = node.identity().member_id;
        self.0.lock().insert(id, node.clone());
    }
}

const UNREACHED: Finds<'_, '_> = Finds(&find_none);

/// A `find` that reaches no member.
fn find_none() -> BoxFuture<'static, Result<KnownMember, Reason>> {
    async { Err("no member is reachable".into()) }.boxed()
}

/// The response of `node` to a newcomer at the address of `own`.
fn known(node: &Node, own: Identity) -> KnownMember {
    let members = node.machine().member_list().into_iter();
    KnownMember {
        is_awaited: false,
        own,
        members: members
            .map(|member| (member.id, member.peer_urls))
            .collect(),
        has_run: node.cluster().has_started(own.member_id),
        removed: node.cluster().removed().collect(),
        dispensable: true,
    }
}

/// Returns how long `here` out of `members` founders take to found the cluster. `None` if they still wait after an
/// hour.
async fn founded(here: usize, members: usize) -> Option<Duration> {
    let (scratch, net) = (Scratch::new(), Net::default());
    let options = (1..=here).map(|number| founder(&scratch, number, members));
    let newcomers: Vec<_> = options.map(|options| net.newcomer(&options)).collect();
    let start = tokio::time::Instant::now();
    let founded = newcomers.iter().map(|newcomer| newcomer.found(&UNREACHED));
    let founded = futures_util::future::try_join_all(founded);
    let founded = tokio::time::timeout(Duration::from_secs(3600), founded).await;
    let states = founded.ok()?.expect("the cluster is new");
    assert_eq!(states, vec![InitialState::New; here]);
    Some(start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn founders_start_together_or_as_a_majority_after_a_timeout() {
    for members in 1..=5 {
        let took = founded(members, members)
            .await
            .expect("all founders are present");
        // A sole founder listens for three seconds, because its cluster may already exist.
        let limit = if members == 1 { 3_100 } else { 100 };
        assert!(took < Duration::from_millis(limit), "{members}: {took:?}");
        for here in 1..members {
            let took = founded(here, members).await;
            let seconds = took.map(|took| took.as_secs());
            let majority = here * 2 > members;
            assert_eq!(seconds, majority.then_some(3), "{here} of {members}");
        }
    }
}

/// A network in which one member accepts connections but never responds, as if it were still reading its data.
struct Starting {
    net: Net,
    id: u64,
    accepted: Mutex<Vec<DuplexStream>>,
}

impl Connect for Starting {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        if to != self.id {
            return self.net.open(from, to, lane);
        }
        let (near, far) = tokio::io::duplex(1 << 10);
        self.accepted.lock().push(far);
        Box::pin(async { Ok(Box::new(near) as Box<dyn Wire>) })
    }
}

#[tokio::test(start_paused = true)]
async fn founders_wait_for_a_member_that_is_still_starting() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let options = [1, 2, 3].map(|number| founder(&scratch, number, 3));
    let third = options[2].initial.plan().expect("valid flags").identity;
    let connect = Arc::new(Starting {
        net: net.clone(),
        id: third.member_id,
        accepted: Mutex::default(),
    });
    net.newcomer(&options[0]);
    let second = Newcomer::founder(&options[1].initial, connect).expect("valid flags");
    let found = tokio::time::timeout(Duration::from_secs(3600), second.found(&UNREACHED)).await;
    assert!(
        found.is_err(),
        "it may have the data of the cluster: {found:?}"
    );
}

#[tokio::test]
async fn a_late_founder_gets_its_vote_from_the_others() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = Vec::new();
    for number in 1..=2 {
        nodes.push(net.start(founder(&scratch, number, 3)).await);
    }
    until("a leader", || nodes.iter().any(Node::is_leader)).await;
    put_at(&nodes[0], "k", "v").await;
    let options = founder(&scratch, 3, 3);
    let planned = options.initial.plan().expect("valid flags").identity;
    let late = net.begin(options.clone()).await;
    assert_eq!(late.identity(), planned);
    // Stop the late founder, possibly before it has received anything, and restart it with the same flags.
    net.stop(late).await;
    nodes.push(net.start(options).await);
    until("the member is a voter", || {
        nodes[0].raft().voter_ids().count() == 3
    })
    .await;
    until_equal(&nodes).await;
    let first = nodes.remove(0);
    net.stop(first).await;
    put_at(&nodes[1], "k", "w").await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_that_lost_its_log_gets_a_new_id() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    put_at(&nodes[2], "k", "v").await;
    let lost = nodes.remove((leader(&nodes).await + 1) % 3);
    let own = lost.identity();
    // Every possible next leader must know that the member has run.
    until("all members know of the start", || {
        let mut others = nodes.iter().map(|node| node.peers());
        others.all(|peers| peers.version(own.member_id).is_some())
    })
    .await;
    net.stop(lost).await;

    let members = nodes[0].machine().member_list();
    let number = members.iter().position(|member| member.id == own.member_id);
    let number = members[number.expect("a member")].peer_urls[0][8..9]
        .parse()
        .expect("a number");
    let mut options = founder(&scratch, number, 3);
    options.data_dir.push("anew");
    let found = net.newcomer(&options).found(&UNREACHED).await;
    assert_eq!(found, Ok(InitialState::Existing(None)), "it has to join");
    net.2.lock().clear();

    let find = || async { Ok(known(&nodes[0], own)) }.boxed();
    let state = net.join(&find).await.expect("the member is admitted");
    let InitialState::Existing(Some(identity)) = state else {
        panic!("{state:?}");
    };
    assert_eq!(identity.cluster_id, own.cluster_id);
    assert_ne!(identity.member_id, own.member_id);

    // The process exited before it had a log, and the first responses do not know the new identity yet.
    let asked = AtomicU64::new(0);
    let find = || {
        let late = asked.fetch_add(1, Ordering::Relaxed) < 3;
        let found = known(&nodes[0], if late { own } else { identity });
        async { Ok(found) }.boxed()
    };
    assert_eq!(net.join(&find).await, Ok(state));

    // The member is unreachable, so it receives nothing before it stops.
    let mut environment = environment().0;
    environment.connect = Arc::new(net.clone());
    let founding = options.initial.state;
    options.initial.state = state;
    let node = Node::start(options.clone(), environment)
        .await
        .expect("no fault");
    assert_eq!(node.log_bounds().0, None);
    node.shutdown().await;
    drop(node);
    // Starting the member with a founder's flags does not restore the founder's identity.
    options.initial.state = founding;
    nodes.push(net.start(options).await);
    assert_eq!(nodes[2].identity(), identity);
    until("the member is a voter", || {
        nodes[0]
            .raft()
            .voter_ids()
            .any(|id| id == identity.member_id)
    })
    .await;
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// At first, the running members would be a quorum only together with the newcomer.
#[tokio::test]
async fn member_that_lost_its_log_needs_a_quorum_of_the_others_to_rejoin() {
    for members in [2, 5] {
        let (scratch, net) = (Scratch::new(), Net::default());
        let mut nodes = net.found(&scratch, members).await;
        put_at(&nodes[0], "k", "v").await;
        let (first, own) = (nodes[0].clone(), nodes[members - 1].identity());
        let too_few = members / 2;
        let knows_it = |node: &Node| node.peers().version(own.member_id).is_some();
        until("the peers know of the start", || {
            nodes[..too_few].iter().all(knows_it)
        })
        .await;
        for node in nodes.split_off(too_few) {
            net.stop(node).await;
        }

        let asked = AtomicU64::new(0);
        let find = || {
            asked.fetch_add(1, Ordering::Relaxed);
            async { Ok(known(&first, own)) }.boxed()
        };
        let again = || asked.load(Ordering::Relaxed) > 5;
        let mut joined = std::pin::pin!(net.join(&find));
        tokio::select! {
            joined = &mut joined => panic!("{joined:?}"),
            () = until("the newcomer has retried several times", again) => {}
        }
        if members > 2 {
            let one_more = founder(&scratch, too_few + 1, members);
            nodes.push(net.start(one_more).await);
            let state = joined.await.expect("the member is admitted");
            let votes = || first.raft().voter_ids().count();
            until("the member is no longer a voter", || votes() < members).await;
            let mut options = founder(&scratch, members, members);
            options.data_dir.push("anew");
            options.initial.state = state;
            nodes.push(net.start(options).await);
            until("the member is a voter again", || votes() == members).await;
        }
        for node in nodes {
            net.stop(node).await;
        }
    }
}

/// If the address check of a removed member counted as a waiting founder, two of three founders would seem to be waiting. They would
/// then found a second cluster.
#[tokio::test(start_paused = true)]
async fn address_check_does_not_count_as_a_waiting_founder() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let plan = founder(&scratch, 1, 3).initial.plan();
    let links = Links::new(
        plan.expect("valid flags").identity,
        Arc::new(|_, _, _| {}),
        Arc::new(net.clone()),
        Timing::default(),
        Supervisor::new(Threads::current()).group(Group::Node),
    );
    let waiting = net.newcomer(&founder(&scratch, 2, 3));
    let id = waiting.identity().member_id;
    assert_eq!(links.member_at_address(id, 77).await.ok(), Some(id));
    let found = waiting.found(&UNREACHED).await;
    assert_eq!(found, Ok(InitialState::Existing(None)), "a cluster exists");
}

#[tokio::test(start_paused = true)]
async fn no_cluster_is_founded_after_an_unlisted_member_connects() {
    for members in [1, 3] {
        let (scratch, net) = (Scratch::new(), Net::default());
        let founders = (1..members.max(2)).map(|number| founder(&scratch, number, members));
        let founders: Vec<_> = founders.map(|options| net.newcomer(&options)).collect();
        let (_later, visit) = tokio::io::duplex(1 << 10);
        let visited = founders[0].serve(77, Box::new(visit));
        let found = founders.iter().map(|founder| founder.found(&UNREACHED));
        let (states, _) = tokio::join!(join_all(found), visited);
        for state in states {
            assert_eq!(state, Ok(InitialState::Existing(None)), "a second cluster");
        }
    }
}

/// The third machine has the flags of the second.
#[tokio::test(start_paused = true)]
async fn process_with_another_id_does_not_count_as_a_waiting_founder() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let third = founder(&scratch, 3, 3).initial.plan();
    let third = third.expect("valid flags").identity.member_id;
    let copy = net.newcomer(&founder(&scratch, 2, 3));
    *net.2.lock() = HashMap::from([(third, copy)]);
    let first = net.newcomer(&founder(&scratch, 1, 3));
    let found = tokio::time::timeout(Duration::from_secs(3600), first.found(&UNREACHED)).await;
    assert!(found.is_err(), "the third founder is missing: {found:?}");
}

/// A member asks a restored member whether it was removed. It was admitted after the backup was taken, and has no data
/// yet.
#[tokio::test]
async fn removal_check_by_an_unknown_member_does_not_stop_a_restored_member() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (environment, reasons) = environment();
    let node = Node::start(scratch.options(), environment).await;
    let node = node.expect("the member starts");
    let own = node.identity();
    net.0.lock().insert(own.member_id, node.clone());
    let left_over = Identity {
        member_id: 78,
        ..own
    };
    let members = [(own.member_id, Vec::new())];
    let others = Newcomer::new(left_over, members, Arc::new(net.clone()));
    assert!(
        !others.is_rejected(left_over).await,
        "the member was not removed"
    );
    assert!(reasons.lock().is_empty(), "{:?}", reasons.lock());
    net.stop(node).await;
}

async fn change(node: &Node, change: Change, new_id: u64) {
    let changed = node.change_members(MemberChange {
        change: Some(change),
        new_id,
        ..MemberChange::default()
    });
    changed.await.expect("a sole voter commits alone");
}

async fn add(node: &Node, new_id: u64) {
    let add = Change::Add(MemberAddRequest {
        peer_urls: vec!["http://new:1".into()],
        is_learner: false,
    });
    change(node, add, new_id).await;
}

/// Opens the log of a stopped member.
fn log_of(options: &Options) -> (Wal, wal::Recovered) {
    let (disk, place) = (Arc::new(RealDisk), options.data_dir.join("member/wal"));
    let ignored = Box::new(|_: &Fault| {});
    let opened = Wal::open(disk, &place, wal::Options::default(), ignored);
    opened.expect("the log opens")
}

/// Adds member 77 to a single-member cluster, and creates its empty log. With `has_voted`, the log contains a vote, as
/// if the member had stopped while it received its data.
async fn admit_with_empty_log(scratch: &Scratch, node: &Node, has_voted: bool) -> Options {
    add(node, 77).await;
    let mut options = scratch.options();
    options.data_dir.push("new");
    options.initial = InitialFlags {
        name: "new".into(),
        cluster: InitialCluster::parse("m1=http://m1:1,new=http://new:1"),
        state: InitialState::Existing(Some(Identity {
            member_id: 77,
            ..node.identity()
        })),
        ..InitialFlags::default()
    };
    start(options.clone()).await.shutdown().await;
    if has_voted {
        let vote = entry::encode_vote(&node.vote());
        log_of(&options).0.save_vote(vote, Box::new(|_| {}));
    }
    options
}

#[tokio::test]
async fn admitted_member_without_entries_rechecks_its_identity() {
    for has_voted in [false, true] {
        let (scratch, net) = (Scratch::new(), Net::default());
        let mut nodes = net.found(&scratch, 1).await;
        let mut options = admit_with_empty_log(&scratch, &nodes[0], has_voted).await;
        // A founder's flags do not describe this cluster.
        for (state, id) in [(InitialState::New, 77), (InitialState::Existing(None), 78)] {
            if id == 78 {
                let removal = Change::Remove(MemberRemoveRequest { id: 77 });
                change(&nodes[0], removal, 0).await;
                add(&nodes[0], 78).await;
            }
            options.initial.state = state;
            let own = Identity {
                member_id: id,
                ..nodes[0].identity()
            };
            let find = || async { Ok(known(&nodes[0], own)) }.boxed();
            let node = net.start_like_server(options.clone(), &find).await;
            let node = node.expect("the member is admitted");
            assert_eq!(node.identity(), own);
            node.shutdown().await;
            drop(node);
            let vote = log_of(&options).1.vote;
            assert_eq!(
                vote.is_some(),
                has_voted && id == 77,
                "the vote belongs to the member ID"
            );
        }
        let last = net.start(options).await;
        nodes.push(last);
        until("the member is a voter", || {
            nodes[0].raft().voter_ids().count() == 2
        })
        .await;
        until_equal(&nodes).await;
        for node in nodes {
            net.stop(node).await;
        }
    }
}

/// Starts member 77, which was already added. It is a follower when this returns.
async fn join(scratch: &Scratch, net: &Net, leader: &Node) -> Node {
    let mut options = scratch.options();
    options.data_dir.push("new");
    options.initial.state = InitialState::Existing(Some(Identity {
        member_id: 77,
        ..leader.identity()
    }));
    let joining = net.start(options).await;
    put_at(&joining, "k", "v").await;
    joining
}

/// The test network needs no addresses. So the member that moves can no longer be reached at all.
#[tokio::test]
async fn voter_votes_for_a_candidate_that_it_cannot_dial() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let lenient = |options: &mut Options| {
        options.rules.strict = false;
    };
    let mut nodes = net.found_with(&scratch, 3, lenient).await;
    until_equal(&nodes).await;
    net.stop(nodes.remove(2)).await;
    let failing = nodes.remove(leader(&nodes).await);
    put_at(&failing, "k", "v").await;
    let moved = nodes.remove(0);
    let update = MemberUpdateRequest {
        id: moved.identity().member_id,
        peer_urls: vec!["http://new:1".into()],
    };
    change(&failing, Change::Update(update), 0).await;
    net.stop(failing).await;
    net.0.lock().remove(&moved.identity().member_id);

    let mut options = founder(&scratch, 3, 3);
    lenient(&mut options);
    let returned = net.start(options).await;
    until("a leader", || moved.is_leader()).await;
    for node in [moved, returned] {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn removal_is_rejected_if_the_quorum_would_need_a_joining_member() {
    let (scratch, net) = (Scratch::new(), Net::default());
    // Skip the strict check for the addition. The removal asks for it.
    let lenient = |options: &mut Options| {
        long_election_timeout(options);
        options.rules.strict = false;
    };
    let mut nodes = net.found_with(&scratch, 3, lenient).await;
    let leader = nodes.remove(leader(&nodes).await);
    let (removed, failed) = (nodes.remove(0), nodes.remove(0));
    let id = |node: &Node| node.identity().member_id;
    add(&leader, 77).await;
    until("all answer", || leader.peers().active().len() == 2).await;
    // While this lock is held, no member is promoted to voter.
    let changing = leader.changing().acquire().await.expect("never closed");
    let joining = join(&scratch, &net, &leader).await;
    // etcd's own check passes from here on: it counts three members as started and connected.
    for node in [&leader, &removed, &joining] {
        let named = Command::ClusterMemberAttrSet(kvpb::ClusterMemberAttrSetRequest {
            member_id: id(node),
            member_attributes: Some(kvpb::Attributes {
                name: format!("{:x}", id(node)),
                client_urls: Vec::new(),
            }),
        });
        let published = leader.propose(named, Caller::default()).await;
        published.expect("there is a quorum");
    }
    let is_settled = |node: &Node| leader.peers().is_settled(id(node), leader.clock().uptime());
    until("they are connected", || {
        is_settled(&removed) && is_settled(&joining)
    })
    .await;
    let check = || leader.check_change(&removal(&removed));
    check().expect("the other two founders are a quorum");

    let failed_id = id(&failed);
    net.stop(failed).await;
    until("the failure is noticed", || {
        !leader.peers().is_active(failed_id)
    })
    .await;
    let refused = check();
    assert!(
        matches!(refused, Err(Error::Api(ApiError::Unhealthy))),
        "{refused:?}"
    );
    drop(changing);
    until("the member is a voter", || leader.has_vote(77)).await;
    check().expect("the leader and the new voter are a quorum");
    for node in [leader, removed, joining] {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn follower_that_reaches_no_other_voter_does_not_replace_the_leader() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let first = leader(&nodes).await;
    nodes.swap(0, first);
    net.stop(nodes.remove(2)).await;
    let id = nodes[0].identity().member_id;
    net.1.lock().values().for_each(CancellationToken::cancel);
    assert_eq!(nodes[1].voters_before(id).await, None);
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_without_a_vote_does_not_take_over_leadership() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found(&scratch, 1).await;
    let leader = &nodes[0];
    add(leader, 77).await;
    // While this lock is held, no member is promoted to voter.
    let changing = leader.changing().acquire().await.expect("never closed");
    let joining = join(&scratch, &net, leader).await;
    let id = leader.identity().member_id;
    // The leader's address refuses connections from now on, as if its process had exited.
    net.0.lock().remove(&id);
    joining.on_disconnect(id);
    drop(changing);
    until("the member is a voter", || joining.has_vote(77)).await;
    assert!(leader.leads());
    for node in nodes.into_iter().chain([joining]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_without_entries_replaces_the_one_that_has_its_address_now() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 1).await;
    let mut options = admit_with_empty_log(&scratch, &nodes[0], false).await;
    options.initial.state = InitialState::Existing(None);
    let removal = Change::Remove(MemberRemoveRequest { id: 77 });
    change(&nodes[0], removal, 0).await;
    add(&nodes[0], 78).await;
    // Simulate that member 78 has just answered a ping.
    let now = nodes[0].clock().uptime();
    let pong = kvpb::Pong {
        version: "3.7.0".into(),
        ..Default::default()
    };
    nodes[0].peers().answered(78, &pong, now);

    let own = Identity {
        member_id: 78,
        ..nodes[0].identity()
    };
    let find = || async { Ok(known(&nodes[0], own)) }.boxed();
    let node = net
        .start_like_server(options, &find)
        .await
        .expect("the member is admitted");
    assert!(![77, 78].contains(&node.identity().member_id));
    net.admit(&node);
    nodes.push(node);
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// A member was started while its disk was not mounted, and was replaced.
#[tokio::test]
async fn replaced_member_joins_again_with_its_old_data_directory() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    put_at(&nodes[0], "k", "v").await;
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = away.identity().member_id;
    let members = nodes[0].machine().member_list();
    let own = members.iter().find(|member| member.id == id);
    let url = own.expect("a member").peer_urls[0].clone();
    let number = url[8..9].parse().expect("a number");
    let know_it = || nodes.iter().all(|node| node.peers().version(id).is_some());
    until("the peers know of the start", know_it).await;
    net.stop(away).await;

    let first = nodes[0].clone();
    let at_address = || {
        let members = first.machine().member_list();
        let own = members.iter().find(|member| member.peer_urls[0] == url);
        Identity {
            member_id: own.expect("a member").id,
            ..first.identity()
        }
    };
    let find = || async { Ok(known(&first, at_address())) }.boxed();
    let votes = |node: &Node| {
        let id = node.identity().member_id;
        first.raft().voter_ids().any(|voter| voter == id)
    };
    let options = founder(&scratch, number, 3);
    let mut without_disk = options.clone();
    without_disk.data_dir = scratch.path.join("unmounted");
    let other = net
        .start_like_server(without_disk, &find)
        .await
        .expect("the member is admitted");
    net.admit(&other);
    until("the member is a voter", || votes(&other)).await;
    net.stop(other).await;

    let removed = net.start(options.clone()).await;
    let result = tokio::time::timeout(Duration::from_secs(60), removed.removed());
    result.await.expect("the peers report the removal");
    let repair = Repair::new(Arc::new(RealDisk), &options.data_dir, None);
    assert!(repair.can_rejoin(&removed, &Finds(&find)).await);
    net.stop(removed).await;

    let node = net.start_like_server(options.clone(), &find).await;
    let node = node.expect("the member is admitted");
    net.admit(&node);
    until("the member is a voter again", || votes(&node)).await;
    put_at(&node, "k", "w").await;
    nodes.push(node);
    until_equal(&nodes).await;
    assert_eq!(nodes[0].machine().cluster.members().len(), 3);
    let files = RealDisk.list(&options.data_dir.join("member/wal"));
    let mut files = files.expect("a log").into_iter();
    assert!(files.any(|path| path.to_string_lossy().contains("old.")));
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn admitted_member_without_entries_learns_of_its_removal() {
    for has_voted in [false, true] {
        let (scratch, net) = (Scratch::new(), Net::default());
        let nodes = net.found(&scratch, 1).await;
        let mut options = admit_with_empty_log(&scratch, &nodes[0], has_voted).await;
        options.initial.state = InitialState::Existing(None);
        let start = async || net.start_like_server(options.clone(), &find_none).await;
        let node = start().await.expect("the responding member may be stale");
        node.shutdown().await;
        drop(node);
        let removal = Change::Remove(MemberRemoveRequest { id: 77 });
        change(&nodes[0], removal, 0).await;
        let reason = refusal(start().await);
        assert!(reason.contains("permanently removed"), "{reason}");
        for node in nodes {
            net.stop(node).await;
        }
    }
}
