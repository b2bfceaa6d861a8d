"""When this node makes a snapshot, which snapshot its state begins with, and what clients get of its snapshots.

A snapshot is due when the log that was applied since the last one has as many bytes as `snapshot_log_bytes` or as the last
snapshot, whichever is more, and the pause after the last one is over (`backoff_ms`); or on request. All nodes apply the same
log, so all snapshots would be due at once: each node waits for its turn, in the order of the members. The pause is counted from
when the last snapshot was due, not from when the node's turn came, so that the nodes stay apart.

A snapshot is also due after the pause if the state has shrunk to a quarter, and by at least `snapshot_log_bytes`. A prefix delete takes
few bytes in the log, but without a new snapshot every restart would load all deleted keys and delete them again.

A node makes one snapshot at a time. It gives up after `snapshot_max_ms`, and when a snapshot of the leader replaces the state. A
failure, even a full disk, costs nothing but the snapshot: the node logs it and tries again after `snapshot_backoff_max_ms`, not
sooner. A node that was started on a full disk makes none.

Consensus chooses the snapshot that the state begins with, and reports when one of the leader was installed.

A file may rot after it was written, and then no node that needs it can catch up. If a snapshot cannot be sent, or a peer rejects it,
consensus requests a check: this node reads the file once, in the background. It deletes a snapshot only if this has proven damage, never
because of what a peer reports: a receiver with a bad disk rejects every snapshot.

    damaged      delete the file and make another snapshot at once, if need be of the same entry
    undamaged    log that the receiver's disk or the network is to blame
    unreadable   keep the file, since the disk may recover, but do not send it; make another snapshot at once
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed, NewerFormat, NoLeader, NoSpace
from danube_raft.kv.gc_tuning import collector_paused
from danube_raft.kv.machine import Machine
from danube_raft.node.histogram import Histogram
from danube_raft.node.kv_server.memory import Shrinkage
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.system.forked_job import ABANDONED, Begin, Encode, Failed, Outcome, Work, Worker
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire import codec, local
from danube_raft.wire.client import ARGS
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.local import Applied, Chain, GetChain, SnapshotDone, SnapshotUnusable

SNAPSHOT_CHILD = b"dr-snapshot"
CHECK_CHILD = b"dr-check"

SHARE = 2
BACKOFF_MIN_MS = 2_000
GUESS_MIN_MS = 500
GUESS_BYTES_PER_MS = 32 << 10

log = logging.getLogger("danube_raft.kv_server")


def backoff_ms(took_ms: int, max_ms: int) -> int:
    """How far apart two snapshots are due at least, if the last one took `took_ms`: SHARE times as long, within limits.

    The log goes back to the older of two snapshots, so a pause costs space: at 10 MB/s of log, half a minute is 300 MB, twice.
    A snapshot costs processor time, though at a low priority.
    """
    return min(max(SHARE * took_ms, BACKOFF_MIN_MS), max_ms)


def guessed_ms(state_bytes: int) -> int:
    """How long a snapshot of such a state may take, for the first one of a boot. All members guess the same."""
    return GUESS_MIN_MS + state_bytes // GUESS_BYTES_PER_MS


def write_snapshot(files: SnapshotFiles, machine: Machine, encode: Encode) -> Work:
    """Write a snapshot of the state as it is now. The result is for `made_of`.

    It waits for the chain hash of the log up to and including the applied entry.
    """
    index, term = machine.applied_index, machine.applied_term
    chunks = encode(machine)
    chain = yield
    writer = files.store.writer(index, term, chain)
    try:
        for chunk in chunks:
            writer.write(chunk)
            yield
    except GeneratorExit:
        writer.abort()
        raise
    made = writer.commit()
    # To delete a large file takes some 0.1 s: a child spares its parent that. The parent deletes what is left.
    with suppress(DiskFailed):
        files.tidy()
    return codec.pack(tuple(made))


def made_of(result: bytes) -> SnapshotMeta:
    """The snapshot that was written."""
    return SnapshotMeta(*codec.unpack(result))


def check_snapshot(files: SnapshotFiles, meta: SnapshotMeta, _: Encode) -> Work:
    """Read a snapshot, and delete it if it is damaged. The result is the damage as a text, empty if there is none."""
    yield
    try:
        for _frame in files.store.read(meta):
            yield
    except (Corrupt, NewerFormat) as error:
        files.store.delete(meta)
        return error.message.encode()
    return b""


class SnapshotService(Service):
    """Makes, checks and loads the snapshots of one node.

    `replace_state` replaces the state of the whole kv-server. `caught_up` tells whether the node serves clients.
    """

    def __init__(
        self,
        replica: Replica,
        queue: ReadQueue,
        files: SnapshotFiles,
        begin: Begin,
        replace_state: Callable[[Machine, int], None],
        caught_up: Callable[[], bool],
    ) -> None:
        self.operations = {
            "snapshot_take": self._take,
            "snapshot_chunk": lambda request, now: queue.serve(request, self._chunk, now),
        }
        self.messages = {
            local.LoadSnapshot: self._load,
            local.SnapshotInstalled: self._install,
            local.WantSnapshot: self._wanted,
            local.CheckSnapshot: self._check,
            Chain: self._chain_read,
        }
        self.files = files
        self._replica = replica
        self._queue = queue
        self._replace_state = replace_state
        self._caught_up = caught_up
        self._worker = Worker(begin, replica.config.snapshot_max_ms)
        self._making = SnapshotDone(0, 0, b"", 0, b"", 0, b"")
        """The snapshot that is being made, without what is known only at its end."""
        self.wake_at_bytes = NEVER
        """The hub wakes this service when `Replica.applied_bytes` reaches this."""
        self._since_bytes = 0
        """Value of `Replica.applied_bytes` where the log begins that counts for the next snapshot."""
        self._shrinkage = Shrinkage(replica.config.snapshot_log_bytes)
        self._last_due_at = 0
        self._backoff_ms = replica.config.snapshot_backoff_max_ms
        self._paused_until = 0
        """After a failure."""
        self._due_at = NEVER
        self._durations = Histogram()
        self._taken = self._failed = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        """See Service: report to consensus the snapshots from which it may choose."""
        self._replica.send(self.files.found())

    # ---------------------------------------------------------------- the state

    @collector_paused()
    def _load(self, chosen: local.LoadSnapshot, now: int) -> None:
        """Begin with the chosen snapshot, or with nothing. If the snapshot is damaged, report those that are left."""
        machine = self.files.load(chosen.index, chosen.term)
        if machine is None:
            self._replica.send(self.files.found())
            return
        self._replace_state(machine, now)
        self._loaded(machine, now)

    @collector_paused()
    def _install(self, point: local.SnapshotInstalled, now: int) -> None:
        """Continue with the leader's snapshot, unless more is applied here already."""
        machine = self.files.install(point.index, point.term)
        if machine.applied_index > self._replica.machine.applied_index:
            self._replace_state(machine, now)
        self._loaded(machine, now)

    def _loaded(self, machine: Machine, now: int) -> None:
        """The newest snapshot, if there is one, was loaded into `machine`. Report it, and the state in use, to consensus."""
        self._worker.abandon(now)
        self._since_bytes, self._due_at = self._replica.applied_bytes, NEVER
        self._last_due_at = now
        self._set_backoff(guessed_ms(machine.state_bytes))
        meta = self.files.newest
        if meta is not None:
            self._replica.send(_done(meta, machine.cluster_ms, machine.configuration))
        machine = self._replica.machine
        self._replica.send(Applied(machine.applied_index, machine.feature_level))
        self._shrinkage.reset()
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:  # noqa: ARG002
        """See Service: wake up when the state has shrunk enough for a snapshot."""
        self._shrinkage.observe(before_bytes, self._replica.machine.history.state_bytes)
        if self._shrinkage.has_shrunk:
            self.wake(self._backoff_ends)

    # ---------------------------------------------------------------- requests

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being made or checked."""
        return self._worker.busy

    def request(self, now: int) -> None:
        """Make a snapshot as soon as no other one is being made and the pause after a failure is over."""
        self._due_at = max(now, self._paused_until)
        self.wake(self._due_at)

    def _wanted(self, want: local.WantSnapshot, now: int) -> None:
        """A follower without a state needs a snapshot that reaches `want.index`. If one is being made that began too early, the
        next request finds out."""
        if self.busy:
            return
        newest = self.files.newest
        exists = newest is not None and newest.index >= want.index
        if not exists and self._replica.machine.applied_index >= want.index:
            self.request(now)

    def _check(self, check: local.CheckSnapshot, now: int) -> None:
        """If a snapshot is being made, there is nothing to do: consensus sends that one next."""
        meta = self.files.kept(check.index, check.term)
        if meta is None:
            self._replica.send(SnapshotUnusable(check.index, check.term))
        elif not self.busy:
            work = partial(check_snapshot, self.files, meta)
            self._worker.start(CHECK_CHILD, work, partial(self._checked, meta), now)
            self._worker.give(b"begin")
            self.wake()

    def _chain_read(self, point: Chain, now: int) -> None:  # noqa: ARG002
        """Pass the chain hash on to the snapshot that waits for it."""
        if point.index == self._making.index:
            assert point.term == self._making.term, "what is applied is committed, and keeps its term"
            self._worker.give(point.chain)

    # ---------------------------------------------------------------- when

    def turn(self, now: int) -> None:
        """See Service: check on the work in the background, or begin a snapshot that is due."""
        self.wake_at_bytes = NEVER
        self._worker.turn(now)
        if not self.busy:
            self._begin_if_due(now)
        if self.busy:
            self.wake(self._worker.poll_at)
        else:
            self.wake(self._due_at)
            if self._full:
                self.wake(self._backoff_ends)
            else:
                self.wake_at_bytes = self._full_at

    def _begin_if_due(self, now: int) -> None:
        machine = self._replica.machine
        if self._full and now >= self._backoff_ends:
            self._since_bytes = self._replica.applied_bytes
            self._shrinkage.reset()
            self._last_due_at = now
            self._due_at = min(self._due_at, now + self._wait_ms(machine))
        if now < self._due_at:
            return
        self._due_at = NEVER
        index, term = machine.applied_index, machine.applied_term
        if self.files.read_only or index < self.files.next_index:
            return
        self._making = _done(SnapshotMeta(index, term, 0), machine.cluster_ms, machine.configuration)
        self._worker.start(SNAPSHOT_CHILD, partial(write_snapshot, self.files, machine), self._made, now)
        self._replica.send(GetChain(index))

    def _set_backoff(self, took_ms: int) -> None:
        self._backoff_ms = backoff_ms(took_ms, self._replica.config.snapshot_backoff_max_ms)

    @property
    def _backoff_ends(self) -> int:
        return max(self._last_due_at + self._backoff_ms, self._paused_until)

    @property
    def _full_at(self) -> int:
        newest = self.files.newest
        size = 0 if newest is None else newest.size
        return self._since_bytes + max(self._replica.config.snapshot_log_bytes, size)

    @property
    def _full(self) -> bool:
        return self._replica.applied_bytes >= self._full_at or self._shrinkage.has_shrunk

    def _wait_ms(self, machine: Machine) -> int:
        """How long the members before this node need for their snapshots."""
        if not machine.configuration:
            return 0
        members = sorted(member.node_id for member in unpack_configuration(machine.configuration).members)
        if self._replica.identity.node_id not in members:
            return 0
        turn_ms = min(guessed_ms(machine.state_bytes), self._backoff_ms // len(members))
        return members.index(self._replica.identity.node_id) * turn_ms

    # ---------------------------------------------------------------- results

    def _made(self, outcome: Outcome, now: int) -> None:
        making = self._making
        if isinstance(outcome, Failed):
            try:
                self.files.store.discard(making.index, making.term)
            except DiskFailed as error:
                # The next start removes it.
                log.warning("an unfinished snapshot was not deleted: %s", error.message)
            if outcome is not ABANDONED:
                self._failed += 1
                self._due_at = self._paused_until = now + self._replica.config.snapshot_backoff_max_ms
                log.warning("no snapshot of index %d: %s", making.index, outcome.reason)
        else:
            took_ms = now - self._worker.began_at
            self._taken += 1
            self._durations.observe(took_ms * 1_000_000)
            self._set_backoff(took_ms)
            meta = made_of(outcome)
            self.files.made(meta)
            self._replica.send(_done(meta, making.stamp_ms, making.configuration))

    def _checked(self, meta: SnapshotMeta, outcome: Outcome, now: int) -> None:
        if outcome == b"":
            log.warning(
                "the snapshot of index %d is undamaged, although it could not be sent or was rejected: check the disks of "
                "both nodes and the network",
                meta.index,
            )
        elif outcome is not ABANDONED:
            if isinstance(outcome, Failed):
                log.warning("the snapshot of index %d cannot be checked: %s", meta.index, outcome.reason)
            else:
                damage = outcome.decode(errors="replace")
                log.warning("%s: check the disk; deleted this snapshot, making another one", damage)
                self._replica.counters["snapshots_damaged"] += 1
            self.files.unusable(meta)
            self._replica.send(SnapshotUnusable(meta.index, meta.term))
            self._due_at = max(now, self._paused_until)

    def close(self) -> None:
        self._worker.abandon(0)

    def report(self) -> dict[str, Any]:
        newest = self.files.newest
        return {
            "snapshot_index": 0 if newest is None else newest.index,
            "snapshot_bytes": 0 if newest is None else newest.size,
            "snapshot_pid": self._worker.pid,
            "snapshots_taken": self._taken,
            "snapshots_failed": self._failed,
            "snapshot_seconds": self._durations.report(),
        }

    # ---------------------------------------------------------------- operators

    def _take(self, request: ClientRequest, now: int) -> None:
        """`snapshot_take` names an index that the snapshot must reach (0: what is applied here now).

        The node answers at once, with the newest snapshot if that reaches the index. If not, it makes one, and a client that
        repeats the request with the same index gets it when it is done. So no request waits here.

        What is applied here is at least what this node has answered to a linearizable read before. A client that makes such a
        read first gets a snapshot of everything that was acknowledged to any client by then.
        """
        if not self._caught_up():
            raise NoLeader("this node has started and does not know yet what is committed; try again shortly")
        applied_index = self._replica.machine.applied_index
        index = request.fields[ARGS] or applied_index
        newest = self.files.newest
        if newest is not None and newest.index >= index:
            found = (newest.index, newest.term, newest.size, newest.sha256)
            self._replica.answer(request, (index, found))
            return
        if self.files.read_only:
            raise NoSpace("the disk is full, and this node makes no snapshots: ask another one")
        # A snapshot that is being made may have begun too early. The next request finds out.
        if applied_index >= index and not self.busy:
            self.request(now)
        self._replica.answer(request, (index, None))

    def _chunk(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        """`snapshot_chunk` returns bytes of a snapshot's file, which carries its own proof.

        A snapshot that was replaced meanwhile, or never existed, has no chunks.
        """
        index, term, offset, max_bytes = request.fields[ARGS:]
        size = min(max_bytes, self._replica.config.page_max_bytes)
        chunk: bytes | None = None
        try:
            chunk = self.files.store.read_chunk(SnapshotMeta(index, term, 0), offset, size)
        except DiskFailed:
            newest = self.files.newest
            if newest is not None and (newest.index, newest.term) == (index, term):
                raise
        self._queue.spend(0, len(chunk or b""))
        self._replica.answer(request, (chunk,))


def _done(meta: SnapshotMeta, stamp_ms: int, configuration: bytes) -> SnapshotDone:
    return SnapshotDone(meta.index, meta.term, meta.chain, meta.size, meta.sha256, stamp_ms, configuration)
