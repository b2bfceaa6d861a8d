"""Step 4 of `succession.py`: an outranked leader chooses its successor and the cause, and starts the transfer.

The cause travels in TimeoutNow. It explains the leader change to operators (`leader_changes.py`), and it decides
whether the core waits until the successor has the whole log (`raft/transfer.py`):

    STALLED_DISK, UNREACHED_VOTER   waits, so that the successor can win its election
    SLOW_NETWORK, SLOW_CPU          does not wait, because each round trip prolongs the fault
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from danube_raft.node.consensus.leadership.evidence import CONFIRMATION_ROUNDS
from danube_raft.node.consensus.leadership.leader_ranking import LeaderRanking
from danube_raft.node.consensus.leadership.observation import Observation
from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS, commit_latency_ms
from danube_raft.raft.core import Core
from danube_raft.wire import peer

log = logging.getLogger("danube_raft.consensus")


def transfer_to_best_rival(
    core: Core,
    observation: Observation,
    ranking: LeaderRanking,
    ping_interval_ms: int,
    describe_node: Callable[[int], str],
) -> None:
    """Start a transfer to the best rival that the core accepts. It rejects a rival that has become silent, say."""
    cause = _choose_cause(observation, ranking, ping_interval_ms)
    for successor_id in _list_successors(observation, ranking, core.leadership.match_indexes):
        rejection = core.transfer_leadership(successor_id, observation.now, cause)
        if rejection is None:
            _log_transfer(observation, ranking, successor_id, cause, describe_node)
            return

    # Without a successor, a slow leader is better than none. A leader whose log is stalled only prevents an election.
    if observation.log_stall_ms:
        core.step_down(observation.now)


def _list_successors(observation: Observation, ranking: LeaderRanking, match_indexes: Mapping[int, int]) -> list[int]:
    """The rivals to try, best first. A rival that merely has better links is tried only if none commits faster."""

    def sort_key(rival_id: int) -> tuple[int, int, int]:
        return (
            -ranking.count_served_voters(rival_id),  # a successor with a cut link would have to transfer again
            -match_indexes[rival_id],  # a successor that lacks entries loses the election
            observation.link_ms[rival_id],  # TimeoutNow arrives sooner over a faster link
        )

    faster_ids = [rival_id for rival_id in ranking.better_ids if ranking.commits_faster(rival_id)]
    return sorted(faster_ids or ranking.better_ids, key=sort_key)


def _choose_cause(observation: Observation, ranking: LeaderRanking, ping_interval_ms: int) -> str:
    if _is_disk_at_fault(observation, ping_interval_ms):
        return peer.STALLED_DISK
    if _is_single_link_at_fault(observation, ranking):
        return peer.UNREACHED_VOTER
    has_paused_recently = observation.running_ms < CONFIRMATION_ROUNDS * ping_interval_ms
    if has_paused_recently:
        return peer.SLOW_CPU
    return peer.SLOW_NETWORK


def _is_disk_at_fault(observation: Observation, ping_interval_ms: int) -> bool:
    """Whether the log is stalled although the node runs.

    A pause of the whole node looks like a stalled disk, until the log-writer has run again. A starved leader that
    blamed its disk would wait for its successor to catch up, which a bad link may prevent.
    """
    could_log_writer_run = observation.running_ms > ping_interval_ms
    return observation.log_stall_ms > 0 and could_log_writer_run


def _is_single_link_at_fault(observation: Observation, ranking: LeaderRanking) -> bool:
    """Whether the leader misses some voter, but still reaches a quorum well enough to let its successor catch up."""
    if not any(ranking.commits_faster(rival_id) for rival_id in ranking.better_ids):
        # A leader that is merely distant has slow links, but they are no fault.
        return True
    if ranking.measured_commit_ms:
        # A narrow link passes pings in time, but no successor could catch up over it.
        return False
    # If the links to a quorum are fast, the commits are slow only because a missing voter makes them need a slow disk.
    return commit_latency_ms(observation.configuration, observation.link_ms, disk_ms={}) <= MIN_GAIN_MS


def _log_transfer(
    observation: Observation, ranking: LeaderRanking, successor_id: int, cause: str, describe_node: Callable[[int], str]
) -> None:
    successor = describe_node(successor_id)
    if cause == peer.UNREACHED_VOTER:
        link_ms = observation.link_ms
        slowest_id = max(link_ms, key=link_ms.__getitem__)
        log.warning(
            "transferring leadership: this node needs %d ms or more to reach %s, and %s has better links",
            link_ms[slowest_id],
            describe_node(slowest_id),
            successor,
        )
    else:
        log.warning(
            "transferring leadership: this node needs %d ms or more to commit a write, and %s needs %d ms",
            ranking.leader_commit_ms,
            successor,
            ranking.rival_commit_ms[successor_id],
        )
