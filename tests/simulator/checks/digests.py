"""Digests never report a false divergence: for each index, all nodes report the hash of the state that the committed
log produces up to that index, and no node discards a correct state.

If a test has corrupted a node's state on purpose (`ClusterView.corrupted_nodes`), that node may report any hash.
However, once the log shows that a majority disagrees with it, the node must exit immediately and must never load a
corrupt state again.
"""

import hashlib

from danube_raft.kv.digests import Report
from danube_raft.kv.snapshot import FORMAT, encode
from danube_raft.wire.commands import ARGUMENTS, NAME
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import (
    EntriesApplied,
    EntriesDelivered,
    NodeBooted,
    SnapshotLoaded,
    StateDiscarded,
    Violation,
)
from tests.simulator.checks.reference import ReferenceState
from tests.support.kv.payloads import unpack_commands

DIGEST_REPORT_COMMAND = "digest_report"
_ENCODED_REPORT_COMMAND = DIGEST_REPORT_COMMAND.encode()


def snapshot_hash(machine):
    """The hash that a node must report for this state."""
    hasher = hashlib.sha256()
    for chunk in encode(machine):
        hasher.update(chunk)
    return hasher.hexdigest()


def extract_digest_reports(entry):
    """(index, report) of each report in an entry."""
    # Few entries contain a report, so search the bytes before decoding.
    if entry.kind != KIND_BATCH or _ENCODED_REPORT_COMMAND not in entry.payload:
        return
    for command in unpack_commands(entry.payload):
        if command is not None and command[NAME] == DIGEST_REPORT_COMMAND:
            index, version, sha256, _ = command[ARGUMENTS:]
            yield index, Report(version, sha256)


class DigestAgreement:
    """Compares every report with the others of its index and with the log."""

    fact_types = (EntriesApplied, NodeBooted, EntriesDelivered, SnapshotLoaded, StateDiscarded)

    def __init__(self, view):
        self._view = view
        self._reference_state = ReferenceState(view.committed, snapshot_hash)
        self._reports_by_index = {}
        self._last_checked_index = 0
        self._boot_epochs = {}
        self._boot_epoch_by_wrong_digest = {}
        """By index and node: the boot epoch in which the node reported a wrong digest."""
        self._divergence_index_by_node = {}
        """By node: the entry that exposes its state as diverged, if the node reported its hash in this boot."""
        self.nodes_awaiting_snapshot = set()
        """Nodes that have discarded a diverged state and have not loaded another yet."""
        self.divergence_recovery_count = 0

    @property
    def compared_digest_count(self):
        return sum(len(reports) > 1 for reports in self._reports_by_index.values())

    @property
    def report_count(self):
        return sum(map(len, self._reports_by_index.values()))

    def reports_at(self, index):
        return dict(self._reports_by_index.get(index, {}))

    def observe(self, fact):
        """Only a diverged state is discarded, immediately and permanently."""
        if isinstance(fact, EntriesDelivered):
            for entry in fact.entries:
                if entry.index > self._last_checked_index:
                    self._last_checked_index = entry.index
                    self._check_digest_reports(entry)
        elif isinstance(fact, EntriesApplied):
            if fact.last_index >= self._divergence_index_by_node.get(fact.node, fact.last_index + 1):
                raise Violation(
                    f"node {fact.node} continues after entry {self._divergence_index_by_node[fact.node]}, which "
                    "shows that its state is wrong"
                )
        elif isinstance(fact, NodeBooted):
            self._boot_epochs[fact.node] = fact.boot_epoch
            self._divergence_index_by_node.pop(fact.node, None)
        elif isinstance(fact, StateDiscarded):
            if fact.node not in self._view.corrupted_nodes:
                raise Violation(f"node {fact.node} discards a correct state")
            self.nodes_awaiting_snapshot.add(fact.node)
        elif isinstance(fact, SnapshotLoaded) and fact.node in self.nodes_awaiting_snapshot:
            # The snapshot check runs first, and has already determined whether the loaded state is correct.
            if fact.node in self._view.corrupted_nodes:
                raise Violation(f"node {fact.node} reloads the diverged state that it discarded")
            self.nodes_awaiting_snapshot.discard(fact.node)
            self.divergence_recovery_count += 1

    def _check_digest_reports(self, entry):
        node, boot_epoch, _ = entry.origin
        for index, report in extract_digest_reports(entry):
            if index >= entry.index:
                raise Violation(f"node {node} reports a digest of {index} in entry {entry.index}")
            reports = self._reports_by_index.setdefault(index, {})
            if reports.setdefault(node, report) != report:
                raise Violation(f"node {node} reports two digests of {index}")
            expected_report = Report(FORMAT, bytes.fromhex(self._reference_state.digest_at(index)))
            if report != expected_report:
                if node not in self._view.corrupted_nodes:
                    raise Violation(f"node {node} reports a digest of {index} that does not match the log")
                self._boot_epoch_by_wrong_digest[index, node] = boot_epoch
            voters = self._view.voters
            agreeing_voter_count = sum(reports.get(voter) == expected_report for voter in voters)
            if agreeing_voter_count > len(voters) // 2:
                for reporting_node in reports:
                    if self._boot_epoch_by_wrong_digest.get((index, reporting_node)) == self._boot_epochs.get(
                        reporting_node, 0
                    ):
                        self._divergence_index_by_node.setdefault(reporting_node, entry.index)
