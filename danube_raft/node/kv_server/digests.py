"""Digests: every node hashes its state at the same log index, to detect a replica that has diverged.

- A node freezes its state immediately after applying the entry that requests a digest. It computes one hash at a time,
  and skips digests that are requested during that time or before it has caught up. If hashing fails, the node logs the
  failure and sends no report.
- A client that requests a digest while this node is hashing receives the index of the digest in progress.
- The leader requests a digest `digest_ms` after it applied the previous one. At most one is in flight.
- A node compares only digests that were requested while this process was serving, because its own report from before
  a restart may describe a state that has since been replaced.
- A mismatch is logged once a majority agrees, or can no longer agree. If reports are missing, it is logged at the next
  digest, because a node that is down may stay down for a long time.
- Each report includes the feature level that the node's release supports (`level_raiser.py`).

`kv/digests.py` decides which replicas have diverged. If this node is one of them, it records that on disk and
exits immediately, so that it serves nothing more from the diverged state. It then restarts without a state, and waits
for the leader's snapshot (`consensus/snapshot_coordinator.py`).
"""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from functools import partial
from typing import NoReturn

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed, Overloaded, StateLost
from danube_raft.kv import limits
from danube_raft.kv.digests import MAX_RETAINED_DIGESTS, Verdict, compare_reports
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.kv_server.admission import Admission
from danube_raft.node.kv_server.level_confirmation import LevelConfirmation
from danube_raft.node.kv_server.level_raiser import LevelRaiser
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.writes import WriteService
from danube_raft.node.system.forked_job import ABANDONED, Encode, JobFailure, JobRunner, Outcome, StartJob, Work
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.client import ARGS
from danube_raft.wire.entry import Entry, unpack_configuration
from danube_raft.wire.status import KvStatus

DIGEST = "digest"
REPORT = "digest_report"
DIGEST_CHILD = b"dr-digest"

NOTHING = Verdict(has_majority=False, is_majority_possible=True, has_mismatch=False, diverged=())

log = logging.getLogger("danube_raft.kv_server")


def hash_state(machine: Machine, encode: Encode) -> Work:
    """Compute the SHA-256 of the current state. Its encoding (`kv/snapshot.py`) is identical on every replica."""
    found, chunks = hashlib.sha256(), encode(machine)
    yield
    for chunk in chunks:
        found.update(chunk)
        yield
    return found.digest()


class DigestService(Service):
    """Requests, computes and compares digests on one node. `begin` starts the background hashing job."""

    def __init__(
        self,
        replica: Replica,
        admission: Admission,
        writes: WriteService,
        snapshots: SnapshotDir,
        begin: StartJob,
        raiser: LevelRaiser,
        confirmation: LevelConfirmation,
    ) -> None:
        self.operations = {DIGEST: self._ask, "digest_reports": self._answer_reports}
        self._replica = replica
        self._admission = admission
        self._writes = writes
        self._raiser = raiser
        self._confirmation = confirmation
        self._snapshots = snapshots
        self._worker = JobRunner(begin, replica.config.snapshot_max_ms)
        self._hashed_index = 0
        """Log index of the state that is being hashed, or was hashed last."""
        self._compared: deque[int] = deque(maxlen=MAX_RETAINED_DIGESTS)
        """Indexes of the digests that were requested while this process was serving."""
        self._last_at = 0
        """Time at which this node last proposed or applied a digest request."""
        self._judged: tuple[int, Verdict] = (0, NOTHING)
        self._difference = ""
        self._made = self._failed = 0
        self._has_asked = False

    def start(self, now: int) -> None:
        """Start the digest interval, and reschedule after the first entry, which lists the members of a new cluster."""
        self.listen()
        self._last_at = now
        self._replica.machine.digests.on_change = self.listen

    def state_replaced(self, now: int) -> None:
        """Discard the digests of the old state, which do not apply to the new state."""
        self._replica.machine.digests.on_change = self.listen
        self._compared.clear()
        self._worker.abandon(now)
        self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Reschedule, because the role determines whether this node requests digests."""
        self.wake()

    def applied(self, entry: Entry, now: int) -> None:
        machine, index = self._replica.machine, entry.index
        self.listen(False)
        self.wake()
        if machine.digests.requested_index != index:
            return
        self._last_at = now
        if not self._admission.caught_up:
            # A new cluster's readiness waits for this digest, so request another immediately.
            self._has_asked = False
            return
        if self._judged[1].is_majority_possible:
            self._judge(self._judged[0], waits=False)
        self._compared.append(index)
        if self._worker.is_busy:
            log.info(
                "skipped the digest at index %d: the digest at index %d is still in progress",
                index,
                self._hashed_index,
            )
            return
        self._hashed_index = index
        self._worker.start(DIGEST_CHILD, partial(hash_state, machine), partial(self._hashed, index), now)
        self._worker.send_input(b"begin")

    def tick(self, now: int) -> None:
        """Poll the hashing job, compare new reports, and request the next digest if it is due."""
        self._worker.tick(now)
        for index in self._replica.machine.digests.pop_updated_indexes():
            self._judge(index)
            self._raiser.record_reports(index)
            self._confirmation.record_reports(index)
        if now >= self._ask_at:
            self._last_at, self._has_asked = now, True
            self._writes.propose(DIGEST)
        self.wake(min(self._worker.poll_at, self._ask_at))

    def _hashed(self, index: int, outcome: Outcome, now: int) -> None:  # noqa: ARG002
        if outcome is ABANDONED:
            return
        if isinstance(outcome, JobFailure):
            self._failed += 1
            log.warning("failed to compute the digest at index %d: %s", index, outcome.reason)
            return
        self._made += 1
        if not self._replica.machine.digests.is_tracked(index):
            log.warning(
                "the digest at index %d cannot be compared: more than %d newer digests were requested while it was computed",
                index,
                MAX_RETAINED_DIGESTS - 1,
            )
            return
        if self._confirmation.can_report_digest():
            self._writes.propose(REPORT, index, FORMAT, outcome, limits.FEATURE_LEVEL)

    def _judge(self, index: int, *, waits: bool = True) -> None:
        machine, node_id = self._replica.machine, self._replica.identity.node_id
        if index not in self._compared or not machine.configuration:
            return
        reports = machine.digests.reports_at(index)
        verdict = compare_reports(reports, unpack_configuration(machine.configuration).voters)
        hashes = ", ".join(f"{self._name(each)}: {reports[each].sha256.hex()[:16]}" for each in sorted(reports))
        if node_id in verdict.diverged:
            # This applies even if the other nodes have completed a later digest, which this node may have skipped.
            self._give_up_state(index, f"its digest at index {index} differs from the majority of voters ({hashes})")
        before = self._judged
        if index < before[0]:
            return
        self._judged = (index, verdict)
        if waits and (verdict.is_majority_possible or self._judged == before):
            return
        if verdict.has_mismatch:
            self._differ(index, verdict, hashes)
        elif verdict.has_majority:
            self._difference = ""

    def _give_up_state(self, index: int, why: str) -> NoReturn:
        """Record the divergence on disk and raise StateLost.

        Raises Corrupt if it cannot be recorded, because a restart would serve the diverged state again.
        """
        try:
            self._snapshots.mark_diverged(index)
        except DiskFailed as error:
            raise Corrupt(
                f"the state of this node has diverged: {why}; {error.message}. Move the data directory away, then "
                "restart the node"
            ) from None
        raise StateLost(f"the state of this node has diverged: {why}; restarting to load the leader's state")

    def _name(self, node_id: int) -> str:
        """Return a member's display name, with its address first."""
        member = unpack_configuration(self._replica.machine.configuration).member(node_id)
        return f"node {node_id}" if member is None else f"{member.raft_addr} (node {node_id})"

    def _differ(self, index: int, verdict: Verdict, hashes: str) -> None:
        who = ", ".join(map(self._name, verdict.diverged))
        what = (
            f"{who} differs from the majority"
            if who
            else "no majority of voters agrees, so the correct state is unknown"
        )
        self._difference = f"replica states differ at index {index}: {what} ({hashes})"
        log.warning("%s", self._difference, extra={"fields": {"digest_index": index}})

    @property
    def _ask_at(self) -> int:
        """Time at which this node requests the next digest.

        A node requests none while it is hashing. With a large state, requests would otherwise arrive faster than any
        node can report.
        """
        interval_ms = self._raiser.digest_interval_ms(is_first=not self._has_asked)
        return NEVER if interval_ms is None or self._worker.is_busy else self._last_at + interval_ms

    # ---------------------------------------------------------------- clients

    def _ask(self, request: ClientRequest, now: int) -> None:
        """Start a digest, or join the digest in progress.

        A second digest would be skipped by every node that is still hashing.
        """
        if not self._worker.is_busy:
            self._writes.write(request, now)
        elif self._hashed_index in self._compared:
            self._replica.answer(request, (self._hashed_index,))
        else:
            raise Overloaded(f"the obsolete digest at index {self._hashed_index} has not finished yet; retry shortly")

    def _answer_reports(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        digests = self._replica.machine.digests
        index = request.fields[ARGS] or digests.requested_index
        rows = [(node_id, *report) for node_id, report in sorted(digests.reports_at(index).items())]
        self._replica.answer(request, (index, rows))

    def close(self) -> None:
        self._worker.abandon(0)

    def report(self) -> KvStatus:
        return {
            "digest_index": self._judged[0],
            "digest_difference": self._difference,
            "digest_pid": self._worker.pid,
            "digests": self._made,
            "digests_failed": self._failed,
        }
