"""Tracks each step of a node's snapshot handling, from the messages between its processes and to its peers.

Each step is counted and reported to the checks. A trap fires the next time that a given step is reached, so a fault can
be injected at a point that random timing would rarely hit.
"""

from typing import NamedTuple

from danube_raft.wire import local, peer
from tests.simulator.checks.facts import LoadTold, PurgeIssued, SnapshotTold, StateAwaited, StateGivenUp
from tests.simulator.schedule import MS

STEPS = ("take", "taken", "purge", "send", "stage", "staged", "install", "load", "start")
"""Begin to write one, have written it; forget the log; send and receive a chunk; have received all; begin the log behind
it; load it into the state machine; begin with one's own after a restart."""
LOST = ("lost", "ask")
"""Steps of a node that has lost its state, beside those of receiving: give it up, and request a snapshot."""

_STEP_OF = {
    local.Purge: "purge",
    local.StageChunk: "stage",
    local.InstallPoint: "install",
    local.SnapshotInstalled: "load",
    local.LoadSnapshot: "start",
}


SILENCE_US = 300 * MS
"""A transfer that says nothing for so long was broken."""


class _Chunk(NamedTuple):
    sha256: bytes
    sender: int
    term: int
    at: int


class SnapshotSteps:
    def __init__(self, node_id, disk, counts, tell):
        self._node_id = node_id
        self._disk = disk
        self._counts = counts
        self._tell = tell
        self._trap = None
        self._taking = self._installing = False
        self._loaded = (0, 0)
        self._chunk = None
        """The last that was taken."""

    def set_trap(self, step, spring):
        """Call `spring` when `step` is reached, once; in place of any trap before."""
        assert step in (*STEPS, *LOST)
        self._trap = (step, spring)

    def stopped(self):
        self._counts["takes_interrupted"] += self._taking
        self._counts["installs_interrupted"] += self._installing
        self._taking = self._installing = False
        self._loaded = (0, 0)
        self._chunk = None
        self._trap = None

    def said(self, message, to_log=False):
        """One of the node's processes sends this to another; `to_log`: to the log-writer."""
        node = self._node_id
        if isinstance(message, local.GetChain):
            if not to_log:
                self._taking = True
                self._reached("take")
        elif isinstance(message, local.SnapshotDone):
            self._done(message)
        elif isinstance(message, local.Purge):
            self._counts["logs_purged"] += 1
            self._tell(PurgeIssued(node, message.index, self._disk.trusted()))
        elif isinstance(message, local.StageChunk):
            self._installing = True
        elif isinstance(message, local.Staged):
            if message.complete:
                self._reached("staged")
        elif isinstance(message, local.SnapshotInstalled | local.LoadSnapshot):
            self._load(message)
        step = _STEP_OF.get(type(message))
        if step is not None:
            self._reached(step)

    def state_lost(self):
        """The kv-server has ended because its state is wrong."""
        self._tell(StateGivenUp(self._node_id))
        self._reached("lost")

    def sent(self, message):
        if isinstance(message, peer.SnapshotChunk):
            self._counts["snapshots_sent"] += message.offset == 0
            self._reached("send")
        elif isinstance(message, peer.AskSnapshot):
            self._counts["without_state"] += 1
            self._tell(StateAwaited(self._node_id))
            self._reached("ask")

    def received(self, header, message, now):
        """Consensus takes this of a peer, at virtual time `now`."""
        if isinstance(message, peer.SnapshotChunk):
            before = self._chunk
            self._chunk = _Chunk(message.sha256, header.sender, header.term, now)
            if before is not None and before.sha256 == message.sha256 and message.offset > 0:
                broken = before[1:3] != self._chunk[1:3] or now - before.at > SILENCE_US
                self._counts["transfers_resumed"] += broken

    def _done(self, done):
        self._tell(SnapshotTold(self._node_id, done))
        if done[:2] != self._loaded:
            self._taking = False
            self._counts["snapshots_taken"] += 1
            self._reached("taken")

    def _load(self, message):
        installed = isinstance(message, local.SnapshotInstalled)
        self._loaded = (message.index, message.term)
        self._tell(LoadTold(self._node_id, message.index, message.term, installed))
        if installed:
            self._installing = False
            self._counts["snapshots_installed"] += 1
        elif message.index:
            self._counts["restarts_from_snapshot"] += 1
            # One that is newer is there and cannot be read.
            self._counts["loads_of_the_older"] += self._disk.has_bad_after(message.index)

    def _reached(self, step):
        if self._trap is not None and self._trap[0] == step:
            spring, self._trap = self._trap[1], None
            self._counts[f"stopped at {step}"] += 1
            spring()
