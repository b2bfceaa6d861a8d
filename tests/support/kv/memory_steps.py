"""Fills a state machine to a memory capacity, and takes it through the steps that every admitted store must survive."""

import random
from collections import deque
from functools import partial
from itertools import islice

from danube_raft.kv.events import EventOptions
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import FrozenState
from danube_raft.kv.watches import Watches
from danube_raft.wire import client, codec
from danube_raft.wire.commands import build_command, to_command
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry
from danube_raft.wire.lease_operations import ExpireOp
from danube_raft.wire.transactions import DeleteRangeStep
from tests.support.kv.kv_driver import WALL_MS, request
from tests.support.kv.store_shapes import END_KEY, FIRST_KEY, TTL_MS

BUFFER_BYTES = 8 << 10
SLICE_ITEMS = 32
WATCH_GROUPS = 4


class MemorySteps:
    """One state machine with watches, and a file for its snapshot."""

    def __init__(self, snapshot_path):
        self.machine = Machine()
        self.machine.set_feature_level(FEATURE_LEVEL)
        self._path = snapshot_path
        self._watches = Watches(self.machine.history)
        self._job = None

    def run(self, shape, capacity_bytes, seed):
        """Yield the name of each step after it has run. The seed selects the steps."""
        choose = random.Random(f"steps {seed}").choice
        self.fill(shape, capacity_bytes)
        yield "fill"
        has_leases = shape.has_ttls or shape.keys_per_lease
        remove = choose((self.delete, self.expire)) if has_leases else self.delete
        reload = self.freeze, self.save, self.install
        steps = [
            *choose(((), (self.compact,))),
            *reload,
            self.watch,
            # A snapshot that the delete overtakes, or the compaction, or that holds the tombstones.
            *choose(
                (
                    (self.freeze, remove, self.deliver, self.compact, self.save),
                    (remove, self.deliver, self.freeze, self.compact, self.save),
                    (remove, *reload, self.deliver, self.compact),
                )
            ),
        ]
        for step in steps:
            step()
            yield step.__name__
        assert not self.machine.history.state_bytes

    def _apply(self, command, elapsed_ms=0):
        """Each write has an entry and a time of its own, so that records share no integers."""
        index = self.machine.applied_index + 1
        entry = Entry(index, 1, KIND_BATCH, self.machine.cluster_ms + elapsed_ms, WALL_MS + index, NO_ORIGIN, b"")
        ((status, *_),) = self.machine.apply(entry, [command])
        assert status == client.STATUS_OK

    def fill(self, shape, capacity_bytes):
        requests = shape.requests()
        while self.machine.memory_bytes < capacity_bytes:
            for packed_request in islice(requests, 4):
                self._apply(to_command(client.check(codec.unpack(packed_request))))

    def freeze(self):
        self._job = FrozenState(self.machine, SLICE_ITEMS)

    def save(self):
        with self._path.open("wb") as file:
            file.writelines(self._job)
        self._job.close()
        self._job = None

    def install(self):
        self._watches.detach()
        self.machine.release_memory()
        with self._path.open("rb") as file:
            self.machine = restore(iter(partial(file.read, BUFFER_BYTES), b""))
        self._watches.attach(self.machine.history)

    def watch(self):
        """Open watches that share nothing. Only the first has the credit to read all events."""
        for number in range(WATCH_GROUPS):
            credit = 1 if number else 1 << 60
            self._watches.add(number, (FIRST_KEY, f"/other{number}"), None, credit, EventOptions(prev=True))

    def deliver(self):
        deque(iter(lambda: self._watches.collect(BUFFER_BYTES).has_more, False), maxlen=0)
        assert self._watches.progress_revision(0) == self.machine.revision

    def delete(self):
        self._apply(to_command(request("txn", (), (DeleteRangeStep(start=FIRST_KEY, end=END_KEY).to_step(),))))

    def expire(self):
        while leases := self.machine.leases.find_expired(TTL_MS, 100):
            self._apply(build_command(ExpireOp(tuple(leases))), TTL_MS)
        # The fill may have ended before the last key got its TTL.
        self.delete()

    def compact(self):
        self._apply(to_command(request("compact", self.machine.revision)))
