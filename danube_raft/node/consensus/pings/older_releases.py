"""Translates between the ping and the messages of older releases, so that all other modules see only `VoterState`.

    0.7.0    replies with a `VoterState` that lacks the latencies
    0.6.0    only echoes the time of a ping, and its report has no disks and no link times
    earlier  accepts no pings, so the leader uses its heartbeat replies

Releases 0.6.0 and 0.7.0 measure their links only after `MeasureLatency`, with plain echoes, and exchange the results in
`LatencyReport`. They get both messages from this node, so that a leader of any release can be replaced.
"""

from __future__ import annotations

from collections.abc import Callable

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import ConsensusState, MemberHandler
from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS
from danube_raft.raft.core import Core
from danube_raft.wire import features, peer

_NO_REPORT = peer.LatencyReport(NEVER)


class OlderReleases:
    """All pings and replies pass through this object. Those of the current release pass unchanged."""

    def __init__(
        self,
        state: ConsensusState,
        on_ping: Callable[[Core, int, peer.Ping, int], None],
        on_reply: Callable[[Core, int, peer.VoterState, int], None],
        on_urgency: Callable[[int], None],
    ) -> None:
        self.handlers: dict[type, MemberHandler] = {
            peer.Ping: self._on_ping,
            peer.VoterState: self._on_voter_state,
            peer.PingReply: self._on_echo,
            peer.MeasureLatency: self._on_request,
            peer.LatencyReport: self._on_report,
        }
        self._state = state
        self._deliver_ping = on_ping
        self._deliver_reply = on_reply
        self._on_urgency = on_urgency
        self._older_ids: set[int] = set()
        """The nodes of 0.6.0 and 0.7.0."""
        self._echoing_ids: set[int] = set()
        """The nodes of 0.6.0."""
        self._reports: dict[int, tuple[int, peer.LatencyReport]] = {}
        """By node that is measuring: when it last showed that, and its report."""

    def send_ping(
        self,
        core: Core,
        node_id: int,
        ping: peer.Ping,
        build_reply: Callable[[Core, int, int], peer.VoterState],
        now: int,
    ) -> None:
        """Send a ping. A node of 0.6.0 or 0.7.0 also gets the messages with which its release measures the links."""
        state = self._state
        if node_id in self._echoing_ids:
            state.send(node_id, peer.Ping(time_ms=ping.state_time_ms, padding=ping.padding))
        else:
            state.send(node_id, ping)
        if node_id not in self._older_ids:
            return

        own = build_reply(core, now, now)
        peer_ids = tuple([voter for voter in own.voter_ids if voter in state.pings])
        recent_ms = tuple([state.pings[voter].recent_ms(now) for voter in peer_ids])
        is_slow_leader = core.role == "leader" and max(own.disk_ms, own.write_wait_ms, *recent_ms) > MIN_GAIN_MS
        if ping.is_urgent or is_slow_leader:
            state.send(node_id, peer.MeasureLatency())
            self._on_urgency(now)

        is_peer_measuring = self._recent_report(node_id, now) is not None
        if is_peer_measuring:
            best_ms, worst_ms = zip(*[state.pings[voter].times(now) for voter in peer_ids], strict=True)
            # With this margin, a follower of 0.7.0 leaves the decision to a leader of this release.
            report = peer.LatencyReport(own.commit_ms, own.disk_ms, NEVER, peer_ids, recent_ms, worst_ms, best_ms)
            state.send(node_id, report)

    def _on_ping(self, core: Core, header: peer.Header, ping: peer.Ping, now: int) -> bool:
        if ping.time_ms == peer.UNKNOWN_TIME:
            self._echoing_ids.discard(header.sender)
            self._deliver_ping(core, header.sender, ping, now)
        elif not core.passive:
            self._state.send(header.sender, peer.PingReply(ping.time_ms, peer.PADDING if ping.padding else b""))
        return True

    def _on_voter_state(self, core: Core, header: peer.Header, reply: peer.VoterState, now: int) -> bool:
        lacks_latencies = reply.commit_ms < 0
        if lacks_latencies:
            self._older_ids.add(header.sender)
            reply = _add_latencies(reply, self._recent_report(header.sender, now) or _NO_REPORT)
        elif len(reply.voter_ids) == len(reply.best_ms) == len(reply.worst_ms):
            self._older_ids.discard(header.sender)
        else:
            return False
        self._deliver_reply(core, header.sender, reply, now)
        return True

    def _on_echo(self, core: Core, header: peer.Header, echo: peer.PingReply, now: int) -> bool:
        if echo.time_ms == peer.UNKNOWN_TIME:
            self._older_ids.add(header.sender)
            self._echoing_ids.add(header.sender)
        else:
            report = self._recent_report(header.sender, now) or _NO_REPORT
            self._deliver_echo(core, header.sender, echo.time_ms, report.latency_ms, now)
        return True

    def on_heartbeat_reply(self, core: Core, sender: int, sent_at: int, now: int) -> None:
        if self._state.feature_level < features.LATENCY_REPORTS:
            # Its links are unknown, so it replaces only a leader whose disk is frozen.
            commit_ms = 0 if core.disk.is_frozen(now) else NEVER
            self._deliver_echo(core, sender, sent_at, commit_ms, now)

    def _deliver_echo(self, core: Core, sender: int, time_ms: int, commit_ms: int, now: int) -> None:
        """A leader adds the disks from the heartbeat replies. The state has no voters, which marks it as unknown."""
        disk_ms = 0
        if progress := core.leadership.peers.get(sender):
            disk_ms = progress.disk_latency_ms
            if commit_ms != NEVER:
                commit_ms += core.leadership.successor_disk_latency_ms(sender)

        reply = peer.VoterState(
            time_ms=time_ms,
            is_healthy=False,
            disk_latency_ms=disk_ms,
            voter_ids=(),
            reached_ids=(),
            counted_ids=(),
            commit_ms=commit_ms,
        )
        self._deliver_reply(core, sender, reply, now)

    def _on_request(self, core: Core, header: peer.Header, request: peer.MeasureLatency, now: int) -> bool:  # noqa: ARG002
        self._reports[header.sender] = now, self._recent_report(header.sender, now) or _NO_REPORT
        self._on_urgency(now)
        return True

    def _on_report(self, core: Core, header: peer.Header, report: peer.LatencyReport, now: int) -> bool:  # noqa: ARG002
        if report.latency_ms < 0 or report.disk_latency_ms < 0:
            return False
        if not len(report.peer_ids) == len(report.best_ms) == len(report.worst_ms):
            return False
        self._reports[header.sender] = now, report
        return True

    def _recent_report(self, node_id: int, now: int) -> peer.LatencyReport | None:
        received_at, report = self._reports.get(node_id, (-NEVER, _NO_REPORT))
        return report if now - received_at < self._state.config.election_min_ms else None


def _add_latencies(reply: peer.VoterState, report: peer.LatencyReport) -> peer.VoterState:
    """Complete a reply of 0.7.0 with the figures of the same node's report."""

    def order_by_voter(times_ms: tuple[int, ...]) -> tuple[int, ...]:
        """Without a report of the links, the result is empty, which marks them as unknown."""
        by_peer = dict(zip(report.peer_ids, times_ms, strict=True))
        return tuple([by_peer.get(voter, 0) for voter in reply.voter_ids]) if by_peer else ()

    return reply._replace(
        commit_ms=report.latency_ms,
        best_ms=order_by_voter(report.best_ms),
        worst_ms=order_by_voter(report.worst_ms),
        disk_wait_ms=report.disk_latency_ms,
    )
