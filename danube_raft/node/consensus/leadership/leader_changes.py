"""Explains leadership changes: one log line per lost leadership and per election, with the cause as seen by this node.

This module only observes. Nothing here affects the core's decisions.

A follower can only see that its leader went silent, closed its connection or transferred leadership. The underlying
reason, such as a slow disk, a pause or unreachable peers, is in the leader's own line. `danube-raft doctor` merges the
lines of all nodes.

`doctor` decides by the codes of each line, and displays the node's name in place of "this node".
"""

from __future__ import annotations

import logging
from collections import deque
from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.node.consensus.collaborator import Collaborator
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer
from danube_raft.wire.status import OTHER_CAUSE, PLANNED_TRANSFER, ConsensusDiagnostics, ConsensusStatus

MAX_RECENT_EVENTS = 20
"""The number of lines that `diagnostics` returns."""
MAX_LEADER_CHANGE_CAUSE_AGE_MS = 3_000
"""A pause or a transfer may explain a change that follows within this time."""
_SLOW_LEADER_REASONS = {
    peer.STALLED_DISK: " because it was slow: its disk has stalled",
    peer.SLOW_NETWORK: " because it was slow: its network delays or loses packets",
    peer.SLOW_CPU: " because it was slow: its process was paused or starved of CPU, and its network may be slow too",
    peer.UNREACHED_VOTER: " because it was slow: its link to a voter is cut or slow",
}

log = logging.getLogger("danube_raft.consensus")


class _LeaderChangeCause(NamedTuple):
    """An event that may explain a leadership change, and when it happened."""

    time_ms: int
    description: str
    code: str = OTHER_CAUSE


class _LoggedEvent(NamedTuple):
    """A line that `diagnostics` returns."""

    time_ms: int
    term: int
    event: str
    text: str
    cause_code: str
    leader_id: int
    """The node that gained, kept or lost leadership."""


_NO_LEADER_CHANGE_CAUSE = _LeaderChangeCause(-MAX_LEADER_CHANGE_CAUSE_AGE_MS, "")


def _format_seconds(ms: int) -> str:
    return f"{ms / 1_000:.1f} s"


class LeaderChanges(Collaborator):
    """Tracks leadership changes and their causes."""

    def __init__(self, config: Config, node_id: int, nodes: KnownNodes) -> None:
        self.observed_raft_messages = {
            peer.RequestVote: self._on_election_message,
            peer.TimeoutNow: self._on_election_message,
            peer.HeartbeatReply: self._on_heartbeat_reply,
        }
        self._leader_change_count = 0
        self._unplanned_change_count = 0
        self._config = config
        self._node_id = node_id
        self._nodes = nodes

        self._leader_id = 0
        """The last known leader."""
        self._term = 0
        """The term of that leader."""
        self._leader_loss_cause: _LeaderChangeCause | None = None
        """When and why the leader was lost; None while there is a leader."""
        self._last_process_pause = _NO_LEADER_CHANGE_CAUSE
        self._last_leader_transfer = _NO_LEADER_CHANGE_CAUSE
        self._leader_disconnected_at = -1
        """When the connection to the leader was last closed."""
        self._recent_events: deque[_LoggedEvent] = deque(maxlen=MAX_RECENT_EVENTS)

    # ---------------------------------------------------------------- possible causes

    def record_process_pause(self, pause_ms: int, now: int) -> None:
        """Record that this process did not run for `pause_ms`."""
        self._last_process_pause = _LeaderChangeCause(
            now, f"its process was paused or starved of CPU for {_format_seconds(pause_ms)} or more"
        )

    def record_peer_disconnect(self, node_id: int, now: int) -> None:
        """Record that the connection to `node_id` was closed or refused."""
        if node_id == self._leader_id:
            self._leader_disconnected_at = now

    def record_leader_transfer(self, reason: str, now: int) -> None:
        """Record that this leader has started a leadership transfer."""
        self._last_leader_transfer = _LeaderChangeCause(now, f"it handed over leadership {reason}", PLANNED_TRANSFER)

    def _on_election_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> None:  # noqa: ARG002
        """Record an election message. Messages of an election that is already decided are ignored."""
        starts_transfer = isinstance(message, peer.TimeoutNow) and header.term == self._term
        continues_transfer = isinstance(message, peer.RequestVote) and message.transfer and header.term > self._term
        if not (starts_transfer or continues_transfer):
            return

        if self._leader_id != self._node_id:
            reason = _SLOW_LEADER_REASONS.get(message.cause, "") if isinstance(message, peer.TimeoutNow) else ""
            self._last_leader_transfer = _LeaderChangeCause(
                now,
                f"{self._nodes.describe_node(self._leader_id)} handed over leadership{reason}",
                OTHER_CAUSE if reason else PLANNED_TRANSFER,
            )
        elif self._last_leader_transfer is _NO_LEADER_CHANGE_CAUSE:
            self._last_leader_transfer = _LeaderChangeCause(now, "it handed over leadership", PLANNED_TRANSFER)
        else:
            self._last_leader_transfer = self._last_leader_transfer._replace(time_ms=now)

    def _on_heartbeat_reply(self, core: Core, header: peer.Header, reply: peer.HeartbeatReply, now: int) -> None:  # noqa: ARG002
        """Record a heartbeat reply. Unless it was queued during the last pause, that pause was harmless."""
        if self._is_after_process_pause(now):
            self._last_process_pause = _NO_LEADER_CHANGE_CAUSE

    def _is_after_process_pause(self, time_ms: int) -> bool:
        return time_ms > self._last_process_pause.time_ms + 2 * self._config.heartbeat_ms

    # ---------------------------------------------------------------- changes

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:
        if self._leader_loss_cause is None and (role.leader_id, role.term) != (self._leader_id, self._term):
            self._leader_loss_cause = self._explain_leader_change(core, now)
            if self._leader_id == self._node_id:
                _, cause, code = self._leader_loss_cause
                text = f"this node lost leadership in term {self._term}: {cause}"
                self._log_event(_LoggedEvent(now, self._term, "lost", text, code, self._node_id))

        if role.leader_id and self._leader_loss_cause is not None:
            loss_cause = self._leader_loss_cause
            self._leader_loss_cause = None
            self._record_new_leader(role, loss_cause, now)

    def _record_new_leader(self, role: local.Role, loss_cause: _LeaderChangeCause, now: int) -> None:
        """Log and count the end of a time without a known leader. The leader may be the same as before."""
        leader_lost_at, cause, code = loss_cause
        leader_name = "this node" if role.leader_id == self._node_id else self._nodes.describe_node(role.leader_id)
        duration = _format_seconds(now - leader_lost_at)
        if not self._leader_id:
            event = "found"
            text = f"{leader_name} is the leader in term {role.term}: {cause}"
        elif role.term == self._term:
            event = "kept"
            text = f"{leader_name} is still the leader, after {duration} without a known leader: {cause}"
        else:
            event = "elected"
            prefix = "this node lost leadership: " if self._leader_id == self._node_id else ""
            text = f"{leader_name} was elected for term {role.term} within {duration}: {prefix}{cause}"
        self._log_event(_LoggedEvent(now, role.term, event, text, code, role.leader_id))

        if role.leader_id != self._leader_id:
            self._leader_change_count += 1
            if self._leader_id and code != PLANNED_TRANSFER:
                self._unplanned_change_count += 1

        self._leader_id = role.leader_id
        self._term = role.term
        self._last_leader_transfer = _NO_LEADER_CHANGE_CAUSE
        self._last_process_pause = _NO_LEADER_CHANGE_CAUSE

    def _explain_leader_change(self, core: Core, now: int) -> _LeaderChangeCause:
        if not self._leader_id:
            return _LeaderChangeCause(now, "it is the first leader that this node has seen since it started")
        was_leader = self._leader_id == self._node_id
        # A transfer ends with a newer term. A voter that steps down within its term has another reason.
        has_transfer_failed = was_leader and core.term == self._term and self._node_id in core.configuration.voters
        if was_leader and core.leadership.recent_transfer_cause in _SLOW_LEADER_REASONS and not has_transfer_failed:
            reason = _SLOW_LEADER_REASONS[core.leadership.recent_transfer_cause]
            return _LeaderChangeCause(now, f"it handed over leadership{reason}")
        if now - self._last_leader_transfer.time_ms < MAX_LEADER_CHANGE_CAUSE_AGE_MS and not has_transfer_failed:
            return self._last_leader_transfer._replace(time_ms=now)
        return _LeaderChangeCause(now, self._explain_change_without_transfer(core, now))

    def _explain_change_without_transfer(self, core: Core, now: int) -> str:
        was_paused = now - self._last_process_pause.time_ms < MAX_LEADER_CHANGE_CAUSE_AGE_MS
        if self._leader_id == self._node_id:
            return self._last_process_pause.description if was_paused else self._explain_step_down(core, now)
        last_contact_at = now - (self._nodes.silent_ms(self._leader_id, now) or 0)
        if was_paused and not self._is_after_process_pause(last_contact_at):
            return f"this node missed the leader's heartbeats because {self._last_process_pause.description}"
        return self._explain_leader_loss(now)

    def _explain_step_down(self, core: Core, now: int) -> str:
        """Explain why this node is no longer the leader."""
        if core.passive:
            return "files of its data directory were removed"
        if core.disk.is_overdue(now):
            return f"an fsync on its disk has been pending for {_format_seconds(core.disk.pending_ms(now))}"

        voters = core.configuration.voters
        if self._node_id not in voters:
            return "it is no longer a voter"
        unreachable_ids = [voter_id for voter_id in voters if not self._nodes.is_reachable(voter_id, now)]
        # An unreachable minority is not the cause: it may have been down for days.
        if 2 * len(unreachable_ids) >= len(voters):
            return " and ".join(self._describe_unreachable_node(voter_id, now) for voter_id in unreachable_ids)

        if core.term != self._term:
            return "other nodes started a newer term"
        if core.leadership.recent_transfer_cause == peer.SLOW_NETWORK:
            return "its network delays or loses packets, and its leadership transfer did not complete"
        return "a quorum did not respond to its heartbeats in time"

    def _explain_leader_loss(self, now: int) -> str:
        """Explain why this node stopped following its leader."""
        silent_ms = self._nodes.silent_ms(self._leader_id, now) or 0
        leader_name = self._nodes.describe_node(self._leader_id)
        if self._leader_disconnected_at >= now - silent_ms:
            return f"the connection to {leader_name} was closed (its process may have exited)"
        if silent_ms > 2 * self._config.heartbeat_ms:
            return self._describe_silent_node(self._leader_id, now)
        return f"{leader_name} stepped down, or other nodes have lost contact with it"

    def _describe_unreachable_node(self, node_id: int, now: int) -> str:
        if self._nodes.is_silent(node_id, now):
            return self._describe_silent_node(node_id, now)
        return f"{self._nodes.describe_node(node_id)} is not receiving its messages"

    def _describe_silent_node(self, node_id: int, now: int) -> str:
        name = self._nodes.describe_node(node_id)
        silent_ms = self._nodes.silent_ms(node_id, now)
        return f"{name} was silent" if silent_ms is None else f"{name} was silent for {_format_seconds(silent_ms)}"

    def _log_event(self, line: _LoggedEvent) -> None:
        self._recent_events.append(line)
        log.info("%s", line.text, extra={"fields": {"election": line.event, "term": line.term}})

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        return {"leader_changes": self._leader_change_count, "unplanned_leader_changes": self._unplanned_change_count}

    def diagnostics(self, now: int) -> ConsensusDiagnostics:
        """Return the recent lines and their codes, oldest first. The events are found, lost, elected and kept."""
        return {
            "elections": [(now - line.time_ms, line.term, line.event, line.text) for line in self._recent_events],
            "election_codes": [(line.cause_code, line.leader_id == self._node_id) for line in self._recent_events],
        }
