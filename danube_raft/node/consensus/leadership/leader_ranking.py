"""Which voters would serve clearly better than the leader, given the latencies that the voters have reported.

A node's *commit latency* is the time within which a quorum would persist its entries: a round trip plus an fsync at
each voter. A write at a voter takes the leader's commit latency, or the round trip to the leader if that is longer. A
voter *outranks* the leader in two cases:

1. Its commit latency is clearly lower, so a quorum is served better.
2. It commits about as fast, and serves more voters clearly faster than it serves clearly slower. Voters that belong to
   a healthy quorum count first.

    L ─ ─ ✗ ─ ─ A      B serves all three voters, and outranks L.
      ╲       ╱        A serves A instead of L, and does not.
          B

Doubt favors the leader. Its links count with their lasting response times, and as fast if they are unknown. A rival's
links count with their worst response times, and each disk has the same latency for both. A faulty follower therefore
affects only its own links and disk, whatever it reports, and equally slow nodes keep their leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import combinations
from typing import NamedTuple

from danube_raft.config import NEVER
from danube_raft.raft.quorum import quorum_latency
from danube_raft.wire.entry import Configuration

MIN_GAIN_MS = 100
MIN_LATENCY_RATIO = 3


class Latencies(NamedTuple):
    """A `peer.LatencyReport`, with the response times by peer. A node of 0.6.0 reports only `commit_ms`."""

    commit_ms: int
    disk_ms: int = 0
    margin_ms: int = 0
    lasting_ms: Mapping[int, int] = {}
    worst_ms: Mapping[int, int] = {}
    best_ms: Mapping[int, int] = {}


class Gain(NamedTuple):
    """How many more voters a rival serves than the leader: voters of healthy quorums, and all voters."""

    healthy: int
    total: int


def is_clearly_slower(latency_ms: int, other_latency_ms: int, margin_ms: int) -> bool:
    """Whether the first latency exceeds the second by more than geography or noise can explain."""
    return latency_ms > MIN_LATENCY_RATIO * other_latency_ms + margin_ms


def commit_latency_ms(configuration: Configuration, link_ms: Mapping[int, int], disk_ms: Mapping[int, int]) -> int:
    """The commit latency of a node with these response times. A missing link or disk takes no time."""
    voters, outgoing = configuration.voters, configuration.outgoing
    latencies = {voter: link_ms.get(voter, 0) + disk_ms.get(voter, 0) for voter in (*voters, *outgoing)}
    return quorum_latency(voters, outgoing, latencies)


class LeaderRanking:
    """Compares the voters in `reports` with a leader whose links have the response times `leader_link_ms`.

    `stall_ms` is the duration of a stall of the leader's disk, or 0. A quorum can commit without that disk, but not for
    long, because the leader keeps the entries in memory and reads older entries from it.
    """

    def __init__(
        self,
        configuration: Configuration,
        reports: Mapping[int, Latencies],
        leader_link_ms: Mapping[int, int],
        margin_ms: int,
        stall_ms: int = 0,
    ) -> None:
        self._configuration = configuration
        self._reports = reports
        self._leader_link_ms = leader_link_ms
        self._margin_ms = margin_ms
        self._disk_ms = {node_id: report.disk_ms for node_id, report in reports.items()}
        self.leader_commit_ms = max(stall_ms, commit_latency_ms(configuration, leader_link_ms, self._disk_ms))

    def commit_ms(self, rival_id: int) -> int:
        """A rival's commit latency. Its own figure may be older, but covers its hold-off and unreported disks."""
        return max(self._reports[rival_id].commit_ms, self._measured_commit_ms(rival_id))

    def commits_faster(self, rival_id: int) -> bool:
        """Whether a voter outranks the leader in the first way."""
        return self._is_slower(self.leader_commit_ms, self.commit_ms(rival_id))

    def serves_more_voters(self, rival_id: int) -> bool:
        """Whether a voter outranks the leader in the second way, and the leader reaches it to transfer leadership.

        The rival's own figure shows only whether it can lead, so that its hold-off leaves no voter unserved.
        """
        report = self._reports[rival_id]
        slowest_ms = max(self._measured_commit_ms(rival_id), report.disk_ms, self._leader_link_ms.get(rival_id, 0))
        return (
            report.commit_ms < NEVER
            and not self._is_slower(slowest_ms, self.leader_commit_ms)
            and self.count_gain(rival_id) > Gain(0, 0)
        )

    def list_gains_ms(self, rival_id: int) -> dict[int, int]:
        """By voter whose writes would clearly differ: the time that a rival's links would save, or cost if negative."""
        link_ms = self._reports[rival_id].worst_ms
        commit_ms = max(self.leader_commit_ms, self._measured_commit_ms(rival_id))
        gains_ms = {}
        for voter in self._configuration.voters if link_ms else ():
            leaders_ms = max(self.leader_commit_ms, self._leader_link_ms.get(voter, 0))
            rivals_ms = max(commit_ms, link_ms.get(voter, 0))
            if self._is_slower(max(leaders_ms, rivals_ms), min(leaders_ms, rivals_ms)):
                gains_ms[voter] = leaders_ms - rivals_ms
        return gains_ms

    def count_gain(self, rival_id: int) -> Gain:
        """Count the voters that a rival serves clearly faster, less those that it serves clearly slower."""
        signs = {voter: 1 if gain_ms > 0 else -1 for voter, gain_ms in self.list_gains_ms(rival_id).items()}
        return Gain(sum([signs[voter] for voter in filter(self._is_in_healthy_quorum, signs)]), sum(signs.values()))

    def count_served_voters(self, rival_id: int) -> int:
        """Count the other voters that a rival reaches about as fast as it commits."""
        commit_ms = self.commit_ms(rival_id)
        return sum([not self._is_slower(each, commit_ms) for each in self._reports[rival_id].worst_ms.values()])

    def is_link_steady(self, rival_id: int, voter: int) -> bool:
        """Whether a rival's link to a voter has recently had no retransmission or pause, however long it is."""
        report = self._reports[rival_id]
        return report.worst_ms.get(voter, 0) <= report.best_ms.get(voter, 0) + MIN_GAIN_MS

    def _measured_commit_ms(self, rival_id: int) -> int:
        return commit_latency_ms(self._configuration, self._reports[rival_id].worst_ms, self._disk_ms)

    def _is_in_healthy_quorum(self, voter: int) -> bool:
        voters = self._configuration.voters
        neighbors = [other for other in voters if other != voter and self._is_healthy_pair(voter, other)]
        return any(
            all(self._is_healthy_pair(*pair) for pair in combinations(others, 2))
            for others in combinations(neighbors, len(voters) // 2)
        )

    def _is_healthy_pair(self, first: int, second: int) -> bool:
        """Whether an end has reported this link, and it is not clearly slower than a commit."""
        link_ms = [
            self._reports[end].worst_ms[other_end]
            for end, other_end in ((first, second), (second, first))
            if end in self._reports and other_end in self._reports[end].worst_ms
        ]
        return bool(link_ms) and not self._is_slower(max(link_ms), self.leader_commit_ms)

    def _is_slower(self, latency_ms: int, other_latency_ms: int) -> bool:
        return is_clearly_slower(latency_ms, other_latency_ms, self._margin_ms)
