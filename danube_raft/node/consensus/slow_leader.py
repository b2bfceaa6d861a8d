"""A leader with a slow network or a starved CPU transfers leadership, if the others are clearly faster without it.

A node's *latency* is the time within which a quorum responds to it (`response_times.py`). The leader measures it with
its heartbeats. Followers measure theirs only at the request of a slow leader, so a healthy cluster sends nothing extra.
Safety does not depend on this module, because a transfer is an ordinary election. These rules prevent flapping:

- The leader has been slow repeatedly, and still is. One pause or one interruption is not enough.
- The successor's *worst* latency is lower by a factor and by a margin. Equally distant or busy nodes keep their leader.
- The margin grows with the leader's own traffic, which would follow the leadership, and with the latency of the disks
  on which the election would take place.
- If an operator chose the leader, the margin includes its distance from a quorum, which the operator has accepted.
- A node that has left for slowness is no successor for a while. That time doubles each time.

A leader whose disk has stalled leaves by a rule of `raft/leader.py`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.response_times import MAX_WINDOWS, ResponseTimes
from danube_raft.node.handler import PEER_SENT_BYTES
from danube_raft.raft.core import Core
from danube_raft.raft.quorum import quorum_latency
from danube_raft.wire import features, local, peer
from danube_raft.wire.entry import Configuration

MIN_GAIN_MS = 100
MIN_LATENCY_RATIO = 3
MIN_WINDOWS = 3
"""The leader was slow in this many recent windows, and its successor was fast in as many consecutive windows."""
MIN_NETWORK_BYTES_PER_MS = 10_000
"""A leader that sends at this rate does not count as slow."""
MAX_ACCEPTED_DISTANCE_MS = 300
"""The round-trip time between continents."""
MEASURE_HEARTBEATS = 20
"""For how many heartbeat intervals a follower measures after a request."""
MIN_HOLD_OFF_MS = 30_000
MAX_HOLD_OFF_MS = 86_400_000
HOLD_OFF_RESET_MS = 3_600_000
"""A hold-off that ended this long ago is forgotten."""

log = logging.getLogger("danube_raft.consensus")


def _latency_ms(core: Core, node_id: int, response_ms_by_peer: dict[int, int]) -> int:
    return quorum_latency(core.configuration.voters, (), {**response_ms_by_peer, node_id: 0})


class _Leadership:
    """What a leader has measured in its term, with the current voters."""

    def __init__(self, peer_ids: list[int], heartbeat_ms: int, cluster_ms: int, sent_bytes: int) -> None:
        self.peer_ids = peer_ids
        self.response_times = ResponseTimes(peer_ids, heartbeat_ms, cluster_ms)
        self.sent_bytes_at_window_starts = deque([sent_bytes], maxlen=MAX_WINDOWS)
        self.lowest_latency_ms = NEVER
        self.reports: dict[int, tuple[int, int]] = {}
        """By follower: when its last report arrived, and its latency."""
        self.next_request_at = NEVER
        """NEVER unless the leader suspects that it is slow."""
        self.was_paused = False
        """Whether a timer of this process has run late since the suspicion arose."""


class SlowLeader(Collaborator):
    """The leader's part. `on_left` is called with the time at which it has left for slowness."""

    def __init__(
        self, state: ConsensusState, describe_node: Callable[[int], str], on_left: Callable[[int], None]
    ) -> None:
        self.observed_raft_messages = {
            peer.HeartbeatReply: self._on_heartbeat_reply,
            peer.TimeoutNow: self._on_timeout_now,
        }
        self.member_messages = {peer.LatencyReport: self._on_report}
        self._state = state
        self._node_id = state.identity.node_id
        self._describe_node = describe_node
        self._on_left = on_left
        self._leadership: _Leadership | None = None
        self._operator_chosen_term = 0

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        if self._leadership is not None and core.recent_transfer_cause in (peer.SLOW_NETWORK, peer.SLOW_CPU):
            self._on_left(now)
        self.configuration_changed(core, core.configuration, now)

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:
        state, peer_ids = self._state, [voter for voter in configuration.voters if voter != self._node_id]
        self._leadership = None
        if core.role == "leader" and len(peer_ids) > 1:
            self._leadership = _Leadership(
                peer_ids, state.config.heartbeat_ms, core.cluster_time(now), state.counters[PEER_SENT_BYTES]
            )

    def _on_timeout_now(self, core: Core, header: peer.Header, message: peer.TimeoutNow, now: int) -> None:  # noqa: ARG002
        if message.cause == peer.OPERATOR_REQUEST and header.term == core.term:
            self._operator_chosen_term = header.term + 1

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:
        if self._leadership is not None and reply.time_ms:
            self._leadership.response_times.record_echo(header.sender, reply.time_ms, core.cluster_time(now))

    def _on_report(self, core: Core, header: peer.Header, report: peer.LatencyReport, now: int) -> bool:
        leadership = self._leadership
        if leadership is not None and header.term == core.term and header.sender in leadership.peer_ids:
            leadership.reports[header.sender] = (now, report.latency_ms)
            self._state.housekeeping_due_at = now
        return True

    def before_output(self, core: Core, now: int) -> None:
        state, leadership = self._state, self._leadership
        if leadership is None or core.role != "leader":
            return
        times = leadership.response_times
        if times.advance(core.cluster_time(now)):
            leadership.sent_bytes_at_window_starts.append(state.counters[PEER_SENT_BYTES])
        current_ms = _latency_ms(core, self._node_id, times.reached_in(1, of_last=2))
        if times.complete_window_count > 1:
            leadership.lowest_latency_ms = min(leadership.lowest_latency_ms, current_ms)
        if current_ms <= MIN_GAIN_MS or core.is_changing_membership or state.feature_level < features.LATENCY_REPORTS:
            leadership.next_request_at, leadership.was_paused = NEVER, False
            return
        if not now < leadership.next_request_at < NEVER:
            leadership.was_paused |= now - leadership.next_request_at > MIN_GAIN_MS // 2
            leadership.next_request_at = now + state.config.heartbeat_ms
            for peer_id in leadership.peer_ids:
                state.send(peer_id, peer.MeasureLatency())
        if not core.transfer_target:
            lasting_ms = _latency_ms(core, self._node_id, times.reached_in(MIN_WINDOWS, of_last=MAX_WINDOWS))
            self._transfer_to_faster_node(core, leadership, min(current_ms, lasting_ms), now)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return NEVER if self._leadership is None else self._leadership.next_request_at

    def _transfer_to_faster_node(self, core: Core, leadership: _Leadership, own_ms: int, now: int) -> None:
        margin_ms = self._margin_ms(core, leadership)
        cause = peer.SLOW_CPU if leadership.was_paused else peer.SLOW_NETWORK
        # Prefer the follower that responds best now, because TimeoutNow has to reach it.
        response_ms_by_peer = leadership.response_times.reached_in(1, of_last=1)
        for peer_id in sorted(leadership.reports, key=response_ms_by_peer.__getitem__):
            reported_at, peer_ms = leadership.reports[peer_id]
            if (
                now - reported_at < self._state.config.election_min_ms
                and core.has_member(peer_id)
                and own_ms > MIN_LATENCY_RATIO * peer_ms + margin_ms + core.successor_disk_latency_ms(peer_id)
                and core.transfer_leadership(peer_id, now, cause) is None
            ):
                log.warning(
                    "transferring leadership: this node needs %d ms to reach a quorum, and %s needs %d ms",
                    own_ms,
                    self._describe_node(peer_id),
                    peer_ms,
                )
                return

    def _margin_ms(self, core: Core, leadership: _Leadership) -> int:
        window_starts = leadership.sent_bytes_at_window_starts
        bytes_per_slow_window = (self._state.counters[PEER_SENT_BYTES] - window_starts[0]) // MIN_WINDOWS
        margin_ms = MIN_GAIN_MS + bytes_per_slow_window // MIN_NETWORK_BYTES_PER_MS
        if core.term == self._operator_chosen_term:
            margin_ms += min(leadership.lowest_latency_ms, MAX_ACCEPTED_DISTANCE_MS)
        return margin_ms


class FollowerLatency(Collaborator):
    """The followers' part: pings the other followers, and reports to the leader."""

    def __init__(self, state: ConsensusState) -> None:
        self.member_messages = {
            peer.MeasureLatency: self._on_request,
            peer.Ping: self._on_ping,
            peer.PingReply: self._on_ping_reply,
        }
        self._state = state
        self._response_times: ResponseTimes | None = None
        self._next_ping_at = self._measure_until = 0
        self._hold_off_ms = self._hold_off_until = 0

    def hold_off(self, now: int) -> None:
        """Stop offering this node as a successor for a while, because it was slow as the leader."""
        previous_ms = self._hold_off_ms if now < self._hold_off_until + HOLD_OFF_RESET_MS else 0
        self._hold_off_ms = min(max(MIN_HOLD_OFF_MS, 2 * previous_ms), MAX_HOLD_OFF_MS)
        self._hold_off_until = now + self._hold_off_ms

    def _other_follower_ids(self, core: Core) -> list[int]:
        excluded_ids = (self._state.identity.node_id, core.leader_id)
        return [voter for voter in core.configuration.voters if voter not in excluded_ids]

    def _on_request(self, core: Core, header: peer.Header, request: peer.MeasureLatency, now: int) -> bool:  # noqa: ARG002
        state = self._state
        if header.sender == core.leader_id and now >= self._hold_off_until:
            self._measure_until = now + MEASURE_HEARTBEATS * state.config.heartbeat_ms
            if self._response_times is None:
                self._response_times = ResponseTimes(self._other_follower_ids(core), state.config.heartbeat_ms, now)
                self._next_ping_at = state.housekeeping_due_at = now
        return True

    def _on_ping(self, core: Core, header: peer.Header, ping: peer.Ping, now: int) -> bool:  # noqa: ARG002
        if not core.passive:
            self._state.send(header.sender, peer.PingReply(ping.time_ms))
        return True

    def _on_ping_reply(self, core: Core, header: peer.Header, reply: peer.PingReply, now: int) -> bool:  # noqa: ARG002
        if self._response_times is not None and 0 <= reply.time_ms <= now:
            self._response_times.record_echo(header.sender, reply.time_ms, now)
        return True

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        self._response_times = None

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:  # noqa: ARG002
        self._response_times = None

    def run_housekeeping(self, core: Core, now: int) -> None:
        state, times = self._state, self._response_times
        if times is None or now < self._next_ping_at:
            return
        if now >= self._measure_until:
            self._response_times = None
            return
        self._next_ping_at = now + state.config.heartbeat_ms
        times.advance(now)
        for peer_id in self._other_follower_ids(core):
            state.send(peer_id, peer.Ping(now))
        if times.complete_window_count >= MIN_WINDOWS and core.can_campaign and not core.low_space:
            latency_ms = _latency_ms(core, state.identity.node_id, times.reached_in(1, of_last=MIN_WINDOWS + 1))
            state.send(core.leader_id, peer.LatencyReport(latency_ms))

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return NEVER if self._response_times is None else self._next_ping_at
