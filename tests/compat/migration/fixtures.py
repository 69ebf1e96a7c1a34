"""Writes the archives in fixtures/ with the real etcd, for tests/cluster/etcd_import.rs: run it with
KV and REAL_ETCD as in `make test-compat SUITE=migration`.

A file `NAME.json` in an archive has commands of kv, and what they print when the real etcd runs on the directory `NAME`.
"""

import atexit
import json
import os
import shutil
import signal
import tarfile
import tempfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support import KV, REAL, SOURCES, Cluster, post, run, until

OUT = Path(__file__).absolute().parent / "fixtures"

# These fields differ between two starts, or between versions of etcd.
VOLATILE = ('"RaftTerm"', '"HashRevision"', '"TTL"', '"ClientURL"', '"Endpoint"')


def cluster_in(top, size):
    """The peer addresses are sockets in the working directory, so that tests can use them concurrently."""
    top.mkdir()
    os.chdir(top)
    cluster = Cluster(top, size)
    atexit.register(cluster.stop, signal.SIGKILL)
    for member in cluster.members:
        member.peer_url = f"unix://{member.name}:2380"
    return cluster


def keep(member, to):
    """Copies a data directory without its preallocated space."""
    shutil.copytree(member.data, to, ignore=shutil.ignore_patterns("*.tmp"))
    for path in [to / "member/snap/db", *to.glob("member/wal/*.wal")]:
        os.truncate(path, (len(path.read_bytes().rstrip(b"\0")) // 4096 + 4) * 4096)


def record(cluster, to, revisions=(), more=()):
    commands = [["get", "", "--prefix"], ["member", "list"], ["alarm", "list"], ["auth", "status"], *more]
    commands += [["endpoint", "hashkv", f"--rev={revision}"] for revision in revisions]
    if cluster.program == "3.4":
        commands.remove(["auth", "status"])
    answers = []
    for words in commands:
        words = words if words[0] in ("user", "role", "auth", "alarm") else [*words, "-w=fields"]
        lines = cluster.kv(*words).splitlines()
        lines = [line for line in lines if not line.startswith(VOLATILE)]
        answers.append([[*words, *cluster.client], lines])
    to.write_text(json.dumps(answers))


def write_history(cluster, round):
    """Makes each kind of change once, and some that fail."""
    kv, url = cluster.kv, cluster.members[0].url
    puts = "".join(f"put many/{number:03} {round}-{'v' * 60}\n" for number in range(100))
    kv("txn", input=f"\n{puts}\n\n")
    kv("put", f"large/{round}", "0123456789" * 1000)
    kv("put", "zeros", input="\0" * 1500)
    kv("put", "a", f"first-{round}")
    kv("txn", input=f'value("a") = "first-{round}"\n\nput a second\ndel many/007\n\nput wrong branch\n\n')
    for lease in (round * 10 + 1, round * 10 + 2):
        token = post(url, "auth/authenticate", name="root", password="secret")["token"] if cluster.client else ""
        grant = json.dumps({"ID": lease, "TTL": 90_000 + lease}).encode()
        urllib.request.urlopen(urllib.request.Request(f"{url}/v3/lease/grant", grant, {"Authorization": token} if token else {}))
        kv("put", f"leased/{lease}", "x", f"--lease={lease:x}")
    kv("lease", "revoke", f"{round * 10 + 2:x}")
    kv("put", "unknown-lease", "x", "--lease=999", codes=(1,))
    kv("del", "many/090", "many/095")
    kv("put", "a", "--ignore-value")
    user, role = f"user{round}", f"role{round}"
    kv("user", "add", f"{user}:old")
    kv("user", "passwd", user, "--interactive=false", input="new\n")
    kv("user", "add", f"certified{round}", "--no-password")
    kv("role", "add", role)
    kv("role", "grant-permission", role, "readwrite", f"{user}/", "--prefix")
    kv("user", "grant-role", user, role)
    if cluster.client:
        login = [f"--endpoints={url}", f"--user={user}:new"]
        run(KV, "put", f"{user}/allowed", "x", *login)
        run(KV, "put", "denied", "x", *login, codes=(1,))
    added = cluster.json("member", "add", "gone", "--learner", f"--peer-urls=unix://gone{round}:2380")["member"]["ID"]
    kv("member", "add", "too-many", "--learner", "--peer-urls=unix://too-many:2380", codes=(1,))
    kv("member", "remove", f"{added:x}")


def single(version, top, out):
    """`young` was killed before its first write. `early` was stopped. `late` continues it, and was killed."""
    cluster = cluster_in(top, 1)
    member, kv = cluster.members[0], cluster.kv
    cluster.start(version)
    record(cluster, out / "young.json", [1])
    cluster.stop(signal.SIGKILL)
    keep(member, out / "young")

    has_v2 = version in ("3.4", "3.5")
    cluster.flags = ["--snapshot-count=12", "--strict-reconfig-check=false", *["--enable-v2"] * has_v2]
    cluster.start(version)
    if has_v2:
        urllib.request.urlopen(urllib.request.Request(f"{member.url}/v2/keys/old", b"value=x", method="PUT"))
    write_history(cluster, 1)
    kv("compaction", "5", "--physical")
    cluster.stop()
    keep(member, out / "early")

    # Without further snapshots, the log has all entries that the database of `early` lacks.
    cluster.flags[0] = "--snapshot-count=10000"
    cluster.start(version)
    write_history(cluster, 2)
    cluster.enable_auth()
    write_history(cluster, 3)
    kv("compaction", "8", "--physical")
    learner = cluster.json("member", "add", "learner", "--learner", "--peer-urls=unix://learner:2380")["member"]["ID"]
    # After an update, 3.4 lists a learner as a voter, although it does not vote.
    if version != "3.4":
        kv("member", "update", f"{learner:x}", "--peer-urls=unix://moved:2380")
    revision = cluster.json("put", "last", "write")["header"]["revision"]
    token = post(member.url, "auth/authenticate", name="root", password="secret")["token"]
    alarm = json.dumps({"action": "ACTIVATE", "memberID": 7, "alarm": "NOSPACE"}).encode()
    urllib.request.urlopen(urllib.request.Request(f"{member.url}/v3/maintenance/alarm", alarm, {"Authorization": token}))
    kv("put", "no", "space", codes=(1,))
    more = [["user", "list"], ["role", "list"], ["get", "a", "--rev=14"]]
    for round in (1, 2, 3):
        more += [["user", "get", f"user{round}"], ["role", "get", f"role{round}"]]
        more += [["lease", "timetolive", f"{round * 10 + it:x}", "--keys"] for it in (1, 2)]
    record(cluster, out / "late.json", range(9, revision + 1), more)
    kv("snapshot", "save", out / "snapshot.db")
    cluster.stop(signal.SIGKILL)
    keep(member, out / "late")

    # etcdutl changes the file that it hashes.
    utl, copy = REAL / "3.7" / "etcdutl", shutil.copy(out / "snapshot.db", top)
    commands = [["snapshot", "status"], ["hashkv"], ["hashkv", "--rev=12"]]
    (out / "snapshot.json").write_text(json.dumps([[words, run(utl, *words, copy).splitlines()] for words in commands]))
    if version == "3.7":
        member.data = top / "bumped"
        flags = ["--name=a", cluster.initial(), f"--initial-advertise-peer-urls={member.peer_url}"]
        run(utl, "snapshot", "restore", out / "snapshot.db", f"--data-dir={member.data}", "--bump-revision=1000", "--mark-compacted", *flags)
        cluster.start(version)
        kv("alarm", "disarm")
        kv("put", "after", "bump")
        # Without HashKV: etcd hashes the empty row that marks the bump, and kv does not store it.
        record(cluster, out / "bumped.json")
        cluster.stop()
        keep(member, out / "bumped")


def three(version, top, out):
    """Three members whose logs differ. `stale` has the uncommitted writes `lost/` of an earlier term, `ahead` has the
    uncommitted write `maybe`, and `behind` has neither. After etcd has run again, `continued` is `ahead`, and `rejoined` is `stale`."""
    cluster = cluster_in(top, 3)
    # A leader without a quorum accepts writes for one election timeout.
    cluster.flags = ["--election-timeout=3000", "--snapshot-count=12"]
    pool = ThreadPoolExecutor(10)

    def kill(*members):
        for member in members:
            member.process.kill()
            member.process.wait()

    def restart(*members):
        for member in members:
            member.start(version, [cluster.initial(), *cluster.flags])
        for member in members:
            until(lambda: cluster.kv("get", "ready", "-w=json", at=member))

    def leader_first(members):
        status = [post(it.url, "maintenance/status") for it in members]
        leader = next(it for it, its in zip(members, status) if its["leader"] == its["header"]["member_id"])
        return leader, *(it for it in members if it != leader)

    def put_without_quorum(member, key):
        def is_in_log():
            with next(member.data.glob("member/wal/*.wal")).open("rb") as file:
                return key in file.read(1 << 20)

        # The request fails when the member is killed.
        pool.submit(post, member.url, "kv/put", key=key, value=b"x")
        until(is_in_log)

    cluster.start(version)
    for number in range(20):
        cluster.kv("put", f"acknowledged/{number}", "x")
    stale, *others = leader_first(cluster.members)
    kill(*others)
    for number in range(8):
        put_without_quorum(stale, b"lost/%d" % number)
    kill(stale)
    cluster.flags.pop()
    restart(*others)
    ahead, behind = leader_first(others)
    cluster.kv("put", "acknowledged/20", "x", at=ahead)
    kill(behind)
    put_without_quorum(ahead, b"maybe")
    kill(ahead)
    roles = {"stale": stale, "ahead": ahead, "behind": behind}
    for role, member in roles.items():
        keep(member, out / role)
    restart(ahead, behind)
    cluster.kv("put", "second", "history", at=ahead)
    ids = {it["name"]: it["ID"] for it in cluster.json("member", "list", at=ahead)["members"]}
    (out / "members.json").write_text(json.dumps({role: [it.name, ids[it.name]] for role, it in roles.items()}))
    restart(stale)
    cluster.stop()
    keep(ahead, out / "continued")
    keep(stale, out / "rejoined")


def archive(name, write, version):
    with tempfile.TemporaryDirectory() as top:
        (out := Path(top) / "out").mkdir()
        write(version, Path(top) / "work", out)
        with tarfile.open(OUT / f"{name}.tar.gz", "w:gz") as file:
            for path in sorted(out.iterdir()):
                file.add(path, path.name)


if __name__ == "__main__":
    for version in SOURCES:
        archive(version, single, version)
    archive("three", three, "3.5")
