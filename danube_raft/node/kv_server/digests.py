"""Digests: every node hashes its state at the same log entry, so that a replica that has diverged is found.

- The node freezes its state right after it has applied the entry that requests a digest. It makes one hash at a time, and skips
  digests that are requested meanwhile or before it has caught up. If a hash fails, the node logs that and reports nothing.
- A client that requests a digest while this node is hashing receives the index of the digest in progress.
- The leader requests a digest `digest_ms` after the last one that was applied here. One is in flight at a time.
- A node compares only digests that were requested while this process served: its own report of an earlier start may describe
  a state that was replaced since.
- The node logs a difference once a majority agrees, or cannot agree any more. Reports that arrive later are logged at the next
  digest: a node that is down may stay down for long.
- Every report also names the feature level that the node's version supports. If all members report a higher one for the same digest, the
  leader raises the cluster's level. After an update, this leaves some minutes to go back to the older version. A new cluster has nothing to go
  back to, so its first digests come soon.

`kv/digests.py` decides which replicas have diverged. If this node is one of them, it sets its snapshots aside and ends at once,
before anything more of the wrong state leaves it. It starts again without a state (`consensus/snapshot_coordinator.py`).
"""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from functools import partial
from typing import Any, NoReturn

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed, Overloaded, StateLost
from danube_raft.kv import limits
from danube_raft.kv.digests import KEPT, Verdict, judge
from danube_raft.kv.machine import Machine
from danube_raft.kv.reserved import own_count
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.kv_server.admission import Admission
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.node.system.forked_job import ABANDONED, Begin, Encode, Failed, Outcome, Work, Worker
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.arguments import OWN
from danube_raft.wire.client import ARGS
from danube_raft.wire.entry import Entry, unpack_configuration

DIGEST = "digest"
REPORT = "digest_report"
DIGEST_CHILD = b"dr-digest"

HOLD = "/danube-raft/hold-feature-level"
"""While this key exists, the leader does not raise the feature level. So an operator can still return to the older release."""

NEW_MS = 60_000
"""In its first minute, a cluster is new. Until it has the feature level that this version supports, it makes a digest every RAISE_MS."""
RAISE_MS = 200

NOTHING = Verdict(settled=False, hopeful=True, differ=False, diverged=())

log = logging.getLogger("danube_raft.kv_server")


def hash_state(machine: Machine, encode: Encode) -> Work:
    """SHA-256 of the encoded state as it is now (`kv/snapshot.py`), which is the same on every replica."""
    found, chunks = hashlib.sha256(), encode(machine)
    yield
    for chunk in chunks:
        found.update(chunk)
        yield
    return found.digest()


class DigestService(Service):
    """Requests, makes and compares digests on one node. `begin` begins the hashing in the background."""

    def __init__(
        self,
        replica: Replica,
        admission: Admission,
        writes: WriteService,
        snapshots: SnapshotDir,
        begin: Begin,
    ) -> None:
        self.operations = {DIGEST: self._ask, "digest_reports": self._answer_reports}
        self._replica = replica
        self._admission = admission
        self._writes = writes
        self._snapshots = snapshots
        self._worker = Worker(begin, replica.config.snapshot_max_ms)
        self._hashed_index = 0
        """Of the last state that was hashed, or is being hashed."""
        self._compared: deque[int] = deque(maxlen=KEPT)
        """The digests that were requested while this process served."""
        self._last_at = 0
        """When the last digest was requested here, or applied."""
        self._judged: tuple[int, Verdict] = (0, NOTHING)
        self._difference = ""
        self._made = self._failed = 0
        self._has_asked = False
        self._in_the_way = 0
        """Keys because of which the feature level was not raised."""

    def start(self, now: int) -> None:
        """See Service: the interval between digests begins."""
        self._last_at = now
        self._replica.machine.digests.changed = self.listen

    def state_replaced(self, now: int) -> None:
        """See Service: digests of the old state do not apply to the new one."""
        self._replica.machine.digests.changed = self.listen
        self._compared.clear()
        self._worker.abandon(now)
        self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """See Service: only a leader requests digests."""
        self.wake()

    def applied(self, entry: Entry, now: int) -> None:
        machine, index = self._replica.machine, entry.index
        self.listen(False)
        self.wake()
        if machine.digests.requested_index != index:
            return
        self._last_at = now
        if not self._admission.caught_up:
            return
        if self._judged[1].hopeful:
            self._judge(self._judged[0], waits=False)
        self._compared.append(index)
        if self._worker.busy:
            log.info("no digest of index %d: that of index %d is still being made", index, self._hashed_index)
            return
        self._hashed_index = index
        self._worker.start(DIGEST_CHILD, partial(hash_state, machine), partial(self._hashed, index), now)
        self._worker.give(b"begin")

    def turn(self, now: int) -> None:
        """See Service: check on the hash in progress, compare new reports, and request the next digest if it is due."""
        self._worker.turn(now)
        for index in self._replica.machine.digests.take_news():
            self._judge(index)
            self._raise_feature_level(index)
        if now >= self._ask_at:
            self._last_at, self._has_asked = now, True
            self._writes.propose(DIGEST)
        self.wake(min(self._worker.poll_at, self._ask_at))

    def _hashed(self, index: int, outcome: Outcome, now: int) -> None:  # noqa: ARG002
        if outcome is ABANDONED:
            return
        if isinstance(outcome, Failed):
            self._failed += 1
            log.warning("no digest of index %d: %s", index, outcome.reason)
            return
        self._made += 1
        if not self._replica.machine.digests.knows(index):
            log.warning(
                "the digest of index %d is compared with no other: more than %d were requested while it was made",
                index,
                KEPT - 1,
            )
            return
        self._writes.propose(REPORT, index, FORMAT, outcome, limits.FEATURE_LEVEL)

    def _judge(self, index: int, *, waits: bool = True) -> None:
        machine, node_id = self._replica.machine, self._replica.identity.node_id
        if index not in self._compared or not machine.configuration:
            return
        reports = machine.digests.of(index)
        verdict = judge(reports, unpack_configuration(machine.configuration).voters)
        hashes = ", ".join(
            f"{self._name(each)}: {reports[each].sha256.hex()[:16]}" for each in sorted(reports)
        )
        if node_id in verdict.diverged:
            # Also if the others have made a later digest, which this node may have skipped.
            self._give_up_state(f"at index {index} it is not what a majority of the voters has ({hashes})")
        before = self._judged
        if index < before[0]:
            return
        self._judged = (index, verdict)
        if waits and (verdict.hopeful or self._judged == before):
            return
        if verdict.differ:
            self._differ(index, verdict, hashes)
        elif verdict.settled:
            self._difference = ""

    def _give_up_state(self, why: str) -> NoReturn:
        """Raises StateLost, or Corrupt if the next start would begin with a snapshot of the wrong state again."""
        try:
            self._snapshots.set_aside()
        except DiskFailed as error:
            raise Corrupt(
                f"the state of this node is wrong: {why}; and its snapshots are still there: {error.message}. Move "
                f"{self._snapshots.directory} away, then start the node again"
            ) from None
        raise StateLost(f"the state of this node is wrong: {why}; it starts again without its snapshots")

    def _name(self, node_id: int) -> str:
        """A member as people know it: its address first."""
        member = unpack_configuration(self._replica.machine.configuration).member(node_id)
        return f"node {node_id}" if member is None else f"{member.raft_addr} (node {node_id})"

    def _differ(self, index: int, verdict: Verdict, hashes: str) -> None:
        who = ", ".join(map(self._name, verdict.diverged))
        what = (
            f"{who} differs from the majority"
            if who
            else "no majority of the voters agrees, so it is unknown which state is right"
        )
        self._difference = f"at index {index} the states of the nodes differ: {what} ({hashes})"
        log.warning("%s", self._difference, extra={"fields": {"digest_index": index}})

    def _raise_feature_level(self, index: int) -> None:
        """If the command is lost, the next digest repeats it."""
        machine = self._replica.machine
        if self._replica.role.role != "leader" or not machine.configuration:
            return
        configuration = unpack_configuration(machine.configuration)
        members = {member.node_id for member in configuration.members}.union(configuration.outgoing)
        level = machine.digests.supported_level(index, members)
        if level <= machine.feature_level:
            return
        if HOLD in machine.history.records:
            log.debug("the feature level stays %d because the key %s exists", machine.feature_level, HOLD)
            return
        others = own_count(machine.history)
        if machine.feature_level == 1 and others:
            if others != self._in_the_way:
                log.warning(
                    "the feature level stays %d: level %d needs %s for records of the store, and there are %d other keys: move them",
                    machine.feature_level, level, " and ".join(OWN), others,
                )  # fmt: skip
            self._in_the_way = others
            return
        log.info("all members support feature level %d: raising it from %d", level, machine.feature_level)
        self._writes.propose("raise_feature_level", level)

    @property
    def _ask_at(self) -> int:
        """When this node requests the next digest. Only a leader does, and not while it makes one: with a large state, the requests would
        come so fast that no node could report in time."""
        machine, pause = self._replica.machine, self._replica.config.digest_ms
        if self._replica.role.role != "leader" or not pause or self._worker.busy:
            return NEVER
        is_new = machine.feature_level < limits.FEATURE_LEVEL and machine.cluster_ms < NEW_MS
        if is_new:
            pause = min(pause, RAISE_MS) if self._has_asked else 0
        return self._last_at + pause

    # ---------------------------------------------------------------- clients

    def _ask(self, request: ClientRequest, now: int) -> None:
        """Start a digest, or join the digest in progress. A second digest would be skipped by every node that is still hashing."""
        if not self._worker.busy:
            self._writes.write(request, now)
        elif self._hashed_index in self._compared:
            self._replica.answer(request, (self._hashed_index,))
        else:
            raise Overloaded(
                f"the obsolete digest of index {self._hashed_index} has not finished yet; try again shortly"
            )

    def _answer_reports(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        digests = self._replica.machine.digests
        index = request.fields[ARGS] or digests.requested_index
        rows = [(node_id, *report) for node_id, report in sorted(digests.of(index).items())]
        self._replica.answer(request, (index, rows))

    def close(self) -> None:
        self._worker.abandon(0)

    def report(self) -> dict[str, Any]:
        return {
            "digest_index": self._judged[0],
            "digest_difference": self._difference,
            "digest_pid": self._worker.pid,
            "digests": self._made,
            "digests_failed": self._failed,
        }
