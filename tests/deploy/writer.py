"""A client that keeps writing during a step, and then checks that no acknowledged write is lost."""

import secrets
import threading
import time
from itertools import count, pairwise

from steps import Failure, wait

# Seconds between two writes. Each write starts a process, and the cluster needs the processors.
INTERVAL = 0.25


class Writer:
    """Runs `kv put` with `flags` on a machine. Each key is written once, with its own name as the value."""

    def __init__(self, machine, flags=""):
        self.machine, self.flags = machine, flags
        self.prefix = f"writer/{secrets.token_hex(4)}/"
        # For each key, the time of its acknowledgement.
        self.acknowledged = {}
        self.failed = 0
        self._last_error = ""
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)

    def __enter__(self):
        return self.start()

    def __exit__(self, error, *_):
        try:
            if not error:
                self.check()
                print(f"           {len(self.acknowledged)} writes acknowledged, none lost, {self.failed} failed, "
                      f"longest pause {self.longest_pause():.1f} s", flush=True)
        finally:
            self.stop()

    def _write(self):
        for number in count():
            key = f"{self.prefix}{number}"
            result = self.machine.attempt(f"/release/kv put {key} {key} {self.flags}")
            if result.returncode == 0:
                self.acknowledged[key] = time.time()
            else:
                self.failed += 1
                self._last_error = result.stderr
            if self._stopping.wait(INTERVAL):
                return

    def start(self):
        self._thread.start()
        self.progress()
        return self

    def stop(self):
        self._stopping.set()
        self._thread.join()

    def progress(self, timeout=180):
        """Waits for the acknowledgement of a write that began after this call."""
        goal = len(self.acknowledged) + 2
        try:
            wait("an acknowledged write", lambda: len(self.acknowledged) >= goal, timeout)
        except Failure as failure:
            raise Failure(f"{failure}\n{self._last_error}") from None

    def missing(self):
        """Returns the part of `acknowledged` that the first successful read does not show."""
        expected = dict(self.acknowledged)
        lines = self.machine.wait(f"/release/kv get --prefix {self.prefix} {self.flags}").splitlines()
        stored = dict(zip(lines[::2], lines[1::2]))
        return {key: moment for key, moment in expected.items() if stored.get(key) != key}

    def check(self):
        self.progress()
        if missing := self.missing():
            raise Failure(f"{len(missing)} acknowledged writes are lost: {list(missing)[:10]}")

    def longest_pause(self):
        return max(later - earlier for earlier, later in pairwise(list(self.acknowledged.values())))
