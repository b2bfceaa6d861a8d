"""Which voters promise clearly better service than the leader, given their replies to its pings.

A node's *commit latency* is the time within which a quorum would persist its entries: a round trip plus an fsync at
each voter. A write at a voter takes the leader's commit latency, or the round trip to the leader if that is longer. A
voter *outranks* the leader in two cases:

1. Its commit latency is clearly lower, so a quorum is served better.
2. It commits about as fast, and serves more voters clearly faster than it serves clearly slower. Voters that belong to
   a healthy quorum count first.

    L ─ ─ ✗ ─ ─ A      B serves all three voters, and outranks L.
      ╲       ╱        A serves A instead of L, and does not.
          B

Doubt favors the leader. A rival's links count with the worst response time that either end has seen, and each disk has
the same latency for both. A faulty follower therefore affects only its own links and disk, whatever it reports, and
equally slow nodes keep their leader.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import combinations

from danube_raft.raft.quorum import quorum_latency
from danube_raft.wire.entry import Configuration
from danube_raft.wire.peer import VoterState

MIN_GAIN_MS = 100
MIN_LATENCY_RATIO = 3
MAX_USEFUL_LINK_MS = 1_000
CATCH_UP_MS = 250
"""A voter that is far behind counts as this slow. It must still count, because the leader may be why it lags."""


def commit_latency_ms(configuration: Configuration, link_ms: Mapping[int, int], disk_ms: Mapping[int, int]) -> int:
    """The commit latency of a node with these response times. A missing link or disk takes no time."""
    voters, outgoing = configuration.voters, configuration.outgoing
    latencies = {voter: link_ms.get(voter, 0) + disk_ms.get(voter, 0) for voter in (*voters, *outgoing)}
    return quorum_latency(voters, outgoing, latencies)


class LeaderRanking:
    """Compares the voters in `states`, which include the leader, with that leader.

    `leader_link_ms` has the response times of the leader's links. `measured_commit_ms` is a commit latency that those
    do not show. A rival then has to commit without the leader, because the cause is in that node or its links.
    `ignores_load` marks a comparison that is unfair if the leader is overloaded, because the rivals carry no load.
    """

    def __init__(
        self,
        configuration: Configuration,
        leader_id: int,
        states: Mapping[int, VoterState],
        leader_link_ms: Mapping[int, int],
        margin_ms: int = MIN_GAIN_MS,
        lagging_ids: Collection[int] = (),
        measured_commit_ms: int = 0,
        *,
        ignores_load: bool = False,
    ) -> None:
        self._configuration = configuration
        self._states = states
        self.leader_link_ms = leader_link_ms
        self.measured_commit_ms = measured_commit_ms
        self.ignores_load = ignores_load
        self._margin_ms = margin_ms
        self._disk_ms = {node_id: state.disk_ms for node_id, state in states.items()}
        self.leader_commit_ms = max(measured_commit_ms, commit_latency_ms(configuration, leader_link_ms, self._disk_ms))
        for node_id, extra_ms in (dict.fromkeys(lagging_ids, CATCH_UP_MS) | {leader_id: measured_commit_ms}).items():
            self._disk_ms[node_id] = max(self._disk_ms.get(node_id, 0), extra_ms)
        self._link_ms: dict[int, dict[int, int]] = {}
        self._unsteady_links: set[tuple[int, int]] = set()
        for node_id, state in states.items():
            for other_id, best_ms, worst_ms in zip(state.voter_ids, state.best_ms, state.worst_ms, strict=False):
                for end, other_end in ((node_id, other_id), (other_id, node_id)):
                    row = self._link_ms.setdefault(end, {})
                    row[other_end] = max(row.get(other_end, 0), worst_ms)
                    if worst_ms > best_ms + MIN_GAIN_MS:
                        self._unsteady_links.add((end, other_end))
        self.unsteady_ids = {end for end, other_end in self._unsteady_links if other_end != leader_id}
        """The nodes whose link to a follower has recently had a retransmission or a pause."""
        rival_ids = [voter for voter in configuration.voters if voter in states and voter != leader_id]
        self.better_ids = [
            rival_id
            for rival_id in rival_ids
            if rival_id not in lagging_ids and (self.commits_faster(rival_id) or self.serves_more_voters(rival_id))
        ] or list(filter(self.commits_faster, rival_ids))
        """The voters that outrank the leader. A lagging voter is the last resort, whose election another wins."""

    def commit_ms(self, rival_id: int) -> int:
        """A rival's commit latency. Its own figure may be older, but covers the disks that only it can see."""
        quorum_ms = commit_latency_ms(self._configuration, self._link_ms.get(rival_id, {}), self._disk_ms)
        return max(self._states[rival_id].commit_ms, self._disk_ms[rival_id], quorum_ms)

    def commits_faster(self, rival_id: int) -> bool:
        """Whether a voter outranks the leader in the first way."""
        return self._is_slower(self.leader_commit_ms, self.commit_ms(rival_id))

    def serves_more_voters(self, rival_id: int) -> bool:
        """Whether a voter outranks the leader in the second way.

        Only a steady link counts as better. A follower that loses packets on all links therefore never moves the
        leadership, although one of its links is often better than another by chance.
        """
        commit_ms, link_ms = max(self.leader_commit_ms, self.commit_ms(rival_id)), self._link_ms.get(rival_id, {})
        if self._is_slower(commit_ms, self.leader_commit_ms) or not self._states[rival_id].worst_ms:
            return False
        gains = {}
        for voter in link_ms.keys() & self._configuration.voters:
            leaders_ms = max(self.leader_commit_ms, self.leader_link_ms.get(voter, 0))
            rivals_ms = max(commit_ms, link_ms[voter])
            is_useful = link_ms[voter] < MAX_USEFUL_LINK_MS and (rival_id, voter) not in self._unsteady_links
            is_better = is_useful and self._is_slower(leaders_ms, rivals_ms)
            gains[voter] = is_better - self._is_slower(rivals_ms, leaders_ms)
        healthy_gain = sum([gain for voter, gain in gains.items() if gain and self._is_in_healthy_quorum(voter)])
        # A rival that would gain itself is too hard to reach for a transfer.
        return (healthy_gain, sum(gains.values())) > (0, 0) and not gains.get(rival_id)

    def has_outage(self, limit_ms: int) -> bool:
        """Whether the writes at some voter exceed the limit, and would not under a voter that outranks the leader."""
        return any(
            max(self.leader_commit_ms, link_ms) > limit_ms > self._link_ms.get(rival_id, {}).get(voter, 0)
            for rival_id in self.better_ids
            for voter, link_ms in self.leader_link_ms.items()
        )

    def count_served_voters(self, rival_id: int) -> int:
        """Count the voters that a rival reaches about as fast as it commits."""
        commit_ms = self.commit_ms(rival_id)
        return sum([not self._is_slower(each, commit_ms) for each in self._link_ms.get(rival_id, {}).values()])

    def _is_in_healthy_quorum(self, voter: int) -> bool:
        voters = self._configuration.voters
        return any(
            voter in quorum and all(self._is_healthy_link(*pair) for pair in combinations(quorum, 2))
            for quorum in combinations(voters, len(voters) // 2 + 1)
        )

    def _is_healthy_link(self, end: int, other_end: int) -> bool:
        link_ms = self._link_ms.get(end, {}).get(other_end)
        return link_ms is not None and not self._is_slower(link_ms, self.leader_commit_ms)

    def _is_slower(self, latency_ms: int, other_latency_ms: int) -> bool:
        """Whether the first latency exceeds the second by more than geography or noise can explain."""
        return latency_ms > MIN_LATENCY_RATIO * other_latency_ms + self._margin_ms
