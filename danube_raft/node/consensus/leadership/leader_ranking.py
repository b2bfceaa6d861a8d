"""Step 2 of `succession.py`: which rivals promise clearly better service than the leader. This step is pure.

A write at a voter takes the leader's commit latency (`pings/commit_latency.py`), or the round trip to the leader if
that is longer. A rival *outranks* the leader in two cases:

1. It *commits faster*: its commit latency is clearly lower, so a quorum is served better.
2. It *serves more voters*: it commits about as fast, and serves more voters clearly faster than it serves clearly
   slower. Voters that belong to a healthy quorum count first.

    L ─ ─ ✗ ─ ─ A      B serves all three voters, and outranks L.
      ╲       ╱        A serves A instead of L, and does not.
          B

A rival that lags (`Observation.lagging_ids`) is a last resort. It outranks the leader only if it commits faster, and
no rival that has caught up outranks the leader.

Doubt favors the leader. A rival's links count with the worst response time that either end has seen, and each disk has
the same latency for both. A faulty follower therefore affects only its own links and disk, whatever it reports, and
equally slow nodes keep their leader.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import combinations

from danube_raft.config import Config
from danube_raft.node.consensus.leadership.observation import Observation
from danube_raft.node.consensus.leadership.reported_links import ReportedLinks
from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS, commit_latency_ms
from danube_raft.wire.entry import Configuration
from danube_raft.wire.peer import VoterState

MIN_LATENCY_RATIO = 3
"""A latency is *clearly* slower than another if it exceeds this multiple of the other, plus a margin."""
MAX_USEFUL_LINK_MS = 1_000
CATCH_UP_MS = 250
"""A voter that is far behind counts as this slow. It must still count, because the leader may be why it lags."""


def rank_voters(observation: Observation, config: Config) -> LeaderRanking:
    """Rank the voters by what no load explains. If no rival is better that way, rank them by the overdue writes."""
    ranking = _rank_by_links_and_disks(observation)
    if ranking.better_ids:
        return ranking
    return _rank_by_overdue_writes(observation, config)


def _rank_by_links_and_disks(observation: Observation) -> LeaderRanking:
    """Find the faults that pings show. The delay that the leader's traffic explains would follow the leadership."""
    return LeaderRanking(
        observation.configuration,
        observation.leader_id,
        observation.states,
        observation.link_ms,
        margin_ms=MIN_GAIN_MS + observation.accepted_distance_ms + observation.queueing_ms,
        lagging_ids=observation.lagging_ids,
        # A quorum can commit without the leader's disk, but not for long, because the entries fill its memory.
        measured_commit_ms=observation.log_stall_ms,
    )


def _rank_by_overdue_writes(observation: Observation, config: Config) -> LeaderRanking:
    """Find a narrow link, which passes pings in time but delays the writes. An overload looks the same."""
    # The followers' writes count only if they delay a quorum, so that one faulty follower cannot remove the leader.
    quorum_wait_ms = commit_latency_ms(observation.configuration, observation.follower_write_wait_ms, disk_ms={})
    wait_ms = max(observation.write_wait_ms, quorum_wait_ms)
    is_overdue = wait_ms > config.propose_retry_ms

    return LeaderRanking(
        observation.configuration,
        observation.leader_id,
        observation.states,
        observation.link_ms,
        margin_ms=MIN_GAIN_MS + observation.accepted_distance_ms,
        lagging_ids=observation.lagging_ids,
        measured_commit_ms=wait_ms if is_overdue else 0,
        may_be_overload=True,
    )


def is_outage(observation: Observation, ranking: LeaderRanking, config: Config) -> bool:
    """Whether a fault of the leader delays the writes at some voter by more than the minimum election timeout.

    An overload is no outage, and neither is the queue of a full link. Otherwise saturated leaders would skip the
    backoff, and separate bursts would add up to a transfer.
    """
    if ranking.may_be_overload:
        return False
    return ranking.has_outage(limit_ms=config.election_min_ms + observation.queueing_ms)


def is_total_outage(observation: Observation, ranking: LeaderRanking, config: Config) -> bool:
    """Whether an outage delays the writes at all voters, and some rival would commit them clearly faster.

    Only then is an election no worse than a slow leader, although it blocks all writes for an election timeout.
    """
    if not is_outage(observation, ranking, config):
        return False
    if not any(ranking.commits_faster(rival_id) for rival_id in ranking.better_ids):
        return False
    return ranking.leader_commit_ms > config.election_min_ms + observation.queueing_ms


class LeaderRanking:
    """Compares the rivals in `states` with the leader, whose own state is there too. The result is `better_ids`.

    `leader_link_ms` has the response times of the leader's links. `margin_ms` is the difference that does not count.
    `measured_commit_ms` is a commit latency of the leader that its links do not show, or 0. `may_be_overload` marks a
    comparison that is unfair if the leader is overloaded, because the rivals carry no load.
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
        may_be_overload: bool = False,
    ) -> None:
        self._configuration = configuration
        self._states = states
        self._leader_link_ms = leader_link_ms
        self._margin_ms = margin_ms
        self._links = ReportedLinks(states)
        self.measured_commit_ms = measured_commit_ms
        self.may_be_overload = may_be_overload

        disk_ms = {node_id: state.disk_ms for node_id, state in states.items()}
        self.leader_commit_ms = max(measured_commit_ms, commit_latency_ms(configuration, leader_link_ms, disk_ms))

        rival_ids = [voter for voter in configuration.voters if voter in states and voter != leader_id]
        disk_ms_for_rivals = _add_hidden_delays(disk_ms, lagging_ids, leader_id, measured_commit_ms)
        self.rival_commit_ms = {each: self._estimate_commit_ms(each, disk_ms_for_rivals) for each in rival_ids}
        """By rival: its commit latency."""

        self.better_ids = self._find_better_rivals(rival_ids, lagging_ids)
        """The rivals that outrank the leader."""
        self.unsteady_ids = {end for end, other_end in self._links.unsteady if other_end != leader_id}
        """The nodes with an unsteady link to a follower. An unsteady link to the leader may be the leader's fault."""

    def _estimate_commit_ms(self, rival_id: int, disk_ms: Mapping[int, int]) -> int:
        """A rival's commit latency, which is the worst of three figures."""
        # The rival's own figure may be older, but covers its pauses and the disks that only it can see.
        reported_ms = self._states[rival_id].commit_ms
        quorum_ms = commit_latency_ms(self._configuration, self._links.worst_ms.get(rival_id, {}), disk_ms)
        # The election needs the rival's own disk and log, whichever quorum is the fastest.
        own_disk_ms = disk_ms[rival_id]
        return max(reported_ms, quorum_ms, own_disk_ms)

    def _find_better_rivals(self, rival_ids: list[int], lagging_ids: Collection[int]) -> list[int]:
        """The rivals that outrank the leader. Without any, it neither transfers nor steps down for a frozen disk."""
        caught_up_ids = [rival_id for rival_id in rival_ids if rival_id not in lagging_ids]
        better_ids = [each for each in caught_up_ids if self.commits_faster(each) or self.serves_more_voters(each)]
        if better_ids:
            return better_ids

        # Only lagging rivals can pass this test, because the others have just failed it.
        # A sick leader may have made its followers lag. A lagging voter starts an election, which another voter wins.
        return [rival_id for rival_id in rival_ids if self.commits_faster(rival_id)]

    # ---------------------------------------------------------------- the two ways to outrank the leader

    def commits_faster(self, rival_id: int) -> bool:
        """Whether a rival would speed up all writes, as when the leader's links or its quorum's disks are slow."""
        return self._is_clearly_slower(self.leader_commit_ms, self.rival_commit_ms[rival_id])

    def serves_more_voters(self, rival_id: int) -> bool:
        """Whether a rival would serve more voters faster than slower, as when a link of the leader is cut."""
        if self._is_clearly_slower(self.rival_commit_ms[rival_id], self.leader_commit_ms):
            # Better links do not make up for a disk that slows all writes.
            return False

        gained_ids, lost_ids = self._compare_service(rival_id)
        if not gained_ids and not lost_ids:
            return False
        if rival_id in gained_ids or rival_id in lost_ids:
            # A rival is among the voters that it serves. If it would gain itself, it is too hard for the leader to
            # reach. The transfer would block the writes, and then fail.
            return False

        # A stray voter must not outweigh a voter of a healthy quorum, to which the promise applies.
        healthy_ids = {voter for voter in gained_ids | lost_ids if self._is_in_healthy_quorum(voter)}
        healthy_gain = len(gained_ids & healthy_ids) - len(lost_ids & healthy_ids)
        if healthy_gain != 0:
            return healthy_gain > 0
        return len(gained_ids) > len(lost_ids)

    def _compare_service(self, rival_id: int) -> tuple[set[int], set[int]]:
        """The voters that a rival would serve clearly faster than the leader does, and those clearly slower.

        Without the second set, leadership would circulate among voters that each miss another voter.
        """
        # Only the links are compared here, so the rival gets no credit for a lower commit latency.
        commit_ms = max(self.leader_commit_ms, self.rival_commit_ms[rival_id])
        rival_link_ms = self._links.worst_ms.get(rival_id, {})

        gained_ids = set()
        lost_ids = set()
        for voter in rival_link_ms.keys() & self._configuration.voters:
            under_leader_ms = max(self.leader_commit_ms, self._leader_link_ms.get(voter, 0))
            under_rival_ms = max(commit_ms, rival_link_ms[voter])
            if self._is_clearly_slower(under_leader_ms, under_rival_ms) and self._is_useful_link(rival_id, voter):
                gained_ids.add(voter)
            elif self._is_clearly_slower(under_rival_ms, under_leader_ms):
                lost_ids.add(voter)
        return gained_ids, lost_ids

    def _is_useful_link(self, rival_id: int, voter: int) -> bool:
        """Whether a rival's link would really serve a voter, and is not merely better than a cut link.

        It must also be steady. Otherwise a follower that loses packets on all links would move the leadership, because
        one of its links is often better than another by chance.
        """
        is_fast_enough = self._links.worst_ms[rival_id][voter] < MAX_USEFUL_LINK_MS
        is_steady = (rival_id, voter) not in self._links.unsteady
        return is_fast_enough and is_steady

    def _is_in_healthy_quorum(self, voter: int) -> bool:
        """Whether a voter belongs to a majority whose members all have healthy links to each other."""
        voters = self._configuration.voters
        return any(
            voter in quorum and all(self._is_healthy_link(*pair) for pair in combinations(quorum, 2))
            for quorum in combinations(voters, len(voters) // 2 + 1)
        )

    def _is_healthy_link(self, end: int, other_end: int) -> bool:
        """Whether a link is known, and not clearly slower than the leader's commits."""
        link_ms = self._links.worst_ms.get(end, {}).get(other_end)
        return link_ms is not None and not self._is_clearly_slower(link_ms, self.leader_commit_ms)

    def _is_clearly_slower(self, latency_ms: int, other_latency_ms: int) -> bool:
        """Whether the first latency exceeds the second by more than geography or noise can explain."""
        return latency_ms > MIN_LATENCY_RATIO * other_latency_ms + self._margin_ms

    # ---------------------------------------------------------------- for the later steps

    def has_outage(self, limit_ms: int) -> bool:
        """Whether the writes at some voter exceed the limit, and would not under a rival that outranks the leader.

        No rival reaches a stopped voter either, so that voter does not make every leader skip its backoff.
        """
        for rival_id in self.better_ids:
            rival_link_ms = self._links.worst_ms.get(rival_id, {})
            for voter, link_ms in self._leader_link_ms.items():
                is_unserved = max(self.leader_commit_ms, link_ms) > limit_ms
                if is_unserved and rival_link_ms.get(voter, 0) < limit_ms:
                    return True
        return False

    def is_pause_clearly_longer(self, pause_ms: int, rival_id: int) -> bool:
        """Whether a pause of the leader clearly exceeds a rival's commit latency, which covers the rival's pauses."""
        return self._is_clearly_slower(pause_ms, self.rival_commit_ms[rival_id])

    def count_served_voters(self, rival_id: int) -> int:
        """Count the voters that a rival reaches about as fast as it commits."""
        commit_ms = self.rival_commit_ms[rival_id]
        rival_link_ms = self._links.worst_ms.get(rival_id, {})
        return len([each for each in rival_link_ms.values() if not self._is_clearly_slower(each, commit_ms)])


def _add_hidden_delays(
    disk_ms: Mapping[int, int], lagging_ids: Collection[int], leader_id: int, measured_commit_ms: int
) -> dict[int, int]:
    """By voter: how long it would take to persist a rival's entries. Some voters are slower than their disks."""
    delays_ms = dict(disk_ms)
    for node_id in lagging_ids:
        delays_ms[node_id] = max(disk_ms.get(node_id, 0), CATCH_UP_MS)
    # The cause of the measured latency is in the leader or its links, so a rival's quorum must not rely on that node.
    delays_ms[leader_id] = max(disk_ms.get(leader_id, 0), measured_commit_ms)
    return delays_ms
