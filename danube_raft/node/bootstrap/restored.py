"""The first start of a restored node: it serves its own recovery, or joins that of a seed with the same backup.

A *sibling* here is a seed that was restored from this node's backup, and has this node among its seeds (`siblings.py`).

Invariants:

1. *Nothing is discarded that has served.* A node is *undecided* only until its first boot epoch, which is durable
   before any of its processes starts (`storage/data_dir.py`). Only an undecided node sets its files aside.
2. *One recovery serves,* if every restored node reaches every sibling that is undecided or has served. A node replies
   before it decides, so of two nodes at least one sees the other. That node serves only if the other has yielded to it.
   A node yields to a sibling that has served, or else to the lowest node ID, for as long as it sees that sibling.
3. *A copy joins nothing.* A node joins only after that cluster has queried it, which shows that the cluster's seed
   address leads to this node, and not to another host with the same settings.

A restore on one host must not wait for the others. A seed therefore counts as absent if its port is closed, silent or
unrelated (`transport/first_start.py`), or if it is not starting and has not replied within `REPLY_WAIT_MS`. If an
absent seed has served too, one of the two recoveries exits when they meet.

A sibling that this restore is meant to replace does not count either: one that has lost its quorum, or one that
`node recover` has found stopped on this host.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from danube_raft.config import Config
from danube_raft.config.peer_urls import MemberUrls, rows_with_several_urls
from danube_raft.node.boot import Identity, pack_bootstrap_configuration, reply_to_prepare_init
from danube_raft.node.bootstrap.seeds import Seed, Seeds
from danube_raft.node.handler import PEERS, FromPeer, Handler, SeedPort, SendFailed, ToPeer
from danube_raft.node.siblings import has_member_at, is_mutual_seed, is_replaced, may_have_removed
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import peer
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, Member, unpack_configuration

REPLY_WAIT_MS = 2_000
"""How long a seed may take for its first reply, if the state of its port is unknown."""
SIBLING_SILENCE_MS = 10_000
"""How long a sibling that has replied may be silent before it counts as absent."""
ELECTION_WAIT_MS = 10_000
"""How long after this node's start a sibling may lack a leader before it counts as having lost its quorum."""
LOG_INTERVAL_MS = 10_000

log = logging.getLogger("danube_raft.forming")


def _read_configuration(info: peer.NodeInfo) -> Configuration:
    return unpack_configuration(info.configuration) if info.configuration else Configuration()


def _lacks_quorum(info: peer.NodeInfo) -> bool:
    """Whether the node has no leader, although it has loaded its log and is not about to elect itself."""
    if info.leader_id or not info.latest_configuration:
        return False
    return unpack_configuration(info.latest_configuration).voters != (info.node_id,)


class RestoredBootstrap(Handler):
    """Handler of an undecided node, with the edges of `Bootstrap`. When it is done, the node belongs to its cluster."""

    def __init__(
        self,
        config: Config,
        data_dir: DataDir,
        random_below: Callable[[int], int],
        wall_clock_ms: Callable[[], int],
        member_urls: MemberUrls = (),
        read_seed_port: Callable[[str], SeedPort] = lambda _: SeedPort.UNKNOWN,
    ) -> None:
        identity = data_dir.read_identity()
        self._configuration = data_dir.read_undecided_restore()
        self._backup_id = self._configuration.backup_id
        assert identity is not None, "a restored node has an identity"
        assert self._backup_id, "a node that has served never queries its seeds for another cluster"
        super().__init__()
        self.wait_reason = ""
        """A human-readable description of what this node is waiting for."""
        self._data_dir = data_dir
        self._wall_clock_ms = wall_clock_ms
        self._read_seed_port = read_seed_port
        self._identity = Identity(identity.node_id, identity.cluster_id, 0, identity.key)
        self._own_member = Member(identity.node_id, VOTER, config.raft_address, config.client_address, identity.key)
        self._seeds = Seeds(config.seed_nodes, self._own_member, member_urls=member_urls)

        self._preferred_node_id = identity.node_id
        """The sibling to which this node yields, or else this node."""
        self._querying_cluster_ids: set[int] = set()
        self._nonce = 1 + random_below(1 << 61)
        self._started_at: int | None = None
        self._next_log_at = 0

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process a request of another node, a reply of a seed, or a request that a link could not send."""
        if self.done:
            return
        if edge == PEERS:
            self._handle_request(message)
        elif isinstance(message, SendFailed):
            self._seeds.on_send_failed(edge, now)
        elif isinstance(message.message, peer.NodeInfo):
            self._seeds.receive(edge, message.message, now)

    def tick(self, now: int) -> None:
        """Send the requests that are due, and decide if that is possible."""
        if self.done:
            return
        if self._started_at is None:
            self._started_at = now
        for seed in self._seeds.others:
            if now >= seed.next_request_at:
                self._nonce += 1
                seed.record_request(self._nonce, now)
                self.outbox.append((seed.edge, ToPeer(self._build_header(0), peer.GetNodeInfo(self._nonce))))

        wait_reason = self._decide(now - self._started_at, now)
        if wait_reason and (wait_reason != self.wait_reason or now >= self._next_log_at):
            self._next_log_at = now + LOG_INTERVAL_MS
            log.info("%s", wait_reason)
        self.wait_reason = wait_reason
        self.done = not wait_reason

    def next_timer(self) -> int:
        """When the next request is due. Requests are frequent enough to stand in for the other deadlines."""
        return min((seed.next_request_at for seed in self._seeds.others), default=0)

    def _handle_request(self, incoming: FromPeer) -> None:
        header = incoming.header
        message = incoming.message
        reply: peer.Message
        if isinstance(message, peer.GetNodeInfo):
            if any(info.cluster_id == header.cluster_id for info in self._seeds.last_replies()):
                self._querying_cluster_ids.add(header.cluster_id)
            reply = self._node_info(message.nonce)
        elif isinstance(message, peer.PrepareInit | peer.Invite):
            reply = reply_to_prepare_init(self._identity, None, header, message)
        else:
            return
        self.outbox.append((PEERS, (incoming.envelope, peer.pack(self._build_header(header.sender), reply))))

    def _node_info(self, nonce: int) -> peer.NodeInfo:
        """The reply has no configuration, so it stops no other node. Its cluster ID keeps empty nodes waiting."""
        member = self._own_member
        return peer.NodeInfo(
            member.node_id,
            self._identity.cluster_id,
            member.raft_addr,
            member.client_addr,
            self._seeds.addresses,
            initialised=False,
            leader_id=self._preferred_node_id,
            nonce=nonce,
            key=member.key,
            backup_id=self._backup_id,
            is_undecided=True,
        )

    def _build_header(self, receiver: int) -> peer.Header:
        return peer.Header(cluster_id=0, sender=self._own_member.node_id, receiver=receiver, term=0, boot_epoch=0)

    # ---------------------------------------------------------------- the decision

    def _decide(self, waited_ms: int, now: int) -> str:
        """Return what the node waits for; empty if it has joined a sibling, or is to serve its own recovery."""
        siblings = self._list_siblings(now)
        if waited_ms >= ELECTION_WAIT_MS:
            siblings = [(seed, info) for seed, info in siblings if not _lacks_quorum(info)]
        if decided_siblings := [info for _, info in siblings if not info.is_undecided]:
            return self._join_sibling(decided_siblings)

        own_id = self._own_member.node_id
        self._preferred_node_id = min([own_id, *(info.node_id for _, info in siblings)])
        for seed, info in siblings:
            has_yielded = info.leader_id == own_id and seed.has_recent_reply(now)
            if not has_yielded:
                return f"waiting for {info.raft_addr}, which was restored from the same backup, to serve or to join"

        if any(self._may_still_reply(seed, waited_ms) for seed in self._seeds.others):
            return "querying the seed nodes for a cluster that was restored from the same backup"
        silent_addresses = [seed.address for seed in self._seeds.others if not seed.has_recent_reply(now)]
        log.info(
            "found no seed node that serves this backup, so this node serves it as cluster %d%s",
            self._identity.cluster_id,
            f"; down, unreachable, unrelated or with another cluster key: {', '.join(silent_addresses)}"
            if silent_addresses
            else "",
        )
        return ""

    def _may_still_reply(self, seed: Seed, waited_ms: int) -> bool:
        if seed.info is not None:
            return False
        states = set(map(self._read_seed_port, seed.dial_addresses))
        return SeedPort.STARTING in states or (SeedPort.UNKNOWN in states and waited_ms < REPLY_WAIT_MS)

    def _list_siblings(self, now: int) -> list[tuple[Seed, peer.NodeInfo]]:
        address = self._own_member.raft_addr
        return [
            (seed, info)
            for seed in self._seeds.others
            if (info := seed.info) is not None
            and seed.has_recent_reply(now, SIBLING_SILENCE_MS)
            and info.backup_id == self._backup_id
            and is_mutual_seed(self._seeds.addresses, address, seed.address, info, is_own_seed=self._seeds.has_own_node)
            and not may_have_removed(_read_configuration(info), address)
            and not self._is_reset_of(info)
        ]

    def _is_reset_of(self, info: peer.NodeInfo) -> bool:
        """Whether this node was restored on a member's host, in order to reset that cluster to the backup."""
        configuration = _read_configuration(info)
        is_replacement = is_replaced(info.cluster_id, configuration, self._identity.cluster_id, self._configuration)
        return is_replacement and has_member_at(configuration, self._own_member.raft_addr)

    def _join_sibling(self, siblings: list[peer.NodeInfo]) -> str:
        """Join the latest recovery among these, if it is ready. Returns what the node waits for."""
        info = max(siblings, key=lambda each: (_read_configuration(each).recovery_ms, each.cluster_id, each.leader_id))
        self._preferred_node_id = info.node_id
        name = f"cluster {info.cluster_id} at {info.raft_addr}, which was restored from the same backup,"
        if not (info.leader_id and info.configuration_index):
            return f"waiting for {name} to elect a leader"
        if info.cluster_id not in self._querying_cluster_ids:
            return (
                f"waiting for {name} to reach this node at {self._own_member.raft_addr}. "
                "For a trial restore, remove seed_nodes"
            )

        configuration = _read_configuration(info)
        origin = Configuration(
            recovery_ms=configuration.recovery_ms,
            source_cluster_id=configuration.source_cluster_id,
            backup_id=configuration.backup_id,
        )
        rows = rows_with_several_urls(configuration)
        packed_configuration = pack_bootstrap_configuration(configuration.members, rows, origin=origin)
        record = BootstrapRecord(info.cluster_id, info.node_id, packed_configuration, self._wall_clock_ms())
        self._data_dir.join_sibling(record)
        log.info("joined %s and moved this node's restored files to set-aside", name)
        return ""
