"""Digests never report a false divergence: for each index, all nodes report the hash of the state that the committed
log produces up to that index, and no node discards a correct state.

If a test has corrupted a node's state on purpose (`View.falsified`), that node may report any hash. However, once the
log shows that a majority disagrees with it, the node must exit immediately and must never load a corrupt state again.
"""

import hashlib

from danube_raft.kv.digests import Report
from danube_raft.kv.snapshot import FORMAT, encode
from danube_raft.wire.commands import ARGUMENTS, NAME, unpack_batch
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import Applied, Booted, Delivered, Loaded, StateGivenUp, Violation
from tests.simulator.checks.reference import Reference

REPORT = "digest_report"
_MARK = REPORT.encode()


def hash_of(machine):
    """The hash that a node must report for this state."""
    found = hashlib.sha256()
    for chunk in encode(machine):
        found.update(chunk)
    return found.hexdigest()


def reports_in(entry):
    """(index, report) of each report in an entry."""
    # Few entries contain a report, so search the bytes before decoding.
    if entry.kind != KIND_BATCH or _MARK not in entry.payload:
        return
    for command in unpack_batch(entry.payload):
        if command is not None and command[NAME] == REPORT:
            index, version, sha256, _ = command[ARGUMENTS:]
            yield index, Report(version, sha256)


class DigestsAgree:
    """Compares every report with the others of its index and with the log."""

    wants = (Applied, Booted, Delivered, Loaded, StateGivenUp)

    def __init__(self, view):
        self._view = view
        self._reference = Reference(view.committed, hash_of)
        self._by_index = {}
        self._seen = 0
        self._boots = {}
        self._wrong = {}
        """By index and node: the boot epoch in which the node reported a wrong digest."""
        self._shown = {}
        """By node: the entry that exposes its state as diverged, if the node reported its hash in this boot."""
        self.given_up = set()
        """Nodes that have discarded a diverged state and have not loaded another yet."""
        self.replaced = 0

    @property
    def compared(self):
        return sum(len(reports) > 1 for reports in self._by_index.values())

    @property
    def reported(self):
        return sum(map(len, self._by_index.values()))

    def reports(self, index):
        return dict(self._by_index.get(index, {}))

    def take(self, fact):
        """Only a diverged state is discarded, immediately and permanently."""
        if isinstance(fact, Delivered):
            for entry in fact.entries:
                if entry.index > self._seen:
                    self._seen = entry.index
                    self._reports(entry)
        elif isinstance(fact, Applied):
            if fact.upto >= self._shown.get(fact.node, fact.upto + 1):
                raise Violation(
                    f"node {fact.node} continues after entry {self._shown[fact.node]}, which shows that its state is wrong"
                )
        elif isinstance(fact, Booted):
            self._boots[fact.node] = fact.boot
            self._shown.pop(fact.node, None)
        elif isinstance(fact, StateGivenUp):
            if fact.node not in self._view.falsified:
                raise Violation(f"node {fact.node} discards a correct state")
            self.given_up.add(fact.node)
        elif isinstance(fact, Loaded) and fact.node in self.given_up:
            # The snapshot check runs first, and has already determined whether the loaded state is correct.
            if fact.node in self._view.falsified:
                raise Violation(f"node {fact.node} reloads the diverged state that it discarded")
            self.given_up.discard(fact.node)
            self.replaced += 1

    def _reports(self, entry):
        node, boot, _ = entry.origin
        for index, report in reports_in(entry):
            if index >= entry.index:
                raise Violation(f"node {node} reports a digest of {index} in entry {entry.index}")
            reports = self._by_index.setdefault(index, {})
            if reports.setdefault(node, report) != report:
                raise Violation(f"node {node} reports two digests of {index}")
            right = Report(FORMAT, bytes.fromhex(self._reference.digest_at(index)))
            if report != right:
                if node not in self._view.falsified:
                    raise Violation(f"node {node} reports a digest of {index} that does not match the log")
                self._wrong[index, node] = boot
            voters = self._view.voters
            agree = sum(reports.get(voter) == right for voter in voters)
            if agree > len(voters) // 2:
                for wrong in reports:
                    if self._wrong.get((index, wrong)) == self._boots.get(wrong, 0):
                        self._shown.setdefault(wrong, entry.index)
