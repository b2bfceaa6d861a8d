"""Seeded shapes of a store, and the writes that fill a store of each shape."""

import random
from itertools import count
from typing import NamedTuple

from danube_raft.kv.limits import MAX_SESSIONS
from danube_raft.wire import client

FIRST_KEY, END_KEY = "/k", "/z"
"""All keys are in this range. It is no prefix, so a node deletes it in one revision."""
TTL_MS = 86_400_000
FIRST_LEASE_ID = 1 << 62
"""As large as the IDs that etcd generates."""
ALL_KEYS = 1 << 40
_SCATTER = 2_654_435_761
_PADDINGS = {"ascii": "k", "cjk": "\N{CJK UNIFIED IDEOGRAPH-9375}", "emoji": "k", "binary": "k"}


class StoreShape(NamedTuple):
    key_length: int = 16
    value_bytes: int = 32
    alphabet: str = "ascii"
    is_scattered: bool = False
    """Whether the keys are written out of order."""
    keys_per_lease: int = 0
    has_ttls: bool = False
    versions_per_key: int = 1
    results_per_session: int = 0

    @classmethod
    def generate(cls, seed):
        choose = random.Random(seed).choice
        keys_per_lease = choose((0, 0, 0, 0, 1, 2, 6, 1_000, ALL_KEYS))
        return cls(
            key_length=choose((12, 16, 16, 48, 200, 1_000)),
            value_bytes=choose((0, 16, 32, 32, 256, 5_000)),
            alphabet=choose(("ascii", "ascii", *_PADDINGS)),
            is_scattered=choose((False, True)),
            keys_per_lease=keys_per_lease,
            has_ttls=not keys_per_lease and choose((False, False, True)),
            versions_per_key=choose((1, 1, 1, 2, 5)),
            results_per_session=choose((0, 0, 0, 1, 2, 1_000)),
        )

    def key(self, number):
        number = number * _SCATTER % (1 << 32) if self.is_scattered else number
        key = f"{FIRST_KEY}/{number:08x}".ljust(self.key_length, _PADDINGS[self.alphabet])
        if self.alphabet == "binary":
            return key[:-1].encode() + b"\xff"
        # One such character makes Python store every character of the key in four bytes.
        return key[:-1] + "\N{KEY}" if self.alphabet == "emoji" else key

    def requests(self):
        """Yield packed requests without end. Their IDs count from 1."""
        for number, (op, *arguments) in enumerate(self._writes()):
            header = {}
            if number < self.results_per_session * MAX_SESSIONS * 0.9:
                session, serial = divmod(number, self.results_per_session)
                header = {"client_id": (1 << 40) + session, "serial": 1_000 + serial, "low_water": 1_000}
            yield client.pack_request(op, number + 1, *arguments, timeout_ms=60_000, **header)

    def _writes(self):
        value, lease_id = bytes(self.value_bytes), 0
        for number in count():
            if self.keys_per_lease and not number % self.keys_per_lease:
                lease_id = FIRST_LEASE_ID + number
                yield "lease_grant", TTL_MS, lease_id
            key = self.key(number)
            for _ in range(self.versions_per_key - self.has_ttls):
                yield "put", key, value, False, lease_id
            if self.has_ttls:
                yield "put_with_ttl", key, value, TTL_MS


NAMED_SHAPES = {
    "small values": StoreShape(),
    "shared leases": StoreShape(key_length=200, keys_per_lease=1_000),
}
