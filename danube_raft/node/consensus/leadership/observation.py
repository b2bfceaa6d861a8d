"""Step 1 of `succession.py`: what a leader measures about its links, its followers and itself.

This is the only step that updates measurements. It returns an `Observation`, which is a plain value, and whether the
leader leaves follows from such values alone. Comparisons between the leader and its rivals belong in
`leader_ranking.py`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.leadership.traffic import Traffic
from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS, commit_latency_ms
from danube_raft.node.consensus.pings.ping_history import PingHistory
from danube_raft.node.consensus.pings.pinger import Pinger
from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.node.handler import PEER_SENT_BYTES
from danube_raft.raft.core import Core
from danube_raft.wire.entry import Configuration
from danube_raft.wire.peer import VoterState

MAX_ACCEPTED_DISTANCE_MS = 300
"""The round-trip time between continents."""


class Observation(NamedTuple):
    """What a leader knows at one time. The mappings are by node ID, and omit learners."""

    now: int
    leader_id: int
    configuration: Configuration

    states: Mapping[int, VoterState]
    """The last reply of each follower, unless it has expired, and the reply that the leader would send."""
    replied_at: Mapping[int, int]
    """When each of those followers' replies arrived."""
    link_ms: Mapping[int, int]
    """The response time of the leader's link to each follower."""
    lagging_ids: Collection[int]
    """The followers that have lacked a committed entry for longer than the maximum election timeout."""
    accepted_distance_ms: int
    """If an operator chose this leader: its distance from a quorum, which does not count against it. Otherwise 0."""

    log_stall_ms: int
    """For how long the leader's disk has been frozen, if entries wait for it. Otherwise 0."""
    write_wait_ms: int
    """The age of the oldest write whose commit the leader awaits."""
    follower_write_wait_ms: Mapping[int, int]
    """The age of the oldest write whose commit each follower awaits."""

    queueing_ms: int
    """The delay of pings that the leader's own traffic may explain."""
    is_traffic_fast: bool
    has_traffic_dropped: bool

    running_ms: int
    """The time since the end of the leader's last pause. It is 0 if the process has just resumed."""
    pause_ms: int
    """The length of that pause."""
    pause_series_ms: int
    """The time since the start of the series to which that pause belongs (`pauses.py`)."""
    earlier_long_pause_age_ms: int
    """The time since an earlier long pause of that series has ended."""


class Observer:
    """Keeps the measurements of one term that only a leader needs. `Pinger` keeps those that every node needs."""

    def __init__(self, state: ConsensusState, pinger: Pinger, now: int) -> None:
        self._state = state
        self._config = state.config
        self._node_id = state.identity.node_id
        self._pinger = pinger
        self._elected_at = now
        self._traffic = Traffic(state.counters[PEER_SENT_BYTES], now)
        self._missing_entries: defaultdict[int, WaitTracker] = defaultdict(WaitTracker)
        """By follower: the committed entries that it has not persisted."""
        self._shortest_distance_ms = MAX_ACCEPTED_DISTANCE_MS

    def observe(self, core: Core, now: int, *, is_outranked: bool, is_chosen_by_operator: bool) -> Observation | None:
        """Update the measurements and return them. Returns None if nothing is slow, so that no rival can be better."""
        state = self._state
        configuration = core.configuration
        self._traffic.update(state.counters[PEER_SENT_BYTES], now, is_slow=is_outranked)

        states = {}
        replied_at = {}
        link_ms = {}
        lagging_ids = []
        follower_write_wait_ms = {}
        for node_id in sorted(state.pings.keys() & {*configuration.voters, *configuration.outgoing}):
            history = state.pings[node_id]
            progress = core.leadership.peers[node_id]
            reply = self._find_valid_reply(history, now)
            link_ms[node_id] = self._measure_link_ms(history, reply, progress.replied_at, now)
            lag_ms = self._measure_lag_ms(node_id, core.commit_index, progress.match_index, now)
            if lag_ms > self._config.election_max_ms:
                lagging_ids.append(node_id)
            if reply is not None:
                states[node_id] = reply
                replied_at[node_id] = history.replied_at
                follower_write_wait_ms[node_id] = reply.write_wait_ms

        accepted_distance_ms = 0
        if is_chosen_by_operator:
            accepted_distance_ms = self._measure_distance_ms(configuration, link_ms, now)

        log_stall_ms = _measure_log_stall_ms(core, now)
        write_wait_ms = self._pinger.write_wait_ms(core, now)
        slowest_ms = max(log_stall_ms, write_wait_ms, *link_ms.values(), *follower_write_wait_ms.values())
        if slowest_ms <= MIN_GAIN_MS:
            return None

        states[self._node_id] = self._pinger.build_reply(core, now, now)
        return Observation(
            now=now,
            leader_id=self._node_id,
            configuration=configuration,
            states=states,
            replied_at=replied_at,
            link_ms=link_ms,
            lagging_ids=lagging_ids,
            accepted_distance_ms=accepted_distance_ms,
            log_stall_ms=log_stall_ms,
            write_wait_ms=write_wait_ms,
            follower_write_wait_ms=follower_write_wait_ms,
            queueing_ms=self._traffic.queueing_ms,
            is_traffic_fast=self._traffic.is_fast,
            has_traffic_dropped=self._traffic.has_dropped,
            running_ms=now - state.pauses.resumed_at,
            pause_ms=state.pauses.last_ms,
            pause_series_ms=now - state.pauses.series_started_at,
            earlier_long_pause_age_ms=now - state.pauses.earlier_long_pause_ended_at,
        )

    def _find_valid_reply(self, history: PingHistory, now: int) -> VoterState | None:
        """A follower's last reply. It expires, or a voter that has become unreachable would remain a rival forever."""
        lifetime_ms = self._config.election_max_ms
        has_just_resumed = self._state.pauses.resumed_at == now
        if has_just_resumed:
            # A starved leader has not read the newer replies yet. Without any reply, it would have no rival.
            lifetime_ms *= 2
        return history.reply if now - history.replied_at < lifetime_ms else None

    def _measure_link_ms(self, history: PingHistory, reply: VoterState | None, raft_replied_at: int, now: int) -> int:
        """The response time of the link to a follower, which is the worst of three measurements."""
        ping_ms = history.recent_ms(now)

        # A missing heartbeat reply shows the start of a fault before the next ping does. Without the limit, a stopped
        # voter would count as slower for the leader than for its rivals, whose response times are limited too.
        silent_ms = min(now - raft_replied_at - self._config.heartbeat_ms, self._config.election_min_ms)

        # Only the other end notices if its large packets are lost.
        inbound_ms = 0
        if reply is not None:
            inbound_ms = dict(zip(reply.voter_ids, reply.best_ms, strict=True)).get(self._node_id, 0)

        return max(ping_ms, silent_ms, inbound_ms)

    def _measure_lag_ms(self, node_id: int, commit_index: int, match_index: int, now: int) -> int:
        """For how long a follower has lacked a committed entry."""
        missing_entries = self._missing_entries[node_id]
        missing_entries.add(commit_index, now)
        missing_entries.complete(match_index, now)
        return missing_entries.age_ms(now)

    def _measure_distance_ms(self, configuration: Configuration, link_ms: Mapping[int, int], now: int) -> int:
        """The shortest round trip to a quorum in this term. An operator has accepted that, but not a later slowdown."""
        # Right after the election, no reply can show the distance yet.
        are_links_measured = now - self._elected_at > self._config.election_max_ms
        if are_links_measured:
            distance_ms = commit_latency_ms(configuration, link_ms, disk_ms={})
            self._shortest_distance_ms = min(self._shortest_distance_ms, distance_ms)
        return self._shortest_distance_ms


def _measure_log_stall_ms(core: Core, now: int) -> int:
    """For how long the leader's disk has been frozen, if entries wait for it."""
    if not core.disk.is_frozen(now):
        # The followers can commit without a disk that is merely slow.
        return 0
    if core.log.durable_index >= core.log.last_index:
        # Idle followers could not show that their disks work.
        return 0
    return core.disk.stall_ms(now)
