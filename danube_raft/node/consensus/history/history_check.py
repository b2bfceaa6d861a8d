"""Compares a follower's log with its leader's at first contact, before the follower accepts anything from that leader.

Invariant: a follower appends, commits, acknowledges, installs or reads nothing on behalf of a leader until the check
has passed for that leader. If the check fails, the follower exits with its data unchanged. `raft/log_comparison.py` has
the conditions.

- A check is valid for one term and one boot of the leader. A reverted node repeats its terms and its boot epochs, so
  the boot is identified by a random nonce. The check is also repeated after the leader was silent for an election
  timeout, because a VM that is reverted together with its memory keeps its nonce.
- The follower sends the outline of its log, and the leader replies with its own. Both evaluate them, so the leader can
  report the conflict after the follower has exited. An outline is computed in memory if possible (`log_hashes.py`), so
  that a stalled disk does not delay the check. Otherwise it comes from the log-writer.
- In the meantime the follower replies to heartbeats without acknowledging entries, and defers the other messages.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from danube_raft.errors import HistoryConflict
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.history.data_losses import DataLosses
from danube_raft.node.handler import LOG
from danube_raft.raft.core import Core
from danube_raft.raft.log_comparison import LogOutline, find_conflict, last_shared_index
from danube_raft.wire import local, peer
from danube_raft.wire.term_starts import unpack_term_starts

MAX_DEFERRED_MESSAGES = 64
"""Older deferred messages are dropped. Their senders retry them."""

log = logging.getLogger("danube_raft.consensus")


def _unpack_log_outline(message: local.Outline | peer.CompareLog | peer.CompareLogReply) -> LogOutline:
    return LogOutline(unpack_term_starts(message.term_starts), message.last_index, message.chain)


def _build_or_request_outline(state: ConsensusState, core: Core, request: local.GetOutline) -> local.Outline | None:
    """Return the outline, or None if the log-writer will send it."""
    outline = state.log_hashes.build_outline(core, request)
    if outline is None:
        state.outbox.append((LOG, request))
    return outline


class HistoryCheck(Collaborator):
    """The follower's side.

    `process_deferred` processes a deferred message. `on_check_restart` is called when the check starts over for a new
    leader.
    """

    def __init__(
        self,
        state: ConsensusState,
        process_deferred: Callable[[Core, peer.Header, peer.Message, int], None],
        on_check_restart: Callable[[], None],
    ) -> None:
        self.local_messages = {local.Outline: self._on_outline}
        self.member_messages = {peer.CompareLogReply: self._on_reply}
        self._state = state
        self._process_deferred_message = process_deferred
        self._on_check_restart = on_check_restart

        self._term = 0
        self._leader_id = 0
        self._leader_nonce = 0
        self._leader_contact_at = 0
        self._has_passed = False
        self._deferred_messages: deque[tuple[peer.Header, peer.Message]] = deque(maxlen=MAX_DEFERRED_MESSAGES)

        self._request_id = state.boot_nonce // 2
        """Identifies the current request. It starts at a random value, so a reply to an earlier boot never matches."""
        self._compare_log_request: peer.CompareLog | None = None
        self._retry_at = 0
        self._is_awaiting_log_writer = False
        """Whether the log-writer has yet to respond to the current request."""

        self.is_due = False
        """Whether `tick` has work to do."""

    def admit_message(
        self, core: Core, header: peer.Header, message: peer.AppendEntries | peer.Heartbeat, now: int
    ) -> bool:
        """Return True if the core may process this message. Otherwise keep contact, and defer the message."""
        if header.term < core.term:
            return True  # the core only replies with the newer term
        if not self._is_from_current_leader(header, now):
            self._restart_check(header)
        self._leader_contact_at = now
        self._state.leader_commit_index = message.commit_index
        if self._has_passed:
            return True

        if core.role == "leader" and header.term == core.term:
            log.error(
                "node %d is also the leader of term %d, so a voter has lost its data",
                header.sender,
                core.term,
            )
        core.follow_unverified(header, message, now)
        if isinstance(message, peer.AppendEntries):
            self._deferred_messages.append((header, message))
        self.is_due = True
        return False

    def admit_snapshot(self, header: peer.Header, now: int) -> bool:
        """Return True if a snapshot chunk with this header may be processed."""
        return self._is_from_current_leader(header, now) and self._has_passed

    def admit_read_index(self, header: peer.Header, message: peer.ForwardReadReply, now: int) -> bool:
        """Return True if this read index may be used. Otherwise defer or drop it."""
        if not self._is_from_current_leader(header, now):
            return False
        if not self._has_passed:
            self._deferred_messages.append((header, message))
        return self._has_passed

    def _is_from_current_leader(self, header: peer.Header, now: int) -> bool:
        return (
            header.term == self._term
            and header.sender == self._leader_id
            and header.boot_nonce == self._leader_nonce
            and now - self._leader_contact_at <= self._state.config.election_min_ms
        )

    def _restart_check(self, header: peer.Header) -> None:
        self._term = header.term
        self._leader_id = header.sender
        self._leader_nonce = header.boot_nonce

        self._has_passed = False
        self._is_awaiting_log_writer = False
        self._deferred_messages.clear()
        self._compare_log_request = None
        self._retry_at = 0
        self._request_id += 1
        self._state.leader_term_starts = b""
        self._on_check_restart()

    def _is_check_pending(self, core: Core) -> bool:
        return not self._has_passed and (core.term, core.leader_id) == (self._term, self._leader_id)

    def tick(self, core: Core, now: int) -> None:
        """Start the check, or retry its request.

        The caller takes the core's output before the call, because the check reads the log through the log-writer.
        """
        self.is_due = False
        if not self._is_check_pending(core) or self._is_awaiting_log_writer or core.log.is_installing_snapshot:
            return
        if self._compare_log_request is None:
            self._request_log_outline(core, core.log.last_index, now)
        elif now >= self._retry_at:
            self._send_request(self._compare_log_request, now)

    def _mark_check_passed(self, core: Core, now: int) -> None:
        self._has_passed = True
        while self._deferred_messages:
            self._process_deferred_message(core, *self._deferred_messages.popleft(), now)

    def _request_log_outline(self, core: Core, index: int, now: int) -> None:
        self._compare_log_request = None
        self._is_awaiting_log_writer = True
        self._request_id += 1
        request = local.GetOutline(follower_id=0, id=self._request_id, index=index)
        if outline := _build_or_request_outline(self._state, core, request):
            self._on_outline(outline, now)

    def _on_outline(self, outline: local.Outline, now: int) -> None:
        """Send the outline of this node's log to the leader."""
        if not outline.follower_id and outline.id == self._request_id:
            core = self._state.require_core()
            self._is_awaiting_log_writer = False
            self._compare_log_request = peer.CompareLog(
                outline.id,
                core.commit_index,
                outline.term_starts,
                outline.last_index,
                outline.index,
                outline.chain,
            )
            if self._is_check_pending(core):
                self._send_request(self._compare_log_request, now)

    def _send_request(self, request: peer.CompareLog, now: int) -> None:
        self._retry_at = now + self._state.config.heartbeat_ms
        self._state.send(self._leader_id, request)

    def _on_reply(self, core: Core, header: peer.Header, reply: peer.CompareLogReply, now: int) -> bool:
        """Evaluate the leader's outline. Raises HistoryConflict."""
        request = self._compare_log_request
        if request is None or reply.id != request.id:
            return True
        if not self._is_from_current_leader(header, now) or not self._is_check_pending(core):
            return True

        own_outline = _unpack_log_outline(request)
        leader_outline = _unpack_log_outline(reply)
        if conflict_index := find_conflict(own_outline, leader_outline, core.commit_index, request.index):
            raise HistoryConflict.at(conflict_index, self._leader_id)

        last_common_index = last_shared_index(own_outline, leader_outline)
        if 0 < last_common_index < request.index:
            self._request_log_outline(core, last_common_index, now)
        else:
            self._state.leader_term_starts = reply.term_starts
            self._mark_check_passed(core, now)
        return True


class HistoryResponder(Collaborator):
    """The leader's side: responds to each CompareLog with its log outline, and records conflicts in `data_losses`."""

    def __init__(self, state: ConsensusState, data_losses: DataLosses) -> None:
        self.local_messages = {local.Outline: self._on_outline}
        self.member_messages = {peer.CompareLog: self._on_request}
        self._state = state
        self._data_losses = data_losses
        self._pending_requests: dict[int, tuple[int, peer.CompareLog]] = {}
        """By follower: the term and the request that is waiting for the log-writer."""

    @property
    def has_pending_requests(self) -> bool:
        """Whether a follower is waiting for the log-writer of this node."""
        return bool(self._pending_requests)

    def _on_request(self, core: Core, header: peer.Header, request: peer.CompareLog, now: int) -> bool:
        """Respond, or request the outline from the log-writer, which got the no-op before any follower could."""
        pending_request = (core.term, request)
        is_leader_of_term = core.role == "leader" and header.term == core.term
        if is_leader_of_term and self._pending_requests.get(header.sender) != pending_request:
            self._pending_requests[header.sender] = pending_request
            outline_request = local.GetOutline(header.sender, request.id, request.index)
            if outline := _build_or_request_outline(self._state, core, outline_request):
                self._on_outline(outline, now)
        return True

    def _on_outline(self, outline: local.Outline, now: int) -> None:
        """Send the outline to the follower that requested it."""
        term, request = self._pending_requests.get(outline.follower_id, (0, None))
        if request is None or request.id != outline.id:
            return
        del self._pending_requests[outline.follower_id]
        core = self._state.require_core()
        if core.role != "leader" or term != core.term:
            return

        conflict_index = find_conflict(
            _unpack_log_outline(request), _unpack_log_outline(outline), request.commit_index, request.index
        )
        self._data_losses.record_history_check(outline.follower_id, conflict_index, now)
        reply = peer.CompareLogReply(outline.id, outline.term_starts, outline.last_index, outline.chain)
        self._state.send(outline.follower_id, reply)
