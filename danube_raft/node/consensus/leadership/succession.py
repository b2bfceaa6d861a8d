"""Decides when a leader leaves because of a fault. Progress, not heartbeats, keeps a leader.

Promise: if a quorum of voters is healthy and connected among itself, writes at those voters resume within seconds.

1. If a voter that has caught up outranks the leader (`leader_ranking.py`), and its replies keep showing that, the
   leadership moves to it. That takes three seconds, because TCP restores the links of a follower at different times.
   If commits would be faster, one second suffices, as do a few short stalls less than three seconds apart.
   A leader whose own pauses recur does not wait for further replies.
2. If that did not help, the next leader first waits for a backoff, which doubles each time. During an outage, no leader
   waits for long. If its load may be the cause, even the first leader waits, and ten times as long unless its traffic
   has dropped. If it sends fast, it stays (`traffic.py`).
3. If an operator chose the leader, its distance from a quorum does not count, because the operator has accepted it.

A leader whose disk is nearly full leaves too. Safety does not depend on this module, because a transfer is an ordinary
election. It needs only small messages to and from one voter, and without those, CheckQuorum removes the leader.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.leadership.leader_ranking import MIN_GAIN_MS, LeaderRanking, commit_latency_ms
from danube_raft.node.consensus.leadership.traffic import Traffic
from danube_raft.node.consensus.pings.pinger import Pinger
from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.node.handler import PEER_SENT_BYTES
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer

CONFIRMATION_ROUNDS = 20
MAX_ROUNDS_PER_REPLY = 3
QUORUM_SPEED_UP = 3
DISTURBANCE_ROUNDS = 5
"""Pauses within this time are a single disturbance. A rival that pauses too needs this long to notice that."""
MEMORY_MS = 10_000
"""Outages within this time add up, so that a flapping link counts too. A leader that serves this long has helped."""
MIN_BACKOFF_MS = 2_000
MAX_BACKOFF_MS = 60_000
OVERLOAD_BACKOFF_FACTOR = 10
MAX_ACCEPTED_DISTANCE_MS = 300
"""The round-trip time between continents."""
LOW_SPACE_TRANSFER_INTERVAL_MS = 60_000

log = logging.getLogger("danube_raft.consensus")


class _Timer(NamedTuple):
    """For how long a rival has outranked the leader."""

    elapsed_ms: int
    updated_at: int
    expires_at: int


class _Leadership:
    """What a leader has observed in its term."""

    def __init__(self, backoff_ms: int, sent_bytes: int, now: int) -> None:
        self.elected_at = self.outranked_at = now
        self.outranked_since = NEVER
        """NEVER once no voter has outranked the leader for `CONFIRMATION_ROUNDS`."""
        self.backoff_ms = backoff_ms
        self.timers: dict[int, _Timer] = {}
        self.traffic = Traffic(sent_bytes, now)
        self.missing_entries: defaultdict[int, WaitTracker] = defaultdict(WaitTracker)
        """By peer: the committed entries that it has not persisted."""
        self.distance_ms = MAX_ACCEPTED_DISTANCE_MS


class Succession(Collaborator):
    """`on_planned_transfer` is called with the reason for a transfer that is not due to slowness."""

    def __init__(
        self,
        state: ConsensusState,
        pinger: Pinger,
        describe_node: Callable[[int], str],
        on_planned_transfer: Callable[[str, int], None],
    ) -> None:
        self.observed_raft_messages = {peer.TimeoutNow: self._on_timeout_now}
        self._state = state
        self._node_id = state.identity.node_id
        self._pinger = pinger
        self._confirmation_ms = CONFIRMATION_ROUNDS * pinger.urgent_interval_ms
        self._describe_node = describe_node
        self._on_planned_transfer = on_planned_transfer
        self._leadership: _Leadership | None = None
        self._operator_chosen_term = self._next_low_space_transfer_at = self._next_ranking_at = 0

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:  # noqa: ARG002
        state, self._leadership = self._state, None
        if role.role == "leader":
            backoff_ms = min(state.successor_backoff_ms, MAX_BACKOFF_MS)
            self._leadership = _Leadership(backoff_ms, state.counters[PEER_SENT_BYTES], now)

    def _on_timeout_now(self, core: Core, header: peer.Header, message: peer.TimeoutNow, now: int) -> None:  # noqa: ARG002
        if message.cause == peer.OPERATOR_REQUEST:
            self._operator_chosen_term = header.term + 1
        elif message.cause == peer.SLOW_CPU:
            # A starved leader may have left before any of its replies could carry the backoff.
            self._state.successor_backoff_ms = max(self._state.successor_backoff_ms, MIN_BACKOFF_MS)

    def before_output(self, core: Core, now: int) -> None:
        # The core may have changed its role since the last output.
        if self._leadership is None or core.role != "leader" or core.leadership.transfer_target:
            return
        if core.leadership.recent_transfer_cause in (peer.STALLED_DISK, peer.SLOW_CPU) and core.disk.is_frozen(now):
            # The transfer has failed, which it does if its target needs anything from this disk.
            core.step_down(now)
        elif core.low_space and now >= self._next_low_space_transfer_at and core.transfer_leadership(0, now) is None:
            self._next_low_space_transfer_at = now + LOW_SPACE_TRANSFER_INTERVAL_MS
            log.info("transferring leadership: this node's disk is nearly full")
            self._on_planned_transfer("because its disk is nearly full", now)
        elif now >= self._next_ranking_at and len(self._state.pings) > 1:
            self._next_ranking_at = now + self._pinger.urgent_interval_ms // 2
            self._transfer_if_outranked(core, self._leadership, now)

    def _transfer_if_outranked(self, core: Core, leadership: _Leadership, now: int) -> None:
        state, traffic = self._state, leadership.traffic
        if now - leadership.outranked_at > self._confirmation_ms:
            leadership.outranked_since = NEVER
            if now - leadership.outranked_at > MEMORY_MS:
                leadership.backoff_ms = state.successor_backoff_ms = 0
        traffic.update(state.counters[PEER_SENT_BYTES], now, is_slow=leadership.outranked_since != NEVER)
        ranking = self._rank(core, leadership, now)
        better_ids, unsteady_ids = (ranking.better_ids, ranking.unsteady_ids) if ranking else ([], set())
        leadership.timers = {
            rival_id: timer
            for rival_id, timer in leadership.timers.items()
            if rival_id in better_ids or (now < timer.expires_at and rival_id not in unsteady_ids)
        }
        if ranking is None or not better_ids:
            return
        leadership.outranked_at, leadership.outranked_since = now, min(leadership.outranked_since, now)
        state.successor_backoff_ms = min(max(MIN_BACKOFF_MS, 2 * leadership.backoff_ms), MAX_BACKOFF_MS)
        is_outage = not ranking.ignores_load and ranking.has_outage(state.config.election_min_ms + traffic.queueing_ms)
        if now < leadership.outranked_since + self._choose_wait_ms(core, leadership, ranking, is_outage, now):
            return
        self._pinger.mark_urgent(now)
        for rival_id in better_ids:
            self._advance_timer(leadership, ranking, rival_id, now + is_outage * MEMORY_MS, now)
        if any(leadership.timers[rival_id].elapsed_ms >= self._confirmation_ms for rival_id in better_ids):
            leadership.outranked_since, leadership.backoff_ms, leadership.timers = now, state.successor_backoff_ms, {}
            self._transfer(core, ranking, now)

    def _choose_wait_ms(
        self, core: Core, leadership: _Leadership, ranking: LeaderRanking, is_outage: bool, now: int
    ) -> int:
        if ranking.ignores_load and leadership.traffic.is_fast:
            return NEVER
        if ranking.ignores_load:
            return self._state.successor_backoff_ms * (1 if leadership.traffic.has_dropped else OVERLOAD_BACKOFF_FACTOR)
        if _log_stall_ms(core, now):
            return 0
        return min(leadership.backoff_ms, MIN_BACKOFF_MS) if is_outage else leadership.backoff_ms

    def _rank(self, core: Core, leadership: _Leadership, now: int) -> LeaderRanking | None:
        """Rank the voters by what no load explains, or else by the age of the writes too. None if nothing is slow."""
        config, configuration = self._state.config, core.configuration
        states, link_ms, lagging_ids = {}, {}, []
        for node_id in sorted(self._state.pings.keys() & {*configuration.voters, *configuration.outgoing}):
            history, entries = self._state.pings[node_id], leadership.missing_entries[node_id]
            progress = core.leadership.peers[node_id]
            entries.add(core.commit_index, now)
            entries.complete(progress.match_index, now)
            if entries.age_ms(now) > config.election_max_ms:
                lagging_ids.append(node_id)
            # A missing heartbeat reply shows the start of a fault before the next ping does.
            silent_ms = min(now - progress.replied_at - config.heartbeat_ms, config.election_min_ms)
            link_ms[node_id] = max(history.times(now).recent_ms, silent_ms)
            # After a pause, the newer replies of a rival may still be unread.
            has_paused = self._state.resumed_at == now
            if (reply := history.reply) and now - history.replied_at < config.election_max_ms * (1 + has_paused):
                # Only the other end notices if its large packets are lost.
                inbound_ms = dict(zip(reply.voter_ids, reply.best_ms, strict=False)).get(self._node_id, 0)
                states[node_id], link_ms[node_id] = reply, max(link_ms[node_id], inbound_ms)
        margin_ms = MIN_GAIN_MS
        if core.term == self._operator_chosen_term:
            if now - leadership.elected_at > config.election_max_ms:
                leadership.distance_ms = min(leadership.distance_ms, commit_latency_ms(configuration, link_ms, {}))
            margin_ms += leadership.distance_ms
        # A quorum can commit without the leader's disk, but not for long, because the entries fill its memory.
        stall_ms = _log_stall_ms(core, now)
        waits_ms = {node_id: reply.write_wait_ms for node_id, reply in states.items()}
        write_ms = self._pinger.write_wait_ms(core, now)
        if max(stall_ms, write_ms, *link_ms.values(), *waits_ms.values()) <= MIN_GAIN_MS:
            return None
        states[self._node_id] = self._pinger.build_reply(core, now, now)
        rank = partial(LeaderRanking, configuration, self._node_id, states, link_ms, lagging_ids=lagging_ids)
        ranking = rank(margin_ms + leadership.traffic.queueing_ms, measured_commit_ms=stall_ms)
        if ranking.better_ids:
            return ranking
        write_ms = max(write_ms, commit_latency_ms(configuration, waits_ms, {}))
        overdue_ms = write_ms if write_ms > config.propose_retry_ms else 0
        return rank(margin_ms, measured_commit_ms=overdue_ms, ignores_load=True)

    def _advance_timer(
        self, leadership: _Leadership, ranking: LeaderRanking, rival_id: int, expires_at: int, now: int
    ) -> None:
        """A timer runs only while replies arrive, so a single stall does not complete it."""
        state, round_ms = self._state, self._pinger.urgent_interval_ms
        timer, replied_at = leadership.timers.get(rival_id, _Timer(0, -NEVER, 0)), state.pings[rival_id].replied_at
        updated_at, max_step_ms = max(replied_at, timer.updated_at), MAX_ROUNDS_PER_REPLY * round_ms
        step_ms = min(updated_at - timer.updated_at, max_step_ms) if rival_id in leadership.timers else 0
        if ranking.commits_faster(rival_id):
            step_ms *= QUORUM_SPEED_UP
            if self._is_starved(leadership, now):
                step_ms = self._confirmation_ms
            # A leader that loses packets looks healthy whenever a few pings in a row pass.
            expires_at = max(expires_at, replied_at + self._confirmation_ms)
        leadership.timers[rival_id] = _Timer(timer.elapsed_ms + step_ms, updated_at, max(timer.expires_at, expires_at))

    def _is_starved(self, leadership: _Leadership, now: int) -> bool:
        """Whether this process keeps pausing, and has just had a long pause a while after it was first outranked.

        A starved leader reads the replies to its pings seconds late, so it cannot wait for them.
        """
        round_ms = self._pinger.urgent_interval_ms
        has_paused = self._state.resumed_at == now and self._state.pause_ms > MIN_GAIN_MS
        has_paused_before = now - self._state.previously_resumed_at <= self._confirmation_ms
        is_new_disturbance = now - leadership.outranked_since >= DISTURBANCE_ROUNDS * round_ms
        return has_paused and has_paused_before and is_new_disturbance

    def _transfer(self, core: Core, ranking: LeaderRanking, now: int) -> None:
        link_ms, match_indexes = ranking.leader_link_ms, core.leadership.match_indexes
        successor_ids = list(filter(ranking.commits_faster, ranking.better_ids))
        are_links_fast = commit_latency_ms(core.configuration, link_ms, {}) <= MIN_GAIN_MS
        running_ms = now - self._state.resumed_at
        # A pause of the whole node looks like a stalled disk, until the log-writer has run again.
        if _log_stall_ms(core, now) and running_ms > self._pinger.urgent_interval_ms:
            cause = peer.STALLED_DISK
        elif not successor_ids or (are_links_fast and not ranking.measured_commit_ms):
            cause = peer.UNREACHED_VOTER
        else:
            cause = peer.SLOW_CPU if running_ms < self._confirmation_ms else peer.SLOW_NETWORK
        successor_ids = successor_ids or ranking.better_ids
        successor_ids.sort(key=lambda each: (-ranking.count_served_voters(each), -match_indexes[each], link_ms[each]))
        for successor_id in successor_ids:
            if core.transfer_leadership(successor_id, now, cause) is None:
                self._log_transfer(ranking, successor_id, cause)
                return
        if _log_stall_ms(core, now):
            core.step_down(now)

    def _log_transfer(self, ranking: LeaderRanking, successor_id: int, cause: str) -> None:
        successor = self._describe_node(successor_id)
        if cause == peer.UNREACHED_VOTER:
            peer_id = max(ranking.leader_link_ms, key=ranking.leader_link_ms.__getitem__)
            log.warning(
                "transferring leadership: this node needs %d ms or more to reach %s, and %s has better links",
                ranking.leader_link_ms[peer_id],
                self._describe_node(peer_id),
                successor,
            )
        else:
            log.warning(
                "transferring leadership: this node needs %d ms or more to commit a write, and %s needs %d ms",
                ranking.leader_commit_ms,
                successor,
                ranking.commit_ms(successor_id),
            )


def _log_stall_ms(core: Core, now: int) -> int:
    """For how long the disk has been frozen, if entries wait for it. Idle followers could not show that theirs work."""
    return core.disk.stall_ms(now) if core.disk.is_frozen(now) and core.log.durable_index < core.log.last_index else 0
