"""Digests: every node hashes its state at the same log index, to detect a replica that has diverged.

- A node freezes its state immediately after applying the entry that requests a digest. It computes one hash at a time,
  and skips digests that are requested during that time or before it has caught up. If hashing fails, the node logs the
  failure and sends no report.
- A client's request that arrives while this node is hashing waits for the next digest. The digest in progress could
  lack writes that were acknowledged before the request.
- The leader requests a digest `digest_ms` after it applied the previous one. At most one is in flight.
- A node compares only digests that were requested while this process was serving, because its own report from before
  a restart may describe a state that has since been replaced.
- A mismatch is logged once a majority agrees, or can no longer agree. If reports are missing, it is logged at the next
  digest, because a node that is down may stay down for a long time.
- Each report includes the feature level that the node's release supports (`level_raiser.py`).

`kv/digests.py` decides which replicas have diverged. If this node is one of them, it records that on disk and
exits immediately, so that it serves nothing more from the diverged state. It then restarts without a state, and waits
for the leader's snapshot (`consensus/snapshots/snapshot_coordinator.py`).
"""

from __future__ import annotations

import hashlib
import logging
from collections import deque
from functools import partial
from typing import NamedTuple, NoReturn

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, DiskFailed, Overloaded, Rejected, StateLost
from danube_raft.kv import limits
from danube_raft.kv.digests import MAX_RETAINED_DIGESTS, Verdict, compare_reports
from danube_raft.kv.snapshot import FORMAT
from danube_raft.node.kv_server.background.job_worker import ABANDONED, JobFailure, JobSteps, Outcome
from danube_raft.node.kv_server.background.jobs import Job, JobService
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.cluster.level_raiser import LevelRaiser
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.cluster_operations import (
    DigestOp,
    DigestReportOp,
    DigestReportsOp,
    DigestReportsResult,
    DigestRow,
)
from danube_raft.wire.entry import Entry, unpack_configuration
from danube_raft.wire.status import KvStatus

NO_VERDICT = Verdict(has_majority=False, is_majority_possible=True, has_mismatch=False, diverged=())

log = logging.getLogger("danube_raft.kv_server")


class _DigestComparison(NamedTuple):
    """The verdict on the digest at a log index."""

    entry_index: int
    verdict: Verdict


def hash_state() -> JobSteps:
    """Compute the SHA-256 of a state. Its encoding (`kv/snapshot.py`) is identical on every replica."""
    hasher = hashlib.sha256()
    while chunk := (yield):
        hasher.update(chunk)
    return hasher.digest()


class DigestService(Service):
    """Requests, computes and compares digests on one node."""

    def __init__(
        self,
        replica: Replica,
        write_service: WriteService,
        snapshot_dir: SnapshotDir,
        jobs: JobService,
        level_raiser: LevelRaiser,
    ) -> None:
        self._replica = replica
        self._write_service = write_service
        self._level_raiser = level_raiser
        self._snapshot_dir = snapshot_dir
        self._jobs = jobs
        self._hash_job: Job | None = None
        self._waiting_requests = PendingRequests[None](QueueLimit(replica.config, "digest requests"))
        self._last_hashed_log_index = 0
        """Log index of the state that is being hashed, or was hashed last."""
        self._comparable_digest_indexes: deque[int] = deque(maxlen=MAX_RETAINED_DIGESTS)
        """Indexes of the digests that were requested while this process was serving."""
        self._last_digest_request_at = 0
        """Time at which this node last proposed or applied a digest request."""
        self._last_comparison = _DigestComparison(0, NO_VERDICT)
        self._mismatch_description = ""
        self._computed_digest_count = 0
        self._failed_digest_count = 0
        self._has_requested_digest = False

    def start(self, now: int) -> None:
        """Start the digest interval, and reschedule after the first entry, which lists the members of a new cluster."""
        self.subscribe_to_applied_entries()
        self._last_digest_request_at = now
        self._replica.machine.digests.on_change = self.subscribe_to_applied_entries

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        """Discard the digests of the old state, which do not apply to the new state."""
        self._replica.machine.digests.on_change = self.subscribe_to_applied_entries
        self._comparable_digest_indexes.clear()
        self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Reschedule, because the role determines whether this node requests digests."""
        self.wake()

    def entry_applied(self, entry: Entry, now: int) -> None:
        machine = self._replica.machine
        index = entry.index
        self.subscribe_to_applied_entries(False)
        self.wake()
        if machine.digests.requested_index != index:
            return

        self._last_digest_request_at = now
        if not self._replica.caught_up:
            # A new cluster's readiness waits for this digest, so request another immediately.
            self._has_requested_digest = False
            return

        if self._last_comparison.verdict.is_majority_possible:
            self._compare_digest_reports(self._last_comparison.entry_index, wait_for_reports=False)
        self._comparable_digest_indexes.append(index)

        if self._hash_job is not None:
            log.info(
                "skipped the digest at index %d: the digest at index %d is still in progress",
                index,
                self._last_hashed_log_index,
            )
            return
        self._last_hashed_log_index = index
        self._hash_job = self._jobs.create(hash_state(), machine, partial(self._on_hash_done, index), now)
        self._jobs.enqueue(self._hash_job, now)

    def tick(self, now: int) -> None:
        """Compare new reports, and request the next digest if it is due."""
        self._serve_waiting_requests(now)
        for index in self._replica.machine.digests.pop_indexes_with_new_reports():
            self._compare_digest_reports(index)
            self._level_raiser.record_reports(index)
        if now >= self._next_digest_request_at:
            self._last_digest_request_at = now
            self._has_requested_digest = True
            self._write_service.propose(DigestOp())
        self.wake(min(self._next_digest_request_at, self._waiting_requests.deadline))

    def _on_hash_done(self, index: int, outcome: Outcome, now: int) -> None:  # noqa: ARG002
        self._hash_job = None
        self.wake()
        if outcome is ABANDONED:
            return
        if isinstance(outcome, JobFailure):
            self._failed_digest_count += 1
            log.warning("failed to compute the digest at index %d: %s", index, outcome.reason)
            return

        self._computed_digest_count += 1
        if not self._replica.machine.digests.accepts_reports_for_index(index):
            log.warning(
                "the digest at index %d cannot be compared: more than %d newer digests were requested while it was "
                "computed",
                index,
                MAX_RETAINED_DIGESTS - 1,
            )
        self._write_service.propose(
            DigestReportOp(index=index, format=FORMAT, sha256=outcome, feature_level=limits.FEATURE_LEVEL)
        )

    def _compare_digest_reports(self, index: int, *, wait_for_reports: bool = True) -> None:
        machine = self._replica.machine
        node_id = self._replica.identity.node_id
        if index not in self._comparable_digest_indexes or not machine.configuration:
            return

        reports = machine.digests.reports_at(index)
        verdict = compare_reports(reports, unpack_configuration(machine.configuration).voters)
        hashes = ", ".join(
            f"{self._describe_member(reporter_id)}: {reports[reporter_id].sha256.hex()[:16]}"
            for reporter_id in sorted(reports)
        )
        if node_id in verdict.diverged:
            # This applies even if the other nodes have completed a later digest, which this node may have skipped.
            self._discard_diverged_state(
                index, f"its digest at index {index} differs from the majority of voters ({hashes})"
            )

        previous_comparison = self._last_comparison
        if index < previous_comparison.entry_index:
            return
        self._last_comparison = _DigestComparison(index, verdict)
        if wait_for_reports and (verdict.is_majority_possible or self._last_comparison == previous_comparison):
            return

        if verdict.has_mismatch:
            self._log_mismatch(index, verdict, hashes)
        elif verdict.has_majority:
            self._mismatch_description = ""

    def _discard_diverged_state(self, index: int, reason: str) -> NoReturn:
        """Record the divergence on disk and raise StateLost.

        Raises Corrupt if it cannot be recorded, because a restart would serve the diverged state again.
        """
        try:
            self._snapshot_dir.mark_diverged(index)
        except DiskFailed as error:
            raise Corrupt(
                f"the state of this node has diverged: {reason}; {error.message}. Move the data directory away, then "
                "restart the node"
            ) from None
        raise StateLost(f"the state of this node has diverged: {reason}; restarting to load the leader's state")

    def _describe_member(self, node_id: int) -> str:
        """Return a member's display name, with its address first."""
        member = unpack_configuration(self._replica.machine.configuration).member(node_id)
        return f"node {node_id}" if member is None else f"{member.raft_addr} (node {node_id})"

    def _log_mismatch(self, index: int, verdict: Verdict, hashes: str) -> None:
        diverged_members = ", ".join(map(self._describe_member, verdict.diverged))
        verdict_text = (
            f"{diverged_members} differs from the majority"
            if diverged_members
            else "no majority of voters agrees, so the correct state is unknown"
        )
        self._mismatch_description = f"replica states differ at index {index}: {verdict_text} ({hashes})"
        log.warning("%s", self._mismatch_description, extra={"fields": {"digest_index": index}})

    @property
    def _next_digest_request_at(self) -> int:
        """Time at which this node requests the next digest.

        A node requests none while it is hashing. With a large state, requests would otherwise arrive faster than any
        node can report.
        """
        interval_ms = self._level_raiser.digest_interval_ms(is_first_request=not self._has_requested_digest)
        if interval_ms is None or self._hash_job is not None:
            return NEVER
        return self._last_digest_request_at + interval_ms

    # ---------------------------------------------------------------- clients

    def request_digest(self, request: ClientRequest, now: int) -> None:
        """Start a digest. While this node is hashing, the request waits, because the node would skip that digest."""
        if self._hash_job is not None:
            self._waiting_requests.add(None, request)
            self.wake(request.deadline)
        else:
            self._write_service.write(request, now)

    def _serve_waiting_requests(self, now: int) -> None:
        """Propose the waiting requests if the hash is done. They share an entry, and therefore a digest."""
        for _, request in self._waiting_requests.pop_overdue(now):
            message = f"the digest at index {self._last_hashed_log_index} has not finished yet; retry shortly"
            self._replica.reject(request, Overloaded(message))
        if self._hash_job is not None:
            return
        for _, request in self._waiting_requests.pop_matching(lambda _: True):
            try:
                self._write_service.write(request, now)
            except Rejected as error:
                self._replica.reject(request, error)

    def serve_reports(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        digests = self._replica.machine.digests
        index = request.parse(DigestReportsOp).index or digests.requested_index
        rows = [DigestRow(node_id, *report) for node_id, report in sorted(digests.reports_at(index).items())]
        self._replica.respond(request, DigestReportsResult(index, rows))

    def report(self) -> KvStatus:
        return {
            "digest_index": self._last_comparison.entry_index,
            "digest_difference": self._mismatch_description,
            "digest_pid": 0 if self._hash_job is None else self._jobs.pid,
            "digests": self._computed_digest_count,
            "digests_failed": self._failed_digest_count,
        }
