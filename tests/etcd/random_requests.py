"""Random requests with every option and with extreme numbers.

They write at most 12 keys, because etcd's sort is stable up to that size. They never delete keys from `BULK_PREFIX` on,
if `keeps_bulk_keys` is set.
"""

from random import Random

from danube_raft.wire.limits import MAX_KEY_BYTES

LONGEST_KEY = b"b" * MAX_KEY_BYTES
KEYS = (b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", LONGEST_KEY, "cé".encode(), b"c\xc3", b"d")
BULK_PREFIX = b"m"
"""The prefix of the keys that fill a large store."""
RANGE_ENDS = (*KEYS, b"\0", b"\0", b"a0", b"e", b"e", b"n", b"\xff", LONGEST_KEY + b"\0", LONGEST_KEY + b"bb")
EXTREMES = (-(2**63), -(2**53) - 1, -2, -1, 2**31, 2**32, 2**53, 2**53 + 1, 2**63 - 1)
LEASES = (1, 2, -1, -(2**63), 2**53 + 1, 2**63 - 1)
FILTERS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
COMPARE_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")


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
