"""Drives a state machine in tests. Each entry is applied twice: as on the proposing node, and as on any other replica.

`Driver.machine` receives the validated requests, as on the node that built the batch. `Driver.twin` decodes the
payload, as all other nodes do. Their results must be equal and, on request, so must their whole state.
"""

from danube_raft.errors import from_wire
from danube_raft.kv import reads
from danube_raft.kv.events import DEFAULT_OPTIONS, EventOptions, Selection, poll
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import error_message
from danube_raft.kv.watches import Watches
from danube_raft.wire import client, codec
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.commands import pack_batch, to_authenticated_command, to_command
from danube_raft.wire.entry import KIND_BATCH, KIND_NOOP, NO_ORIGIN, Entry

NODE = 7
WALL_MS = 1_700_000_000_000
BOUNDS = reads.PageLimits(5_000, 1 << 20)
ACCOUNTS = ("by_name", "roles", "is_enabled", "revision", "exposed_members")
CREDIT = 1 << 30


def list_chains(history):
    """The superseded versions by key, as lists."""
    return {key: history.find_chain(key) for key in history._chains}


def request(op, *args, **header):
    """A validated request, as decoded from the wire."""
    return client.check(codec.unpack(client.pack_request(op, 1, *args, **header)))


def normalize_keys(keys):
    """One or several keys, normalized from bytes and strings as request validation does."""
    return (
        tuple(map(normalize_keys, keys)) if isinstance(keys, tuple) else keys if isinstance(keys, str) else to_key(keys)
    )


def dump(machine):
    """All replicated state. Orders that can affect behaviour are preserved, and the rest are sorted."""
    history, sessions, leases = machine.history, machine.sessions, machine.leases
    return {
        "index": (machine.applied_index, machine.applied_term, machine.cluster_ms, machine.configuration),
        "origins": sorted(machine.origins.items()),
        "revision": (history.revision, history.compaction_revision, history.event_bytes, history.state_bytes),
        "base_version_count": history.base_version_count,
        "reclaimable_bytes": history.reclaimable_bytes,
        "memory_counters": (history.wide_key_bytes, leases.key_count),
        "records": sorted(history.records.items()),
        "chains": sorted(list_chains(history).items()),
        "events": list(history.events),
        "keys": (list(history.keys("", None)), list(history.retained_keys("", None))),
        "leases": [
            (
                lease.id,
                lease.ttl_ms,
                lease.deadline_ms,
                lease.generation,
                lease.private,
                lease.owner,
                sorted(lease.keys),
            )
            for lease in leases.all()
        ],
        "alarms": machine.alarms.active,
        "accounts": [getattr(machine.users.accounts, name) for name in ACCOUNTS],
        "next_lease": leases.next_id,
        "feature_level": machine.feature_level,
        "unconfirmed": sorted(machine.unconfirmed_members),
        "copies_users": machine.has_user_copies,
        "new_counter_value": machine.new_counter_value,
        "quota": machine.stored_quota_bytes,
        "sessions": [
            (client_id, used_ms, floor, sorted(results.items()))
            for client_id, used_ms, floor, results in sessions.export()
        ],
        "expired_sessions": (sessions.expired.export(), sessions.expired.horizon),
        "audit": (machine.audit.export(), machine.audit.memory_bytes),
        "kept_bytes": sessions.cached_bytes,
    }


def cached_serials(machine):
    """The serials with retained results, by owner, least recent writer first."""
    return {owner: list(results) for owner, _, _, results in machine.sessions.export()}


class Driver:
    """Two replicas, cluster time in `now`, and the watches of the first."""

    def __init__(self, level=FEATURE_LEVEL):
        self.machine = Machine()
        self.twin = Machine()
        for machine in (self.machine, self.twin):
            machine.set_feature_level(level)
        self.watches = Watches(self.machine.history)
        self.now = 1_000
        self.seq = 0

    def batch(self, requests, origin=None):
        """Apply one entry. Returns None if it was a duplicate."""
        return self.apply([to_command(fields, self.machine.feature_level) for fields in requests], origin)

    def apply(self, commands, origin=None):
        """Like `batch`, but takes commands."""
        if origin is None:
            self.seq += 1
            origin = (NODE, 1, self.seq)
        entry = Entry(
            self.machine.applied_index + 1,
            1,
            KIND_BATCH,
            self.now,
            WALL_MS + self.now,
            origin,
            pack_batch(commands),
        )
        results = self.machine.apply(entry, commands)
        assert self.twin.apply(entry) == results
        return results

    def apply_payload(self, payload):
        """Apply a batch with exactly these bytes, which no node would produce."""
        self.seq += 1
        entry = Entry(self.machine.applied_index + 1, 1, KIND_BATCH, self.now, 0, (NODE, 1, self.seq), payload)
        results = self.machine.apply(entry)
        assert results is not None
        assert self.twin.apply(entry) == results
        return results

    def tick(self, ms):
        """Advance cluster time by applying an entry."""
        self.now += ms
        entry = Entry(self.machine.applied_index + 1, 1, KIND_NOOP, self.now, 0, NO_ORIGIN, b"")
        assert self.machine.apply(entry) == self.twin.apply(entry) == []

    def result(self, op, *args, **header):
        """The result of one command in an entry of its own."""
        results = self.batch([request(op, *args, **header)])
        return results[0]

    def result_for(self, key, op, *args, **header):
        """Like `result`, but sent with this access key."""
        results = self.apply([to_authenticated_command(request(op, *args, **header), key, self.machine.feature_level)])
        return results[0]

    def execute(self, op, *args, **header):
        """Like `result`, but returns only the fields, or raises the error."""
        status, _, fields = self.result(op, *args, **header)
        if status:
            raise from_wire(status, error_message(status, *fields), *fields)
        return fields

    def read(self, op, *args, bounds=BOUNDS):
        return reads.execute_read(self.machine.history, request(op, *args), bounds)[0]

    def value(self, key, revision=None):
        record = self.read("get", key, revision)[0]
        return None if record is None else record[1]

    def expire(self):
        """Propose the expiries that are due, as the leader's kv-server does. Returns their number."""
        return self.execute("expire", tuple(self.machine.leases.find_expired(self.now, 1_000)))[0]

    def watch(self, key, prefixes, start=None, **options):
        """Open a watch with more credit than it will need."""
        return self.watches.add(key, normalize_keys(prefixes), start, CREDIT, EventOptions(**options))

    def poll(self, prefixes, after, options=DEFAULT_OPTIONS, max_bytes=1 << 20):
        """Serve a long poll."""
        return poll(self.watches.index, Selection(normalize_keys(prefixes), options), after, max_bytes)[:3]

    def events(self, max_bytes=1 << 20, max_events=50_000, calls=1_000_000):
        """The events that can be sent now, or within `calls` calls, by watch. A compacted watch has "compacted"."""
        by_watch = {}
        has_more = True
        while has_more and calls:
            calls -= 1
            frames, compacted, has_more = self.watches.collect(max_bytes, max_events=max_events)
            for keys, frame in frames:
                kind, events, last, _ = codec.unpack_stream(frame)
                assert kind == client.FRAME_EVENTS
                assert events[-1][1][3] == last
                for key in keys:
                    by_watch.setdefault(key, []).extend(events)
            for key in compacted:
                by_watch.setdefault(key, []).append("compacted")
        return by_watch

    def check_equal(self):
        assert dump(self.machine) == dump(self.twin)


def code(error):
    return error.code
