"""Carries requests for a member's status, diagnostics or load between kv-servers (`kv_server/member_reports.py`).

    kv-server --FetchReport--> consensus --ReportRequest--> consensus --BuildReport--> kv-server
    kv-server <-PackedReport-- consensus <---ReportReply--- consensus <-PackedReport-- kv-server

The relay has no state and needs no leader. Any message may be lost, because the requesting kv-server retries.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from danube_raft.node.boot import Identity
from danube_raft.node.handler import KV
from danube_raft.wire import local, peer
from danube_raft.wire.entry import ORIGIN_NODE_ID, ORIGIN_SEQ


class ReportRelay:
    """`send` sends a message to a peer. `read_consensus_part` returns this process's part of the named report."""

    def __init__(
        self,
        identity: Identity,
        outbox: list[tuple[str, Any]],
        send: Callable[[int, peer.Message], None],
        read_consensus_part: Callable[[str, int], Mapping[str, object]],
    ) -> None:
        self._node_id = identity.node_id
        self._own_id_and_epoch = (identity.node_id, identity.boot_epoch)
        self._outbox = outbox
        self._send = send
        self._read_consensus_part = read_consensus_part

    def on_kv_message(self, message: local.FetchReport | local.PackedReport, now: int) -> None:
        """Pass on a request or a reply of the local kv-server."""
        if isinstance(message, local.PackedReport):
            requester_id = message.id[ORIGIN_NODE_ID]
            if requester_id == self._node_id:
                self._outbox.append((KV, message))
            else:
                self._send(requester_id, peer.ReportReply(*message))
            return
        request = peer.ReportRequest((*self._own_id_and_epoch, message.id), message.report)
        if message.node_id == self._node_id:
            self._build_report(request, now)
        else:
            self._send(message.node_id, request)

    def on_peer_message(self, header: peer.Header, message: peer.Message, now: int) -> bool:
        """Pass a peer's request or reply to the kv-server. Returns False for any other message."""
        if isinstance(message, peer.ReportRequest) and message.id[:ORIGIN_SEQ] == (header.sender, header.boot_epoch):
            self._build_report(message, now)
        elif isinstance(message, peer.ReportReply) and message.id[:ORIGIN_SEQ] == self._own_id_and_epoch:
            self._outbox.append((KV, local.PackedReport(*message)))
        else:
            return False
        return True

    def _build_report(self, request: peer.ReportRequest, now: int) -> None:
        self._outbox.append((KV, local.BuildReport(*request, self._read_consensus_part(request.report, now))))
