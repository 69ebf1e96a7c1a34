"""Clients that run during a fault, and the measurements that are taken from them. Times are in seconds."""

import itertools
import math
import os
import threading
import time
from dataclasses import dataclass

import wire
from launcher import TIMEOUT, until
from network import log

# A measurement ends with the result NEVER after this time, which is longer than each limit.
PATIENCE = 20
NEVER = math.inf

# A request without a response fails after this time. A member gives up after 7 s.
REQUEST_TIMEOUT = 10


@dataclass
class Request:
    sent: float
    succeeded: float = NEVER
    is_answered: bool = False


class Client:
    """Repeats a request at a fixed rate until the case ends. It does not wait for responses, and never retries."""

    def __init__(self, server, method, message, interval):
        self.requests = []
        self.name = server.name
        threading.Thread(target=self.run, args=(server.connect(), method, message, interval), daemon=True).start()
        until(lambda: self.first_success(0) < NEVER)

    def run(self, channel, method, message, interval):
        streams = {}
        while True:
            request = Request(time.monotonic())
            self.requests.append(request)
            (stream,) = channel.start(wire.KV + method, message)
            streams[stream] = request

            while (left := request.sent + interval - time.monotonic()) > 0:
                if channel.has_input(left) and (ended := channel.finish()):
                    stream, response = ended
                    self.record(streams.pop(stream), response)

    def record(self, request, response):
        if response is None:
            log(f"a request at {self.name} failed after {time.monotonic() - request.sent:.2f} s")
        else:
            request.succeeded = time.monotonic()
        request.is_answered = True

    def first_success(self, since):
        """Returns when the first request succeeded that was sent after `since`."""
        return min((request.succeeded for request in self.requests if request.sent > since), default=NEVER)

    def longest_pause(self, since):
        successes = sorted(request.succeeded for request in self.requests if since < request.succeeded < NEVER)
        return max(later - earlier for earlier, later in itertools.pairwise([since, *successes]))


def writers(servers, value_bytes=1, interval=0.1):
    return [Client(server, "Put", wire.put(b"key", os.urandom(value_bytes)), interval) for server in servers]


def readers(servers):
    return [Client(server, "Range", wire.get(b"key"), 0.1) for server in servers]


class Watch:
    """A watch on the key of the writers. `revision` is that of its last event."""

    def __init__(self, server, requires_leader=False):
        self.revision = 0
        self.has_ended = False

        channel = server.connect()
        channel.requires_leader = requires_leader
        threading.Thread(target=self.run, args=(channel, channel.watch(b"key")), daemon=True).start()

    def run(self, channel, stream):
        try:
            while response := channel.next_message(stream, time.perf_counter() + TIMEOUT):
                for event in wire.parse(response).get(11, []):
                    (pair,) = wire.parse(event)[2]
                    (self.revision,) = wire.parse(pair)[3]
        except wire.Refused:
            self.has_ended = True


def seconds_until(condition, patience=PATIENCE):
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > patience:
            return NEVER
        time.sleep(0.1)
    return time.monotonic() - start


def make_progress(clients):
    """Returns true as soon as a new request of each client has succeeded."""
    now = time.monotonic()
    return seconds_until(lambda: all(client.first_success(now) < NEVER for client in clients)) < NEVER


def outage(clients, since=None, observe=3):
    """Returns the longest time in which a client had no success. It includes a relapse within `observe` seconds."""
    since = since or time.monotonic()
    if not make_progress(clients):
        return NEVER

    time.sleep(observe)
    if not make_progress(clients):
        return NEVER
    return max(client.longest_pause(since) for client in clients)


def failures(clients):
    """Waits for the requests that were sent so far, and returns how many have failed."""
    requests = [request for client in clients for request in client.requests]
    seconds_until(lambda: all(request.is_answered for request in requests), REQUEST_TIMEOUT)
    return sum(request.succeeded - request.sent > REQUEST_TIMEOUT for request in requests)
