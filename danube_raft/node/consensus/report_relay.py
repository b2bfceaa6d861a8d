"""Carries requests for a member's status, diagnostics or load between kv-servers (`member_reports.py`).

    kv-server --FetchReport--> consensus --ReportRequest--> consensus --BuildReport--> kv-server
    kv-server <-PackedReport-- consensus <---ReportReply--- consensus <-PackedReport-- kv-server

The relay has no state and needs no leader. Any message may be lost, because the requesting kv-server retries.
It also gives the local kv-server this process's part of its own status and diagnostics.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.handler import KV
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer
from danube_raft.wire.entry import ORIGIN_NODE_ID, ORIGIN_SEQ
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus


@dataclass
class ReportRelay(Collaborator):
    """The three functions return this process's part of these reports."""

    _state: ConsensusState
    _read_status: Callable[[int], ConsensusStatus]
    _read_brief_status: Callable[[int], ConsensusStatus]
    _read_diagnostics: Callable[[int], ConsensusDiagnostics]

    def __post_init__(self) -> None:
        self.local_messages = {
            local.StatusRequest: self._on_status_request,
            local.FetchReport: self._on_kv_message,
            local.PackedReport: self._on_kv_message,
        }
        self.member_messages = dict.fromkeys((peer.ReportRequest, peer.ReportReply), self._on_peer_message)
        self._node_id = self._state.identity.node_id
        self._own_id_and_epoch = (self._state.identity.node_id, self._state.identity.boot_epoch)

    def _on_status_request(self, message: local.StatusRequest, now: int) -> None:
        # Respond immediately: a status report needs neither the log nor the state.
        read_status = self._read_brief_status if message.brief else self._read_status
        status = self._read_diagnostics(now) if message.diagnostics else read_status(now)
        self._state.outbox.append((KV, local.StatusReply(message.id, status)))

    def _on_kv_message(self, message: local.FetchReport | local.PackedReport, now: int) -> None:
        """Pass on a request or a reply of the local kv-server."""
        if self._state.core is None:
            return
        if isinstance(message, local.PackedReport):
            requester_id = message.id[ORIGIN_NODE_ID]
            if requester_id == self._node_id:
                self._state.outbox.append((KV, message))
            else:
                self._state.send(requester_id, peer.ReportReply(*message))
            return
        request = peer.ReportRequest((*self._own_id_and_epoch, message.id), message.report)
        if message.node_id == self._node_id:
            self._build_report(request, now)
        else:
            self._state.send(message.node_id, request)

    def _on_peer_message(self, core: Core, header: peer.Header, message: peer.Message, now: int) -> bool:  # noqa: ARG002
        """Pass a peer's request or reply to the kv-server."""
        if not self._state.is_kv_state_loaded:
            return False
        if isinstance(message, peer.ReportRequest) and message.id[:ORIGIN_SEQ] == (header.sender, header.boot_epoch):
            self._build_report(message, now)
        elif isinstance(message, peer.ReportReply) and message.id[:ORIGIN_SEQ] == self._own_id_and_epoch:
            self._state.outbox.append((KV, local.PackedReport(*message)))
        else:
            return False
        return True

    def _build_report(self, request: peer.ReportRequest, now: int) -> None:
        consensus_part = self._read_diagnostics(now) if request.report == "diagnostics" else self._read_status(now)
        self._state.outbox.append((KV, local.BuildReport(*request, consensus_part)))
