"""The faults, and the limits that kv must keep. A fault stays until its case ends, unless the case says otherwise.

Each case returns one measurement for each of its limits. Its docstring is its row in the book.
"""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import wire
from clients import NEVER, REQUEST_TIMEOUT, Watch, failures, make_progress, outage, readers, seconds_until, writers
from cluster import QUIET_SECONDS
from launcher import until
from network import DROP, IS_SYN, PEER_PORT, RESET, between, drop_open_connections, hits, set_rules

# A value of this size needs packets that `drop_large_packets` drops.
LARGE_BYTES = 3000


@dataclass
class Limit:
    name: str
    most: float
    unit: str = ""
    # If set, kv may also exceed the worst run of etcd by at most this amount.
    over_etcd: float | None = None


@dataclass
class Case:
    run: Callable
    limits: tuple[Limit, ...]
    members: int = 3
    # True if the load of other cases would distort the measurement.
    runs_alone: bool = False


CASES = {}
NO_ELECTION = Limit("elections", 0)
NO_FAILED_WRITE = Limit("failed writes", 0)


def case(*limits, **options):
    def register(function):
        CASES[function.__name__] = Case(function, limits, **options)
        return function

    return register


def writes_within(seconds, over_etcd=None):
    return Limit("time without writes", seconds, "s", over_etcd)


def drop_large_packets(member, others):
    set_rules(f"{between([member], others)} ip length > 1400 {DROP}")


def interrupt(seconds, *rules):
    set_rules(*rules)
    time.sleep(seconds)
    set_rules()
    assert hits(), "the fault has affected no packet"


# The leader is lost.


@case(Limit("time without writes", 50, "ms"), Limit("ended watches", 0), runs_alone=True)
def leader_killed(cluster):
    """The leader gets `kill -9`"""
    leader, *followers = cluster.start()
    watches = [Watch(follower, requires_leader=True) for follower in followers]
    (client,) = writers(followers[:1], interval=0.005)

    signalled = time.monotonic()
    leader.kill()
    exited = time.monotonic()
    outage([client], observe=0.5)

    return 1000 * (client.first_success(exited) - signalled), sum(watch.has_ended for watch in watches)


@case(writes_within(3), NO_FAILED_WRITE)
def leader_vanishes(cluster):
    """The leader vanishes"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    set_rules(f"{between([leader], followers)} {DROP}")
    return outage(clients), failures(clients)


@case(writes_within(3))
def leader_cannot_send(cluster):
    """Packets from the leader vanish"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    set_rules(f"ip saddr {leader.address} {DROP}")
    return (outage(clients),)


@case(writes_within(3))
def leader_cannot_receive(cluster):
    """Packets to the leader vanish"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    set_rules(f"ip daddr {leader.address} {DROP}")
    return (outage(clients),)


@case(writes_within(5))
def leader_port_blocked(cluster):
    """A firewall blocks the leader's peer port"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    set_rules(f"ip daddr {leader.address} tcp dport {PEER_PORT} {DROP}")
    return (outage(clients, observe=6),)


# The margin is half of the range from which election timeouts are drawn.
@case(writes_within(4, over_etcd=0.5), members=5)
def leader_with_minority(cluster):
    """The leader reaches one of four followers, and only that one reaches the others"""
    leader, hub, *others = cluster.start()
    clients = writers([hub])
    set_rules(f"{between([leader, *others], others)} {DROP}")
    return (outage(clients),)


@case(writes_within(10))
def second_leader_port_blocked(cluster):
    """A firewall blocks the peer ports of two leaders in turn, and the second one reaches only the first"""
    first, *followers = cluster.start()
    set_rules(f"ip daddr {first.address} tcp dport {PEER_PORT} {DROP}")
    until(lambda: cluster.leader() in followers)
    set_rules()
    until(first.accepts_writes)
    time.sleep(QUIET_SECONDS)

    second = until(cluster.leader)
    (third,) = [member for member in followers if member is not second]
    # These writes give the first leader a longer log than the third member has.
    writers([second])
    clients = writers([third])
    set_rules(f"ip daddr {second.address} tcp dport {PEER_PORT} {DROP}", f"{between([second], [third])} {DROP}")
    return (outage(clients),)


# New connections are slow.


@case(Limit("time until it serves writes", 5, "s"))
def slow_reverse_dns(cluster):
    """The peer certificate has a wildcard, reverse lookups take 1.5 s, and a follower restarts"""
    flags = cluster.issue_peer_certificate(time.time() + 3600, "DNS:*.kv.test")
    _, follower, _ = cluster.start(*flags, scheme="https", use_names=True)
    cluster.names.reverse_seconds = 1.5

    follower.kill()
    follower.start()
    return (seconds_until(follower.accepts_writes),)


# New connections fail, and open ones still work.


@case(writes_within(3))
def dns_fails(cluster):
    """DNS fails, and then the leader stops"""
    leader, *followers = cluster.start(use_names=True)
    clients = writers(followers)
    cluster.names.is_failing = True

    signalled = time.monotonic()
    leader.stop()
    return (outage(clients, signalled),)


@case(writes_within(3))
def certificate_expires(cluster):
    """The peer certificate expires, and then the leader is killed"""
    # The members must start and restart within this time.
    expiry = time.time() + 35
    leader, *followers = cluster.start(*cluster.issue_peer_certificate(expiry), scheme="https")
    until(lambda: time.time() > expiry + 1)

    clients = writers(followers)
    leader.kill()
    return (outage(clients),)


@case(writes_within(3))
def new_connections_dropped(cluster):
    """A firewall drops new connections, and then the leader is killed"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    set_rules(f"{IS_SYN} {DROP}")
    leader.kill()
    return (outage(clients),)


@case(Limit("time without reads or writes afterwards", 8, "s"))
def dns_fails_with_loss(cluster):
    """DNS fails, and all packets vanish for 2.5 s"""
    members = cluster.start(use_names=True)
    clients = writers(members) + readers(members)
    cluster.names.is_failing = True
    interrupt(2.5, DROP)
    return (outage(clients),)


# Large packets vanish, and heartbeats still arrive.


@case(writes_within(10))
def mtu_leader(cluster):
    """Large packets vanish at the leader, and all members get large writes"""
    leader, *followers = cluster.start()
    writers([leader], LARGE_BYTES)
    clients = writers(followers, LARGE_BYTES)
    drop_large_packets(leader, followers)
    return (outage(clients, observe=6),)


@case(writes_within(10))
def mtu_leader_forwarded(cluster):
    """Large packets vanish at the leader, and only followers get large writes"""
    leader, *followers = cluster.start()
    clients = writers(followers, LARGE_BYTES)
    drop_large_packets(leader, followers)
    return (outage(clients, observe=6),)


@case(writes_within(10))
def mtu_leader_single_put(cluster):
    """Large packets vanish at the leader, which gets a single large put"""
    leader, *followers = cluster.start()
    clients = writers(followers)
    drop_large_packets(leader, followers)

    with leader.connect() as channel:
        channel.start(wire.KV + "Put", wire.put(b"key", os.urandom(LARGE_BYTES)))
        until(hits)
        return (outage(clients, observe=6),)


@case(
    Limit("time until `/health` fails", 10, "s"),
    Limit("time until `/readyz` fails", 10, "s"),
    Limit("time until a watch that requires a leader ends", 15, "s"),
    NO_ELECTION,
)
def mtu_follower(cluster):
    """Large packets vanish at a follower"""
    leader, follower, other = cluster.start()
    term = cluster.term()
    watch = Watch(follower, requires_leader=True)
    signs = [lambda: not follower.passes("/health"), lambda: not follower.passes("/readyz"), lambda: watch.has_ended]
    assert not any(sign() for sign in signs), "the follower fails without a fault"

    drop_large_packets(follower, [leader, other])
    leader.put(LARGE_BYTES)
    with ThreadPoolExecutor(len(signs)) as pool:
        return *pool.map(seconds_until, signs), cluster.term() - term


@case(Limit("time without events", 15, "s"))
def mtu_follower_proxy(cluster):
    """Large packets vanish at the follower that serves the proxy's watch"""
    leader, *followers = cluster.start()
    watch = Watch(cluster.start_proxy(followers))
    # etcd's proxy confirms a watch before it exists on a member.
    until(lambda: leader.accepts_writes() and watch.revision)
    (follower,) = [member for member in followers if member.metric("etcd_debugging_mvcc_events_total")]

    drop_large_packets(follower, cluster.members)
    revision = leader.put(LARGE_BYTES)
    return (seconds_until(lambda: watch.revision >= revision),)


@case(Limit("time until `proposals_failed_total` counts it", 1, "s"))
def failed_proposal(cluster):
    """The leader cannot replicate a write, and its client gives up"""
    leader, *followers = cluster.start()
    metric = "etcd_server_proposals_failed_total"
    before = leader.metric(metric)

    drop_large_packets(leader, followers)
    try:
        leader.put(LARGE_BYTES, timeout=1)
    except TimeoutError:
        return (seconds_until(lambda: leader.metric(metric) > before),)
    raise AssertionError("the write has succeeded despite the fault")


# Open connections are silently dropped, and new ones work.


@case(writes_within(5))
def peer_connections_dropped(cluster):
    """The connections between members are silently dropped"""
    members = cluster.start()
    clients = writers(members)
    drop_open_connections(between(members, members))
    return (outage(clients),)


@case(writes_within(6))
def peer_connections_dropped_long_timeout(cluster):
    """The same with `--election-timeout=5000`"""
    members = cluster.start("--election-timeout=5000", "--heartbeat-interval=500")
    clients = writers(members)
    drop_open_connections(between(members, members))
    return (outage(clients),)


@case(writes_within(6), Limit("time without events", 6, "s"))
def proxy_connections_dropped(cluster):
    """The proxy's connections are silently dropped"""
    members = cluster.start()
    proxy = cluster.start_proxy(members)
    watch = Watch(proxy)
    clients = writers([proxy])
    until(lambda: watch.revision)

    drop_open_connections(between([proxy], members))
    with ThreadPoolExecutor(1) as pool:
        without_writes = pool.submit(outage, clients)
        revision = members[0].put()
        without_events = seconds_until(lambda: watch.revision >= revision)
        return without_writes.result(), without_events


@case(Limit("time until its receiver serves writes", 10, "s"))
def snapshot_connection_dropped(cluster):
    """A snapshot's connection is silently dropped"""
    leader, follower, other = cluster.start("--snapshot-count=50", "--snapshot-catchup-entries=50")
    follower.stop()
    with leader.connect() as channel:
        channel.pipeline(wire.KV + "Put", (wire.put(b"%d" % key, os.urandom(4000)) for key in range(300)), in_flight=5)

    def count_snapshots():
        for _ in range(50):
            leader.put()
        return leader.log.read_text().count("triggering snapshot")

    # The leader purges its log between two snapshots. Until then, it would send entries, and their connection would be dropped.
    snapshots = count_snapshots()
    until(lambda: count_snapshots() >= snapshots + 2)

    # Only the snapshot's connection carries so many bytes. Later connections get no mark.
    drop_marked = f"ct mark 1 {DROP}"
    set_rules(f"{between([follower], [leader, other])} ct bytes > 300000 ct mark set 1", drop_marked)
    follower.start()
    until(hits)
    set_rules(drop_marked)

    seconds = seconds_until(follower.accepts_writes)
    assert seconds == NEVER or follower.metric("etcd_network_snapshot_receive_success"), "the follower needed no snapshot"
    return (seconds,)


# The network is poor, and the leader must stay.


@case(NO_FAILED_WRITE, NO_ELECTION)
def follower_flaps(cluster):
    """A follower's link fails six times for 2 s"""
    leader, follower, other = cluster.start()
    term = cluster.term()
    clients = writers([follower], interval=0.2)

    for _ in range(6):
        interrupt(2, f"{between([follower], [leader, other])} {DROP}")
        time.sleep(2)
    return failures(clients), cluster.term() - term


@case(NO_ELECTION)
def leader_refuses(cluster):
    """The leader's peer port refuses connections five times for 0.5 s"""
    clients = writers(cluster.start(), interval=0.2)
    term = cluster.term()

    for _ in range(5):
        address = until(cluster.leader).address
        interrupt(0.5, f"ip daddr {address} tcp dport {PEER_PORT} {RESET}", f"ip saddr {address} tcp sport {PEER_PORT} {RESET}")
        time.sleep(2.5)

    assert make_progress(clients), "writes have not resumed"
    return (cluster.term() - term,)


@case(Limit("failed writes at the other members", 0), NO_ELECTION)
def follower_cut_from_leader(cluster):
    """The link between the leader and one follower fails"""
    leader, follower, other = cluster.start()
    term = cluster.term()
    clients = writers([leader, other], interval=0.2)

    set_rules(f"{between([leader], [follower])} {DROP}")
    until(hits)
    time.sleep(12)
    return failures(clients), cluster.term() - term


@case(Limit("late writes", 0))
def follower_returns_after_timeout(cluster):
    """A put times out at a follower that is cut off, and then the link returns"""
    leader, follower, other = cluster.start()
    revision = follower.put()
    set_rules(f"{between([follower], [leader, other])} {DROP}")
    assert not follower.accepts_writes(timeout=REQUEST_TIMEOUT), "the write has succeeded despite the fault"

    # TCP's pauses double, so it sends the put again within as much time as has passed.
    time.sleep(1)
    set_rules()
    time.sleep(REQUEST_TIMEOUT + 1)
    return (follower.put() - revision - 1,)


@case(NO_FAILED_WRITE, NO_ELECTION)
def packet_loss(cluster):
    """All links lose 20 % of their packets"""
    clients = writers(cluster.start(), interval=0.2)
    term = cluster.term()

    set_rules(f"numgen random mod 5 == 0 {DROP}")
    until(hits)
    time.sleep(20)
    return failures(clients), cluster.term() - term


@case(Limit("failed writes at the other members", 0), NO_ELECTION)
def thin_follower(cluster):
    """A follower's link carries 1 Mbit/s, and clients write twice as much"""
    leader, follower, other = cluster.start()
    term = cluster.term()

    follower.throttle("1mbit")
    clients = writers([leader, other], 25_000, interval=0.2)
    time.sleep(12)
    return failures(clients), cluster.term() - term


@case(NO_FAILED_WRITE, NO_ELECTION)
def thin_majority(cluster):
    """Both followers' links carry 1 Mbit/s, and one put fills them for 4 s"""
    leader, *followers = cluster.start()
    term = cluster.term()
    clients = writers([leader], interval=0.2)

    for follower in followers:
        follower.throttle("1mbit")
    is_written = leader.accepts_writes(480_000, REQUEST_TIMEOUT)
    outage(clients)
    return failures(clients) + (not is_written), cluster.term() - term
