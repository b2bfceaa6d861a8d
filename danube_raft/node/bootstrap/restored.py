"""The first start of a restored node: it serves its own recovery, joins a sibling, or waits (`siblings.py`).

A *rival* is a seed that lists this node, and that is restored or runs a cluster which this recovery does not replace.

Invariants:

1. *Nothing is discarded that has served.* A node is *undecided* only until its first boot epoch, which is durable
   before any of its processes starts (`storage/data_dir.py`). Only an undecided node sets its files aside.
2. *A node serves only if every rival that it has seen has yielded to it.* Undecided siblings yield to the lowest node
   ID, and reply before they decide, so at most one serves if they reach each other. A rival that falls silent still
   counts, because it may have served. So does a port that shows this node's origin tag, but never replies.
3. *A copy joins nothing.* A node joins only after that cluster has queried it, which shows that the cluster's seed
   address leads to this node, and not to another host with the same settings.

A restore on one host must not wait for the others. A seed that it has not seen counts as absent if its port is closed,
silent or unrelated (`transport/first_start.py`), or if it is not starting and has not replied within `REPLY_WAIT_MS`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from danube_raft.config import Config
from danube_raft.config.peer_urls import MemberUrls
from danube_raft.node.boot import Identity, build_join_record, reply_to_prepare_init
from danube_raft.node.bootstrap.seeds import Seed, Seeds
from danube_raft.node.handler import PEERS, FromPeer, Handler, SeedPort, SendFailed, ToPeer
from danube_raft.node.siblings import SERVE_ANYWAY_HINT, is_mutual_seed, is_removed_host, is_replaced, may_have_removed
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import peer
from danube_raft.wire.entry import VOTER, Configuration, Member, unpack_configuration

REPLY_WAIT_MS = 2_000
"""How long a seed may take for its first reply, if the state of its port is unknown."""
LOG_INTERVAL_MS = 10_000
_ADD_HINT = "To add this host to that cluster, move its data directory away and restart the node"

log = logging.getLogger("danube_raft.forming")


def _read_configuration(info: peer.NodeInfo) -> Configuration:
    return unpack_configuration(info.latest_configuration) if info.latest_configuration else Configuration()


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
        self._was_removed = partial(is_removed_host, self._configuration)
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
        rivals = [(seed, seed.info) for seed in self._seeds.others if seed.info and self._is_rival(seed, seed.info)]
        for seed, info in rivals:
            if obstacle := self._describe_obstacle(info):
                return f"not serving, because the seed node {seed.address} {obstacle}. {SERVE_ANYWAY_HINT}"
        if decided_rivals := [(seed, info) for seed, info in rivals if not info.is_undecided]:
            return self._join_sibling(decided_rivals, now)

        own_id = self._own_member.node_id
        candidates: list[Member | peer.NodeInfo] = [self._own_member, *(info for _, info in rivals)]
        _, self._preferred_node_id = min((self._was_removed(each.raft_addr), each.node_id) for each in candidates)
        for seed, info in rivals:
            has_yielded = info.leader_id == own_id and seed.has_recent_reply(now)
            if not has_yielded:
                return f"waiting for {seed.address}, which has the same backup, to serve or join. {SERVE_ANYWAY_HINT}"

        silent_seeds = [seed for seed in self._seeds.others if seed.info is None]
        for seed in silent_seeds:
            if waited_ms >= REPLY_WAIT_MS and self._read_seed_port(seed.address) is SeedPort.RELATED:
                obstacle = "seems to run a restore of the same cluster, but with another cluster key"
                return f"not serving, because the seed node {seed.address} {obstacle}. {SERVE_ANYWAY_HINT}"
        if any(self._may_still_reply(seed, waited_ms) for seed in silent_seeds):
            return "querying the seed nodes for a cluster that was restored from the same backup"
        log.info(
            "found no seed node that serves this backup, so this node serves it as cluster %d%s",
            self._identity.cluster_id,
            "".join(f"; {seed.address} is down, unreachable or unrelated" for seed in silent_seeds),
        )
        return ""

    def _may_still_reply(self, seed: Seed, waited_ms: int) -> bool:
        states = set(map(self._read_seed_port, seed.dial_addresses))
        is_open = bool(states & {SeedPort.UNKNOWN, SeedPort.RELATED})
        return SeedPort.STARTING in states or (is_open and waited_ms < REPLY_WAIT_MS)

    def _is_rival(self, seed: Seed, info: peer.NodeInfo) -> bool:
        address = self._own_member.raft_addr
        rival = info.cluster_id, _read_configuration(info)
        return (
            bool(info.backup_id or info.initialised)
            and is_mutual_seed(self._seeds.addresses, address, seed.address, info, is_own_seed=self._seeds.has_own_node)
            and not is_replaced(*rival, self._identity.cluster_id, self._configuration)
        )

    def _describe_obstacle(self, rival: peer.NodeInfo) -> str:
        """Return why this node cannot share a cluster with the rival; empty if it can, or if that is still unknown."""
        if rival.backup_id != self._backup_id:
            return f"belongs to cluster {rival.cluster_id}, which was not restored from this backup. {_ADD_HINT}"
        configuration = _read_configuration(rival)
        if not configuration.members:
            return ""
        if all(self._was_removed(member.raft_addr) for member in configuration.members):
            return "serves this backup on a host that the backup records as removed"
        if self._was_removed(self._own_member.raft_addr) or may_have_removed(configuration, self._own_member.raft_addr):
            return f"serves this backup, but this host may have been removed, and needs an admin to join. {_ADD_HINT}"
        return ""

    def _join_sibling(self, siblings: list[tuple[Seed, peer.NodeInfo]], now: int) -> str:
        """Join the cluster of these seeds, if it is ready. Returns what the node waits for."""
        seed, info = max(siblings, key=lambda sibling: (sibling[0].has_recent_reply(now), sibling[1].leader_id))
        self._preferred_node_id = info.node_id
        name = f"cluster {info.cluster_id} at {seed.address}, which was restored from the same backup,"
        if any(other.cluster_id != info.cluster_id for _, other in siblings):
            return (
                "not serving, because two clusters at the seed nodes serve this backup. Stop one, and restart this node"
            )
        if not (seed.has_recent_reply(now) and info.leader_id and info.configuration_index):
            return f"waiting for {name} to respond and to have a leader. {SERVE_ANYWAY_HINT}"
        if info.cluster_id not in self._querying_cluster_ids:
            return f"waiting for {name} to reach {self._own_member.raft_addr}. For a trial restore, remove seed_nodes"

        self._data_dir.join_sibling(build_join_record(info, self._wall_clock_ms()))
        log.info("joined %s and moved this node's restored files to set-aside", name)
        return ""
