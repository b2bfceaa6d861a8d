"""Decides which process speaks for a node ID, because a copy of a data directory has the original's ID and node key.

Invariant: under each ID, this node admits the messages of one *boot* at a time, and only after that boot has responded
to a query at the address to which this node sends. While the member responds there, only the member itself or the
configuration changes that address. A copy therefore has no effect, whatever its boot epoch, term or advertised address.

- A boot is identified by its epoch and its nonce, because a copy counts the same epochs as the original.
- The messages of an unknown boot wait for the query. A starting node queries all members, which query it in turn, so a
  failover rarely waits.
- Another boot may move a member once the old address has been unresponsive for the shortest and the longest election
  timeout together. That time is counted in queries, so a pause of this process does not shorten it.
- The epochs of the boots admitted under one ID strictly increase. A boot that would break this order runs on an old
  copy, which may lack votes and acknowledged entries. LaterBoot makes it take a new ID.
- A query reply does not authenticate the node ID, so only a message over a link raises the known epoch.

`boot_table.py` enforces the invariant. `copy_check.py` is the other side, which makes a copy exit.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from danube_raft.config import NEVER, is_same_address
from danube_raft.errors import RaftStateLost
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.boot_table import Admission, PeerBoot
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.node.handler import FromPeer
from danube_raft.raft.core import Core
from danube_raft.wire import peer

MAX_DEFERRED_MESSAGES = 64
"""Per node ID. Older deferred messages are dropped without being counted, and their senders retry them."""
INQUIRY_TTL_MS = 6_000
"""How long the queries continue after the last sign of an unknown boot. It exceeds the query intervals of discovery."""

log = logging.getLogger("danube_raft.members")


@dataclass(slots=True)
class _Inquiry:
    """The queries of a node's address, from the first sign of an unknown boot until the node responds there."""

    header: peer.Header
    """The header of the message that has started the inquiry."""
    address: str = ""
    expires_at: int = 0
    next_query_at: int = 0
    query_count: int = 0
    deferred_messages: deque[FromPeer] = field(default_factory=lambda: deque(maxlen=MAX_DEFERRED_MESSAGES))


@dataclass
class PeerBoots(Collaborator):
    """Queries unknown boots for `KnownNodes.boots`. `_process_deferred` gets the messages that have waited."""

    _state: ConsensusState
    _nodes: KnownNodes
    _queries: AddressQueries
    _process_deferred: Callable[[FromPeer, int], None]

    def __post_init__(self) -> None:
        self.member_messages = {peer.LaterBoot: self._on_later_boot}
        self._boots = self._nodes.boots
        self._inquiries: dict[int, _Inquiry] = {}
        self._logged_copies: dict[int, tuple[int, int]] = {}
        """By node ID: the boot epoch and nonce of the copy that was logged last."""

    def admit_boot(self, core: Core, incoming: FromPeer, now: int) -> bool:
        """Whether the sender's boot is admitted. If not, the message is deferred or rejected.

        The caller has authenticated the message. A deferred message is processed again if its boot responds. It enters
        `state.counters` only once it is rejected, because the metrics export those counters as kinds of `refused`.
        """
        header = incoming.header
        node_id = incoming.header.sender
        if node_id not in self._nodes.addresses:
            return False
        admission = self._boots.admit(header, self._nodes.addresses[node_id])
        if admission is Admission.ADMITTED:
            self._nodes.refute_data_loss(node_id)
            self._state.housekeeping_due_at = now
        elif admission is Admission.UNKNOWN_BOOT:
            self._inquire(header, now).deferred_messages.append(incoming)
        else:
            self._state.counters["peer_messages_refused"] += 1
            if admission is Admission.OLD_COPY:
                self._notify_old_copy(core, node_id)
        return admission is Admission.ADMITTED

    def _notify_old_copy(self, core: Core, node_id: int) -> None:
        boot = self._boots.responder(node_id)
        later_boot = self._boots.last_admitted(node_id)
        # If the later boot ran elsewhere, it may have been the copy. Only a leader has a quorum for its view.
        if boot.address == later_boot.address or core.role == "leader":
            self._state.send(node_id, peer.LaterBoot(max(later_boot.epoch, boot.epoch + 1)))

    def is_responder(self, header: peer.Header) -> bool:
        """Whether the sender is the boot that last responded at the address of its node ID."""
        address = self._nodes.addresses.get(header.sender)
        return address is not None and self._boots.is_responder(header, address)

    def request_address(self, header: peer.Header, address: str, now: int) -> bool:
        """Whether the sender may use `address` under its node ID. If not, a later request may succeed."""
        node_id = header.sender
        config = self._state.config
        if self._nodes.addresses.get(node_id, address) == address:
            return True
        if self._boots.responder(node_id).has_sent(header):
            return True

        inquiry = self._inquire(header, now)
        # The last query has had no time for a response yet.
        unresponsive_ms = (inquiry.query_count - 1) * config.heartbeat_ms
        is_unresponsive = unresponsive_ms >= config.election_min_ms + config.election_max_ms
        member = self._nodes.remote_configuration.configuration.member(node_id)
        is_committed = member is not None and member.raft_addr == address
        return (is_unresponsive or is_committed) and self._nodes.is_silent(node_id, now)

    def on_query(self, header: peer.Header, now: int) -> None:
        """Identify a node that has queried this node, before it sends a message that would have to wait."""
        if self._is_known_node(header) and not self.is_responder(header):
            self._inquire(header, now)

    def on_node_info(self, core: Core, dialed_address: str, header: peer.Header, info: peer.NodeInfo, now: int) -> None:
        """Record which boot has responded at an address."""
        node_id = header.sender
        nodes = self._nodes
        if not self._is_known_node(header):
            return

        address = nodes.addresses[node_id]
        configured_address = nodes.configured_address(node_id)
        if is_same_address(dialed_address, nodes.routes.choose(address)):
            boot = PeerBoot(header.boot_epoch, header.boot_nonce, address, info.is_too_old)
            nodes.record_responder(node_id, boot)
            if inquiry := self._inquiries.pop(node_id, None):
                self._finish_inquiry(inquiry, boot, now)
        elif (
            is_same_address(dialed_address, configured_address)
            and not self.is_responder(header)
            and self.request_address(header, configured_address, now)
        ):
            # A node that returns from an unfinished move sends no Join, because the configuration lists it correctly.
            nodes.record_reported_address(core, node_id, configured_address)

    def run_housekeeping(self, core: Core, now: int) -> None:  # noqa: ARG002
        for node_id, inquiry in list(self._inquiries.items()):
            if now >= inquiry.expires_at or node_id not in self._nodes.addresses:
                self._state.counters["peer_messages_refused"] += len(inquiry.deferred_messages)
                del self._inquiries[node_id]
            else:
                self._query_if_due(node_id, inquiry, now)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        return min([inquiry.next_query_at for inquiry in self._inquiries.values()], default=NEVER)

    def _is_known_node(self, header: peer.Header) -> bool:
        return header.cluster_id == self._state.identity.cluster_id and header.sender in self._nodes.addresses

    def _inquire(self, header: peer.Header, now: int) -> _Inquiry:
        inquiry = self._inquiries.setdefault(header.sender, _Inquiry(header))
        inquiry.expires_at = now + INQUIRY_TTL_MS
        self._query_if_due(header.sender, inquiry, now)
        self._state.housekeeping_due_at = now
        return inquiry

    def _query_if_due(self, node_id: int, inquiry: _Inquiry, now: int) -> None:
        address = self._nodes.addresses[node_id]
        if address != inquiry.address:
            inquiry.address = address
            inquiry.query_count = 0
        elif now < inquiry.next_query_at:
            return
        inquiry.next_query_at = now + self._state.config.heartbeat_ms
        inquiry.query_count += 1
        for target_address in sorted({address, self._nodes.configured_address(node_id)} - {""}):
            self._queries.identify_boot(target_address)

    def _finish_inquiry(self, inquiry: _Inquiry, responder: PeerBoot, now: int) -> None:
        header = inquiry.header
        # A message with an earlier epoch may only have been delayed beyond a restart.
        is_copy = header.boot_epoch >= responder.epoch and not responder.has_sent(header)
        if is_copy and self._logged_copies.get(header.sender) != (header.boot_epoch, header.boot_nonce):
            self._logged_copies[header.sender] = (header.boot_epoch, header.boot_nonce)
            log.warning(
                "%s and another node run on copies of one data directory: ignoring the other node",
                self._nodes.describe_node(header.sender),
                extra={"fields": {"peer": header.sender}},
            )

        for incoming in inquiry.deferred_messages:
            if responder.has_sent(incoming.header):
                self._process_deferred(incoming, now)
            else:
                self._state.counters["peer_messages_refused"] += 1

    def _on_later_boot(self, core: Core, header: peer.Header, message: peer.LaterBoot, now: int) -> bool:  # noqa: ARG002
        boot_epoch = self._state.identity.boot_epoch
        if message.boot_epoch <= boot_epoch:
            return False
        raise RaftStateLost(
            "this data directory is an old copy, or another node runs on a copy of it: "
            f"{self._nodes.describe_node(header.sender)} rejected its boot epoch {boot_epoch}"
        )
