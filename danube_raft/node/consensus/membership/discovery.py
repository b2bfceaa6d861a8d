"""Discovery of the other members and of this node's own membership.

- A leaderless node queries every known address, of members and seeds, for the node's identity and the member list. It
  thereby finds members that have moved and learns what changed while it was offline. Every node replies immediately.
- A node that is not yet a member, or whose address, name or URLs have changed, sends Join to all known members until
  the configuration lists it correctly. Only the leader changes the configuration in response. A member sends Join over
  its links, which authenticate its node key. Any other node sends it as a query, because the members lack its key.
- Under etcd's rules, the stored peer URLs determine a member's address. After `etcdctl member update`, the node queries
  its new URL and moves once it receives its own reply, so an update that precedes the new listener interrupts nothing.
- Members with several peer URLs are always queried, so that the links use a URL that works (`routes.py`).
- A node that advertises a wildcard or port 0 must be the only member. It exits otherwise, and admits no other node.
- A removed node learns of its removal from its own log or from another node, and exits. It first leaves time for the
  response to a removal that it has served itself, as etcd does.
- If this node is no longer a member but its address belongs to another ID, an empty data directory temporarily
  replaced this one, for example because a volume was mounted late. The node then restarts under a new ID.
- Seeds that are not members are queried for as long as the node runs, because they may belong to another cluster. A
  node never guesses which of two clusters is correct: it reports the conflict and is not ready while it lasts.
  It stays ready if this cluster has removed the seed, or has replaced the seed's cluster (`replacement_check.py`).
  Once the history may have dropped that removal, a conflict requires a shared address or origin.
- A restored cluster admits the seeds that were restored from the same backup, without an admin. It rejects requests
  during a conflict with a cluster that is at least as large (`siblings.py`).
- With peer certificates, a node that does not respond may lack the cluster key, so the supervisor learns its address.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import NamedTuple

from danube_raft.config import NEVER, is_address, is_same_address, normalize_address, normalize_addresses
from danube_raft.config.peer_urls import (
    configured_etcd_member,
    find_reservation,
    first_peer_address,
    has_peer_url,
    peer_url_addresses,
)
from danube_raft.errors import ConfigInvalid, RaftStateLost, RemovedFromCluster
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node import etcd_members
from danube_raft.node.boot import reply_to_prepare_init
from danube_raft.node.condition import BLOCKED_BY_OTHER_CLUSTER, OTHER_CLUSTER, REPLACED_CLUSTER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.consensus.membership.address_claims import OwnAddressClaim
from danube_raft.node.consensus.membership.id_claims import is_copy_rejection
from danube_raft.node.consensus.membership.member_changes import MemberChanges
from danube_raft.node.consensus.peers.address_queries import AddressQueries
from danube_raft.node.consensus.peers.copy_check import CopyCheck
from danube_raft.node.consensus.peers.known_nodes import KnownNodes, was_removed
from danube_raft.node.consensus.peers.peer_boots import PeerBoots
from danube_raft.node.consensus.peers.replacement_check import REPLACEMENT_QUERY_NONCE, ReplacementCheck
from danube_raft.node.handler import PEERS, SUPERVISOR, FromPeer, NotRaftPort
from danube_raft.node.siblings import gives_way, is_blocked_by, is_mutual_seed, list_awaited_seeds, may_have_removed
from danube_raft.node.transport.origin_tag import compute_origin_tag
from danube_raft.raft.core import Core
from danube_raft.wire import peer
from danube_raft.wire.entry import (
    LEARNER,
    MAX_MEMBER_HISTORY,
    VOTER,
    BootstrapRecord,
    Configuration,
    Member,
    MemberChangeRecord,
    pack_configuration,
    unpack_configuration,
)
from danube_raft.wire.local import KeyRecipients
from danube_raft.wire.status import ConsensusStatus

QUERY_INTERVAL_MS = 1_000
SEED_QUERY_INTERVAL_MS = 5_000
MAX_SEED_REPLY_AGE_MS = 2 * SEED_QUERY_INTERVAL_MS + QUERY_INTERVAL_MS
JOIN_INTERVAL_MS = 100
REMOVAL_EXIT_DELAY_MS = 1_000
REJOIN_HINT = (
    "To add this host again, move its data directory away and restart the node; it logs the command that adds it. "
    "On Kubernetes, delete the pod's volume claim and the pod"
)

_Request = peer.GetNodeInfo | peer.PrepareInit | peer.Invite

log = logging.getLogger("danube_raft.members")


class _ForeignSeed(NamedTuple):
    """The last reply of a seed that belongs to another cluster."""

    cluster_id: int
    is_rival: bool
    """Whether its cluster has a leader, may have split from this cluster, and does not give way to it."""
    blocks_requests: bool
    """Whether this cluster must not serve beside that rival."""
    expires_at: int


def _has_joined_by_reservation(bootstrap_record: BootstrapRecord, node_id: int) -> bool:
    configuration = unpack_configuration(bootstrap_record.configuration)
    return bool(configuration.reservations) and configuration.member(node_id) is None


def _find_last_change(configuration: Configuration, address: str) -> MemberChangeRecord | None:
    changes = [change for change in configuration.history if not is_copy_rejection(change)]
    return next((each for each in reversed(changes) if is_same_address(each.raft_addr, address)), None)


def _is_related(cluster_id: int, configuration: Configuration, address: str, info: peer.NodeInfo) -> bool:
    """Whether the node at `address` names a member of this cluster, or a recovery links the two clusters."""
    other = unpack_configuration(info.configuration) if info.configuration else Configuration()
    own_origins = {cluster_id, *configuration.replaced_cluster_ids}
    other_origins = {info.cluster_id, *other.replaced_cluster_ids}
    if own_origins & other_origins:
        return True

    member_addresses = normalize_addresses(member.raft_addr for member in configuration.members)
    named_addresses = normalize_addresses((address, *info.seed_nodes, *(member.raft_addr for member in other.members)))
    return bool(member_addresses & named_addresses)


@dataclass
class Discovery(Collaborator):
    """Discovers the cluster's members and requests membership for this node."""

    _state: ConsensusState
    _nodes: KnownNodes
    _queries: AddressQueries
    _member_changes: MemberChanges
    _boots: PeerBoots
    _copy_check: CopyCheck
    _replacement_check: ReplacementCheck

    def __post_init__(self) -> None:
        self.non_member_messages = dict.fromkeys((peer.GetNodeInfo, peer.PrepareInit, peer.Invite), self._on_request)
        boot = self._state.boot
        self._boot = boot
        self._config = boot.config
        self._identity = boot.identity

        record = boot.bootstrap_record
        is_learner = record is not None and record.learner
        needs_reservation = record is not None and _has_joined_by_reservation(record, self._identity.node_id)
        own_row = configured_etcd_member(self._config, self._identity.node_id)
        self._join_message = peer.Join(
            kind=LEARNER if is_learner else VOTER,
            raft_addr=self._config.raft_address,
            client_addr=self._config.client_address,
            replaces=boot.replaces,
            key=self._identity.key,
            feature_level=FEATURE_LEVEL,
            name=own_row.name,
            peer_urls=own_row.peer_urls,
            client_urls=own_row.client_urls,
            needs_reservation=needs_reservation,
        )

        self._address_claim = OwnAddressClaim(self._state, self._nodes, self._queries)
        self._has_reported_missing_reservation = False
        self._is_connectable = is_address(self._address)
        policy = self._config.access_policy
        self._follows_peer_urls = policy.trusts_stored_peer_urls and has_peer_url(own_row.peer_urls, self._address)

        self._next_query_at = 0
        self._next_join_due_at = 0
        self._exit_at = NEVER
        self._key_recipients: KeyRecipients | None = None
        self._queried_addresses: set[str] = set()
        """The current targets of this class. Other collaborators' queries get their replies here too."""
        self._foreign_seeds: dict[str, _ForeignSeed] = {}
        """By address."""
        self._is_own_seed = any(is_same_address(seed, self._address) for seed in self._config.seed_nodes)
        """Becomes true too when this node receives its own reply from a seed."""
        self._seed_reply_expires_at: dict[str, int] = {}
        """By address. A seed that has replied recently has the cluster key."""

    def _report_rival_clusters(self, now: int) -> None:
        other_cluster = ""
        replaced_address = ""
        blocking_address = ""
        for address, seed in list(self._foreign_seeds.items()):
            if now >= seed.expires_at:
                del self._foreign_seeds[address]
            elif seed.is_rival and seed.cluster_id in self._replacement_check.list_replaced_ids():
                replaced_address = address
            elif seed.is_rival:
                if seed.blocks_requests:
                    blocking_address = address
                other_cluster = other_cluster or (
                    f"the seed node {address} belongs to another cluster ({seed.cluster_id}), which has a leader; "
                    f"this node belongs to cluster {self._identity.cluster_id}"
                )
        self._state.condition.set_fault(OTHER_CLUSTER, other_cluster, is_active=bool(other_cluster))
        self._state.condition.set_fault(REPLACED_CLUSTER, replaced_address, is_active=bool(replaced_address))
        self._state.condition.set_fault(BLOCKED_BY_OTHER_CLUSTER, blocking_address, is_active=bool(blocking_address))

    @property
    def _address(self) -> str:
        return self._join_message.raft_addr

    def _updated_address(self, core: Core) -> str:
        """Return the address to which `etcdctl member update` has assigned this node; empty if it need not move."""
        if not self._follows_peer_urls:
            return ""
        peer_urls = self._latest_configuration(core).peer_urls(self._identity.node_id)
        address = first_peer_address(peer_urls)
        must_move = is_address(address) and not has_peer_url(peer_urls, self._address)
        return address if must_move else ""

    def _latest_configuration(self, core: Core) -> Configuration:
        """Return the last configuration in the log, committed or not, unless another node has reported a later one."""
        index, remote_configuration = self._nodes.remote_configuration
        committed_index = core.membership.committed.entry_index
        is_remote_later = index > committed_index and core.membership.configuration_at(index) == core.configuration
        return remote_configuration if is_remote_later else core.configuration

    def _move_to(self, core: Core, address: str, now: int) -> None:
        log.info("this node advertises %s instead of %s, because its peer URLs were updated", address, self._address)
        peer_urls = self._latest_configuration(core).peer_urls(self._identity.node_id)
        self._join_message = self._join_message._replace(raft_addr=address, peer_urls=peer_urls)
        self._next_join_due_at = now

    def _restore_moved_address(self, core: Core, now: int) -> None:
        """The supervisor restarts this process with the address from before a move, which must not undo the move."""
        own_member = self._latest_configuration(core).member(self._identity.node_id)
        if own_member and own_member.raft_addr != self._address and self._updated_address(core):
            self._move_to(core, own_member.raft_addr, now)

    @property
    def _has_peers(self) -> bool:
        return any(member.node_id != self._identity.node_id for member in self._nodes.configuration.members)

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        expiry_times = [seed.expires_at for seed in self._foreign_seeds.values()]
        return min(self._next_query_at, self._next_join_due_at, self._exit_at, *expiry_times)

    def run_housekeeping(self, core: Core, now: int) -> None:
        """Send the due queries and Join messages. Raises RemovedFromCluster, RaftStateLost or ConfigInvalid."""
        self._report_rival_clusters(now)
        if not self._is_connectable and self._has_peers:
            raise ConfigInvalid(
                f"this node advertises {self._config.raft_address}, to which the other members of its cluster cannot "
                "connect: advertise the node's host and a fixed port"
            )
        if core.role != "leader" and self._is_about_to_exit(core, now):
            self._next_query_at = NEVER
            self._next_join_due_at = NEVER
            return

        self._restore_moved_address(core, now)
        self._send_queries(core, now)
        if self._config.has_key_delivery:
            self._report_key_recipients(core, now)
        self._send_joins(core, now)

    def _send_joins(self, core: Core, now: int) -> None:
        # An uncommitted configuration may be lost, and this node's membership with it.
        newest_configuration = self._newest_configuration(core)
        configuration = newest_configuration if newest_configuration.members else self._nodes.configuration
        own_member = configuration.member(self._identity.node_id)
        own_addresses = (self._join_message.raft_addr, self._join_message.client_addr)
        is_listed = own_member is not None and (own_member.raft_addr, own_member.client_addr) == own_addresses
        if own_member is not None and is_listed and not self._should_publish(configuration, own_member):
            self._next_join_due_at = NEVER
            return

        if now < self._next_join_due_at < NEVER:
            return
        self._next_join_due_at = now + JOIN_INTERVAL_MS
        if is_listed and self._follows_peer_urls and not core.leader_id:
            return  # the address may have been updated while this node was offline

        if core.role == "leader":
            self._member_changes.on_join(core, self._identity.node_id, self._join_message, now)
        for node_id, address in self._nodes.addresses.items():
            # The others must know a leader's address to confirm the entry that changes it.
            if core.role == "leader" or own_member is not None:
                self._state.send(node_id, self._join_message)
            else:
                self._queries.send(self._nodes.routes.choose(address), node_id, self._non_member_join(core, now))

    def _non_member_join(self, core: Core, now: int) -> peer.Join:
        configurations = (self._nodes.configuration, self._latest_configuration(core))
        return self._address_claim.build_join(configurations, self._join_message, now)

    def _should_publish(self, configuration: Configuration, own_member: Member) -> bool:
        """Whether this node's name or URLs differ from its row. A node with a full disk would never see the change."""
        return (
            not self._boot.read_only
            and etcd_members.rows_after_publication(configuration, own_member, self._join_message)
            != configuration.etcd_members
        )

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        """Report the committed table of etcd members, or the newest table while no entry is known to be committed."""
        index, committed_configuration = core.membership.committed
        configuration = committed_configuration if index else core.configuration
        members = etcd_members.list_members(configuration)
        node_id = self._identity.node_id
        own_member = configuration.member(node_id)

        own_rows = [row for row in members if row["node_id"] == node_id]
        if not own_rows:
            # A node that has yet to join is going to take the member ID that is listed with its address.
            own_rows = [row for row in members if has_peer_url(row["peer_urls"], self._address)]

        return {
            "etcd_members": members,
            "etcd_cluster_id": configuration.etcd_cluster_id or self._identity.cluster_id,
            "etcd_member_id": own_rows[0]["member_id"] if own_rows else 0,
            "etcd_member_pending": own_member is None or self._should_publish(configuration, own_member),
        }

    def _send_queries(self, core: Core, now: int) -> None:
        known_addresses = set(self._nodes.addresses.values())
        normalized_addresses = normalize_addresses(known_addresses)
        target_addresses = {
            seed for seed in self._config.seed_nodes if normalize_address(seed) not in normalized_addresses
        }
        urgent_addresses = self._nodes.addresses_to_recheck | self._nodes.routes.addresses_with_alternatives
        target_addresses |= urgent_addresses
        if updated_address := self._updated_address(core):
            target_addresses.add(updated_address)
        # The only member has no node to find, and an unrelated node may have taken its previous port.
        if not core.leader_id and (known_addresses or self._has_peers):
            # Include a leader that moved while this node was offline: a non-member cannot join without its address.
            members = (*self._nodes.configuration.members, *self._nodes.remote_configuration.configuration.members)
            target_addresses |= known_addresses | {member.raft_addr for member in members}
        target_addresses = {address for address in target_addresses if not is_same_address(address, self._address)}
        self._queried_addresses = target_addresses

        # Query faster while a move is unconfirmed, because requests to a moved leader go to the unconfirmed address.
        is_urgent = not core.leader_id or urgent_addresses or self._list_awaited_seeds()
        interval_ms = QUERY_INTERVAL_MS if is_urgent else SEED_QUERY_INTERVAL_MS
        is_scheduled_too_late = self._next_query_at > now + interval_ms
        if not target_addresses:
            self._next_query_at = NEVER
        elif now >= self._next_query_at or is_scheduled_too_late:
            self._next_query_at = now + interval_ms
            for address in sorted(target_addresses):
                self._queries.identify(address)

    def _list_awaited_seeds(self) -> list[str]:
        return list_awaited_seeds(self._nodes.configuration, self._config.seed_nodes)

    def _report_key_recipients(self, core: Core, now: int) -> None:
        """Name the silent members and the added or reserved addresses. Any other seed needs this cluster's backup."""
        addresses: set[str] = set()
        sibling_addresses: tuple[str, ...] = ()
        backup_id = self._nodes.configuration.backup_id
        # Followers exchange no messages, so they would all appear silent to each other.
        if core.leader_id in (0, self._identity.node_id):
            for address in self._nodes.silent_addresses(now) | self._queries.unresponsive_addresses(now):
                addresses.update(self._nodes.routes.list_addresses(address))
            addresses |= peer_url_addresses(url for row in core.configuration.reservations for url in row.peer_urls)
            if backup_id:
                seeds = self._list_awaited_seeds()
                sibling_addresses = tuple(seed for seed in seeds if now >= self._seed_reply_expires_at.get(seed, 0))
        origin_tag = compute_origin_tag(self._nodes.configuration.source_cluster_id, backup_id)
        recipients = KeyRecipients(tuple(sorted(addresses)), sibling_addresses, backup_id, origin_tag)
        if recipients != self._key_recipients:
            self._key_recipients = recipients
            self._state.outbox.append((SUPERVISOR, recipients))

    def on_query_reply(self, core: Core, reply: FromPeer | NotRaftPort, now: int) -> None:
        if isinstance(reply, NotRaftPort):
            self._queries.record_reply(reply.address, reply, now)
        elif isinstance(reply.message, peer.NodeInfo):
            dialed_address = reply.envelope[0].decode()
            header = reply.header
            info = reply.message
            self._replacement_check.on_node_info(dialed_address, info)
            address = self._nodes.record_route(dialed_address, info, now)

            is_boot_query = info.nonce == self._state.boot_nonce
            if is_boot_query:
                self._copy_check.on_boot_identified(core, dialed_address, header, info)
            self._boots.on_node_info(core, dialed_address, header, info, now)
            if info.nonce == REPLACEMENT_QUERY_NONCE:
                return

            if self._boots.is_responder(header):
                self._copy_check.on_member_info(core, info)
            if not is_boot_query:
                self._queries.record_reply(dialed_address, info, now)
                self._queries.record_reply(address, info, now)
                self._on_node_info(core, address, header, info, now)

    def _on_node_info(self, core: Core, address: str, header: peer.Header, info: peer.NodeInfo, now: int) -> None:
        if address in self._config.seed_nodes:
            self._seed_reply_expires_at[address] = now + 2 * QUERY_INTERVAL_MS
        is_own_reply = (info.node_id, header.boot_nonce) == (self._identity.node_id, self._state.boot_nonce)
        if is_own_reply:
            self._is_own_seed |= address in self._config.seed_nodes
            new_address = self._updated_address(core)
            if new_address and address in self._nodes.routes.list_addresses(new_address):
                self._move_to(core, new_address, now)
        if not (info.cluster_id or info.conversion_offer):
            # An empty node cannot join before the first leader, which may need the member that it has displaced.
            self._nodes.record_query_responder(info.node_id, address)
        if info.node_id == self._identity.node_id or not info.cluster_id:
            return

        if info.cluster_id == self._identity.cluster_id:
            self._foreign_seeds.pop(address, None)
            if self._is_joining_sibling(address, info):
                self._member_changes.invited_addresses[info.node_id] = address
            if not self._boots.request_address(header, info.raft_addr, now):
                return  # it may be a copy, whose configuration belongs to another history
            self._nodes.record_remote_configurations(info, address)
            if info.configuration_index:
                self._warn_if_reservation_is_missing(core)
            self._nodes.record_query_responder(info.node_id, address)
            self._nodes.record_unconfirmed_address(core, info.node_id, info.raft_addr, now)
        elif info.initialised and find_reservation(core.configuration, address):
            log.warning(
                "the node at the reserved address %s belongs to another cluster (%d): it joins only after a restart "
                "with an empty data directory",
                address,
                info.cluster_id,
            )
        elif info.initialised and address in self._queried_addresses and not self._is_alternative_address(address):
            self._record_foreign_seed(core, address, info, now)

    def _record_foreign_seed(self, core: Core, address: str, info: peer.NodeInfo, now: int) -> None:
        previous = self._foreign_seeds.get(address)
        # This cluster must not serve its own data during each election of the other.
        was_blocking = previous is not None and previous.blocks_requests
        is_rival = (info.leader_id != 0 or was_blocking) and self._may_be_split(core, address, info)

        blocks_requests = False
        is_mutual = is_mutual_seed(self._config.seed_nodes, self._address, address, info, is_own_seed=self._is_own_seed)
        if is_rival and is_mutual and info.configuration:
            own = self._nodes.configuration
            other = unpack_configuration(info.configuration)
            blocks_requests = is_blocked_by(own, other)
            is_rival = not gives_way(info.cluster_id, other, self._identity.cluster_id, own)

        expires_at = now + MAX_SEED_REPLY_AGE_MS
        self._foreign_seeds[address] = _ForeignSeed(info.cluster_id, is_rival, blocks_requests, expires_at)
        if previous is None or (previous.cluster_id, previous.is_rival) != (info.cluster_id, is_rival):
            log.warning("the seed node %s belongs to another cluster (%d)", address, info.cluster_id)

    def _is_joining_sibling(self, address: str, info: peer.NodeInfo) -> bool:
        """Whether the node at `address`, which has this cluster's ID, is a seed that has given up its own restore."""
        configuration = self._nodes.configuration
        has_same_backup = 0 != info.backup_id == configuration.backup_id
        is_awaited = address in self._list_awaited_seeds() and not may_have_removed(configuration, info.raft_addr)
        return has_same_backup and is_awaited

    def _is_alternative_address(self, address: str) -> bool:
        """Whether `address` is a peer URL of a member, but not its Raft address."""
        return any(address in self._nodes.routes.list_addresses(each)[1:] for each in self._nodes.addresses.values())

    def _warn_if_reservation_is_missing(self, core: Core) -> None:
        configuration = self._newest_configuration(core)
        address = self._address
        last_change = _find_last_change(configuration, address)
        is_missing = (
            self._join_message.needs_reservation
            and last_change is not None
            and not last_change.node_id
            and find_reservation(configuration, address) is None
        )
        if is_missing and not self._has_reported_missing_reservation:
            log.warning("%s cannot join, because its reservation was removed: run `etcdctl member add` again", address)
        self._has_reported_missing_reservation = is_missing

    def _may_be_split(self, core: Core, address: str, info: peer.NodeInfo) -> bool:
        """Whether the node at `address`, which belongs to another cluster, may be meant to belong to this cluster."""
        configuration = self._newest_configuration(core)
        if last_change := _find_last_change(configuration, address):
            return last_change.action != "removed"
        # Under etcd's rules, such a seed comes from `--initial-cluster`, which may be stale and has no other effect.
        is_only_awaited = self._config.access_policy.trusts_stored_peer_urls and address in self._list_awaited_seeds()
        if len(configuration.history) < MAX_MEMBER_HISTORY and not is_only_awaited:
            return True
        # Later changes may have displaced the removal, and a removed node often remains in `seed_nodes` for years.
        return _is_related(self._identity.cluster_id, configuration, address, info)

    # ---------------------------------------------------------------- queries from other nodes

    def _on_request(self, incoming: FromPeer, message: _Request, now: int) -> bool:
        """Reply to a request for this node's identity, or to a request to join a cluster."""
        identity = self._identity
        core = self._state.core
        request_header = incoming.header
        if isinstance(message, peer.GetNodeInfo):
            reply: peer.Message = self._node_info(core, message.nonce)
            self._boots.on_query(request_header, now)
        else:
            reply = reply_to_prepare_init(identity, self._boot.bootstrap_record, request_header, message)
        term = 0 if core is None else core.term
        header = self._state.make_header(request_header.sender, term)
        self._state.outbox.append((PEERS, (incoming.envelope, peer.pack(header, reply))))
        return True

    def _node_info(self, core: Core | None, nonce: int) -> peer.NodeInfo:
        index, configuration = (0, Configuration()) if core is None else core.membership.committed
        return peer.NodeInfo(
            node_id=self._identity.node_id,
            cluster_id=self._identity.cluster_id,
            raft_addr=self._address,
            client_addr=self._config.client_address,
            seed_nodes=self._config.seed_nodes,
            initialised=core is not None and core.log.last_index > 0,
            leader_id=0 if core is None else core.leader_id,
            nonce=nonce,
            configuration=pack_configuration(configuration),
            configuration_index=index,
            key=self._identity.key,
            latest_configuration=b"" if core is None else pack_configuration(core.configuration),
            latest_configuration_index=0 if core is None else core.membership.latest_index,
            backup_id=self._nodes.configuration.backup_id,
        )

    # ---------------------------------------------------------------- removed or replaced

    def _newest_configuration(self, core: Core) -> Configuration:
        """Return the newest configuration known to be committed, locally or on another node; empty if there is none."""
        return max(core.membership.committed, self._nodes.remote_configuration).configuration

    def _is_about_to_exit(self, core: Core, now: int) -> bool:
        """Whether this node is removed and delays its exit. Raises RemovedFromCluster or RaftStateLost afterward."""
        try:
            self._raise_if_removed(core)
        except RemovedFromCluster:
            delay_ms = REMOVAL_EXIT_DELAY_MS if self._config.etcd_listen else 0
            self._exit_at = min(self._exit_at, max(now + delay_ms, self._state.awaits_member_change_until))
            if now >= self._exit_at:
                raise
            return True
        self._exit_at = NEVER
        return False

    def _raise_if_removed(self, core: Core) -> None:
        node_id = self._identity.node_id
        newest_configuration = self._newest_configuration(core)
        if newest_configuration.member(node_id) is not None:
            return
        # Just after a start, the node may not yet have learned that any of its log is committed.
        _, committed_configuration = core.membership.committed
        if committed_configuration.member(node_id) is None and not was_removed(node_id, newest_configuration):
            return  # it is not a member yet

        # A copy must not take another ID, under which it would repeat its claim.
        for change in filter(is_copy_rejection, newest_configuration.history):
            if change.node_id == node_id:
                raise RemovedFromCluster(
                    f"{self._config.raft_address} (node {node_id}) cannot join cluster {self._identity.cluster_id}: "
                    f"{change.reason}. {REJOIN_HINT}"
                )

        for member in newest_configuration.members:
            if is_same_address(member.raft_addr, self._address):
                raise RaftStateLost(
                    f"node {node_id} was replaced by node {member.node_id}, which started at the same "
                    "address while this data directory was missing"
                )
        raise RemovedFromCluster(
            f"{self._config.raft_address} (node {node_id}) was removed from cluster {self._identity.cluster_id}. "
            f"{REJOIN_HINT}"
        )
