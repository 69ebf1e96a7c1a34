"""Clusters, stores and archivers for the tests and the measurement of `kv archive`."""

import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))
# The tests import some of these names from here.
from launcher import DIRECT, THREADS, TIMEOUT, Member, Ports, initial_cluster, launch, post, run, scaled, until  # noqa: F401

KV = os.environ["KV"]
# The server, and the tool that restores it.
OWN = [KV, "server"], [KV, "utl"]
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


class Stage:
    """A directory, a store, and all processes of one test. The store is MinIO if `minio` names that program."""

    def __init__(self, minio=None):
        self.top = Path(tempfile.mkdtemp(prefix="kv-archive-"))
        self.ports, self.members, self.processes = Ports(), [], []
        self.env = os.environ | {"TMPDIR": str(self.top), "ETCDCTL_COMMAND_TIMEOUT": "60s"}
        self.objects, self.minio = self.top / "store", minio
        self.url = str(self.objects)
        (self.top / "archiver.log").touch()
        if minio:
            (self.objects / "backups").mkdir(parents=True)
            self.url, self.address = "s3://backups/some/path", f"127.0.0.1:{self.ports.take()}"
            self.env |= {
                "MINIO_ROOT_USER": "tester", "MINIO_ROOT_PASSWORD": "not-a-secret", "MINIO_BROWSER": "off", "MINIO_UPDATE": "off",
                "AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "not-a-secret", "AWS_ENDPOINT_URL": f"http://{self.address}",
            }
            self.start_store()

    def launch(self, words, name):
        self.processes.append(launch([str(word) for word in words], self.top / f"{name}.log", env=self.env))
        return self.processes[-1]

    def start_store(self):
        flags = ["--quiet", "--address", self.address, "--certs-dir", self.top / "certs"]
        self.store = self.launch([self.minio, "server", *flags, self.objects], "minio")
        until(lambda: DIRECT.open(f"http://{self.address}/minio/health/cluster", timeout=TIMEOUT).status == 200)

    def start_cluster(self, size=1, programs=OWN, flags=()):
        self.programs, self.members = programs, [Member(self.top, f"m{number}") for number in range(size)]
        self.flags = [initial_cluster(self.members), *flags]
        self.endpoints = "--endpoints=" + ",".join(member.url for member in self.members)
        self.start_members()

    def start_members(self):
        """Starts the members that do not run, and waits for all."""
        for member in self.members:
            if not member.is_running():
                member.spawn(self.programs[0], self.flags, env=os.environ | THREADS)
        for member in self.members:
            member.wait_until(lambda: post(member.url, "kv/range", key=b"a"))

    def call(self, path, **request):
        return post(self.members[0].url, path, **request)

    def revision(self):
        return int(until(lambda: self.call("kv/range", key=b"a"))["header"]["revision"])

    def keys(self, revision):
        return until(lambda: self.call("kv/range", revision=revision, **EVERYTHING)).get("kvs", [])

    def kv(self, *words, **options):
        return run(KV, *words, env=self.env, **options)

    def start_archiver(self, *flags):
        return self.launch([KV, "archive", "run", self.url, self.endpoints, *flags], "archiver")

    def log(self):
        return (self.top / "archiver.log").read_text()

    def status(self):
        output = until(lambda: self.kv("archive", "status", self.url, "--write-out=json", codes=(0, 1)))
        return json.loads(output)

    def chains(self):
        return self.status()["chains"]

    def wait_for_archive(self):
        """Waits until the newest chain ends at the cluster's revision, and returns that revision."""
        until(lambda: [chain["to"]["revision"] for chain in self.chains()[-1:]] == [self.revision()])
        return self.revision()

    def restore(self, *flags):
        """Returns a restored snapshot, and its revision."""
        file = self.top / "restored.db"
        file.unlink(missing_ok=True)
        output = self.kv("archive", "restore", self.url, file, *flags)
        return file, int(re.match(r"Restored revision (\d+)", output)[1])

    def restore_member(self, member, file, tool, *more):
        shutil.rmtree(member.data, ignore_errors=True)
        flags = ["--name", member.name, "--data-dir", member.data, "--initial-advertise-peer-urls", member.peer_url]
        run(*tool, "snapshot", "restore", file, *flags, *more, initial_cluster([member]))

    def read_snapshot(self, file, revision, programs=OWN):
        """Starts a server on a snapshot. Returns its keys at `revision`, and the granted TTL of their leases."""
        member = Member(self.top, "restored")
        try:
            self.restore_member(member, file, programs[1])
            member.spawn(programs[0], [initial_cluster([member])])
            member.wait_until(lambda: post(member.url, "kv/range", key=b"a"))
            # A lease may have expired since the start.
            keys = post(member.url, "kv/range", revision=revision, **EVERYTHING).get("kvs", [])
            leases = {key["lease"] for key in keys if "lease" in key}
            return keys, {lease: int(post(member.url, "lease/timetolive", ID=lease).get("grantedTTL", 0)) for lease in leases}
        finally:
            member.close()

    def close(self, keeps_files=False):
        for process in self.processes:
            process.kill()
            process.wait()
        for member in self.members:
            member.close()
        self.ports.release()
        if keeps_files:
            print(f"the logs are in {self.top}", *self.log().splitlines()[-20:], sep="\n")
        else:
            shutil.rmtree(self.top)
