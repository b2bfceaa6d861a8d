"""Model-based test of the state machine against a dict: arbitrary command sequences, checked by reads and watches.

The model keeps a full copy of the store for every revision and a plain list of all events. It has no chains, cursors,
heaps or generations. Two replicas run alongside it (see `tests/support/kv/kv_driver.py`).
"""

from itertools import chain

import pytest
from hypothesis import HealthCheck
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from danube_raft.errors import (
    Compacted,
    FutureRevision,
    InvalidArgument,
    LeaseNotFound,
    StaleSerial,
)
from danube_raft.kv import reads
from danube_raft.kv.events import EventOptions
from danube_raft.kv.lock_index import LockIndex
from danube_raft.kv.reserved import client_view
from danube_raft.kv.restorer import restore
from danube_raft.kv.results import NO_SUCH_KEY
from danube_raft.kv.snapshot import encode
from danube_raft.wire.limits import SESSION_SERIAL_WINDOW
from danube_raft.wire.transactions import RELATIONS
from tests.support.kv.kv_driver import CREDIT, NODE, WALL_MS, Driver, dump, normalize_keys, request
from tests.support.suite.hypothesis_series import examples

NAMES = ("/a", "/a/1", "/a/2", "/ab", "/b", "/b/é", b"/b/\xff", "c", b"\xfe")
"""`/a/1` is also the entry of lease 1 in the queue of the lock `/a`."""
KEYS = st.sampled_from(NAMES)
VALUES = st.sampled_from([b"", b"1", b"2"])
PREFIXES = st.sampled_from(["", "/", "/a", "/a/", "/b", b"/b/\xc3", "/counters/", "c", "none"])
TTLS = st.sampled_from([10, 50, 200])
LEASES = st.integers(1, 6)
"""The first two are granted at the start."""
COUNTERS = st.sampled_from(["n", "m"])
DELETE_PREFIXES = st.sampled_from(["/", "/a", "/a/", "/b", "c"])


BOUNDS = st.sampled_from(["", "/a", "/a/2", b"/b/\x80", "/c", "c", "d"])


def key_bytes(key):
    """The bytes of a key."""
    return key.encode() if isinstance(key, str) else key


def is_in(key, start, end=None):
    """Whether a key is in this span."""
    return key_bytes(start) <= key_bytes(key) and (end is None or key_bytes(key) < key_bytes(end))


def keys_put_by(step):
    """The keys that a step may put."""
    if step[0] == "txn":
        return set().union(*[keys_put_by(each) for branch in step[2:] for each in branch])
    return {step[1]} if step[0] in ("put", "allocate_id") else set()


def keys_deleted_by(step):
    """The keys that a step may delete."""
    if step[0] == "txn":
        return set().union(*[keys_deleted_by(each) for branch in step[2:] for each in branch])
    if step[0] == "delete":
        return {step[1]}
    if step[0] == "delete_range":
        return {key for key in NAMES if is_in(key, *step[1:3])}
    return {key for key in NAMES if step[0] == "delete_prefix" and key_bytes(key).startswith(key_bytes(step[1]))}


def writes_no_key_twice(steps):
    """Every transaction must comply with this: no key is put twice, or put and deleted."""
    put = list(chain.from_iterable(map(keys_put_by, steps)))
    deleted = set().union(*map(keys_deleted_by, steps))
    # One branch of a transaction may put a key that only the other branch deletes.
    return len(set(put)) == len(put) and not deleted & set(put)


WRITES = st.one_of(
    st.tuples(st.just("put"), KEYS, VALUES, st.just(False), st.just(0) | LEASES),
    st.tuples(st.just("put"), KEYS, VALUES),
    st.tuples(st.just("delete"), KEYS),
    st.tuples(st.just("delete_prefix"), DELETE_PREFIXES),
    st.tuples(st.just("allocate_id"), COUNTERS, st.integers(1, 5)),
)
RANGE = st.tuples(
    st.just("range"), PREFIXES, st.none() | st.integers(1, 3), st.booleans(), st.none() | BOUNDS, st.none() | BOUNDS,
    st.just(None), st.sampled_from(["key", "value", "version", "create_revision", "mod_revision"]), st.booleans(),
    st.integers(0, 12), st.none() | st.integers(1, 12), st.integers(0, 12), st.none() | st.integers(1, 12),
    st.just(True),
)  # fmt: skip
PLAIN_STEPS = st.one_of(
    WRITES,
    st.tuples(st.just("put"), KEYS, VALUES, st.just(False), st.just(0) | LEASES, st.booleans(), st.booleans()),
    st.tuples(st.just("delete_range"), BOUNDS, st.none() | BOUNDS, st.booleans()),
    st.tuples(st.just("get"), KEYS),
    st.tuples(st.just("range"), PREFIXES, st.none() | st.integers(1, 3), st.booleans()),
    RANGE,
)  # fmt: skip
CONDITIONS = st.lists(
    st.one_of(
        st.tuples(st.just("value"), KEYS, VALUES),
        st.tuples(st.sampled_from(["version", "lease"]), KEYS, st.integers(0, 2)),
        st.tuples(st.sampled_from(["create_revision", "mod_revision"]), KEYS, st.integers(0, 12)),
        st.tuples(st.just("exists"), KEYS, st.booleans()),
        st.tuples(st.just("empty"), PREFIXES, st.booleans()),
        st.tuples(st.just("value"), st.sampled_from([*RELATIONS]), KEYS, st.none() | BOUNDS, VALUES),
        st.tuples(
            st.sampled_from(["version", "create_revision", "mod_revision", "lease"]), st.sampled_from([*RELATIONS]),
            KEYS, st.none() | BOUNDS, st.integers(0, 12),
        ),
    ),
    max_size=2,
).map(tuple)  # fmt: skip


def branches(steps):
    """The steps of a branch."""
    return st.lists(steps, max_size=5).filter(writes_no_key_twice).map(tuple)


NESTED = st.tuples(st.just("txn"), CONDITIONS, branches(PLAIN_STEPS), branches(PLAIN_STEPS))
STEPS = branches(PLAIN_STEPS | NESTED)

COMMANDS = st.one_of(
    WRITES,
    st.tuples(st.just("txn"), CONDITIONS, STEPS, STEPS),
    st.tuples(st.just("lock"), st.just("/a"), LEASES, st.just(0), VALUES),
    st.tuples(st.just("lease_grant"), TTLS),
    st.tuples(st.just("lease_keep_alive"), st.lists(LEASES, min_size=1, max_size=3, unique=True).map(tuple)),
    st.tuples(st.just("lease_revoke"), LEASES),
    st.tuples(st.just("lease_time_to_live"), LEASES),
    st.tuples(st.just("put_with_ttl"), KEYS, VALUES, TTLS),
    st.tuples(st.just("put_with_ttl"), KEYS, st.just(b"1"), TTLS),
    st.tuples(st.just("compare_and_swap"), KEYS, st.none() | VALUES | st.integers(1, 12), VALUES, st.none() | TTLS),
    st.tuples(st.just("compare_and_swap"), KEYS, VALUES, VALUES),
)  # fmt: skip


def matches(key, prefixes):
    """Whether a key starts with the prefix, or with one of several prefixes."""
    return any(
        key_bytes(key).startswith(key_bytes(each))
        for each in (prefixes if isinstance(prefixes, tuple) else (prefixes,))
    )


def is_reserved(key):
    """Whether this key is reserved."""
    return key_bytes(key).startswith((b"/counters/", b"/danube-raft/users/", b"/danube-raft/counters/"))


class Model:
    """The expected content of the store.

    A record is [value, create, mod, version, lease, created_at], a lease [ttl, deadline, private].
    """

    def __init__(self):
        self.revision = 1
        self.compaction = 0
        self.now = 0
        self.live = {}
        self.past = {1: {}}
        self.events = []
        self.leases = {}
        self.next_lease = 1

    def run(self, op, *args):
        """Return the expected status and result fields. The command is executed, and rolled back if it is rejected."""
        before = {key: list(record) for key, record in self.live.items()}, len(self.events)
        try:
            result = getattr(self, op)(*args)
        except (LeaseNotFound, InvalidArgument) as error:
            self.live = before[0]
            del self.events[before[1] :]
            return error.code, (error.details,)
        if len(self.events) > before[1]:
            self.commit_revision()
        return 0, result

    def commit_revision(self):
        """Assign the next revision to all changes since the last revision."""
        self.revision += 1
        self.past[self.revision] = {key: list(record) for key, record in self.live.items()}
        attached_ids = {record[4] for record in self.live.values()}
        self.leases = {n: lease for n, lease in self.leases.items() if n in attached_ids or not lease[2]}

    def write(self, key, value, lease=0):
        """A put of any kind."""
        old = self.live.get(key)
        revision = self.revision + 1
        create, version, created = (revision, 0, WALL_MS + self.now) if old is None else (old[1], old[3], old[5])
        self.live[key] = [value, create, revision, version + 1, lease, created]
        self.events.append((0, key, value, revision, None if old is None else old[0]))
        return revision, version + 1

    def remove(self, keys):
        """Delete those of `keys` that exist."""
        existing_keys = sorted([key for key in keys if key in self.live], key=key_bytes)
        for key in existing_keys:
            self.events.append((1, key, None, self.revision + 1, self.live.pop(key)[0]))
        return len(existing_keys)

    def attached_keys(self, lease):
        """All keys under a lease."""
        return [key for key, record in self.live.items() if record[4] == lease]

    def attachable_lease(self, lease, current_lease=0):
        """Return the lease, provided that a key whose lease is `current_lease` may be written with it."""
        if lease not in self.leases or (self.leases[lease][2] and lease != current_lease):
            raise LeaseNotFound(details=lease)
        return self.leases[lease]

    def new_lease(self, ttl, private):
        """Create a lease and return its ID."""
        self.leases[self.next_lease] = [ttl, self.now + ttl, private]
        self.next_lease += 1
        return self.next_lease - 1

    def ensure_private_lease(self, key, ttl):
        """Return the private lease of a key, creating it if necessary."""
        lease = self.live[key][4] if key in self.live else 0
        if lease and self.leases[lease][2]:
            self.leases[lease][:2] = ttl, self.now + ttl
            return int(lease)
        return self.new_lease(ttl, private=True)

    def no_lease(self, key):
        """Return the lease of a write that says nothing about it, provided that the key has none."""
        if key in self.live and self.live[key][4]:
            raise InvalidArgument(details="leased key " + key_bytes(key).decode(errors="backslashreplace"))
        return 0

    # ---------------------------------------------------------------- the commands, by their names

    def put(self, key, value, _prev=False, lease=None):
        if lease is None:
            lease = self.no_lease(key)
        if lease:
            self.attachable_lease(lease, self.live[key][4] if key in self.live else 0)
        return (*self.write(key, value, lease), None)

    def put_with_ttl(self, key, value, ttl):
        old = self.live.get(key)
        lease = self.ensure_private_lease(key, ttl)
        if old is not None and old[0] == value and old[4] == lease:
            return old[2], old[3], None, True
        return (*self.write(key, value, lease), None, False)

    def delete(self, key):
        return self.remove([key]), None

    def delete_prefix(self, prefix):
        return (
            self.remove([k for k in self.live if key_bytes(k).startswith(key_bytes(prefix)) and not is_reserved(k)]),
        )

    def delete_range(self, start, end, prev):
        keys = sorted([key for key in self.live if is_in(key, start, end) and not is_reserved(key)], key=key_bytes)
        records = tuple([self.record(key) for key in keys])
        return self.remove(keys), records if prev else None

    def allocate_id(self, name, count):
        counter = self.live.get("/counters/" + name)
        last = 0 if counter is None else int(counter[0])
        if counter is None:
            self.write("/danube-raft/counters/" + name, b"{}")
        self.write("/counters/" + name, b"%d" % (last + count))
        return (last + 1,)

    def compare_and_swap(self, key, expected, new, ttl="omitted"):
        old = self.live.get(key)
        actual = None if old is None else old[0] if isinstance(expected, bytes) else old[2]
        if actual == expected:
            if ttl == "omitted":
                return (True, *self.write(key, new, self.no_lease(key)), None)
            return (True, *self.write(key, new, 0 if ttl is None else self.ensure_private_lease(key, ttl)), None)
        return (False, 0, 0, None) if old is None else (False, old[2], old[3], self.record(key))

    def txn(self, compare, then, else_steps):
        self.before = {key: list(record) for key, record in self.live.items()}
        self.attached_leases = []
        result = self.branch(compare, then, else_steps)
        for key, lease in self.attached_leases:
            self.attachable_lease(lease, self.before[key][4] if key in self.before else 0)
        return result

    def branch(self, compare, then, else_steps):
        """Execute one of the two branches."""
        succeeded = all(self.satisfies(*condition) for condition in compare)
        steps = {"txn": self.branch, "put": self.put_step}
        return succeeded, tuple(
            [steps.get(op, getattr(self, op))(*args) for op, *args in (then if succeeded else else_steps)]
        )

    def put_step(self, key, value, _prev=False, lease=None, keep_value=False, keep_lease=False):
        """A put in a transaction."""
        if lease is None:
            lease = self.no_lease(key)
        if keep_value or keep_lease:
            if key not in self.live:
                raise InvalidArgument(details=NO_SUCH_KEY)
            value = self.live[key][0] if keep_value else value
        if keep_lease:
            lease = self.live[key][4]
        elif lease:
            self.attached_leases.append((key, lease))
        return (*self.write(key, value, lease), None)

    def satisfies(self, field, *operands):
        """Whether the state before the transaction satisfies a condition."""
        relation, key, end, expected = ("=", operands[0], None, operands[1]) if len(operands) == 2 else operands
        if field == "empty":
            return (not any(key_bytes(name).startswith(key_bytes(key)) for name in self.before)) is expected
        if field == "exists":
            return (key in self.before) is expected
        field_index = ("value", "create_revision", "mod_revision", "version", "lease").index(field)
        selected_keys = [
            name for name in self.before if (name == key if end is None else is_in(name, key, end or None))
        ]
        values = [self.before[name][field_index] for name in selected_keys]
        return all(
            RELATIONS[relation](each, expected)
            for each in values or [None if field == "value" else 0]
            if each is not None
        ) and (bool(values) or field != "value")

    def record(self, key, keys_only=False):
        """Return a record in the form that reads return."""
        record = self.live.get(key)
        return None if record is None else (key, None if keys_only else record[0], *record[1:])

    def get(self, key):
        return (self.record(key),)

    def range(
        self, prefix, limit, keys_only, start=None, end=None, _revision=None, order="key", descending=False,
        min_mod=0, max_mod=None, min_create=0, max_create=None, total=False,
    ):  # fmt: skip
        keys = [
            key for key in self.live if key_bytes(key).startswith(key_bytes(prefix)) and is_in(key, start or "", end)
        ]
        field_indexes = {"key": 0, "value": 1, "create_revision": 2, "mod_revision": 3, "version": 4}
        records = [self.record(key) for key in sorted(keys, key=key_bytes)]
        records = [
            each
            for each in records
            if min_mod <= each[3] <= (max_mod or 99) and min_create <= each[2] <= (max_create or 99)
        ]
        field_index = field_indexes[order]
        records.sort(
            key=lambda record: key_bytes(record[0]) if field_index == 0 else record[field_index],
            reverse=descending,
        )
        first = tuple([self.record(record[0], keys_only) for record in records[:limit]])
        more = len(first) < len(records)
        return (first, more, len(keys)) if total else (first, more)

    def lease_grant(self, ttl):
        return (self.new_lease(ttl, private=False),)

    def lease_keep_alive(self, leases):
        live_leases = [self.leases[lease] for lease in leases if lease in self.leases]
        for lease in live_leases:
            lease[1] = self.now + lease[0]
        return (tuple([self.leases[lease][0] if lease in self.leases else 0 for lease in leases]),)

    def lease_revoke(self, lease):
        if lease not in self.leases:
            raise LeaseNotFound(details=lease)
        del self.leases[lease]
        return (self.remove(self.attached_keys(lease)),)

    def lease_time_to_live(self, lease):
        if lease not in self.leases:
            raise LeaseNotFound(details=lease)
        ttl, deadline, _ = self.leases[lease]
        return ttl, max(0, deadline - self.now), len(self.attached_keys(lease))

    def lock(self, name, lease, _wait, value):
        self.attachable_lease(lease)
        waiter_key = f"{name}/{lease}"
        if waiter_key not in self.live or (self.live[waiter_key][0], self.live[waiter_key][4]) != (value, lease):
            self.write(waiter_key, value, lease)
        return (self.live[waiter_key][1],)

    def lock_queue(self, name):
        """The keys in the queue for a lock, the oldest first."""
        waiters = [key for key in self.live if isinstance(key, str) and key.removeprefix(f"{name}/").isdigit()]
        return sorted(waiters, key=lambda key: (self.live[key][1], key))


class MachineVersusModel(RuleBasedStateMachine):
    """Rules apply the same commands to store and model; invariants compare them."""

    @initialize()
    def set_up(self):
        self.driver = Driver()
        self.model = Model()
        self.serial = 0
        self.sent_by_serial = {}
        self.proposed_expiry = ()
        self.open_watches = {}
        self.received = {}
        self.last_watch_id = 0
        self.model.now = self.driver.now
        for ttl in (200, 1_000):
            assert (0, self.driver.execute("lease_grant", ttl)) == self.model.run("lease_grant", ttl)

    @rule(key=KEYS, other_key=KEYS, ttl=TTLS, is_txn=st.booleans())
    def put_with_lease_of_ttl(self, key, other_key, ttl, is_txn):
        self.batch([("put_with_ttl", key, b"1", ttl)], session=False)
        puts = [("put", each, b"2", False, self.model.live[key][4]) for each in (key, other_key)]
        self.batch([("txn", (), (put,), ()) for put in puts] if is_txn else puts, session=False)

    @rule(commands=st.lists(COMMANDS, min_size=1, max_size=5), session=st.booleans())
    def batch(self, commands, session):
        requests = []
        for command in commands:
            self.serial += 1
            header = {
                "client_id": 1,
                "serial": self.serial,
                "low_water": max(1, self.serial - 20),
            }
            requests.append(request(*command[:1], *command[1:], **(header if session else {})))
        results = self.driver.batch(requests)
        assert results is not None
        for command, sent, (status, revision, fields) in zip(commands, requests, results, strict=True):
            assert (status, fields) == self.model.run(*command)
            assert revision == self.model.revision
            if sent[7] is not None:
                self.sent_by_serial[sent[7]] = (sent, (status, revision, fields))

    @precondition(lambda self: self.sent_by_serial)
    @rule(data=st.data())
    def retry(self, data):
        """A retry of any cached serial, on any node, gets the first result and changes nothing."""
        ((_, _, low_water, _),) = self.driver.machine.sessions.export()
        serial = data.draw(st.sampled_from(sorted(self.sent_by_serial)))
        sent, result = self.sent_by_serial[serial]
        results = self.driver.batch([sent])
        assert results is not None
        (retry_result,) = results
        if serial >= low_water:
            assert retry_result == result
        else:
            assert retry_result[0] == StaleSerial.code

    @precondition(lambda self: self.driver.seq)
    @rule()
    def duplicate_batch(self):
        assert self.driver.batch([request("put", "/a", b"copy")], (NODE, 1, self.driver.seq)) is None

    @rule(ms=st.sampled_from([1, 10, 40, 150]))
    def advance_time(self, ms):
        self.driver.tick(ms)
        self.model.now = self.driver.now

    @rule()
    def leader_proposes_expiry(self):
        self.proposed_expiry = tuple(self.driver.machine.leases.find_expired(self.driver.now, 3))

    @rule()
    def expiry_is_applied(self):
        """The expiry may have been proposed long ago. Renewed keys survive, and no key expires early."""
        for lease, generation in self.proposed_expiry:
            live = self.driver.machine.leases.get(lease)
            if live is not None and live.generation == generation:
                assert self.model.leases[lease][1] <= self.model.now
                self.model.run("lease_revoke", lease)
        self.driver.execute("expire", self.proposed_expiry)

    @rule(on_both_replicas=st.booleans())
    def restore_from_snapshot(self, on_both_replicas):
        """A restart or a snapshot installation changes nothing that clients and watches can observe."""
        driver = self.driver
        data = b"".join(encode(driver.machine))
        assert b"".join(encode(driver.twin)) == data
        driver.twin = restore([data])
        if on_both_replicas:
            driver.machine = restore([data])
            driver.watches.attach(driver.machine.history)

    @rule(revisions_back=st.integers(0, 12))
    def compact(self, revisions_back):
        revision = max(1, self.model.revision - revisions_back)
        if revision >= self.model.compaction:
            self.driver.execute("compact", revision)
            self.model.compaction = revision
        else:
            with pytest.raises(Compacted):
                self.driver.execute("compact", revision)
        with pytest.raises(FutureRevision):
            self.driver.execute("compact", self.model.revision + 1)

    @rule(
        prefixes=PREFIXES | st.tuples(PREFIXES, PREFIXES),
        revisions_back=st.none() | st.integers(-3, 12),
        credit=st.sampled_from([0, 1, 400, CREDIT]),
        options=st.builds(
            EventOptions,
            prev=st.booleans(),
            keys_only=st.booleans(),
            puts=st.booleans(),
            latest=st.booleans(),
            exact=st.just(False),
            span=st.none(),
        ),
    )
    def watch(self, prefixes, revisions_back, credit, options):
        start = None if revisions_back is None else max(1, self.model.revision - revisions_back)
        self.last_watch_id += 1
        if start is not None and start <= self.model.compaction:
            with pytest.raises(Compacted):
                self.driver.watches.add(self.last_watch_id, normalize_keys(prefixes), start, credit, options)
            return
        first = self.driver.watches.add(self.last_watch_id, normalize_keys(prefixes), start, credit, options)
        assert first == (start or self.model.revision + 1)
        self.open_watches[self.last_watch_id] = (prefixes, options, first)
        self.received[self.last_watch_id] = []

    def expected_events(self, prefixes, options, first, received=()):
        """Return the model's events for a watch that has received `received`. With `latest`, superseded events may be
        missing.
        """
        is_kind_included = (options.puts, options.deletes)
        has_previous = options.prev and not options.keys_only
        events = [
            (kind, key, None if options.keys_only else value, revision, before if has_previous else None)
            for kind, key, value, revision, before in self.model.events
            if revision >= first and matches(key, prefixes) and is_kind_included[kind]
        ]
        if not options.latest:
            return events
        newest = {key: revision for _, key, _, revision, _ in self.model.events}
        return [event for event in events if event in received or newest[event[1]] == event[3]]

    def receive(self, *limits):
        """Take the frames, and check them against the list of all events."""
        for key, events in self.driver.events(*limits).items():
            assert isinstance(key, int)
            is_compacted = events[-1] == "compacted"
            for kind, record, previous in events[: len(events) - is_compacted]:
                before = None if previous is None else previous[1]
                self.received[key].append((kind, record[0], record[1], record[3], before))
            prefixes, options, first = self.open_watches[key]
            assert (
                self.received[key]
                == self.expected_events(prefixes, options, first, self.received[key])[: len(self.received[key])]
            )
            if is_compacted:
                last_revision = self.received[key][-1][3] if self.received[key] else first - 1
                assert last_revision <= self.model.compaction
                del self.open_watches[key]

    @rule(
        max_bytes=st.sampled_from([1, 150, 1 << 20]),
        max_events=st.sampled_from([1, 3, 1_000]),
        calls=st.sampled_from([1, 2, 1_000]),
    )
    def send(self, max_bytes, max_events, calls):
        self.receive(max_bytes, max_events, calls)
        for key, (prefixes, options, first) in self.open_watches.items():
            progress = self.driver.watches.progress_revision(key)
            events = self.expected_events(prefixes, options, first, self.received[key])
            required = [event for event in events if event[3] <= progress]
            assert self.received[key][: len(required)] == required

    @precondition(lambda self: self.open_watches)
    @rule(data=st.data(), credit=st.sampled_from([1, 300, CREDIT]))
    def give_credit(self, data, credit):
        self.driver.watches.add_credit(data.draw(st.sampled_from(sorted(self.open_watches))), credit, CREDIT)

    @precondition(lambda self: self.open_watches)
    @rule(data=st.data())
    def cancel(self, data):
        key = data.draw(st.sampled_from(sorted(self.open_watches)))
        del self.open_watches[key]
        assert self.driver.watches.remove(key)

    @rule(prefixes=PREFIXES, revisions_back=st.integers(0, 12), max_bytes=st.sampled_from([1, 300, 1 << 20]))
    def poll(self, prefixes, revisions_back, max_bytes):
        after = first = max(self.model.compaction, self.model.revision - revisions_back)
        polled_events = []
        more = True
        while more:
            events, after, more = self.driver.poll(prefixes, after, EventOptions(prev=True), max_bytes)
            polled_events += [
                (event[0], event[1][0], event[1][1], event[1][3], event[2] and event[2][1]) for event in events
            ]
        assert after == self.model.revision
        assert polled_events == self.expected_events(prefixes, EventOptions(prev=True), first + 1)

    @rule(
        prefix=PREFIXES, revisions_back=st.none() | st.integers(0, 12), size=st.integers(1, 4), reverse=st.booleans(),
        by_bytes=st.booleans(),
    )  # fmt: skip
    def read_pages(self, prefix, revisions_back, size, reverse, by_bytes):
        revision = (
            None if revisions_back is None else max(1, self.model.compaction, self.model.revision - revisions_back)
        )
        bounds = reads.PageLimits(100, 1) if by_bytes else reads.PageLimits(size, 1 << 20)

        def pages(count_only):
            token = None
            while True:
                page = self.driver.read(
                    "range", prefix, None, token, revision, False, count_only, reverse, bounds=bounds
                )
                yield page
                token = page[1]
                if token is None:
                    return

        records = [record for page in pages(count_only=False) for record in page[0]]
        key_count = sum(page[3] for page in pages(count_only=True))
        past_state = self.model.past[revision or self.model.revision]
        keys = sorted((key for key in past_state if matches(key, prefix)), key=key_bytes, reverse=reverse)
        assert [(record[0], record[1], record[2], record[3], record[4], record[6]) for record in records] == [
            (key, *past_state[key][:4], past_state[key][5]) for key in keys
        ]
        assert key_count == len(keys)

    @rule(key=KEYS)
    def read_keys_at_all_revisions(self, key):
        for revision in range(max(1, self.model.compaction), self.model.revision + 1):
            record = self.model.past[revision].get(key)
            assert self.driver.value(key, revision) == (None if record is None else record[0])

    @rule(path=st.sampled_from(["/", "/a", "/a/", "/b", "none"]))
    def read_children(self, path):
        prefix = path.rstrip("/") + "/"
        children = [key for key in self.model.live if matches(key, prefix)]
        assert self.driver.read("get_children", path)[0] == sorted(children, key=key_bytes)

    @invariant()
    def current_state_matches_model(self):
        if not hasattr(self, "model"):
            return
        machine, model = self.driver.machine, self.model
        assert machine.revision == model.revision
        assert {
            key: [*client_view(machine.history, record)[1:]] for key, record in machine.history.records.items()
        } == model.live
        assert {
            lease_state.id: ([lease_state.ttl_ms, lease_state.deadline_ms, lease_state.private], set(lease_state.keys))
            for lease_state in machine.leases.all()
        } == {lease: (fields, set(model.attached_keys(lease))) for lease, fields in model.leases.items()}
        assert list(LockIndex().read_native_queue(machine.history, "/a")) == model.lock_queue("/a")
        deadlines = [deadline for _, deadline, _ in model.leases.values()]
        assert machine.leases.next_deadline() == min(deadlines, default=None)

    def teardown(self):
        """Every watch eventually receives all of its events."""
        if not hasattr(self, "model"):
            return
        for key in self.open_watches:
            self.driver.watches.add_credit(key, CREDIT, CREDIT)
        self.receive(1 << 20)
        for key, (prefixes, options, first) in self.open_watches.items():
            assert self.received[key] == self.expected_events(prefixes, options, first, self.received[key])
        assert dump(self.driver.machine) == dump(self.driver.twin)


MachineVersusModel.TestCase.settings = examples(
    75, long=1_000, stateful_step_count=50, suppress_health_check=list(HealthCheck)
)
TestMachineMatchesModel = pytest.mark.slow(MachineVersusModel.TestCase)


def test_reference_model_stays_below_session_sequence_number_limit():
    """The model uses 20 serials of one session and little data, so that it does not have to implement the limits."""
    assert SESSION_SERIAL_WINDOW > 30
