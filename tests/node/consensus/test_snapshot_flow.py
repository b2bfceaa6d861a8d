"""A snapshot transfer in virtual time: slowness resends nothing, and every loss is repaired.

The sender is real. The receiver replies as every release does, with the offset that it needs next.
"""

import heapq
import itertools
import math
import random
from dataclasses import dataclass, replace

import pytest

from danube_raft.config import MIB, Config
from danube_raft.node.consensus.snapshots.snapshot_coordinator import MAX_UNSTAGED_CHUNKS
from danube_raft.node.consensus.snapshots.snapshot_sender import SnapshotSender
from danube_raft.node.log_writer.snapshot_io import READER_IDLE_TIMEOUT_MS
from danube_raft.wire import local, peer
from tests.support.stepped.stepped_consensus import snapshot_done
from tests.support.suite.seeds import series

RECEIVER = 3
HEADER_BYTES = 400
CHUNK_DATA = memoryview(bytes(MIB))


@dataclass
class Conditions:
    size_bytes: int
    megabits: float
    round_trip_ms: int = 2
    leader_fsync_ms: int = 0
    receiver_fsync_ms: int = 0
    loss_chance: float = 0
    lossy_until: int = 0

    @property
    def link_ms(self):
        return self.size_bytes / self.megabits / 125


class TransferRun:
    def __init__(self, conditions, seed=0, **settings):
        self.conditions, self.rng = conditions, random.Random(seed)
        self.snapshot = snapshot_done(10, size=conditions.size_bytes)
        self.outbox, self.events, self.event_numbers = [], [], itertools.count()
        self.sender = SnapshotSender(replace(Config(), **settings), self.outbox, self._send, str)
        self.now = self.link_free_at = self.last_read_at = self.max_read_gap_ms = self.max_queue_ms = 0
        self.payload_bytes = self.link_bytes = self.stored_bytes = self.unstaged_count = 0

    def run(self, limit_ms=10_000_000):
        while self.stored_bytes < self.conditions.size_bytes:
            assert self.now <= limit_ms, self.conditions
            self.sender.tick({RECEIVER: "snapshot"}, {RECEIVER: 0}, self.snapshot, 0, self.now)
            assert self.sender.pinned_index(self.now) == self.snapshot.index
            for _, read in self.outbox:
                assert isinstance(read, local.ReadChunk), "a loss must not be taken for a rejection"
                self._schedule(self._disk_free_at(self.conditions.leader_fsync_ms), self._read, read)
            self.outbox.clear()
            if self.events and self.events[0][0] <= self.sender.next_timer():
                self.now, _, action, message = heapq.heappop(self.events)
                action(message)
            else:
                self.now = self.sender.next_timer()
        return self

    def _schedule(self, due_at, action, message):
        heapq.heappush(self.events, (math.ceil(due_at), next(self.event_numbers), action, message))

    def _disk_free_at(self, fsync_ms):
        """The log-writer runs one fsync after the other, and serves its other jobs between them."""
        return (self.now // fsync_ms + 1) * fsync_ms if fsync_ms else self.now

    def _is_lost(self):
        return self.now < self.conditions.lossy_until and self.rng.random() < self.conditions.loss_chance

    def _read(self, read):
        self.max_read_gap_ms, self.last_read_at = max(self.max_read_gap_ms, self.now - self.last_read_at), self.now
        data = CHUNK_DATA[: min(read.max_bytes, self.conditions.size_bytes - read.offset)]
        self.sender.on_chunk_read(local.Chunk(read.index, read.term, read.offset, data), self.now)

    def _send(self, receiver, chunk):
        if self._is_lost():
            if self.rng.random() < 0.5:
                self._schedule(self.now, self.sender.on_send_failed, receiver)
            return
        message_bytes = len(chunk.data) + HEADER_BYTES
        self.payload_bytes += len(chunk.data)
        self.link_bytes += message_bytes
        self.link_free_at = max(self.link_free_at, self.now) + message_bytes / self.conditions.megabits / 125
        self.max_queue_ms = max(self.max_queue_ms, self.link_free_at - self.now)
        self._schedule(self.link_free_at + self.conditions.round_trip_ms / 2, self._receive, chunk)

    def _receive(self, chunk):
        if self.unstaged_count < MAX_UNSTAGED_CHUNKS:
            self.unstaged_count += 1
            self._schedule(self._disk_free_at(self.conditions.receiver_fsync_ms), self._stage, chunk)

    def _stage(self, chunk):
        self.unstaged_count -= 1
        if chunk.offset == self.stored_bytes:
            self.stored_bytes += len(chunk.data)
        if not self._is_lost():
            reply = peer.SnapshotChunkReply(chunk.index, chunk.last_term, self.stored_bytes, False)
            self._schedule(self.now + self.conditions.round_trip_ms / 2, self._reply, reply)

    def _reply(self, reply):
        self.sender.on_reply(peer.Header(7, RECEIVER, 2, 2, 1), reply, self.now)


def draw_conditions(rng, delays_ms):
    return Conditions(
        size_bytes=rng.randrange(1_000, rng.choice((1, 5, 60)) * MIB),
        megabits=10 ** rng.uniform(-0.5, 3),
        round_trip_ms=rng.choice(delays_ms[:4]),
        leader_fsync_ms=rng.choice(delays_ms),
        receiver_fsync_ms=rng.choice(delays_ms),
    )


@pytest.mark.parametrize("seed", series(40, long=1_000))
def test_slow_link_or_disk_causes_no_resend(seed):
    conditions = draw_conditions(random.Random(seed), (0, 40, 600, 4_000, 20_000))
    assert TransferRun(conditions).run().payload_bytes == conditions.size_bytes


@pytest.mark.parametrize("seed", series(20, long=500))
def test_transfer_fills_the_link(seed):
    rng = random.Random(seed)
    megabits = 10 ** rng.uniform(0, 2.3)
    slow_disk = {rng.choice(("leader_fsync_ms", "receiver_fsync_ms")): rng.choice((0, 100, 600))}
    conditions = Conditions(int(megabits * 125 * 20_000), megabits, rng.choice((1, 40, 300)), **slow_disk)
    assert TransferRun(conditions).run(limit_ms=1.3 * conditions.link_ms).link_bytes <= 1.01 * conditions.size_bytes


@pytest.mark.parametrize("seed", series(40, long=1_000))
def test_transfer_completes_soon_after_losses_end(seed):
    rng = random.Random(seed)
    conditions = draw_conditions(rng, (0, 5, 40))
    lossy = replace(conditions, loss_chance=rng.choice((0.05, 0.3, 0.7, 1)), lossy_until=rng.randrange(30_000))
    TransferRun(lossy, seed).run(limit_ms=lossy.lossy_until + 2 * conditions.link_ms + 10_000)


def test_slow_transfer_keeps_its_log_pin_and_its_file_open():
    transfer = TransferRun(Conditions(20 * MIB, megabits=0.5), snapshot_pin_ms=30_000).run()
    assert transfer.now > 300_000
    assert transfer.max_read_gap_ms < READER_IDLE_TIMEOUT_MS


def test_queue_of_a_slow_link_stays_short():
    assert TransferRun(Conditions(60 * MIB, megabits=20)).run().max_queue_ms < 3_500
