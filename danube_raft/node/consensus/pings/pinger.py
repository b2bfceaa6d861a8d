"""Every member pings every voter, which replies with its `VoterState`: its links, its disk and its oldest write.

Pings are sent about twice per second. They become *urgent* for a few seconds if the writes of a voter make no progress,
or if the leader may have to leave (`leadership/succession.py`). All voters then ping three times as often, and
test sooner whether large packets pass.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median_high

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.faults.spare_voters import SpareVoters
from danube_raft.node.consensus.pings.commit_latency import commit_latency_ms
from danube_raft.node.consensus.pings.ping_history import LinkTimes, PingHistory
from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.node.histogram import Histogram
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer
from danube_raft.wire.entry import Configuration
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

URGENT_INTERVAL_MS = 150
URGENT_ROUNDS = 20
URGENT_ROUNDS_PER_PADDED_PING = 10
ELECTION_TIMEOUTS_PER_PADDED_PING = 12
_OWN_LINK = LinkTimes(best_ms=0, worst_ms=0)

log = logging.getLogger("danube_raft.consensus")


@dataclass
class Pinger(Collaborator):
    """Sends pings and replies, and keeps `ConsensusState.pings`."""

    _state: ConsensusState
    _spare_voters: SpareVoters
    _forwarded_batches: WaitTracker
    _describe_node: Callable[[int], str]

    def __post_init__(self) -> None:
        state = self._state
        self.member_messages = {peer.Ping: self._on_ping, peer.VoterState: self._on_reply}
        self.observed_raft_messages = {peer.HeartbeatReply: self._on_heartbeat_reply}
        self._node_id = state.identity.node_id
        self._uncommitted_entries = WaitTracker()
        self._usual_interval_ms = state.config.election_min_ms // 2
        self.urgent_interval_ms = max(state.config.heartbeat_ms, min(URGENT_INTERVAL_MS, self._usual_interval_ms // 3))

        self._last_round_at = -NEVER
        self._fast_until = -NEVER
        """Until then, the rounds of pings follow each other at the urgent interval."""
        self._next_round_at = 0
        self._round_deadline = NEVER
        """From `_next_round_at` until this time, a round waits for another reason to wake the process."""
        self.max_sleep_ms = NEVER
        """A follower wakes if a heartbeat is missing, so that it can tell its own pauses from those of the leader."""
        self.wake_deadline = NEVER
        """`max_sleep_ms` after the last event-loop iteration."""
        self._is_urgent = False
        """Whether the next round asks the other voters to ping more often too."""

        self.round_trip_ms = local.UNKNOWN_ROUND_TRIP_MS
        """The best recent response time of the farthest voter that has replied."""

        self._leading_since = NEVER
        self._unresponsive_ids: set[int] = set()
        self._heartbeat_round_trips = Histogram()

    def mark_urgent(self, now: int) -> None:
        """Make the next pings urgent."""
        self._is_urgent = True
        self._speed_up(now)

    def _speed_up(self, now: int) -> None:
        self._fast_until = now + URGENT_ROUNDS * self.urgent_interval_ms
        self._schedule_round(self._last_round_at + self.urgent_interval_ms, now)

    def _schedule_round(self, due_at: int, now: int) -> None:
        """Bring the next round forward. It is never postponed."""
        round_at = max(due_at, now)
        if round_at < self._round_deadline:
            self._next_round_at = round_at
            self._round_deadline = round_at
            self._state.housekeeping_due_at = now

    def record_disconnect(self, node_id: int, now: int) -> None:
        if node_id in self._state.pings:
            self._state.pings[node_id].disconnected_at = now

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        self._forwarded_batches.clear()
        self._uncommitted_entries.clear()
        self._leading_since = now if role.role == "leader" else NEVER

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:  # noqa: ARG002
        state = self._state
        member_ids = {member.node_id for member in configuration.members}
        peer_ids = sorted({*member_ids, *configuration.outgoing} - {self._node_id})
        state.pings = {node_id: state.pings.get(node_id) or PingHistory(state.config) for node_id in peer_ids}

    # ---------------------------------------------------------------- pings

    def run_housekeeping(self, core: Core, now: int) -> None:
        state = self._state
        if core.log.is_installing_snapshot:
            self._forwarded_batches.clear()

        expects_commits = core.leader_id and not core.passive and self._node_id in core.configuration.voters
        if expects_commits:
            entries = self._uncommitted_entries
            entries.add(max(core.log.last_index, state.leader_commit_index), now)
            entries.complete(core.commit_index, now)
            stall_ms = max(entries.stall_ms(now), self._forwarded_batches.stall_ms(now))
            if stall_ms > state.config.propose_retry_ms:
                self.mark_urgent(now)

        if now >= self._next_round_at:
            self._run_round(core, now)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self._round_deadline

    def _run_round(self, core: Core, now: int) -> None:
        state = self._state
        # A round that is late counts from its deadline, so that the response times include this process's pause.
        due_at = min(now, self._round_deadline)

        self._last_round_at = now
        if now < self._fast_until:
            self._next_round_at = now + self.urgent_interval_ms
            self._round_deadline = self._next_round_at
            padding_interval_ms = URGENT_ROUNDS_PER_PADDED_PING * self.urgent_interval_ms
        else:
            self._next_round_at = now + self._usual_interval_ms
            self._round_deadline = self._next_round_at + 2 * state.config.heartbeat_ms
            padding_interval_ms = ELECTION_TIMEOUTS_PER_PADDED_PING * state.config.election_min_ms

        pinged_ids = self._pinged_ids(core)
        if pinged_ids:
            self.max_sleep_ms = state.config.heartbeat_ms + self.urgent_interval_ms // 3
        else:
            self._round_deadline = NEVER
            self.max_sleep_ms = NEVER

        for node_id in pinged_ids:
            is_padded = state.pings[node_id].start_ping(due_at, padding_interval_ms)
            padding = peer.PADDING if is_padded else b""
            state.send(node_id, peer.Ping(peer.UNKNOWN_TIME, padding, due_at, self._is_urgent))
        self._is_urgent = False

        latencies_ms = [reply.disk_latency_ms for reply in self._spare_voters.recent_replies(now).values()]
        core.disk.record_peer_latencies([each for each in latencies_ms if each >= 0], len(core.configuration.voters))
        self._track_unresponsive_voters(core, now)
        self.round_trip_ms = self._find_round_trip_ms(core)

    def _find_round_trip_ms(self, core: Core) -> int:
        voter_ids = core.configuration.voters
        histories = [history for node_id, history in self._state.pings.items() if node_id in voter_ids]
        round_trips_ms = [min(history.response_ms) for history in histories if history.response_ms]
        return max(round_trips_ms, default=local.UNKNOWN_ROUND_TRIP_MS if histories else 0)

    def _pinged_ids(self, core: Core) -> list[int]:
        voter_ids = {*core.configuration.voters, *core.configuration.outgoing}
        # A leader that is being removed is no member, but the voters depend on it until the change is committed.
        is_member = core.membership.has_member(self._node_id) or core.role == "leader"
        return [node_id for node_id in self._state.pings if node_id in voter_ids and is_member]

    def _on_ping(self, core: Core, header: peer.Header, ping: peer.Ping, now: int) -> bool:
        if ping.is_urgent:
            self._speed_up(now)
        self._state.send(header.sender, self.build_reply(core, ping.state_time_ms, now))
        return True

    def build_reply(self, core: Core, ping_time_ms: int, now: int) -> peer.VoterState:
        reply = self._spare_voters.build_reply(core, ping_time_ms, now)
        pings = self._state.pings
        times = [pings[node_id].times(now) if node_id in pings else _OWN_LINK for node_id in reply.voter_ids]
        best_ms = tuple([each.best_ms for each in times])
        worst_ms = tuple([each.worst_ms for each in times])

        commit_ms = NEVER
        if core.can_campaign and not core.low_space:
            link_ms = dict(zip(reply.voter_ids, worst_ms, strict=True))
            commit_ms = self._estimate_commit_ms(core, link_ms, now)

        return reply._replace(
            commit_ms=commit_ms,
            best_ms=best_ms,
            worst_ms=worst_ms,
            disk_wait_ms=core.disk.pending_ms(now),
            write_wait_ms=self.write_wait_ms(core, now),
            backoff_ms=self._state.successor_backoff_ms,
        )

    def _estimate_commit_ms(self, core: Core, link_ms: dict[int, int], now: int) -> int:
        """The commit latency that this node would have as the leader."""
        state = self._state
        disk_ms = {node_id: history.reply.disk_ms for node_id, history in state.pings.items() if history.reply}
        quorum_ms = commit_latency_ms(core.configuration, link_ms, disk_ms)
        # The election needs this node's own disk, whichever quorum is the fastest.
        own_disk_ms = core.disk.latency_ms(now)

        # If all nodes are starved, the leader notices that sooner than the pings of this node do.
        current_pause_ms = now - self.wake_deadline
        has_paused = now - state.pauses.resumed_at < state.config.election_min_ms
        recent_pause_ms = state.pauses.last_ms if has_paused else 0
        return max(quorum_ms, own_disk_ms, current_pause_ms, recent_pause_ms)

    def write_wait_ms(self, core: Core, now: int) -> int:
        """The age of the oldest write whose commit this node awaits."""
        self._uncommitted_entries.complete(core.commit_index, now)
        return max(self._uncommitted_entries.age_ms(now), self._forwarded_batches.age_ms(now))

    def _on_reply(self, core: Core, header: peer.Header, reply: peer.VoterState, now: int) -> bool:
        if reply.commit_ms < 0 or not len(reply.voter_ids) == len(reply.best_ms) == len(reply.worst_ms):
            return False
        history = self._state.pings.get(header.sender)
        if history is None or reply.time_ms > now:
            return True
        history.record_reply(reply, now)
        if history.has_lost_padding:
            self._schedule_round(self._last_round_at + 1, now)
        if header.sender == core.leader_id:
            self._state.successor_backoff_ms = reply.backoff_ms
        return True

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:
        round_trip_ms = 0
        if reply.time_ms:
            round_trip_ms = max(0, core.cluster_time(now) - reply.time_ms)
            self._heartbeat_round_trips.observe(round_trip_ms * 1_000_000)

        if header.sender in self._state.pings and header.sender not in core.membership.voters:
            # A learner gets no pings.
            self._state.pings[header.sender].response_ms.appendleft(round_trip_ms)

    # ---------------------------------------------------------------- reports

    def _track_unresponsive_voters(self, core: Core, now: int) -> None:
        pings = self._state.pings
        limit_ms = self._state.config.election_max_ms
        has_led_long_enough = now - self._leading_since > limit_ms
        voter_ids = pings.keys() & core.configuration.voters if has_led_long_enough else set()
        unresponsive_ids = {node_id for node_id in voter_ids if pings[node_id].times(now).best_ms > limit_ms}

        for node_id in sorted(unresponsive_ids - self._unresponsive_ids):
            log.warning(
                "%s does not respond to this leader's pings; unless it is stopped or its disk is full, check the "
                "network in both directions, including the MTU",
                self._describe_node(node_id),
            )
        for node_id in sorted(self._unresponsive_ids.intersection(voter_ids) - unresponsive_ids):
            log.info("%s responds to pings again", self._describe_node(node_id))
        self._unresponsive_ids = unresponsive_ids

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        return {"peer_round_trip_seconds": self._heartbeat_round_trips.report()}

    def diagnostics(self, now: int) -> ConsensusDiagnostics:  # noqa: ARG002
        core = self._state.core
        pings = self._state.pings.items() if core is not None and core.role == "leader" else ()
        return {
            "unresponsive_voters": sorted(self._unresponsive_ids),
            "round_trips": [(node_id, median_high(each.response_ms)) for node_id, each in pings if each.response_ms],
        }
