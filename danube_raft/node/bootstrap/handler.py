"""Cluster bootstrapping: the nodes of a seed list agree on one cluster and on the node that initializes it.

Each node requests the identity of its seeds. Once all of them have replied recently, have the same seed list and are
not bound to a cluster, the node with the lowest ID becomes the initialiser. It creates a plan (`BootstrapRecord`): a
new cluster ID and a configuration with all nodes. Each member then takes three durable steps:

    agreed    It will join that cluster and no other.
    complete  It has learned that all members have agreed. The plan is final, and needs its initialiser no longer.
    joined    It has learned that a majority is complete. It starts, and writes the plan as the first log entry.

Invariant: of the plans for one seed list, at most one is ever joined by a majority of its members. Once any node has
joined, every majority includes a complete member, from which the others learn, so it starts the cluster on its own.

- A step is durable before any other node learns of it. A complete member agrees to no other plan.
- An initialiser abandons a plan (for a new one, or in favor of a lower node ID) only before it is complete, and does
  so durably. It never returns to that plan, because cluster IDs are random.
- A member is therefore released from its agreement only when the initialiser itself reports that it is not bound to
  that cluster, in reply to a request sent after the agreement. While the initialiser is silent, the agreement holds.
- A member is *lost* if another node responds at its address. A lost initialiser may have been complete, and its volume
  may return, so the others never replace its plan. They collect the agreements in its place, if they are a majority.
- Only a plan of two members is dropped when one is lost, because it has no majority without the other.

If a seed belongs to a running cluster, no new cluster is bootstrapped. This node joins the running cluster immediately
if a member has its address (meaning that this node has lost its disk), if an admin has reserved its address, if it was
started with `join`, or if the leader invites it. Otherwise it waits and logs the command that adds it. With a cluster
key, `join` has no effect: an admin must add the node. Without `may_bootstrap`, a node creates and agrees to no plan.

`seeds.py` tracks the seeds' replies.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from danube_raft.config import MAX_SEEDS, Config, are_member_addresses, is_same_address
from danube_raft.config.peer_urls import MemberUrls, configured_etcd_member, find_reservation, rows_with_several_urls
from danube_raft.kv import limits
from danube_raft.node.boot import pack_bootstrap_configuration, requested_bootstrap_record
from danube_raft.node.bootstrap.seeds import Seeds
from danube_raft.node.client_addresses import find_by_client_address
from danube_raft.node.handler import PEERS, FromPeer, Handler, SendFailed, ToPeer
from danube_raft.storage.data_dir import MAX_BOOTSTRAP_RECORD_BYTES, NODE_ID_LIMIT, DataDir
from danube_raft.wire import peer
from danube_raft.wire.codec import Malformed
from danube_raft.wire.entry import (
    LEARNER,
    NO_INITIALISER,
    VOTER,
    BootstrapRecord,
    EtcdMember,
    Member,
    unpack_configuration,
)

PREPARE_INIT_RETRY_MS = 200
LOG_INTERVAL_MS = 5_000
BACKOFF_LOG_INTERVAL_MS = 10_000
LOG_REPEATS_BEFORE_BACKOFF = 12
"""How many times a reason is logged every `LOG_INTERVAL_MS`; from then on, every `BACKOFF_LOG_INTERVAL_MS`."""
_UNBIND_HINT = "empty this node's data directory, which is bound to that cluster, and restart this node"

log = logging.getLogger("danube_raft.forming")


class Bootstrap(Handler):
    """Handler of the bootstrap phase. It replies on PEERS, has one edge per seed, and keeps its state in `data_dir`."""

    def __init__(
        self,
        config: Config,
        data_dir: DataDir,
        random_below: Callable[[int], int],
        wall_clock_ms: Callable[[], int],
        member_urls: MemberUrls = (),
    ) -> None:
        identity = data_dir.read_identity()
        assert identity is not None, "a node has an identity before it bootstraps"
        assert identity.cluster_id == 0, "a node that belongs to a cluster does not bootstrap"
        super().__init__()
        self.wait_reason = ""
        """A human-readable description of what this node is waiting for."""
        self._data_dir = data_dir
        self._random_below = random_below
        self._wall_clock_ms = wall_clock_ms
        self._node_id = identity.node_id
        self._own_member = Member(identity.node_id, VOTER, config.raft_address, config.client_address, identity.key)
        self._seeds = Seeds(
            config.seed_nodes, self._own_member, config.has_cluster_key, config.raft_listen, member_urls
        )
        self._should_join = config.join and not config.has_cluster_key
        self._may_bootstrap = config.may_bootstrap
        self._own_etcd_member = configured_etcd_member(config, identity.node_id)

        self._record: BootstrapRecord | None = None
        self._members: tuple[Member, ...] = ()
        self._prepare_init_acked_ids: set[int] = set()
        self._rejection_reason_by_node: dict[int, str] = {}

        # Random, so that a reply to a request of an earlier start is detected as stale.
        self._nonce = 1 + random_below(1 << 61)
        self._prepare_init_due_at = 0
        self._next_log_at = 0
        self._wait_reason_log_count = 0
        self._now = 0
        record = data_dir.read_bootstrap_record()
        if record is not None:
            self._adopt_bootstrap_record(record)

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process a request of another node, a reply of a seed, or a request that a link could not send."""
        self._now = now
        if self.done:
            return
        if edge == PEERS:
            self._handle_request(message)
        elif isinstance(message, SendFailed):
            if isinstance(message.message, peer.GetNodeInfo):
                self._seeds.on_send_failed(edge, now)
        elif isinstance(message.message, peer.NodeInfo):
            if self._seeds.receive(edge, message.message, now) and not message.message.is_too_old:
                self._handle_node_info(message.message)
        elif isinstance(message.message, peer.PrepareInitReply):
            self._handle_prepare_reply(message.header.sender, message.message)

    def tick(self, now: int) -> None:
        """Send the requests that are due, take the next possible step, and log what is missing."""
        self._now = now
        if self.done:
            return
        for seed in self._seeds.others:
            if now >= seed.next_request_at:
                self._nonce += 1
                seed.record_request(self._nonce, now)
                self.outbox.append((seed.edge, ToPeer(self._build_header(0), peer.GetNodeInfo(self._nonce))))
        too_old = self._seeds.describe_too_old(now)
        wait_reasons = [too_old] if too_old else self._advance_bootstrap(now)
        if not self.done:
            self._log_wait_reason("; ".join(wait_reasons), now)

    def next_timer(self) -> int:
        """When the next request, retry or log line is due. The last `tick` has handled all earlier deadlines."""
        deadlines = [seed.next_request_at for seed in self._seeds.others]
        deadlines += [self._prepare_init_due_at, self._next_log_at]
        return min(deadline for deadline in deadlines if deadline > self._now)

    # ---------------------------------------------------------------- requests of other nodes

    def _handle_request(self, incoming: FromPeer) -> None:
        header = incoming.header
        message = incoming.message
        reply: peer.Message
        if isinstance(message, peer.GetNodeInfo):
            reply = self._node_info(message.nonce)
        elif isinstance(message, peer.PrepareInit | peer.Invite) and (
            too_old := self._seeds.describe_too_old(self._now)
        ):
            reply = peer.PrepareInitReply(promised=False, reason=too_old, cluster_id=message.cluster_id)
        elif isinstance(message, peer.PrepareInit):
            reply = self._handle_prepare_init(header, message)
        elif isinstance(message, peer.Invite):
            reply = self._handle_invite(header, message)
        else:
            return

        # Any agreement is already on disk, so the reply reports nothing that a crash could undo.
        packed_reply = peer.pack(self._build_header(header.sender), reply)
        self.outbox.append((PEERS, (incoming.envelope, packed_reply)))

    def _node_info(self, nonce: int) -> peer.NodeInfo:
        record = self._record
        own_member = self._own_member
        cluster_id = record.cluster_id if record else 0
        initialiser = record.initialiser if record else 0
        return peer.NodeInfo(
            own_member.node_id,
            cluster_id,
            own_member.raft_addr,
            own_member.client_addr,
            self._seeds.addresses,
            initialised=record is not None and record.is_complete,
            leader_id=initialiser,
            nonce=nonce,
            key=own_member.key,
            feature_level=limits.FEATURE_LEVEL,
            name=self._own_etcd_member.name,
            peer_urls=self._own_etcd_member.peer_urls,
            client_urls=self._own_etcd_member.client_urls,
        )

    def _handle_prepare_init(self, header: peer.Header, message: peer.PrepareInit) -> peer.PrepareInitReply:
        requested = requested_bootstrap_record(header, message)
        rejection = self._validate_bootstrap_record(requested) or self._describe_bootstrap_conflict(requested)
        if rejection is None and requested != self._record:
            self._persist_bootstrap_record(requested)
            log.info(
                "agreed to join cluster %d, which node %d is bootstrapping", requested.cluster_id, requested.initialiser
            )
        return peer.PrepareInitReply(rejection is None, rejection or "", requested.cluster_id)

    def _handle_invite(self, header: peer.Header, message: peer.Invite) -> peer.PrepareInitReply:
        """Process an invitation from the leader of a running cluster. The node joins after a seed's next reply."""
        wall_ms = self._wall_clock_ms()
        is_learner = message.kind == LEARNER
        record = BootstrapRecord(message.cluster_id, header.sender, message.configuration, wall_ms, is_learner)
        reason = self._validate_invitation(header.receiver, record) or ""
        if not reason and self._record is None:
            self._persist_bootstrap_record(record)
            log.info("invited to cluster %d by node %d", message.cluster_id, header.sender)
        return peer.PrepareInitReply(not reason, reason, message.cluster_id)

    def _validate_invitation(self, invited_id: int, record: BootstrapRecord) -> str | None:
        """Return why this node cannot accept an invitation to a running cluster, or None if it can."""
        if invited_id != self._node_id:
            # The invited node had this address earlier, and the invitation has waited in the leader's queue since.
            return f"the invitation is for node {invited_id}, not for node {self._node_id}"
        agreed_record = self._record
        if agreed_record is not None and agreed_record.cluster_id != record.cluster_id:
            return f"node {self._node_id} has already agreed to join cluster {agreed_record.cluster_id}"
        configuration = unpack_configuration(record.configuration)
        if len(record.configuration) > MAX_BOOTSTRAP_RECORD_BYTES or configuration.member(record.initialiser) is None:
            return "the configuration is too large or does not include the leader"
        if configuration.member(self._node_id) is not None:
            return f"node {self._node_id} is already a member"
        return None

    def _validate_bootstrap_record(self, requested: BootstrapRecord) -> str | None:
        """Return why this node cannot agree to join such a cluster, or None if it can."""
        is_too_large = len(requested.configuration) > MAX_BOOTSTRAP_RECORD_BYTES
        if is_too_large or requested.cluster_id == 0 or requested.initialiser == 0:
            return "the bootstrap request is invalid"

        try:
            configuration = unpack_configuration(requested.configuration)
        except Malformed as error:
            return f"the configuration cannot be read: {error}"
        members = configuration.members
        member_ids = [member.node_id for member in members]
        has_duplicates = len(set(member_ids)) != len(member_ids)
        has_only_voters = not configuration.outgoing and configuration.voters == tuple(member_ids)
        if has_duplicates or not has_only_voters or len(member_ids) > MAX_SEEDS:
            return f"the initial configuration must contain only voters, and at most {MAX_SEEDS}"

        for member in members:
            if not are_member_addresses(member.raft_addr, member.client_addr):
                return f"{_describe_member(member)} has an address that other nodes cannot connect to"
        if self._own_member not in members:
            return (
                f"the configuration does not include {_describe_member(self._own_member)}, "
                "or has different addresses for it"
            )
        if requested.initialiser not in member_ids or requested.initialiser == self._node_id:
            return f"the bootstrap initiator, node {requested.initialiser}, is not another member of the configuration"
        return None

    def _describe_bootstrap_conflict(self, requested: BootstrapRecord) -> str | None:
        record = self._record
        if record != requested and not self._may_bootstrap:
            return "it was started with may_bootstrap = False, which is etcd's cluster state `existing`"
        if record is None or record == requested:
            return None
        if record.initialiser == self._node_id and requested.initialiser < self._node_id:
            # Of two competing plans, the lower node ID's wins. This node has not completed its own, and never will.
            return None
        reason = f"node {self._node_id} has already agreed to join cluster {record.cluster_id}"
        return reason if record.is_complete else f"{reason}, which node {record.initialiser} is bootstrapping"

    # ---------------------------------------------------------------- replies of seeds

    def _handle_node_info(self, info: peer.NodeInfo) -> None:
        record = self._record
        if record is None or record.is_complete or info.node_id == self._node_id:
            return
        if info.initialised and info.cluster_id == record.cluster_id:
            self._complete_plan(record)
        elif info.node_id == record.initialiser and info.cluster_id != record.cluster_id:
            # This reply postdates the agreement, because an agreement makes the replies to all earlier requests stale.
            log.info(
                "node %d abandoned bootstrapping cluster %d: this node is free to join another cluster",
                info.node_id,
                record.cluster_id,
            )
            self._release_agreement()

    def _handle_prepare_reply(self, node_id: int, reply: peer.PrepareInitReply) -> None:
        record = self._record
        if record is None or reply.cluster_id != record.cluster_id:
            return
        if reply.promised:
            self._prepare_init_acked_ids.add(node_id)
        else:
            self._rejection_reason_by_node[node_id] = reply.reason

    # ---------------------------------------------------------------- steps

    def _advance_bootstrap(self, now: int) -> list[str]:
        """Take the next possible step. Returns what the node waits for."""
        record = self._record
        running_nodes = self._seeds.running_nodes(now)
        if running_nodes and (record is None or record.initialiser == self._node_id):
            return self._join_running_cluster(running_nodes)
        if record is None:
            return self._await_seeds(now) if self._may_bootstrap else [self._describe_running_cluster_wait()]
        if record.initialiser != self._node_id:
            return self._advance_agreement(record, now)
        if self._seeds.contradicts_members(self._members):
            # A member was replaced or has a new address, so this plan cannot be completed.
            if not self._may_bootstrap:
                return [self._describe_running_cluster_wait()]
            if obstacles := self._seeds.obstacles(now):
                return obstacles
            self._create_bootstrap_record(now)
        return self._collect_prepare_init_acks(now)

    def _advance_agreement(self, record: BootstrapRecord, now: int) -> list[str]:
        """Take the next step of a plan that this node may not abandon. Returns what the node waits for."""
        if record.is_complete and self._is_majority_complete(record):
            self._join_cluster(record)
            return []

        lost_members = self._seeds.list_lost_members(self._members) if self._is_in_plan else []
        is_initialiser_lost = any(member.node_id == record.initialiser for member in lost_members)
        if not (record.is_complete or is_initialiser_lost):
            return [self._describe_initialiser_wait(record, now)]

        # The node at a lost member's address may belong to another cluster, or be meant for another seed list.
        obstacles = self._seeds.obstacles(now) + self._describe_other_clusters(record)
        if lost_members and len(self._members) == 2 and not obstacles:
            log.info("dropping the plan for cluster %d, because its other member has lost its data", record.cluster_id)
            self._release_agreement()
            return self._advance_bootstrap(now)
        if not self._is_majority(len(self._members) - len(lost_members)):
            return [_describe_loss(lost_members)]
        if record.is_complete:
            return [f"waiting for a majority of the members to start cluster {record.cluster_id}", *obstacles]

        wait_reasons = obstacles or self._collect_prepare_init_acks(now, lost_members)
        if obstacles or self._rejection_reason_by_node:
            wait_reasons.append(_describe_loss(lost_members))
        return wait_reasons

    @property
    def _is_in_plan(self) -> bool:
        """Whether the record lists this node. The record of a running cluster never does."""
        return any(member.node_id == self._node_id for member in self._members)

    def _is_majority(self, member_count: int) -> bool:
        return 2 * member_count > len(self._members)

    def _is_majority_complete(self, record: BootstrapRecord) -> bool:
        replies = [info for info in self._seeds.last_replies() if info.cluster_id == record.cluster_id]
        complete_ids = {self._node_id, *(info.node_id for info in replies if info.initialised)}
        return any(info.has_joined for info in replies) or self._is_majority(len(complete_ids))

    def _join_running_cluster(self, running_nodes: list[peer.NodeInfo]) -> list[str]:
        """Join the cluster of the seeds, if this node may. Returns what it waits for."""
        newest_info = max(running_nodes, key=lambda info: info.configuration_index)
        other_cluster_node = next((info for info in running_nodes if info.cluster_id != newest_info.cluster_id), None)
        if other_cluster_node is not None:
            reason = (
                f"{newest_info.raft_addr} belongs to cluster {newest_info.cluster_id} and "
                f"{other_cluster_node.raft_addr} to cluster {other_cluster_node.cluster_id}: "
                "waiting for all seed nodes to belong to one cluster"
            )
            return [reason]

        if not newest_info.configuration_index:
            return [_describe_leader_wait(newest_info)]
        configuration = unpack_configuration(newest_info.configuration)
        has_member_address = any(
            is_same_address(member.raft_addr, self._own_member.raft_addr) for member in configuration.members
        )
        reservation = find_reservation(configuration, self._own_member.raft_addr)
        may_join = self._should_join or has_member_address or reservation
        if not may_join:
            return [self._describe_how_to_add(newest_info)]

        # The record names the reservation, because the node must not join if an admin removes it in the meantime.
        reservations: tuple[EtcdMember, ...] = ()
        if reservation and not has_member_address:
            reservations = (EtcdMember(reservation.member_id),)
        # A record that lists this node would pass for a plan, and become a first entry that no other node has.
        other_members = tuple(member for member in configuration.members if member.node_id != self._node_id)
        packed_configuration = pack_bootstrap_configuration(
            other_members, rows_with_several_urls(configuration), reservations, configuration.keep_only_origin()
        )
        record = BootstrapRecord(
            newest_info.cluster_id, newest_info.node_id, packed_configuration, self._wall_clock_ms()
        )
        self._persist_bootstrap_record(record)
        self._join_cluster(record)
        return []

    def _await_seeds(self, now: int) -> list[str]:
        """Wait for all seeds while this node is unbound. The node with the lowest ID then creates a plan.

        If another node has already created a plan, wait for its initialiser.
        """
        obstacles = self._seeds.obstacles(now)
        if obstacles:
            return obstacles
        if joined_seed := next((info for info in self._seeds.last_replies() if info.has_joined), None):
            return [_describe_leader_wait(joined_seed)]
        members = self._seeds.members()
        initialiser_ids = (info.leader_id or info.node_id for info in self._seeds.last_replies() if info.cluster_id)
        initialiser_id = next(initialiser_ids, members[0].node_id)
        if initialiser_id != self._node_id:
            names = {member.node_id: _describe_member(member) for member in members}
            name = names.get(initialiser_id, f"node {initialiser_id}")
            return [f"waiting for {name} to bootstrap the cluster"]
        self._create_bootstrap_record(now)
        return self._collect_prepare_init_acks(now)

    def _create_bootstrap_record(self, now: int) -> None:
        cluster_id = 1 + self._random_below(NODE_ID_LIMIT - 1)
        members = self._seeds.members()
        etcd_members = self._seeds.etcd_members(self._own_etcd_member)
        packed_configuration = pack_bootstrap_configuration(members, etcd_members)
        self._persist_bootstrap_record(
            BootstrapRecord(cluster_id, self._node_id, packed_configuration, self._wall_clock_ms())
        )
        self._prepare_init_due_at = now
        log.info("bootstrapping cluster %d with %s", cluster_id, ", ".join(map(_describe_member, self._members)))

    def _collect_prepare_init_acks(self, now: int, lost_members: Sequence[Member] = ()) -> list[str]:
        """Request the missing agreements in the initialiser's name. If none is missing, complete the plan."""
        record = self._record
        assert record is not None
        pending_members = [
            member
            for member in self._members
            if member.node_id not in (self._node_id, *self._prepare_init_acked_ids) and member not in lost_members
        ]
        if not pending_members:
            self._complete_plan(record)
            return [] if self.done else self._advance_bootstrap(now)

        if now >= self._prepare_init_due_at:
            self._prepare_init_due_at = now + PREPARE_INIT_RETRY_MS
            for member in pending_members:
                seed = self._seeds.find_by_node_id(member.node_id)
                if seed is not None:
                    prepare_init = peer.PrepareInit(record.cluster_id, record.configuration, record.wall_ms)
                    header = self._build_header(member.node_id)._replace(sender=record.initialiser)
                    self.outbox.append((seed.edge, ToPeer(header, prepare_init)))
        return [self._describe_pending_member(member, now) for member in pending_members]

    def _complete_plan(self, record: BootstrapRecord) -> None:
        """Record that the cluster is final. An invited node has no plan, and joins at once."""
        if not self._is_in_plan:
            self._join_cluster(record)
            return
        self._persist_bootstrap_record(record._replace(initialiser=NO_INITIALISER))
        log.info("the plan for cluster %d is complete", record.cluster_id)

    def _release_agreement(self) -> None:
        """The record stays on disk until another replaces it, so a restart repeats the decision."""
        self._record = None
        self._members = ()

    def _persist_bootstrap_record(self, record: BootstrapRecord) -> None:
        self._data_dir.save_bootstrap_record(record)
        self._adopt_bootstrap_record(record)
        self._seeds.cancel_requests(self._now)

    def _adopt_bootstrap_record(self, record: BootstrapRecord) -> None:
        self._record = record
        self._members = unpack_configuration(record.configuration).members
        self._prepare_init_acked_ids.clear()
        self._rejection_reason_by_node.clear()

    def _join_cluster(self, record: BootstrapRecord) -> None:
        self._data_dir.join_cluster(record.cluster_id)
        self.done = True
        self.wait_reason = ""
        log.info(
            "joined cluster %d with members %s", record.cluster_id, ", ".join(map(_describe_member, self._members))
        )

    def _build_header(self, receiver: int) -> peer.Header:
        return peer.Header(cluster_id=0, sender=self._node_id, receiver=receiver, term=0, boot_epoch=0)

    # ---------------------------------------------------------------- reasons for waiting

    def _describe_running_cluster_wait(self) -> str:
        addresses = " or ".join(seed.address for seed in self._seeds.others)
        return f"waiting for a member of a running cluster to respond at {addresses}, because may_bootstrap is false"

    def _describe_how_to_add(self, info: peer.NodeInfo) -> str:
        """Give the command that adds this node to the running cluster of the seed that has sent `info`."""
        if info.client_addr:
            connection_option = f"--endpoints {info.client_addr}"
        else:
            connection_option = "--data-dir DIR, on a member's host and with that member's data directory"
        reason = (
            f"cluster {info.cluster_id} is already running at {info.raft_addr}, and this node is not a member. "
            f"{self._describe_possible_predecessor(info)}"
            f"To add it: danube-raft members add {self._own_member.raft_addr} {connection_option}"
        )
        if self._own_etcd_member.peer_urls:
            name = self._own_etcd_member.name or "NAME"
            urls = ",".join(self._own_etcd_member.peer_urls)
            reason += f", or etcdctl member add {name} --peer-urls {urls}"
        return reason

    def _describe_possible_predecessor(self, info: peer.NodeInfo) -> str:
        """Name the only member with this node's client address, which is a copied setting or a host to replace."""
        members = unpack_configuration(info.configuration).members
        sharing_members = find_by_client_address(members, self._own_member.client_addr)
        if len(sharing_members) != 1:
            return ""
        address = sharing_members[0].raft_addr
        return (
            f"It has the same client_advertise as {address}: correct that setting if it was copied by mistake, "
            f"or pass `--replace {address}` if this node is to replace that member. "
        )

    def _describe_pending_member(self, member: Member, now: int) -> str:
        seed = self._seeds.find_by_node_id(member.node_id)
        if seed is None or not seed.has_recent_reply(now):
            return f"waiting for {_describe_member(member)} to respond"
        rejection = self._rejection_reason_by_node.get(member.node_id)
        reason = f"waiting for {_describe_member(member)} to agree to join"
        return f"{reason} ({rejection})" if rejection else reason

    def _describe_initialiser_wait(self, record: BootstrapRecord, now: int) -> str:
        member = next(member for member in self._members if member.node_id == record.initialiser)
        seed = self._seeds.find_by_node_id(member.node_id)
        reason = f"waiting for {_describe_member(member)} to bootstrap the cluster"
        if seed is not None and seed.has_recent_reply(now):
            return reason
        if not self._is_in_plan:
            return f"{reason}; it is not responding. If that cluster is gone, {_UNBIND_HINT}"
        return f"{reason}; it is not responding. Start it, with an empty data directory if its data is lost"

    def _describe_other_clusters(self, record: BootstrapRecord) -> list[str]:
        """A node that restores a backup, or has yet to load its log, does not run its cluster, but is not empty."""
        return [
            f"{info.raft_addr} belongs to another cluster ({info.cluster_id})"
            for info in self._seeds.last_replies()
            if info.cluster_id != record.cluster_id and (info.initialised or info.has_joined or info.backup_id)
        ]

    def _log_wait_reason(self, reason: str, now: int) -> None:
        if reason != self.wait_reason:
            self.wait_reason = reason
            self._wait_reason_log_count = 0
        elif now < self._next_log_at:
            return
        self._wait_reason_log_count += 1
        is_backing_off = self._wait_reason_log_count > LOG_REPEATS_BEFORE_BACKOFF
        interval_ms = BACKOFF_LOG_INTERVAL_MS if is_backing_off else LOG_INTERVAL_MS
        self._next_log_at = now + interval_ms
        log.info("%s", reason)


def _describe_leader_wait(info: peer.NodeInfo) -> str:
    return f"waiting for {info.raft_addr} (node {info.node_id}) to elect a leader; its log shows what is missing"


def _describe_loss(lost_members: list[Member]) -> str:
    return (
        f"the data of {' and '.join(map(_describe_member, lost_members))} is lost or not mounted, because another node "
        f"responds there. If the data does not return and this wait continues, {_UNBIND_HINT}"
    )


def _describe_member(member: Member) -> str:
    return f"{member.raft_addr} (node {member.node_id})"
