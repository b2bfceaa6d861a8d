"""Tracks each step of a node's snapshot handling, from the messages between its processes and to its peers.

Each step is counted and reported to the checks. A callback can run when a given step is next reached, so a fault can
be injected at a point that random timing would rarely hit.
"""

from typing import NamedTuple

from danube_raft.wire import local, peer
from tests.simulator.checks.facts import (
    PurgeIssued,
    SnapshotLoadRequested,
    SnapshotReported,
    SnapshotRequested,
    StateDiscarded,
)
from tests.simulator.schedule import MS

SNAPSHOT_STEPS = ("take", "taken", "purge", "send", "stage", "staged", "install", "load", "start")
"""In order: start and finish writing a snapshot, purge the log, send a chunk, receive a chunk, receive the last chunk,
reset the log, load the leader's snapshot, and load a local snapshot after a restart.
"""
DIVERGENCE_RECOVERY_STEPS = ("discard", "request")
"""The additional steps of a diverged node: discard its state, and request a snapshot."""

_STEP_BY_MESSAGE = {
    local.Purge: "purge",
    local.StageChunk: "stage",
    local.InstallPoint: "install",
    local.SnapshotInstalled: "load",
    local.LoadSnapshot: "start",
}


TRANSFER_STALL_THRESHOLD_US = 300 * MS
"""A transfer counts as interrupted after this long without a chunk."""


class _ReceivedChunk(NamedTuple):
    sha256: bytes
    sender: int
    term: int
    received_at: int


class SnapshotSteps:
    def __init__(self, node_id, disk, coverage_counts, report_fact):
        self._node_id = node_id
        self._disk = disk
        self._coverage_counts = coverage_counts
        self._report_to_checker = report_fact
        self._pending_step_and_callback = None
        self._is_taking_snapshot = self._is_installing = False
        self._loaded_index_and_term = (0, 0)
        self._last_chunk = None
        """The last snapshot chunk that the node received."""

    def call_at_step(self, step, callback):
        """Call `callback` once, when `step` is next reached. This replaces any earlier callback."""
        assert step in (*SNAPSHOT_STEPS, *DIVERGENCE_RECOVERY_STEPS)
        self._pending_step_and_callback = (step, callback)

    def on_node_stopped(self):
        self._coverage_counts["snapshot_writes_interrupted"] += self._is_taking_snapshot
        self._coverage_counts["installs_interrupted"] += self._is_installing
        self._is_taking_snapshot = self._is_installing = False
        self._loaded_index_and_term = (0, 0)
        self._last_chunk = None
        self._pending_step_and_callback = None

    def on_local_message(self, message, is_to_log_writer=False):
        """Track a message between two of the node's processes."""
        node_id = self._node_id
        if isinstance(message, local.GetChain):
            if not is_to_log_writer:
                self._is_taking_snapshot = True
                self._on_snapshot_step("take")
        elif isinstance(message, local.SnapshotDone):
            self._on_snapshot_done(message)
        elif isinstance(message, local.Purge):
            self._coverage_counts["logs_purged"] += 1
            self._report_to_checker(PurgeIssued(node_id, message.index, self._disk.presumed_intact_snapshots()))
        elif isinstance(message, local.StageChunk):
            self._is_installing = True
        elif isinstance(message, local.ChunkStaged):
            if message.complete:
                self._on_snapshot_step("staged")
        elif isinstance(message, local.SnapshotInstalled | local.LoadSnapshot):
            self._on_snapshot_load_request(message)
        step = _STEP_BY_MESSAGE.get(type(message))
        if step is not None:
            self._on_snapshot_step(step)

    def on_state_lost(self):
        """Track the exit of a kv-server whose state has diverged."""
        self._report_to_checker(StateDiscarded(self._node_id))
        self._on_snapshot_step("discard")

    def on_peer_send(self, message):
        if isinstance(message, peer.SnapshotChunk):
            self._coverage_counts["snapshots_sent"] += message.offset == 0
            self._on_snapshot_step("send")
        elif isinstance(message, peer.AskSnapshot):
            self._coverage_counts["snapshots_requested"] += 1
            self._report_to_checker(SnapshotRequested(self._node_id))
            self._on_snapshot_step("request")

    def on_peer_receive(self, header, message, now):
        """Track a peer message that consensus receives at virtual time `now`."""
        if isinstance(message, peer.SnapshotChunk):
            previous_chunk = self._last_chunk
            self._last_chunk = _ReceivedChunk(message.sha256, header.sender, header.term, now)
            if previous_chunk is not None and previous_chunk.sha256 == message.sha256 and message.offset > 0:
                was_interrupted = (
                    previous_chunk[1:3] != self._last_chunk[1:3]
                    or now - previous_chunk.received_at > TRANSFER_STALL_THRESHOLD_US
                )
                self._coverage_counts["transfers_resumed"] += was_interrupted

    def _on_snapshot_done(self, message):
        self._report_to_checker(SnapshotReported(self._node_id, message))
        if message[:2] != self._loaded_index_and_term:
            self._is_taking_snapshot = False
            self._coverage_counts["snapshots_taken"] += 1
            self._on_snapshot_step("taken")

    def _on_snapshot_load_request(self, message):
        is_from_leader = isinstance(message, local.SnapshotInstalled)
        self._loaded_index_and_term = (message.index, message.term)
        self._report_to_checker(SnapshotLoadRequested(self._node_id, message.index, message.term, is_from_leader))
        if is_from_leader:
            self._is_installing = False
            self._coverage_counts["snapshots_installed"] += 1
        elif message.index:
            self._coverage_counts["restarts_from_snapshot"] += 1
            # Count a fallback if a newer snapshot exists but is unreadable.
            self._coverage_counts["snapshot_fallbacks"] += self._disk.has_corrupt_snapshot_after(message.index)

    def _on_snapshot_step(self, step):
        if self._pending_step_and_callback is not None and self._pending_step_and_callback[0] == step:
            callback, self._pending_step_and_callback = self._pending_step_and_callback[1], None
            self._coverage_counts[f"stopped at {step}"] += 1
            callback()
