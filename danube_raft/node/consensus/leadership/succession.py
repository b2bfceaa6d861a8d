"""Progress, not heartbeats, keeps a leader: a voter that would serve clearly better replaces it.

Promise: if a quorum of voters is healthy and connected among itself, writes at those voters resume within seconds.

1. Any voter that sees overdue progress has all voters measure their links and disks (`link_monitor.py`).
2. Every voter applies one rule to the reports (`leader_ranking.py`), whatever the fault is.
3. A leader that is outranked transfers leadership, which clients hardly notice. A sick leader may be unable to, so if
   it is far too slow for a quorum, a follower that outranks it campaigns without it. That follower needs nothing from
   the leader: it takes the response times of the leader's links from the followers at their other ends.

Safety does not depend on this module, because both ways lead to an ordinary election. These rules prevent flapping:

- If only a minority would gain, the leader waits for seconds of evidence (`patience.py`).
- A follower leaves a single pause of the leader to the election timeout, which states what the operator tolerates.
- The margin grows with the leader's traffic, which would follow the leadership. A recent rise counts far more, because
  a leader that slows down while it sends more than before is overloaded, and a transfer would add to the overload.
- If an operator chose the leader, the margin includes its distance from a quorum, which the operator has accepted.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.leadership.leader_ranking import (
    MIN_GAIN_MS,
    Latencies,
    LeaderRanking,
    commit_latency_ms,
)
from danube_raft.node.consensus.leadership.link_monitor import LinkMonitor
from danube_raft.node.consensus.leadership.patience import Patience
from danube_raft.node.consensus.leadership.response_times import LASTING_WINDOWS, MAX_WINDOWS, ResponseTimes, window_ms
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.node.handler import PEER_SENT_BYTES
from danube_raft.raft.core import Core
from danube_raft.raft.output import RandomSource
from danube_raft.wire import features, local, peer
from danube_raft.wire.commands import EMPTY_BATCH
from danube_raft.wire.entry import Configuration

MIN_NETWORK_BYTES_PER_MS = 10_000
"""A leader that sends at this rate does not count as slow."""
RISE_BYTES_PER_MARGIN_MS = 1_000
MIN_RISE_BYTES = 256 << 10
MAX_RISE_MARGIN_MS = 700
USUAL_TRAFFIC_WINDOWS = 200
"""A rise is the recent traffic above its moving average over this many windows."""
MAX_ACCEPTED_DISTANCE_MS = 300
"""The round-trip time between continents."""

log = logging.getLogger("danube_raft.consensus")


class _Leadership:
    """What a leader has measured in its term, with the current voters."""

    def __init__(self, heartbeat_times: ResponseTimes, sent_bytes: int) -> None:
        self.heartbeat_times = heartbeat_times
        self.sent_bytes_at_window_starts = deque([sent_bytes], maxlen=MAX_WINDOWS)
        self.usual_sent_bytes = 0
        self.lowest_distance_ms = NEVER
        """The shortest time in which a quorum has responded to the heartbeats of a window."""
        self.link_ms: dict[int, int] = {}
        """The lasting response times in the last round, to heartbeats or pings."""
        self.was_paused = False
        """Whether a round of this measurement has run late."""


def _diagnose_slow_commits(leadership: _Leadership, configuration: Configuration) -> str:
    if commit_latency_ms(configuration, leadership.link_ms, {}) <= MIN_GAIN_MS:
        # The links to a quorum are fast, but that quorum has a slow disk, and the link to another voter is bad.
        return peer.UNREACHED_VOTER
    return peer.SLOW_CPU if leadership.was_paused else peer.SLOW_NETWORK


class Succession(Collaborator):
    """Detects overdue progress, and replaces a leader that is outranked."""

    def __init__(
        self,
        state: ConsensusState,
        monitor: LinkMonitor,
        random: RandomSource,
        nodes: KnownNodes,
        on_takeover: Callable[[int, int], None],
    ) -> None:
        self.local_messages = {local.Propose: self._on_proposal}
        self.observed_raft_messages = {
            peer.HeartbeatReply: self._on_heartbeat_reply,
            peer.TimeoutNow: self._on_timeout_now,
        }
        self._state = state
        self._node_id = state.identity.node_id
        self._monitor = monitor
        self._random = random
        self._nodes = nodes
        self._on_takeover = on_takeover
        self._leadership: _Leadership | None = None
        self._operator_chosen_term = 0
        self._patience = Patience(state.config)
        self._awaited_index = self._awaited_since = 0
        """A commit index of the leader, and when this follower noticed it."""
        self._takeover_at = NEVER
        self._leader_silent_at = -NEVER

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        if self._leadership is not None and core.leadership.recent_transfer_cause in peer.FAULT_CAUSES:
            self._monitor.record_replacement(commit_latency_ms(core.configuration, self._leadership.link_ms, {}), now)
        self.configuration_changed(core, core.configuration, now)

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:
        state, peer_ids = self._state, sorted({*configuration.voters, *configuration.outgoing} - {self._node_id})
        self._leadership, self._takeover_at, self._awaited_index = None, NEVER, 0
        if core.role == "leader" and len(peer_ids) > 1:
            heartbeat_times = ResponseTimes(peer_ids, state.config, core.cluster_time(now))
            self._leadership = _Leadership(heartbeat_times, state.counters[PEER_SENT_BYTES])
            self._patience.start_over(now)

    def _on_timeout_now(self, core: Core, header: peer.Header, message: peer.TimeoutNow, now: int) -> None:  # noqa: ARG002
        if message.cause == peer.OPERATOR_REQUEST and header.term == core.term:
            self._operator_chosen_term = header.term + 1

    def before_output(self, core: Core, now: int) -> None:
        # The core may have changed its role since the last output.
        leadership = self._leadership if core.role == "leader" else None
        if leadership is not None:
            self._run_as_leader(core, leadership, now)
        else:
            self._run_as_follower(core, now)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return self._takeover_at

    def _on_proposal(self, proposal: local.Propose, now: int) -> None:
        """The kv-server sends a probe for a batch that is overdue, which may never have reached the leader."""
        if proposal.payload == EMPTY_BATCH:
            self._monitor.request_measurement(now)

    # ---------------------------------------------------------------- the leader

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:
        if self._leadership is not None and reply.time_ms:
            self._leadership.heartbeat_times.record_echo(header.sender, reply.time_ms, core.cluster_time(now))

    def _run_as_leader(self, core: Core, leadership: _Leadership, now: int) -> None:
        monitor, times = self._monitor, leadership.heartbeat_times
        if times.advance(core.cluster_time(now)):
            rise_bytes = self._recent_sent_bytes(leadership) - leadership.usual_sent_bytes
            leadership.usual_sent_bytes += rise_bytes // USUAL_TRAFFIC_WINDOWS
            leadership.sent_bytes_at_window_starts.append(self._state.counters[PEER_SENT_BYTES])
        current_ms = times.current_ms()
        if times.complete_window_count > 1:
            distance_ms = commit_latency_ms(core.configuration, current_ms, {})
            leadership.lowest_distance_ms = min(leadership.lowest_distance_ms, distance_ms)
        if monitor.next_round_at == NEVER:
            leadership.was_paused = False
        if max(core.disk.stall_ms(now), *current_ms.values()) > MIN_GAIN_MS:
            monitor.request_measurement(now)
        if now < monitor.next_round_at:
            return
        leadership.was_paused |= now - monitor.next_round_at > MIN_GAIN_MS // 2
        if reports := monitor.run_round(core, self._margin_ms(core, leadership), now):
            ping_ms = reports[self._node_id].lasting_ms
            leadership.link_ms = {key: max(each, ping_ms.get(key, 0)) for key, each in times.lasting_ms().items()}
            if max(ping_ms.values(), default=0) > MIN_GAIN_MS or self._patience.has_evidence:
                monitor.request_measurement(now)
            if not core.leadership.transfer_target:
                self._transfer_if_outranked(core, leadership, reports, now)

    def _recent_sent_bytes(self, leadership: _Leadership) -> int:
        return self._state.counters[PEER_SENT_BYTES] - leadership.sent_bytes_at_window_starts[0]

    def _margin_ms(self, core: Core, leadership: _Leadership) -> int:
        sent_bytes = self._recent_sent_bytes(leadership)
        rise_bytes = sent_bytes - leadership.usual_sent_bytes - MIN_RISE_BYTES
        margin_ms = MIN_GAIN_MS + max(
            sent_bytes // LASTING_WINDOWS // MIN_NETWORK_BYTES_PER_MS,
            min(rise_bytes // RISE_BYTES_PER_MARGIN_MS, MAX_RISE_MARGIN_MS),
        )
        if core.term == self._operator_chosen_term:
            margin_ms += min(leadership.lowest_distance_ms, MAX_ACCEPTED_DISTANCE_MS)
        return margin_ms

    def _transfer_if_outranked(
        self, core: Core, leadership: _Leadership, reports: dict[int, Latencies], now: int
    ) -> None:
        stall_ms = core.disk.stall_ms(now)
        stall_ms = stall_ms if stall_ms > self._state.config.election_max_ms else 0
        if stall_ms and self._state.feature_level < features.LATENCY_REPORTS:
            # Nodes before 0.6.0 send no reports, so only the disks can be compared.
            reports = dict.fromkeys(leadership.link_ms, Latencies(0)) | reports
        # A report of 0.6.0 omits the disks, which the heartbeat replies show.
        reports = reports | {
            node_id: Latencies(reports[node_id].commit_ms + core.leadership.successor_disk_latency_ms(node_id))
            for node_id in leadership.link_ms
            if node_id in reports and not reports[node_id].worst_ms
        }
        margin_ms = reports[self._node_id].margin_ms
        ranking = LeaderRanking(core.configuration, reports, leadership.link_ms, margin_ms, stall_ms)
        rival_ids = [voter for voter in core.configuration.voters if voter in reports and voter != self._node_id]
        successor_ids = list(filter(ranking.commits_faster, rival_ids))
        cause = peer.STALLED_DISK if stall_ms else _diagnose_slow_commits(leadership, core.configuration)
        if not successor_ids:
            rival_ids = [] if core.membership.is_changing else rival_ids
            successor_ids, cause = self._patience.choose_successors(ranking, rival_ids, now), peer.UNREACHED_VOTER
        match_indexes = core.leadership.match_indexes
        successor_ids.sort(key=lambda voter: (ranking.count_served_voters(voter), match_indexes[voter]), reverse=True)
        # A transfer is impossible if its target needs anything from the stalled disk.
        has_failed = cause == core.leadership.recent_transfer_cause == peer.STALLED_DISK
        for successor_id in () if has_failed else successor_ids:
            if core.transfer_leadership(successor_id, now, cause) is None:
                self._log_transfer(ranking, leadership, successor_id, cause)
                return
        if cause == peer.STALLED_DISK:
            core.step_down(now)

    def _log_transfer(self, ranking: LeaderRanking, leadership: _Leadership, successor_id: int, cause: str) -> None:
        successor = self._nodes.describe_node(successor_id)
        if cause == peer.UNREACHED_VOTER:
            peer_id = max(leadership.link_ms, key=leadership.link_ms.__getitem__)
            log.warning(
                "transferring leadership: this node needs %d ms or more to reach %s, and %s has better links",
                leadership.link_ms[peer_id],
                self._nodes.describe_node(peer_id),
                successor,
            )
        else:
            log.warning(
                "transferring leadership: this node needs %d ms or more to commit a write, and %s needs %d ms",
                ranking.leader_commit_ms,
                successor,
                ranking.commit_ms(successor_id),
            )

    # ---------------------------------------------------------------- the followers

    def _run_as_follower(self, core: Core, now: int) -> None:
        monitor, config = self._monitor, self._state.config
        if core.commit_index >= self._awaited_index or not core.leader_id:
            self._awaited_index, self._awaited_since = self._state.leader_commit_index, now
        elif now - self._awaited_since > config.propose_retry_ms:
            monitor.request_measurement(now)
        if now < min(monitor.next_round_at, self._takeover_at):
            return
        ranking = self._rank_leader(core, monitor.run_round(core, 0, now), now)
        if self._is_single_pause(core, now) or ranking is None or not ranking.commits_faster(self._node_id):
            self._takeover_at = NEVER
        elif self._takeover_at == NEVER:
            # The other followers come to the same result at the same time.
            self._takeover_at = now + self._random.randrange(config.retry_min_ms, config.retry_max_ms + 1)
        elif now >= self._takeover_at:
            self._takeover_at = NEVER
            log.warning(
                "taking over leadership: %s needs %d ms or more to commit a write, and this node needs %d ms",
                self._nodes.describe_node(core.leader_id),
                ranking.leader_commit_ms,
                ranking.commit_ms(self._node_id),
            )
            self._on_takeover(self._node_id, now)
            core.take_over(now)

    def _is_single_pause(self, core: Core, now: int) -> bool:
        """Whether the leader is silent or just was, and no other silence came shortly before. Call it in each round."""
        config, silent_ms = self._state.config, self._nodes.silent_ms(core.leader_id, now) or 0
        is_repeated = 0 <= now - silent_ms - self._leader_silent_at < config.election_max_ms
        if silent_ms > config.election_min_ms // 2 and not is_repeated:
            self._leader_silent_at = now
        # The response times of a pause remain current for two windows.
        return now - self._leader_silent_at < LASTING_WINDOWS * window_ms(config)

    def _rank_leader(self, core: Core, reports: dict[int, Latencies], now: int) -> LeaderRanking | None:
        """Rank the leader by the reports of its followers. None: there is no other leader, or no measurement."""
        leader_id = core.leader_id
        if not reports or leader_id in (0, self._node_id):
            return None
        link_ms = {node_id: report.lasting_ms.get(leader_id, 0) for node_id, report in reports.items()}
        if link_ms[self._node_id] > MIN_GAIN_MS:
            self._monitor.request_measurement(now)
        leader_margin_ms = max(MIN_GAIN_MS, reports[leader_id].margin_ms if leader_id in reports else 0)
        # A leader that is slower by less than half an election timeout is well enough to transfer leadership itself.
        margin_ms = leader_margin_ms + self._state.config.election_min_ms // 2
        return LeaderRanking(core.configuration, reports, link_ms, margin_ms)
