"""A minimal gRPC client for etcd: no dependencies, one HTTP/2 connection, pipelined requests.

Response headers are not decoded. A response without a message counts as an error.
"""

import functools
import select
import socket
import struct
import time

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
MAX_WINDOW = 2**31 - 1
REFILL = 2**28
FRAME_BYTES = 16384
INITIAL_WINDOW_SIZE = 4

KV = "/etcdserverpb.KV/"
AUTH = "/etcdserverpb.Auth/"
LEASE = "/etcdserverpb.Lease/"
MAINTENANCE = "/etcdserverpb.Maintenance/"
WATCH = "/etcdserverpb.Watch/Watch"


class Refused(Exception):
    """The server did not answer a request with a message."""


# Messages ------------------------------------------------------------------------------------------------


def varint(number):
    number &= 2**64 - 1
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def field(tag, value):
    """One field of a message; an empty one is left out, as proto3 has it."""
    if isinstance(value, bytes):
        return varint(tag << 3 | 2) + varint(len(value)) + value if value else b""
    return varint(tag << 3) + varint(int(value)) if value else b""


def parse(message):
    """The fields of a message: numbers of varints and bytes of the rest, by tag, in order."""
    fields, at = {}, 0

    def number():
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(message):
        key = number()
        if key & 7 == 0:
            value = number()
        elif key & 7 == 2:
            size = number()
            value = message[at : at + size]
            at += size
        else:
            raise ValueError(f"field {key >> 3} of kind {key & 7}")
        fields.setdefault(key >> 3, []).append(value)
    return fields


def put(key, value, lease=0):
    return field(1, key) + field(2, value) + field(3, lease)


def get(key, end=b"", limit=0, revision=0, serializable=False, count_only=False):
    return (
        field(1, key) + field(2, end) + field(3, limit) + field(4, revision)
        + field(7, serializable) + field(9, count_only)
    )


def delete(key, end=b""):
    return field(1, key) + field(2, end)


def update(key, mod_revision, value, lease=0):
    """The transaction with which Kubernetes creates or updates an object."""
    # The revision is in a `oneof`, so it is encoded even if it is 0.
    compare = field(2, 2) + field(3, key) + b"\x30" + varint(mod_revision)
    return field(1, compare) + field(2, field(2, put(key, value, lease))) + field(3, field(1, get(key)))


def grant(ttl, lease=0):
    return field(1, ttl) + field(2, lease)


def compaction(revision, physical):
    return field(1, revision) + field(2, physical)


def framed(message):
    """A message as the body of a gRPC request."""
    return b"\0" + struct.pack(">I", len(message)) + message


# Connections ---------------------------------------------------------------------------------------------


def _literal(text):
    data = text.encode()
    assert len(data) < 127, text
    return bytes([len(data)]) + data


@functools.cache
def _header_block(path, authority):
    block = b"\x83\x86" + b"\x04" + _literal(path) + b"\x01" + _literal(authority)
    block += b"\x0f\x10" + _literal("application/grpc")
    return block + b"\x00" + _literal("te") + _literal("trailers")


class Channel:
    """One connection. Not for more than one thread."""

    def __init__(self, port, timeout=60, host="127.0.0.1"):
        self.socket = socket.create_connection((host, port), timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.authority = f"{host}:{port}"
        self.buffer = bytearray()
        self.next_stream = 1
        self.send_window = 65535
        # The window with which a stream starts, and what the server has added to that of the newest stream.
        self.stream_window, self.stream_credit = 65535, 0
        self.received = 0
        self.answers = {}
        # Streams that ended while a request waited for the flow-control window.
        self.ended = []
        # Streams between `start` and `finish`.
        self.running = set()
        self.token = ""
        self.requires_leader = False
        settings = struct.pack(">HI", INITIAL_WINDOW_SIZE, MAX_WINDOW)
        self.socket.sendall(
            PREFACE + self._frame(SETTINGS, 0, 0, settings)
            + self._frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", MAX_WINDOW - 65535))
        )

    def close(self):
        self.socket.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    @staticmethod
    def _frame(kind, flags, stream, payload):
        return struct.pack(">I", len(payload))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload

    def _wait_for_window(self, size):
        while self.send_window < size:
            self.ended.append(self._receive())

    def _send(self, path, message, last=True):
        """Sends a request in as many parts as flow control requires, and returns its stream."""
        body, sent = framed(message), 0
        stream, headers = self._open(path)
        while sent < len(body) and stream not in self.ended:
            size = min(len(body) - sent, self.send_window, self.stream_window + self.stream_credit - sent)
            if size > 0:
                self.socket.sendall(headers + self._data(stream, body[sent : sent + size], last and sent + size == len(body)))
                sent, headers = sent + size, b""
            else:
                self.ended.append(self._receive())
        return stream

    def _open(self, path):
        """Returns a new stream, and the frame with its headers."""
        stream, self.next_stream, self.stream_credit = self.next_stream, self.next_stream + 2, 0
        token = b"\x00" + _literal("token") + _literal(self.token) if self.token else b""
        leader = b"\x00" + _literal("hasleader") + _literal("true") if self.requires_leader else b""
        return stream, self._frame(HEADERS, END_HEADERS, stream, _header_block(path, self.authority) + token + leader)

    def _data(self, stream, body, last):
        self.send_window -= len(body)
        frames = []
        for at in range(0, len(body), FRAME_BYTES):
            flags = END_STREAM if last and at + FRAME_BYTES >= len(body) else 0
            frames.append(self._frame(DATA, flags, stream, body[at : at + FRAME_BYTES]))
        return b"".join(frames)

    def _next_ended(self):
        """Returns a stream that has ended, or None after a frame that ends none."""
        return self.ended.pop(0) if self.ended else self._receive()

    def _receive(self):
        """Handles one frame; returns the stream that it ended, or None."""
        while len(self.buffer) < 9 or len(self.buffer) < 9 + int.from_bytes(self.buffer[:3], "big"):
            data = self.socket.recv(262144)
            if not data:
                raise ConnectionError("closed by the server")
            self.buffer += data
        size = int.from_bytes(self.buffer[:3], "big")
        kind, flags = self.buffer[3], self.buffer[4]
        stream = int.from_bytes(self.buffer[5:9], "big") & MAX_WINDOW
        payload = bytes(self.buffer[9 : 9 + size])
        del self.buffer[: 9 + size]
        if kind == DATA:
            self.answers.setdefault(stream, bytearray()).extend(payload)
            self.received += size
            if self.received > REFILL:
                self.socket.sendall(self._frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self.received)))
                self.received = 0
        elif kind == SETTINGS and not flags & ACK:
            self.stream_window = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW_SIZE, self.stream_window)
            self.socket.sendall(self._frame(SETTINGS, ACK, 0, b""))
        elif kind == PING and not flags & ACK:
            self.socket.sendall(self._frame(PING, ACK, 0, payload))
        elif kind == WINDOW_UPDATE and stream == 0:
            self.send_window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream == self.next_stream - 2:
            self.stream_credit += int.from_bytes(payload, "big")
        elif kind == GOAWAY:
            raise ConnectionError(f"sent away: {payload[8:]!r}")
        ended = kind == RST or kind in (DATA, HEADERS) and flags & END_STREAM
        return stream if ended else None

    def _answer(self, stream):
        body = bytes(self.answers.pop(stream, b""))
        if len(body) < 5:
            raise Refused("no message in the answer")
        return body[5:]

    def call(self, path, message):
        """Asks once and returns the message of the answer."""
        stream = self._send(path, message)
        while self._next_ended() != stream:
            pass
        return self._answer(stream)

    def start(self, path, *messages):
        """Sends small requests with one system call, and returns their streams. `finish` returns the responses."""
        bodies = [framed(message) for message in messages]
        self._wait_for_window(sum(map(len, bodies)))
        streams, headers = zip(*(self._open(path) for _ in bodies))
        frames = (head + self._data(stream, body, last=True) for stream, head, body in zip(streams, headers, bodies))
        self.socket.sendall(b"".join(frames))
        self.running.update(streams)
        return streams

    def has_input(self, timeout=0):
        # select() fails for descriptors above 1023.
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        return bool(self.ended or self.buffer or poll.poll(timeout * 1000))

    def finish(self):
        """Handles one frame. If it ends a request, returns its stream and its response, which is None after an error."""
        stream = self._next_ended()
        # A reset can follow the end of a stream.
        if stream not in self.running:
            return None
        self.running.remove(stream)
        body = self.answers.pop(stream, b"")
        return stream, bytes(body[5:]) if len(body) >= 5 else None

    def pipeline(self, path, messages, in_flight=100, rejected=None):
        """Sends the messages with so many under way, and returns the latencies in seconds.

        If `rejected` is a list, it collects the messages that fail. Otherwise the first failure raises an error.
        """
        under_way, latencies = {}, []

        def take():
            stream = self._next_ended()
            if stream in under_way:
                begun, message = under_way.pop(stream)
                latencies.append(time.perf_counter() - begun)
                if rejected is None or stream in self.answers:
                    self._answer(stream)
                else:
                    rejected.append(message)

        for message in messages:
            while len(under_way) >= in_flight:
                take()
            begun = time.perf_counter()
            under_way[self._send(path, message)] = begun, message
        while under_way:
            take()
        return latencies

    def download(self, path):
        """Discards the responses of a streaming call, and returns their size in bytes."""
        stream, size, refilled = self._send(path, b""), 0, 0
        while self._next_ended() != stream:
            size += len(self.answers.pop(stream, b""))
            if size - refilled > REFILL:
                self.socket.sendall(self._frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", size - refilled)))
                refilled = size
        return size

    def next_message(self, stream, deadline):
        """Returns the next message of a stream, or None if time.perf_counter() reaches `deadline` first."""
        body = self.answers.setdefault(stream, bytearray())
        while len(body) < 5 or len(body) < (size := 5 + int.from_bytes(body[1:5], "big")):
            if not self.has_input(max(0, deadline - time.perf_counter())):
                return None
            if self._next_ended() == stream:
                raise Refused("the stream has ended")
        message = bytes(body[5:size])
        del body[:size]
        return message

    def watch(self, key, end=b"", watchers=1):
        """Creates watchers on one stream, and returns the stream when they exist."""
        create = field(1, field(1, key) + field(2, end))
        stream = self._send(WATCH, create, last=False)
        self.socket.sendall(b"".join(self._data(stream, framed(create), last=False) for _ in range(watchers - 1)))
        for _ in range(watchers):
            if self.next_message(stream, time.perf_counter() + self.socket.gettimeout()) is None:
                raise TimeoutError("the watcher was not created")
        return stream

    def request_progress(self, stream):
        empty_progress_request = b"\x1a\x00"
        self.socket.sendall(self._data(stream, framed(empty_progress_request), last=False))

    # Questions the scenarios ask.

    def log_in(self, name, password):
        self.token = parse(self.call(AUTH + "Authenticate", field(1, name) + field(2, password)))[2][0].decode()
        return self

    def revision(self):
        header = parse(self.call(KV + "Range", get(b"\0", count_only=True)))[1][0]
        return parse(header).get(3, [0])[0]

    def count(self, start=b"\0", end=b"\0"):
        return parse(self.call(KV + "Range", get(start, end, count_only=True))).get(4, [0])[0]
