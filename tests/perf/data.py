"""The data sets: any number of keys with names like those of Kubernetes, and real objects of Kubernetes."""

import functools
import os
import random
import re
import struct
import uuid
from pathlib import Path

import wire

REGISTRY = (b"/registry/", b"/registry0")
PODS = (b"/registry/pods/", b"/registry/pods0")
KINDS = ["pods", "pods", "pods", "events", "events", "leases", "secrets", "configmaps", "replicasets", "endpointslices"]
WORDS = "audit billing catalog checkout gateway inventory ledger media payments ranking reports search shipping".split()
ROLES = ["api", "cache", "frontend", "scheduler", "worker"]
LETTERS = b"bcdfghjklmnpqrstvwxz2456789"
NAMESPACES = 2000
APPS = 100_000
REPLICAS = 10
ROUND = APPS * REPLICAS
MAX_KEYS = 10**9
MAX_TXN_OPS = 1000
HASH_BYTES, SUFFIX_BYTES = 10, 5


def split(data, size):
    return struct.unpack(f"{size}s" * (len(data) // size), data)


def repeated(items):
    return [item for item in items for _ in range(REPLICAS)]


class Names:
    """Numbered keys of the form /registry/KIND/NAMESPACE/NAME-HASH-SUFFIX.

    The apps are rolled out in random order, again and again. Each rollout has a new hash, and creates REPLICAS keys.
    """

    def __init__(self):
        rng = random.Random(1)
        namespaces = [f"{rng.choice(WORDS)}-{number}" for number in range(NAMESPACES)]
        parts = zip(*(rng.choices(it, k=APPS) for it in (KINDS, namespaces, WORDS, ROLES)), range(APPS))
        self.apps = repeated(b"/registry/%s/%s/%s-%s-%x-" % (*map(str.encode, words), number) for *words, number in parts)

        def distinct(size):
            text = rng.randbytes(size * (APPS + MAX_KEYS // APPS) * 11 // 10).translate((LETTERS * 10)[:256])
            return list(dict.fromkeys(split(text, size)))

        self.hashes = repeated(distinct(HASH_BYTES))
        self.suffixes = [b"-" + suffix for suffix in distinct(SUFFIX_BYTES)]

    def key(self, number):
        rollout, at = divmod(number, ROUND)
        return self.apps[at] + self.hashes[at + rollout * REPLICAS] + self.suffixes[at % APPS + rollout]

    @functools.cache  # noqa: B019 (the only instance lives as long as the program)
    def _heads(self, value_size):
        """For each app, the bytes of a put in a transaction up to the hash of its key."""
        framing = {}
        for size in set(map(len, self.apps)):
            key = b"\xff" * (size + HASH_BYTES + 1 + SUFFIX_BYTES)
            framing[size] = wire.field(2, wire.field(2, wire.put(key, bytes(value_size)))).partition(key)[0]
        return [framing[len(app)] + app for app in self.apps]

    def transaction(self, first, count, value_size):
        """Returns a Txn request that puts `count` keys, which must not cross a multiple of APPS.

        It joins slices of lists, because a loop over the keys would be slower than the server.
        """
        rollout, start = divmod(first, ROUND)
        value_tag = b"\x12" + wire.varint(value_size)
        parts = [value_tag] * (5 * count)
        parts[0::5] = self._heads(value_size)[start : start + count]
        parts[1::5] = self.hashes[(at := start + rollout * REPLICAS) : at + count]
        parts[2::5] = self.suffixes[(at := start % APPS + rollout) : at + count]
        parts[4::5] = split(noise(count * value_size), value_size)
        return b"".join(parts)


names = functools.cache(Names)
POOL = os.urandom(4 << 20)


def noise(size):
    """Returns new, incompressible bytes, faster than os.urandom: a part of a random pool, under a random substitution."""
    at = random.randrange(len(POOL) - size)
    return POOL[at : at + size].translate(bytes(random.sample(range(256), 256)))


def load(server, first, last, value_size, every=1):
    """Puts the keys from `first` until `last`. With `every`, it sends only one in so many transactions."""
    # Both divide APPS, and keep a request of values up to 4 KiB below 1 MiB.
    count = MAX_TXN_OPS if value_size < 900 else 200
    requests = (names().transaction(at, min(count, last - at), value_size) for at in range(first, last, count * every))
    with server.channel() as channel:
        # A member that is short of memory rejects requests for a moment.
        rejected = []
        channel.pipeline(wire.KV + "Txn", requests, in_flight=4, rejected=rejected)
        if rejected:
            print(f"    sending {len(rejected)} rejected transactions again", flush=True)
            server.settle()
            channel.pipeline(wire.KV + "Txn", rejected, in_flight=1)


UID = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def kubernetes_objects(count):
    """Returns keys, each with a function that builds its value with a new UID.

    kubernetes.bin has 32 keys and values that kube-apiserver 1.34 has written, as concatenated Put requests.
    """
    fields = wire.parse(Path(__file__).with_name("kubernetes.bin").read_bytes())
    samples = [(key, UID.split(value, maxsplit=1)) for key, value in zip(fields[1], fields[2])]
    objects = {}
    for number in range(count):
        key, parts = samples[number % len(samples)]
        objects[b"%s-%d" % (key, number)] = lambda parts=parts: str(uuid.uuid4()).encode().join(parts)
    return objects
