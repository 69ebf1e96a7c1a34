"""Processes, ports and background steps for replay.py."""
import http.client
import os
import random
import re
import signal
import socket
import subprocess
import threading

STARTED = []                                                # every process this run started


def launch(words, **options):
    process = subprocess.Popen(words, start_new_session=True, **options)
    STARTED.append(process)
    return process


def abort(signum, _frame):
    """Leave nothing behind when interrupted."""
    for process in STARTED:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    os._exit(128 + signum)


class Ports:
    """The ports of one scenario.

    An abstract socket claims each port until the scenario ends, so that test runs at the same time do not use it.
    The Go tests in ../go-client/harness use the same names.
    """

    def __init__(self):
        self.claims = []

    def take(self):
        while True:
            port = random.randrange(10100, 32000)
            claim = socket.socket(socket.AF_UNIX)
            try:
                claim.bind(f"\0kv-conformance-port-{port}")
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            except OSError:
                claim.close()
                continue
            self.claims.append(claim)
            return port

    def release(self):
        for claim in self.claims:
            claim.close()


def compact_json(body):
    """Without blanks outside of strings: the white space of gateway replies is not stable."""
    return re.sub(rb'("(?:\\.|[^"\\])*")|[ \t]+', rb"\1", body) if body.startswith(b"{") else body


class Job:
    """A background process or HTTP stream whose output is collected."""

    def __init__(self, process=None, link=None, wanted=(), compact=False):
        self.compact = compact
        self.process, self.sock, self.out, self.err, self.shown = process, link and link.sock, b"", b"", 0
        work = [("out", process.stdout), ("err", process.stderr)] if process else [("out", link, wanted)]
        self.threads = [threading.Thread(target=self.pump, args=args, daemon=True) for args in work]
        for thread in self.threads:
            thread.start()

    def pump(self, name, stream, wanted=()):
        try:
            if isinstance(stream, http.client.HTTPConnection):
                stream = stream.getresponse()
                self.out = "".join(f"{key}: {stream.getheader(key, '-')}\n" for key in wanted).encode()
            while chunk := stream.readline():
                setattr(self, name, getattr(self, name) + chunk)
        except (OSError, ValueError, AttributeError, http.client.HTTPException):
            pass

    def stop(self, signum=signal.SIGKILL):
        if self.process and self.process.poll() is None:
            os.killpg(self.process.pid, signum)
        elif self.sock:
            try:
                self.sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass                                        # closed by the server already

    def take(self):
        text, self.shown = self.out[self.shown:], len(self.out)
        return compact_json(text) if self.compact else text
