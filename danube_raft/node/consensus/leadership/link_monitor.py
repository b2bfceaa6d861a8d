"""While progress is overdue anywhere, every voter measures its links and its disk, and reports them to all others.

A heartbeat shows only that a small message has passed in one direction. A link is therefore measured with a ping that
is as large as a network packet can be, and whose echo has the same size. Pings have their own connection, so a backlog
of entries does not delay them, and a ping that is stuck blocks nothing else.

- A node that suspects a fault requests a measurement from all voters, and repeats the request while the suspicion
  lasts. Nothing is measured while all voters respond promptly.
- One padded ping per link is in flight, and small pings queue behind it. If a small ping returns first, the padded ping
  was lost and is resent. That echo does not count, because the path may drop only large packets.
- A measurement starts over in each term, so it holds nothing against a new leader from the time before its election.
- The hold-off prevents flapping under a load that overwhelms any leader. If this node becomes fast as soon as it has
  been replaced, it reports its earlier commit latency for a while, which doubles each time. That latency is limited to
  an election timeout, so the node can still replace a leader that does not serve at all.

`succession.py` decides what is suspicious, and acts on the reports.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping

from danube_raft.config import NEVER, Config
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.leadership.leader_ranking import (
    MIN_GAIN_MS,
    Latencies,
    commit_latency_ms,
    is_clearly_slower,
)
from danube_raft.node.consensus.leadership.response_times import ResponseTimes, window_ms
from danube_raft.raft.core import Core
from danube_raft.wire import features, local, peer
from danube_raft.wire.entry import Configuration
from danube_raft.wire.status import ConsensusDiagnostics

MEASURE_WINDOWS = 10
"""For how many windows of `response_times.py` a node measures after a request, or longer if requests come rarely."""
PADDING = bytes(9_216)
"""Larger than a jumbo frame. A link whose padded ping has returned gets small pings while entries keep committing,
because padding would add to an overload."""
MIN_HOLD_OFF_MS = 30_000
MAX_HOLD_OFF_MS = 86_400_000
HOLD_OFF_RESET_MS = 3_600_000
"""A hold-off that ended this long ago is forgotten."""

log = logging.getLogger("danube_raft.consensus")


class _HoldOff:
    """The commit latency that this node expects if it leads again."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._commit_ms_as_leader = self._recovery_deadline = 0
        """A node that recovers after that deadline was slow for another reason than the leader's load."""
        self._expected_ms = self._duration_ms = self._ends_at = 0

    def record_replacement(self, commit_ms: int, now: int) -> None:
        self._commit_ms_as_leader, self._recovery_deadline = commit_ms, now + 2 * self._config.election_max_ms

    def adjust(self, commit_ms: int, now: int) -> int:
        """Return the measured commit latency, raised to the expected one."""
        if now < self._recovery_deadline and is_clearly_slower(self._commit_ms_as_leader, commit_ms, MIN_GAIN_MS):
            previous_ms = self._duration_ms if now < self._ends_at + HOLD_OFF_RESET_MS else 0
            self._duration_ms = min(max(MIN_HOLD_OFF_MS, 2 * previous_ms), MAX_HOLD_OFF_MS)
            self._expected_ms = min(self._commit_ms_as_leader, self._config.election_min_ms)
            self._ends_at, self._recovery_deadline = now + self._duration_ms, 0
        return max(commit_ms, self._expected_ms) if now < self._ends_at else commit_ms


class _Padding:
    """Decides which pings to one peer are padded."""

    def __init__(self) -> None:
        self._echo_at: int | None = None
        self._awaited_since = NEVER
        """When the first padded ping after the last padded echo was sent."""
        self._in_flight_since = NEVER

    def build_ping(self, committed_at: int, max_age_ms: int, now: int) -> peer.Ping:
        is_verified = (
            self._echo_at is not None
            and self._awaited_since == NEVER
            and now - max(self._echo_at, committed_at) < max_age_ms
        )
        if is_verified or self._in_flight_since != NEVER:
            return peer.Ping(now)
        self._awaited_since, self._in_flight_since = min(self._awaited_since, now), now
        return peer.Ping(now, PADDING)

    def record_echo(self, reply: peer.PingReply, now: int) -> bool:
        """Process an echo. Returns whether it counts as a response."""
        # The time identifies the padded ping, because a node of 0.6.0 does not pad its echo.
        if reply.padding or reply.time_ms == self._in_flight_since:
            self._echo_at, self._awaited_since = now, NEVER
        if reply.time_ms >= self._in_flight_since:
            self._in_flight_since = NEVER
        return reply.time_ms < self._awaited_since


class LinkMonitor(Collaborator):
    """Pings the other voters and collects their reports. `Succession` calls `run_round` once per heartbeat interval."""

    def __init__(
        self,
        state: ConsensusState,
        describe_node: Callable[[int], str],
        on_state_ping: Callable[[Core, int, peer.Ping | peer.PingReply, int], None],
    ) -> None:
        self.member_messages = {
            peer.MeasureLatency: self._on_request,
            peer.Ping: self._on_ping,
            peer.PingReply: self._on_ping_reply,
            peer.LatencyReport: self._on_report,
        }
        self._state = state
        self._node_id = state.identity.node_id
        self._describe_node = describe_node
        self._on_state_ping = on_state_ping
        """Handles the pings of `spare_voters.py`, which measure nothing."""
        self._unresponsive_ids: set[int] = set()
        """On a leader: the voters that have not responded to pings for an election timeout."""
        self._term = 0
        self._response_times: ResponseTimes | None = None
        self._reports: dict[int, tuple[int, Latencies]] = {}
        """By voter: when its last report arrived, and the report."""
        self._paddings: defaultdict[int, _Padding] = defaultdict(_Padding)
        self._commit_index = self._committed_at = 0
        self._measure_until = 0
        self._is_request_due = False
        self._measure_ms = max(MEASURE_WINDOWS * window_ms(state.config), 2 * state.config.propose_retry_ms)
        self._hold_off = _HoldOff(state.config)
        self.next_round_at = NEVER
        """NEVER unless this node is measuring."""

    def request_measurement(self, now: int) -> None:
        """Start or prolong a measurement on all voters."""
        self._is_request_due = True
        self._measure(now)

    def record_replacement(self, commit_ms: int, now: int) -> None:
        """Record that this node has lost the leadership, with the commit latency that its links caused."""
        self._hold_off.record_replacement(commit_ms, now)

    def _measure(self, now: int) -> None:
        self._measure_until = now + self._measure_ms
        if self.next_round_at == NEVER:
            self.next_round_at = self._state.housekeeping_due_at = now

    def _start_over(self) -> None:
        self._response_times = None
        self._reports.clear()
        self._paddings.clear()
        self._unresponsive_ids.clear()

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        if role.term != self._term:
            self._term = role.term
            self._start_over()

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:  # noqa: ARG002
        self._start_over()

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self.next_round_at

    # ---------------------------------------------------------------- messages

    def _on_request(self, core: Core, header: peer.Header, request: peer.MeasureLatency, now: int) -> bool:  # noqa: ARG002
        self._measure(now)
        return True

    def _on_ping(self, core: Core, header: peer.Header, ping: peer.Ping, now: int) -> bool:
        if ping.time_ms == peer.UNKNOWN_TIME:
            self._on_state_ping(core, header.sender, ping, now)
        elif not core.passive:
            self._state.send(header.sender, peer.PingReply(ping.time_ms, PADDING if ping.padding else b""))
        return True

    def _on_ping_reply(self, core: Core, header: peer.Header, reply: peer.PingReply, now: int) -> bool:
        if reply.time_ms == peer.UNKNOWN_TIME:
            self._on_state_ping(core, header.sender, reply, now)
        elif (
            self._response_times is not None
            and 0 <= reply.time_ms <= now
            and self._paddings[header.sender].record_echo(reply, now)
        ):
            self._response_times.record_echo(header.sender, reply.time_ms, now)
        return True

    def _on_report(self, core: Core, header: peer.Header, report: peer.LatencyReport, now: int) -> bool:
        commit_ms, disk_ms, margin_ms = report.latency_ms, report.disk_latency_ms, report.margin_ms
        rows = report.lasting_ms, report.worst_ms, report.best_ms
        if min(commit_ms, disk_ms, margin_ms) < 0 or any(len(row) != len(report.peer_ids) for row in rows):
            return False
        if header.term >= core.term:
            links = [dict(zip(report.peer_ids, row, strict=True)) for row in rows]
            self._reports[header.sender] = now, Latencies(commit_ms, disk_ms, margin_ms, *links)
        return True

    # ---------------------------------------------------------------- rounds

    def run_round(self, core: Core, margin_ms: int, now: int) -> dict[int, Latencies]:
        """Ping and report. Returns the recent reports and this node's own, or nothing if the measurement is over."""
        state, configuration = self._state, core.configuration
        # A leader that is being removed is no voter, but the voters depend on it until the change is committed.
        node_ids = sorted({*configuration.voters, *configuration.outgoing, core.leader_id} - {0})
        if now >= self._measure_until or self._node_id not in node_ids or len(node_ids) < 3:
            self.next_round_at, self._is_request_due = NEVER, False
            self._start_over()
            return {}
        self.next_round_at = now + state.config.heartbeat_ms
        # Nodes before 0.6.0 would count these messages as malformed.
        is_supported = state.feature_level >= features.LATENCY_REPORTS
        peer_ids = [node_id for node_id in node_ids if node_id != self._node_id and is_supported]
        if self._response_times is None or self._response_times.peer_ids != peer_ids:
            self._response_times = ResponseTimes(peer_ids, state.config, now)
        self._response_times.advance(now)
        reports = {
            node_id: report
            for node_id, (received_at, report) in self._reports.items()
            if node_id in peer_ids and now - received_at < state.config.election_min_ms
        }
        own_report = self._build_report(core, self._response_times, reports, margin_ms, now)
        if core.commit_index > self._commit_index:
            self._commit_index, self._committed_at = core.commit_index, now
        self._send_round(own_report, now)
        self._track_unresponsive_voters(own_report.lasting_ms if core.role == "leader" else {})
        return {**reports, self._node_id: own_report}

    def _build_report(
        self, core: Core, times: ResponseTimes, reports: dict[int, Latencies], margin_ms: int, now: int
    ) -> Latencies:
        own_disk_ms, worst_ms = core.disk.latency_ms(now), times.worst_ms()
        commit_ms = NEVER
        if core.can_campaign and not core.low_space:
            disk_ms = {node_id: report.disk_ms for node_id, report in reports.items()}
            # The election needs this node's own disk, whichever quorum is the fastest.
            commit_ms = max(own_disk_ms, commit_latency_ms(core.configuration, worst_ms, disk_ms))
            commit_ms = self._hold_off.adjust(commit_ms, now)
        return Latencies(commit_ms, own_disk_ms, margin_ms, times.lasting_ms(), worst_ms, times.best_ms())

    def _send_round(self, report: Latencies, now: int) -> None:
        state, peer_ids = self._state, tuple(report.worst_ms)
        links = [tuple(row.values()) for row in (report.lasting_ms, report.worst_ms, report.best_ms)]
        message = peer.LatencyReport(report.commit_ms, report.disk_ms, report.margin_ms, peer_ids, *links)
        for peer_id in peer_ids:
            if self._is_request_due:
                state.send(peer_id, peer.MeasureLatency())
            padding = self._paddings[peer_id]
            state.send(peer_id, padding.build_ping(self._committed_at, state.config.election_max_ms, now))
            state.send(peer_id, message)
        self._is_request_due = False

    def _track_unresponsive_voters(self, response_ms: Mapping[int, int]) -> None:
        unresponsive_ids = {key for key, each in response_ms.items() if each > self._state.config.election_max_ms}
        for node_id in sorted(unresponsive_ids - self._unresponsive_ids):
            log.warning(
                "%s does not respond to this leader's pings; unless it is stopped or its disk is full, check the "
                "network in both directions, including the MTU",
                self._describe_node(node_id),
            )
        for node_id in sorted(self._unresponsive_ids.intersection(response_ms) - unresponsive_ids):
            log.info("%s responds to pings again", self._describe_node(node_id))
        self._unresponsive_ids = unresponsive_ids

    def diagnostics(self, now: int) -> ConsensusDiagnostics:  # noqa: ARG002
        return {"unresponsive_voters": sorted(self._unresponsive_ids)}
