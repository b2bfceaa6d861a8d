"""Digests: the state hashes that nodes report for a log index, and the rule for comparing them.

When the log contains a `digest` command, every node hashes its state as of that entry, and reports the hash with a
`digest_report` command. Neither command changes the replicated state. Reports are held only in process memory, so a
replica that started later has fewer of them. Applying an entry must therefore never depend on them.

    a node has diverged  ⇔  more than half of the voters reported one hash, and its own, of the same format, differs

- The majority is counted over all *voters*, not over the nodes that reported. If only two nodes report and their hashes
  differ, either may be correct. A minority of corrupt states must not cause other nodes to be considered diverged.
- Hashes of different formats cannot be compared.
- A learner's hash is compared with the majority's hash, but does not count towards the majority.
- A node's first report for an index is final.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

MAX_RETAINED_DIGESTS = 16
"""Number of recent digests whose reports are retained."""


class Report(NamedTuple):
    """A node's report of its state: the format of the encoding, and the SHA-256 of the encoded state."""

    format: int
    sha256: bytes


class _LevelReport(NamedTuple):
    """The highest feature level that a node supports, and the last digest that was requested before it said so."""

    feature_level: int
    requested_index: int


class Verdict(NamedTuple):
    """The result of comparing the reports for one index."""

    has_majority: bool
    """A majority of the voters has reported the same hash."""
    is_majority_possible: bool
    """There is no majority yet, but the voters that have not reported can still complete one."""
    has_mismatch: bool
    """Two hashes of the same format differ."""
    diverged: tuple[int, ...]
    """The nodes that have diverged, sorted."""


class Digests:
    """The newest digests that the log has requested, with the reports of the nodes."""

    def __init__(self) -> None:
        self.requested_index = 0
        """Index of the last requested digest, or 0 if there is none."""
        self._reports: dict[int, dict[int, Report]] = {}
        self._level_reports: dict[int, _LevelReport] = {}
        """The last report of each node."""
        self._indexes_with_new_reports: dict[int, None] = {}
        """Indexes with reports that `pop_indexes_with_new_reports` has not returned yet."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when a command requests or reports a digest, before the rest of its entry is applied."""

    def record_request(self, index: int) -> None:
        """Record that the entry at `index` requests a digest."""
        self.requested_index = index
        self.on_change()
        self._reports.setdefault(index, {})
        if len(self._reports) > MAX_RETAINED_DIGESTS:
            del self._reports[min(self._reports)]

    def record_report(self, index: int, node_id: int, report: Report, feature_level: int) -> None:
        """Record a node's first report for `index`. For an unknown or evicted digest, only the level is recorded."""
        reports = self._reports.get(index, {})
        if node_id not in reports:
            reports[node_id] = report
            self._level_reports[node_id] = _LevelReport(feature_level, self.requested_index)
            self._indexes_with_new_reports[index] = None
            self.on_change()

    def accepts_reports_for_index(self, index: int) -> bool:
        """Whether hashes for `index` are still recorded."""
        return index in self._reports

    def reports_at(self, index: int) -> Mapping[int, Report]:
        """The reports for `index`, by node."""
        return self._reports.get(index, {})

    def supported_level(self, index: int, members: Collection[int]) -> int:
        """Return the highest feature level that every member supports, or 1 until all have reported since `index`.

        A report counts for any digest, because a node skips the digests that are requested while it is hashing.
        """
        reports = map(self._level_reports.get, members)
        return min(report.feature_level if report and report.requested_index >= index else 1 for report in reports)

    def pop_indexes_with_new_reports(self) -> list[int]:
        """The indexes that have new reports since the last call."""
        indexes = list(self._indexes_with_new_reports)
        self._indexes_with_new_reports = {}
        return indexes


def compare_reports(reports: Mapping[int, Report], voters: Collection[int]) -> Verdict:
    """Compare the reports for one index to find the majority hash and the diverged nodes."""
    voter_count_by_report = Counter(report for node_id, report in reports.items() if node_id in voters)
    majority_hashes = {
        report.format: report.sha256 for report, count in voter_count_by_report.items() if count > len(voters) // 2
    }

    diverged_node_ids = [
        node_id
        for node_id, (hash_format, sha256) in reports.items()
        if majority_hashes.get(hash_format, sha256) != sha256
    ]

    distinct_reports = set(reports.values())
    has_mismatch = len({report.format for report in distinct_reports}) < len(distinct_reports)

    unreported_voter_count = sum(node_id not in reports for node_id in voters)
    is_majority_possible = (
        not majority_hashes
        and max(voter_count_by_report.values(), default=0) + unreported_voter_count > len(voters) // 2
    )
    return Verdict(
        has_majority=bool(majority_hashes),
        is_majority_possible=is_majority_possible,
        has_mismatch=has_mismatch,
        diverged=tuple(sorted(diverged_node_ids)),
    )
