"""Random requests with every option and with extreme numbers.

`RandomRequests` write at most 12 keys, because etcd's sort is stable up to that size. They never delete keys from
`BULK_PREFIX` on, if `keeps_bulk_keys` is set. `LargeRequests` have fewer options and real sizes.
"""

from random import Random

from danube_raft.wire.limits import MAX_KEY_BYTES
from tests.etcd.api.calls import encode_request
from tests.support.suite.seeds import series

LONGEST_KEY = b"b" * MAX_KEY_BYTES
KEYS = (b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", LONGEST_KEY, "cé".encode(), b"c\xc3", b"d")
BULK_PREFIX = b"m"
"""The prefix of the keys that fill a large store."""
BULK_RANGE = {"key": BULK_PREFIX + b"/", "range_end": BULK_PREFIX + b"0"}
LARGE_PREFIX = b"z"
MARGIN_BYTES = 100
RANGE_ENDS = (*KEYS, b"\0", b"\0", b"a0", b"e", b"e", b"n", b"\xff", LONGEST_KEY + b"\0", LONGEST_KEY + b"bb")
EXTREMES = (-(2**63), -(2**53) - 1, -2, -1, 2**31, 2**32, 2**53, 2**53 + 1, 2**63 - 1)
LEASES = (1, 2, -1, -(2**63), 2**53 + 1, 2**63 - 1)
FILTERS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
COMPARE_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")
SEEDS = series([1], long=10)
"""The requests form one sequence. The first seed selects it, and the number of seeds sets its length."""
SEED = SEEDS[0]
REQUESTS = 500 * len(SEEDS)


def bulk_key(number, prefix=BULK_PREFIX):
    return b"%b/%04d" % (prefix, number)


def guarded_write(key, mod_revision, operation, reads_on_failure=True):
    """The transaction with which kube-apiserver creates, updates or deletes an object."""
    return {
        "compare": [{"key": key, "target": 2, "mod_revision": mod_revision}],
        "success": [operation],
        "failure": [{"request_range": {"key": key}}] * reads_on_failure,
    }


class RandomRequests(Random):
    """The caller keeps `revision` current, so that most revisions in requests exist."""

    revision = 1
    keeps_bulk_keys = False

    def next(self):
        """A method and its request."""
        kinds = {
            "KV/Range": (20, self.range),
            "KV/RangeStream": (4, self.range),
            "KV/Put": (20, self.put),
            "KV/DeleteRange": (4, self.delete),
            "KV/Txn": (30, self.txn),
            "KV/Compact": (1, lambda: {"revision": self.past_revision(), **self.flags("physical")}),
            "Lease/LeaseGrant": (5, self.grant),
            "Lease/LeaseRevoke": (1, lambda: {"ID": self.lease()}),
            "Lease/LeaseKeepAlive": (1, lambda: {"ID": self.lease()}),
            "Lease/LeaseTimeToLive": (2, lambda: {"ID": self.lease(), **self.flags("keys")}),
            "Lease/LeaseLeases": (1, dict),
            "Watch/Watch": (2, self.watch),
        }
        (method,) = self.choices(list(kinds), [weight for weight, _ in kinds.values()])
        return method, kinds[method][1]()

    def optional_fields(self, chance, **fields):
        return {name: value for name, value in fields.items() if self.random() < chance}

    def flags(self, *names, chance=0.3):
        return self.optional_fields(chance, **dict.fromkeys(names, True))

    def number(self):
        return self.choice(EXTREMES) if self.random() < 0.25 else self.randrange(5)

    def past_revision(self):
        return self.number() if self.random() < 0.3 else self.revision + 1 - self.randrange(20)

    def lease(self):
        return self.choice((0, *LEASES))

    def key(self):
        return self.choice((b"", LONGEST_KEY + b"b")) if self.random() < 0.02 else self.choice(KEYS)

    def value(self):
        return self.choice((b"", b"1", b"2", b"\0\xff", self.randbytes(20)))

    def span(self, chance=0.6):
        return {"key": self.key(), **self.optional_fields(chance, range_end=self.choice(RANGE_ENDS))}

    def option(self, count):
        """A value of an enumeration; rarely one that does not exist."""
        return self.choice((-1, count)) if self.random() < 0.02 else self.randrange(count)

    def range(self):
        return {
            **self.span(0.8),
            **self.flags("serializable", "keys_only"),
            **self.flags("count_only", chance=0.1),
            **self.optional_fields(0.4, limit=self.number(), sort_order=self.option(3), sort_target=self.option(5)),
            **self.optional_fields(0.2, revision=self.past_revision()),
            **self.optional_fields(0.08, **{name: self.past_revision() for name in FILTERS}),
        }

    def put(self):
        return {
            "key": self.key(),
            **self.optional_fields(0.8, value=self.value()),
            **self.optional_fields(0.25, lease=self.lease()),
            **self.flags("prev_kv"),
            **self.flags("ignore_value", "ignore_lease", chance=0.06),
        }

    def delete(self):
        span = self.span(0.3)
        end = span.get("range_end", b"")
        if self.keeps_bulk_keys and (end == b"\0" or end > BULK_PREFIX):
            span["range_end"] = BULK_PREFIX
        return span | self.flags("prev_kv")

    def compare(self):
        target = self.option(5)
        field = COMPARE_FIELDS[target % 5 if self.random() < 0.9 else self.randrange(5)]
        expected = {"version": self.number, "value": self.value, "lease": self.lease}.get(field, self.past_revision)
        return {**self.span(0.3), "target": target, "result": self.option(4), field: expected()}

    def txn(self, depth=0):
        if not depth and self.random() < 0.04:
            return self.wide_txn()
        return {
            "compare": [self.compare() for _ in range(self.randrange(3))],
            "success": [self.operation(depth) for _ in range(self.randrange(4))],
            "failure": [self.operation(depth) for _ in range(self.randrange(3))],
        }

    def kubernetes_txn(self, key, mod_revision):
        """A guarded write of a key with this mod_revision. Some differ from kube-apiserver's in one detail."""
        put = {"key": key, "value": self.value(), **self.optional_fields(0.2, lease=self.lease())}
        operation = {"request_put": put} if self.random() < 0.8 else {"request_delete_range": {"key": key}}
        expected = self.choice((mod_revision, mod_revision, mod_revision, 0, self.past_revision()))
        request = guarded_write(key, expected, operation, self.random() < 0.7)
        (compare,), reads = request["compare"], [each["request_range"] for each in request["failure"]]
        details = [
            (compare, "key", self.key()),
            (compare, "range_end", self.choice(RANGE_ENDS)),
            (compare, "target", self.randrange(5)),
            (compare, "result", self.randrange(4)),
            (put, "key", self.key()),
            *[(put, flag, True) for flag in ("prev_kv", "ignore_value", "ignore_lease")],
            *[(read, name, value) for read in reads for name, value in self.range().items()],
            (request, "compare", [compare, self.compare()]),
            *[(request, branch, [*request[branch], self.operation(1)]) for branch in ("success", "failure")],
        ]
        if self.random() < 0.5:
            message, field, value = self.choice(details)
            message[field] = value
        return request

    def wide_txn(self):
        """etcd allows 128 operations on the way to each nested transaction."""
        outer = self.choice((1, 64, 127))
        inner = 128 - outer + self.randrange(2)
        read = {"request_range": {"key": b"a"}}
        return {"success": [read] * (outer - 1) + [{"request_txn": {"success": [read] * inner}}]}

    def operation(self, depth):
        kinds = {"request_range": self.range, "request_put": self.put, "request_delete_range": self.delete}
        kinds["request_txn"] = lambda: self.txn(depth + 1)
        (kind,) = self.choices(list(kinds), (5, 3, 1, 2 if depth < 3 else 0))
        return {kind: kinds[kind]()} if self.random() < 0.995 else {}

    def grant(self):
        """No lease expires during a test."""
        ttl = self.choice((10_000, 2**31, 2**32, 9_000_000_000, 9_000_000_001, 2**63 - 1))
        return {"ID": self.choice(LEASES), "TTL": ttl}

    def watch(self):
        return {
            **self.span(0.8),
            "start_revision": self.past_revision(),
            "filters": self.choice(([], [], [0], [1], [0, 1])),
            **self.flags("prev_kv", "fragment", "progress_notify"),
            **self.optional_fields(0.3, watch_id=self.choice([each for each in EXTREMES if each != -1])),
        }


class LargeRequests(RandomRequests):
    """Large values, wide transactions and long ranges, up to and just beyond the limits of both servers.

    The store has `key_count` keys under `BULK_PREFIX`, and a few large values under `LARGE_PREFIX`.
    """

    keeps_bulk_keys = True

    def __init__(self, seed, key_count, max_txn_ops, max_request_bytes):
        super().__init__(seed)
        self._key_count, self._max_txn_ops, self._max_request_bytes = key_count, max_txn_ops, max_request_bytes

    def next(self):
        kinds = (
            (3, "KV/Put", self.large_put),
            (3, "KV/Txn", self.large_txn),
            (3, "KV/Txn", self.wide_txn),
            (8, "KV/Range", self.long_range),
            (2, "KV/RangeStream", lambda: self.bulk_span() | self.optional_fields(0.5, limit=self.limit())),
            (2, "KV/Txn", lambda: {"success": [{"request_range": self.long_range()}]}),
            (2, "KV/Range", lambda: self.large_span() | self.ordering()),
            (1, "KV/DeleteRange", lambda: self.large_span() | self.flags("prev_kv")),
            (1, "Watch/Watch", self.recent_watch),
        )
        ((_, method, make_request),) = self.choices(kinds, [weight for weight, _, _ in kinds])
        return method, make_request()

    def up_to(self, limit):
        """A number of any magnitude from 1 to `limit`."""
        return round(limit ** self.random())

    def limit(self):
        return self.up_to(2 * self._key_count)

    def bulk_key(self):
        return bulk_key(self.randrange(self._key_count))

    def bulk_span(self):
        start, end = sorted((self.bulk_key(), self.bulk_key()))
        return self.choice((BULK_RANGE, {"key": start, "range_end": end}))

    def large_key(self):
        return b"%b/%d" % (LARGE_PREFIX, self.randrange(3))

    def large_span(self):
        return {"key": self.large_key(), **self.optional_fields(0.5, range_end=LARGE_PREFIX + b"0")}

    def ordering(self):
        return self.optional_fields(
            0.7, limit=self.limit(), sort_order=self.randrange(3), sort_target=self.randrange(5)
        )

    def long_range(self):
        return {
            **self.bulk_span(),
            **self.ordering(),
            **self.flags("serializable", "keys_only", "count_only", chance=0.15),
            **self.optional_fields(0.2, revision=self.revision - self.randrange(10)),
            **self.optional_fields(0.15, **{name: self.randint(1, self.revision) for name in FILTERS}),
        }

    def recent_watch(self):
        span = self.choice((self.bulk_span, self.large_span))()
        return span | {"start_revision": self.revision - self.randrange(4)} | self.flags("prev_kv", "fragment")

    def request_bytes(self):
        """The servers count a few bytes of their own, so no request is closer to the limit than `MARGIN_BYTES`."""
        largest = self._max_request_bytes - MARGIN_BYTES
        return self.choice((self.up_to(largest), self.up_to(largest), largest, largest + 2 * MARGIN_BYTES))

    def large_value(self, size):
        return self.randbytes(min(size, 8)).ljust(size, b"v")

    def large_put(self):
        return {"key": self.large_key(), "value": self.large_value(self.request_bytes()), **self.flags("prev_kv")}

    def large_txn(self):
        """Puts of small values, and one of a value that fills the request."""
        put = {"key": self.large_key()}
        others = [{"request_put": each} for each in self.bulk_puts(self.up_to(self._max_txn_ops) - 1)]
        request = guarded_write(put["key"], self.choice((0, 0, 1)), {"request_put": put})
        request["compare"][0]["result"] = self.randrange(4)
        request["success"] += others
        put["value"] = self.large_value(max(0, self.request_bytes() - len(encode_request("KV/Txn", request))))
        return request

    def bulk_puts(self, count):
        numbers = self.sample(range(max(count, self._key_count)), count)
        return [{"key": bulk_key(number), "value": self.value()} for number in numbers]

    def wide_txn(self):
        """Operations on distinct keys. Some transactions have only one kind, and some are nested."""
        limit = self._max_txn_ops
        count = self.choice((self.up_to(limit), self.up_to(limit), limit, limit + 1))
        kinds = self.sample(("request_put", "request_range", "request_delete_range"), self.randint(1, 3))
        puts, operations = self.bulk_puts(count), []
        for put in puts:
            kind = self.choice(kinds)
            options = self.flags("keys_only", "count_only") if kind == "request_range" else self.flags("prev_kv")
            operations.append({kind: (put if kind == "request_put" else {"key": put["key"]}) | options})
        if self.random() < 0.2:
            operations = [{"request_txn": {"success": operations[first::2]}} for first in range(2)]
        compares = [{"key": put["key"], "result": 2, "version": 2**31} for put in puts]
        return {"compare": compares[: self.choice((0, 1, count))], "success": operations}

    def concurrent(self):
        """A request of a burst. Most of them meet on a few keys, and ranges span several pages meanwhile."""
        kinds = (
            ("KV/Put", self.put),
            ("KV/Put", lambda: self.bulk_puts(1)[0]),
            ("KV/DeleteRange", self.delete),
            ("KV/Txn", lambda: self.txn(depth=1)),
            ("KV/Range", lambda: self.range() | {"range_end": b"e"}),
            ("KV/Range", lambda: self.long_range() | {"limit": self.up_to(100)}),
        )
        method, make_request = self.choice(kinds)
        return method, make_request()
