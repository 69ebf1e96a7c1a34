//! Networks that half work. The faults stay, and the time is simulated.

use kv_api::etcdserverpb::MemberUpdateRequest;
use kv_api::kvpb::Ping;
use kv_runtime::blocking::SimScheduler;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::*;
use crate::peers::link::Ask;

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// What happens to bytes on their way.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fate {
    Arrive,
    Delay(Duration),
    /// They, and all bytes behind them, wait until the rule changes.
    Hang,
    Reset,
}

/// Bytes between two members. No bytes stand for the opening of a connection.
#[derive(Clone, Copy)]
pub(super) struct Packet {
    from: u64,
    to: u64,
    pub(super) lane: Lane,
    pub(super) is_response: bool,
    bytes: usize,
}

impl Packet {
    pub(super) fn touches(&self, id: u64) -> bool {
        self.from == id || self.to == id
    }

    /// The member that has opened the connection.
    fn dialer(&self) -> u64 {
        if self.is_response { self.to } else { self.from }
    }
}

type Rule = Box<dyn FnMut(Packet) -> Option<Fate> + Send>;

#[derive(Clone, Default)]
pub(super) struct Router {
    net: Net,
    rule: Arc<Mutex<Option<Rule>>>,
}

impl Router {
    pub(super) fn set(&self, rule: impl FnMut(Packet) -> Option<Fate> + Send + 'static) {
        *self.rule.lock() = Some(Box::new(rule));
    }

    async fn route(&self, packet: Packet) -> io::Result<()> {
        loop {
            let fate = self.rule.lock().as_mut().and_then(|rule| rule(packet));
            match fate.unwrap_or(Fate::Arrive) {
                Fate::Arrive => return Ok(()),
                Fate::Delay(delay) => return inject_delay_async(delay).map(Ok).await,
                Fate::Hang => inject_delay_async(SECOND / 5).await,
                Fate::Reset => return Err(io::ErrorKind::ConnectionReset.into()),
            }
        }
    }

    async fn copy(
        &self,
        way: Packet,
        mut read: impl AsyncRead + Unpin,
        mut write: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; 16 << 10];
        while let bytes @ 1.. = read.read(&mut buffer).await? {
            self.route(Packet { bytes, ..way }).await?;
            write.write_all(&buffer[..bytes]).await?;
        }
        Ok(())
    }
}

impl Connect for Router {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(
        &self,
        own: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let router = self.clone();
        let from = own.member_id;
        let there = Packet {
            from,
            to,
            lane,
            is_response: false,
            bytes: 0,
        };
        let back = Packet {
            from: to,
            to: from,
            is_response: true,
            ..there
        };

        Box::pin(async move {
            router.route(there).await?;
            let (responses, to_receiver) = tokio::io::split(router.net.open(own, to, lane).await?);
            let (near, far) = tokio::io::duplex(1 << 16);
            let (requests, to_sender) = tokio::io::split(far);
            tokio::spawn(async move {
                tokio::select! {
                    _ = router.copy(there, requests, to_receiver) => {}
                    _ = router.copy(back, responses, to_sender) => {}
                }
            });
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }
}

/// Runs `test` with the leader and the followers. The followers were restarted, so they have taken part in no election.
pub(super) async fn with_members(count: usize, test: impl AsyncFnOnce(&Router, &Node, &[Node])) {
    with_options(count, |_| {}, test).await;
}

/// Like [`with_members`], with options that `adapt` has changed.
pub(super) async fn with_options(
    count: usize,
    adapt: fn(&mut Options),
    test: impl AsyncFnOnce(&Router, &Node, &[Node]),
) {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    let scratch = Scratch::new();
    let router = Router::default();
    let start = async |index: usize| {
        let mut options = founder(&scratch, index + 1, count);
        options.timing = Timing::default();
        adapt(&mut options);
        router
            .net
            .start_with(Arc::new(RealDisk), Arc::new(router.clone()), options)
            .await
    };

    let mut nodes = Vec::new();
    for index in 0..count {
        nodes.push(start(index).await);
    }
    let leads = leader(&nodes).await;
    for index in (0..count).filter(|index| *index != leads) {
        router.net.stop(nodes.remove(index)).await;
        nodes.insert(index, start(index).await);
        put_at(&nodes[index], "first", "").await;
    }
    inject_delay_async(SECOND).await;

    nodes.swap(0, leads);
    test(&router, &nodes[0], &nodes[1..]).await;
    for node in nodes {
        router.net.stop(node).await;
    }
}

pub(super) fn id(node: &Node) -> u64 {
    node.identity().member_id
}

/// Starts a put of `bytes` each 100 ms, and returns the time until one has succeeded.
pub(super) async fn outage(node: &Node, bytes: usize) -> Duration {
    let start = tokio::time::Instant::now();
    let attempts = (0..300).map(|number| {
        Box::pin(async move {
            inject_delay_async(number * SECOND / 10).await;
            node.propose(put("k", &"v".repeat(bytes)), Caller::default())
                .await
        })
    });
    let written = futures_util::future::select_ok(attempts).await;
    assert!(written.is_ok(), "no put has succeeded");
    start.elapsed()
}

fn url_update(id: u64, url: &str) -> MemberChange {
    let peer_urls = vec![url.into()];
    MemberChange {
        change: Some(Change::Update(MemberUpdateRequest { id, peer_urls })),
        ..MemberChange::default()
    }
}

fn lose_large_packets(router: &Router, node: &Node) {
    let id = id(node);
    router.set(move |packet| (packet.touches(id) && packet.bytes > 1400).then_some(Fate::Hang));
}

fn block_port(router: &Router, node: &Node) {
    let id = id(node);
    router.set(move |packet| (packet.touches(id) && packet.dialer() != id).then_some(Fate::Hang));
}

#[tokio::test(start_paused = true)]
async fn followers_elect_a_leader_without_new_connections() {
    with_members(3, async |router, leader, followers| {
        let gone = id(leader);
        router
            .set(move |packet| (packet.bytes == 0 || packet.touches(gone)).then_some(Fate::Reset));

        let took = outage(&followers[0], 1).await;
        assert!(took < 3 * SECOND, "{took:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cluster_survives_an_interruption_without_new_connections() {
    with_members(3, async |router, leader, followers| {
        router.set(|_| Some(Fate::Hang));
        inject_delay_async(10 * SECOND).await;
        router.set(|packet| (packet.bytes == 0).then_some(Fate::Reset));

        for node in followers.iter().chain([leader]) {
            put_at(node, "k", "v").await;
            node.read_index().await.expect("the old connections work");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn follower_changes_members_without_new_connections() {
    with_members(3, async |router, leader, followers| {
        for (fate, url) in [
            (Fate::Reset, "http://a:2380"),
            (Fate::Hang, "http://b:2380"),
        ] {
            router.set(move |packet| (packet.bytes == 0).then_some(fate));
            let update = followers[0].change_members(url_update(id(leader), url));
            let updated = tokio::time::timeout(SECOND, update).await;
            assert!(matches!(updated, Ok(Ok(()))), "{updated:?}");

            let cluster = followers[0].cluster();
            let member = cluster.member(id(leader)).expect("a member");
            assert_eq!(member.peer_urls, [url]);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_member_changes_delay_no_other_request_to_the_leader() {
    with_members(3, async |router, leader, followers| {
        router.set(|packet| (packet.lane == Lane::Append).then_some(Fate::Delay(SECOND / 200)));
        let updates = (0..2000).map(|_| {
            let update = followers[0].change_members(url_update(id(leader), "http://a:2380"));
            tokio::time::timeout(SECOND / 4, update)
        });
        futures_util::future::join_all(updates).await;
        let last = leader.log().last_index();

        // Lease renewals take this path.
        let ping = Ask::Ping(Ping {});
        let asked = followers[0].ask_leader(ping, async || unreachable!("it follows"));
        let answer = tokio::time::timeout(SECOND / 10, asked).await;
        assert!(matches!(answer, Ok(Ok(_))), "{answer:?}");

        inject_delay_async(10 * SECOND).await;
        let late = leader.log().last_index() - last;
        assert!(late <= 1, "{late} changes were made after their timeout");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn greedy_client_starves_no_other_member_change() {
    with_members(3, async |router, leader, followers| {
        router.set(|packet| (packet.lane == Lane::Append).then_some(Fate::Delay(SECOND / 200)));
        let update = || followers[0].change_members(url_update(id(leader), "http://a:2380"));
        let greedy = (0..16).map(async |_| while update().await.is_ok() {});

        // One change of each greedy call may come first. Together they take 0.16 s.
        let other = async {
            for _ in 0..5 {
                let updated = tokio::time::timeout(SECOND / 2, update()).await;
                assert!(matches!(updated, Ok(Ok(()))), "{updated:?}");
            }
        };
        tokio::select! {
            // The greedy client wins every tie.
            biased;
            _ = futures_util::future::join_all(greedy) => panic!("the updates have failed"),
            () = other => {}
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_send_one_large_entry_is_replaced() {
    with_members(3, async |router, leader, followers| {
        lose_large_packets(router, leader);
        let large = leader.propose(put("k", &"v".repeat(3000)), Caller::default());
        let later = inject_delay_async(SECOND).then(|()| outage(&followers[0], 1));

        let (_, took) = tokio::join!(large, later);
        assert!(took < 9 * SECOND, "{took:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_receives_no_large_writes_is_replaced() {
    with_members(3, async |router, leader, followers| {
        lose_large_packets(router, leader);

        let took = join_all(followers.iter().map(|node| outage(node, 3000))).await;
        assert!(took.iter().all(|took| *took < 10 * SECOND), "{took:?}");
    })
    .await;
}

/// The first successor has the longest log, but is on the same side as the leader.
#[tokio::test(start_paused = true)]
async fn larger_site_takes_over_if_large_packets_vanish_between_two_sites() {
    with_members(5, async |router, leader, followers| {
        let site = [id(leader), id(&followers[0])];
        router.set(move |packet| {
            let crosses = site.contains(&packet.from) != site.contains(&packet.to);
            (crosses && packet.bytes > 1400).then_some(Fate::Hang)
        });
        let large = leader.propose(put("k", &"v".repeat(3000)), Caller::default());

        let (_, took) = tokio::join!(large, outage(&followers[1], 3000));
        assert!(took < 20 * SECOND, "{took:?}");
    })
    .await;
}

/// With a long election timeout, the second leader's links seem to work again before any voter may campaign.
#[tokio::test(start_paused = true)]
async fn former_leader_is_elected_if_only_it_has_the_log_to_win() {
    let long_timeout = |options: &mut Options| {
        options.timing.heartbeat = SECOND;
        options.timing.election = 10 * SECOND;
    };
    with_options(3, long_timeout, async |router, first, followers| {
        block_port(router, first);
        let second = leader(followers).await;
        router.set(|_| None);
        put_at(first, "k", "v").await;

        let large = "v".repeat(3000);
        lose_large_packets(router, &followers[1 - second]);
        put_at(&followers[second], "k", &large).await;
        lose_large_packets(router, &followers[second]);
        let write = followers[second].propose(put("k", &large), Caller::default());
        write.await.ok();

        until("the first leader returns", || first.is_leader()).await;
    })
    .await;
}

/// With a short election timeout, the former leader's timer ends only milliseconds after the early campaign is due.
#[tokio::test(start_paused = true)]
async fn former_leader_is_not_elected_while_another_voter_can_win() {
    let short_timeout = |options: &mut Options| {
        options.timing.heartbeat = SECOND / 100;
        options.timing.election = SECOND / 20;
    };
    with_options(3, short_timeout, async |router, first, followers| {
        block_port(router, first);
        let mut leads = leader(followers).await;

        for _ in 0..4 {
            // The links recover, and the other follower gets the whole log.
            router.set(|_| None);
            inject_delay_async(SECOND).await;
            put_at(&followers[1 - leads], "k", "v").await;

            let gone = id(&followers[leads]);
            router.set(move |packet| packet.touches(gone).then_some(Fate::Hang));
            leads = 1 - leads;
            until("a new leader", || first.leads() || followers[leads].leads()).await;
            assert!(!first.leads());
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_gets_no_entries_is_unhealthy_until_it_does() {
    with_members(3, async |router, leader, followers| {
        let term = leader.term();
        let follower = &followers[0];
        lose_large_packets(router, follower);
        put_at(leader, "k", &"v".repeat(3000)).await;

        inject_delay_async(7 * SECOND).await;
        for _ in 0..20 {
            assert_eq!(
                follower.blocked(),
                Some(Blocked::Entries { leader: id(leader) })
            );
            assert!(!follower.follows_leader());
            inject_delay_async(SECOND).await;
        }

        router.set(|_| None);
        until("it follows", || follower.follows_leader()).await;
        assert_eq!((leader.term(), leader.blocked()), (term, None));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_reaches_one_of_four_followers_is_replaced() {
    with_members(5, async |router, _, followers| {
        let centre = followers.iter().max_by_key(|node| id(node)).expect("four");
        let centre_id = id(centre);
        router.set(move |packet| (!packet.touches(centre_id)).then_some(Fate::Hang));

        let took = outage(centre, 1).await;
        assert!(took < SECOND * 5 / 2, "{took:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn brief_refusals_of_the_leaders_port_cause_no_election() {
    with_members(3, async |router, leader, _| {
        let term = leader.term();
        let port = id(leader);
        for _ in 0..5 {
            router.set(move |packet| {
                (packet.to == port && !packet.is_response).then_some(Fate::Reset)
            });
            inject_delay_async(SECOND).await;
            router.set(|_| None);
            inject_delay_async(SECOND).await;
        }

        put_at(leader, "k", "v").await;
        assert_eq!(leader.term(), term);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn large_entry_on_thin_links_causes_no_election() {
    with_members(3, async |router, leader, followers| {
        let term = leader.term();
        router.set(|packet| Some(Fate::Delay(SECOND * packet.bytes as u32 / 50_000)));

        let large = leader.propose(put("k", &"v".repeat(1_000_000)), Caller::default());
        large.await.expect_err("it takes 20 seconds");
        until("it is applied", || {
            assert!(
                followers
                    .iter()
                    .chain([leader])
                    .all(|node| node.blocked().is_none())
            );
            live_keys(&followers[0]) == 2
        })
        .await;
        assert_eq!(leader.term(), term);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn forwarded_write_is_applied_once_if_its_request_or_response_is_lost() {
    with_members(3, async |router, leader, followers| {
        let follower = id(&followers[0]);
        let revision = put_at(leader, "k", "v").await;

        for loses_response in [false, true] {
            let mut is_sent = false;
            let mut loss = Some(Fate::Reset);
            router.set(move |packet| {
                if packet.lane != Lane::Append || !packet.touches(follower) {
                    return None;
                }
                // The follower learns the outcome from its log only after it has sent the write again.
                if packet.dialer() != follower {
                    return Some(Fate::Delay(SECOND));
                }
                is_sent |= packet.bytes > 3000;
                loss.take_if(|_| is_sent && packet.is_response == loses_response)
            });
            put_at(&followers[0], "k", &"v".repeat(3000)).await;
        }

        assert_eq!(put_at(leader, "k", "v").await, revision + 3);
    })
    .await;
}

/// The centre needs the vote of the old leader, and so first needs its last entry.
#[tokio::test(start_paused = true)]
async fn cut_off_leader_passes_its_log_to_the_only_possible_successor() {
    with_members(5, async |router, leader, followers| {
        router.set(|_| Some(Fate::Hang));
        let write = leader.propose(put("k", "v"), Caller::default());
        write.await.expect_err("there is no quorum");
        router.set(|_| Some(Fate::Reset));
        inject_delay_async(SECOND).await;

        let centre = id(&followers[0]);
        let ends = [id(leader), id(&followers[1])];
        router.set(move |packet| {
            let works = packet.touches(centre) && ends.iter().any(|end| packet.touches(*end));
            (!works).then_some(Fate::Reset)
        });

        let took = outage(&followers[0], 1).await;
        assert!(took < 20 * SECOND, "{took:?}");
    })
    .await;
}

/// Only one follower reaches a majority, and that includes the leader. So it must not lack any of the leader's entries.
#[tokio::test(start_paused = true)]
async fn busy_leader_is_replaced_by_a_voter_that_needs_its_vote() {
    with_members(5, async |router, leader, followers| {
        let dead = [id(&followers[2]), id(&followers[3])];
        let (old_leader, blocked) = (id(leader), id(&followers[1]));
        router.set(move |packet| {
            let is_dead = dead.iter().any(|id| packet.touches(*id));
            let is_blocked = packet.dialer() == blocked && packet.touches(old_leader);
            (is_dead || is_blocked).then_some(Fate::Hang)
        });

        let write_forever = async || loop {
            leader
                .propose(put("busy", "v"), Caller::default())
                .await
                .ok();
            inject_delay_async(SECOND / 100).await;
        };
        let term = leader.term();
        let expire_forever = async || loop {
            let expire = Command::LeaseExpire(Default::default());
            leader.propose_in(term, expire).await.ok();
            inject_delay_async(SECOND / 2).await;
        };
        tokio::select! {
            () = write_forever() => {}
            () = expire_forever() => {}
            took = outage(&followers[1], 1) => assert!(took < 6 * SECOND, "{took:?}"),
        }
    })
    .await;
}

/// TLS over a long distance takes this long, and so does a certificate check with slow DNS.
#[tokio::test(start_paused = true)]
async fn connection_opens_although_that_takes_several_election_timeouts() {
    with_members(3, async |router, _, followers| {
        let follower = id(&followers[0]);
        router.set(move |packet| packet.touches(follower).then_some(Fate::Reset));
        inject_delay_async(3 * SECOND).await;
        router.set(|packet| (packet.bytes == 0).then_some(Fate::Delay(2 * SECOND)));

        let took = outage(&followers[0], 1).await;
        assert!(took < 5 * SECOND, "{took:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn write_that_arrives_in_a_snapshot_has_an_unknown_outcome() {
    let short_log = |options: &mut Options| {
        options.snapshot_count = 5;
        options.snapshot_catchup_entries = 1;
    };
    with_options(3, short_log, async |router, leader, followers| {
        let follower = id(&followers[0]);
        router.set(move |packet| {
            let is_replication = packet.dialer() != follower && packet.lane != Lane::Control;
            (packet.touches(follower) && is_replication).then_some(Fate::Reset)
        });

        let write = followers[0].propose(put("forwarded", "v"), Caller::default());
        let purge = async {
            until("it is applied", || get(leader, "forwarded") == "v").await;
            let (index, _) = leader.log_bounds();
            while leader.log_bounds().1 < index {
                put_at(leader, "k", "v").await;
                inject_delay_async(SECOND / 20).await;
            }
            router.set(|_| None);
        };

        let (written, ()) = tokio::join!(write, purge);
        assert_eq!(get(&followers[0], "forwarded"), "v");
        assert!(
            matches!(written, Err(Error::Api(ApiError::Timeout))),
            "{written:?}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn member_update_whose_response_is_lost_has_an_unknown_outcome() {
    with_members(3, async |router, _, followers| {
        let follower = id(&followers[0]);
        router.set(move |packet| {
            (packet.is_response && packet.to == follower).then_some(Fate::Reset)
        });

        let update = url_update(follower, "http://moved:2380");
        let updated = followers[0].change_members(update).await;
        assert!(
            matches!(updated, Err(Error::Api(ApiError::Timeout))),
            "{updated:?}"
        );
    })
    .await;
}

/// A sole founder without data waits 3 s for a connection, and then founds a second cluster.
#[tokio::test(start_paused = true)]
async fn hanging_dial_does_not_hide_the_cluster_from_a_returning_member() {
    with_members(3, async |router, _, followers| {
        let gone = id(&followers[0]);
        router.set(move |packet| {
            let fate = if packet.bytes == 0 {
                Fate::Delay(60 * SECOND)
            } else {
                Fate::Reset
            };
            packet.touches(gone).then_some(fate)
        });
        inject_delay_async(3 * SECOND).await;

        let dials = Arc::new(AtomicU64::new(0));
        let count = dials.clone();
        router.set(move |packet| {
            count.fetch_add(
                (packet.bytes == 0 && packet.to == gone).into(),
                Ordering::Relaxed,
            );
            None
        });
        inject_delay_async(3 * SECOND).await;
        assert!(dials.load(Ordering::Relaxed) > 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn write_is_not_sent_after_its_timeout_while_heartbeats_arrive() {
    with_members(3, async |router, leader, followers| {
        let follower = id(&followers[0]);
        router.set(move |packet| {
            let fate = if packet.bytes == 0 {
                Fate::Hang
            } else {
                Fate::Reset
            };
            (packet.dialer() == follower && packet.lane == Lane::Append).then_some(fate)
        });
        let write = followers[0].propose(put("k", "old"), Caller::default());
        write.await.expect_err("no connection opens");
        put_at(leader, "k", "new").await;

        inject_delay_async(SECOND).await;
        router.set(|_| None);
        inject_delay_async(3 * SECOND).await;
        assert_eq!(get(leader, "k"), "new");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn member_change_that_is_still_in_the_log_is_not_reported_as_rejected() {
    with_members(3, async |router, leader, followers| {
        inject_delay_async(6 * SECOND).await;
        // The entry is delayed. The reset hits a probe on the change's connection, and a ping.
        let follower = id(&followers[0]);
        let start = tokio::time::Instant::now();
        router.set(
            move |packet| match (packet.lane, start.elapsed().as_millis()) {
                (Lane::Append, ..2500) => Some(Fate::Hang),
                (Lane::Control | Lane::Clients, 1000..1600) if packet.touches(follower) => {
                    Some(Fate::Reset)
                }
                _ => None,
            },
        );

        let add = MemberChange {
            change: Some(Change::Add(MemberAddRequest {
                peer_urls: vec!["http://new:2380".into()],
                is_learner: true,
            })),
            new_id: 77,
            ..MemberChange::default()
        };
        let added = followers[0].change_members(add).await;
        until("it is added", || leader.cluster().member(77).is_some()).await;
        assert!(
            matches!(added, Ok(()) | Err(Error::Api(ApiError::Timeout))),
            "{added:?}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_arrives_although_a_connection_takes_over_five_seconds() {
    let short_log = |options: &mut Options| {
        options.snapshot_count = 5;
        options.snapshot_catchup_entries = 1;
    };
    with_options(3, short_log, async |router, leader, followers| {
        let follower = id(&followers[0]);
        router.set(move |packet| packet.touches(follower).then_some(Fate::Reset));
        put_at(leader, "missed", "v").await;
        let (index, _) = leader.log_bounds();
        while leader.log_bounds().1 <= index {
            put_at(leader, "k", "v").await;
            inject_delay_async(SECOND / 20).await;
        }

        router.set(|packet| (packet.bytes == 0).then_some(Fate::Delay(SECOND * 51 / 10)));
        inject_delay_async(60 * SECOND).await;
        assert_eq!(get(&followers[0], "missed"), "v");
    })
    .await;
}
