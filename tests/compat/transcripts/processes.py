"""Process groups and background steps for replay.py."""
import contextlib
import http.client
import os
import re
import signal
import socket
import threading
from pathlib import Path

from launcher import launch

STARTED = []                                                # every process this run started


def launch_group(words, log=None, **options):
    """A recorded command line can start further processes, so signals go to its whole process group."""
    process = launch(words, log, start_new_session=True, **options)
    STARTED.append(process)
    return process


def is_busy(groups):
    """Returns true if a thread in these process groups runs, or waits for a processor or the disk."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            threads = Path("/proc", pid, "task").iterdir() if os.getpgid(int(pid)) in groups else []
            if any(re.search(rb"\) [RD] ", (thread / "stat").read_bytes()) for thread in threads):
                return True
    return False


def abort(signum, _frame):
    """Leave nothing behind when interrupted."""
    for process in STARTED:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    os._exit(128 + signum)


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
