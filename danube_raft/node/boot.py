"""A node's identity for one boot, and the record of its agreement to join its cluster during bootstrapping.

The supervisor creates a `Boot` and passes it to the child processes. A node that belongs to a cluster agrees to join
no other. It only confirms its earlier agreement, because the initialiser may have missed the reply. Agreements are made
in `bootstrap/handler.py`, which the child processes do not import.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, Self

from danube_raft.config import Config
from danube_raft.config.peer_urls import rows_with_several_urls
from danube_raft.errors import DiskFailed
from danube_raft.storage.cluster_key_file import read_delivered_keys
from danube_raft.storage.data_dir import MAX_BOOTSTRAP_RECORD_BYTES, DataDir
from danube_raft.wire import codec, peer
from danube_raft.wire.credentials import ClusterKey, NodeKeys, read_file
from danube_raft.wire.entry import (
    BootstrapRecord,
    Configuration,
    EtcdMember,
    Member,
    pack_configuration,
    unpack_configuration,
)


class Identity(NamedTuple):
    """The node ID and cluster ID, which never change, and the boot epoch, which increases at every start."""

    node_id: int
    cluster_id: int
    boot_epoch: int
    key: str = ""
    """The node's public key, in Z85. The members record it even while authentication is disabled."""


class Boot(NamedTuple):
    """The startup parameters that the supervisor passes to a child process."""

    config: Config
    identity: Identity
    bootstrap_record: BootstrapRecord | None = None
    """What the node agreed to during bootstrapping; None if it started its cluster alone."""
    pid: int = 0
    """The PID of the process that holds this object. As received by a child process, the supervisor's PID."""
    read_only: bool = False
    """Whether the disk was full at startup, in which case this boot writes nothing."""
    replaces: tuple[int, ...] = ()
    """Earlier IDs of this node, newest first, under which it may have lost votes or acknowledged entries."""
    keys: NodeKeys | None = None
    """None if the node has no cluster key: connections are then unauthenticated."""

    socket_dir: str = ""
    """The directory of the sockets between the processes."""
    drop_counter_fd: int | None = None
    """The inherited eventfd that counts dropped log lines (`system/output.py`)."""
    raft_port_fds: tuple[int, ...] = ()
    """The listening sockets of a Raft port that is already open, and last a socket whose closing reports that
    consensus now accepts the connections (`transport/first_start.py`). Consensus owns them."""

    def to_request(self) -> str:
        """Encode for a child process."""
        return codec.pack((self.config.to_arguments(), *self[1:])).hex()

    @classmethod
    def from_request(cls, request: str) -> Self:
        config, identity, bootstrap_record, pid, read_only, replaces, keys, *plain_fields = codec.unpack_with_maps(
            bytes.fromhex(request)
        )
        if keys is not None:
            cluster_keys, secret_key = keys
            keys = NodeKeys(tuple(ClusterKey(*key) for key in cluster_keys), secret_key)
        if bootstrap_record is not None:
            bootstrap_record = BootstrapRecord(*bootstrap_record)
        return cls(
            Config(**config), Identity(*identity), bootstrap_record, pid, read_only, replaces, keys, *plain_fields
        )


def pack_bootstrap_configuration(
    members: tuple[Member, ...],
    rows: Iterable[EtcdMember],
    reservations: tuple[EtcdMember, ...] = (),
    origin: Configuration | None = None,
) -> bytes:
    """Pack the configuration of a `BootstrapRecord`, with those of `rows` that belong to members.

    The rows are omitted if they do not fit, because the node receives or publishes them as soon as the cluster runs.
    `origin` has the other fields.
    """
    configuration = (origin or Configuration())._replace(members=members, etcd_members=reservations)
    member_rows = [row for row in rows if row.node_id]
    payload = pack_configuration(configuration._replace(etcd_members=(*member_rows, *reservations)))
    return payload if len(payload) <= MAX_BOOTSTRAP_RECORD_BYTES else pack_configuration(configuration)


def build_join_record(sibling: peer.NodeInfo, wall_ms: int) -> BootstrapRecord:
    """Return the record with which a node joins a restore of its own backup, without an admin (`siblings.py`)."""
    configuration = unpack_configuration(sibling.configuration)
    origin = Configuration(
        recovery_ms=configuration.recovery_ms,
        source_cluster_id=configuration.source_cluster_id,
        backup_id=configuration.backup_id,
    )
    rows = rows_with_several_urls(configuration)
    packed_configuration = pack_bootstrap_configuration(configuration.members, rows, origin=origin)
    return BootstrapRecord(sibling.cluster_id, sibling.node_id, packed_configuration, wall_ms)


def requested_bootstrap_record(header: peer.Header, message: peer.PrepareInit) -> BootstrapRecord:
    """Return the record that a node stores if it accepts this PrepareInit."""
    return BootstrapRecord(message.cluster_id, header.sender, message.configuration, message.wall_ms)


def reply_to_prepare_init(
    identity: Identity,
    bootstrap_record: BootstrapRecord | None,
    header: peer.Header,
    message: peer.PrepareInit | peer.Invite,
) -> peer.PrepareInitReply:
    """Reply to a PrepareInit or an Invite on behalf of a node that already belongs to a cluster.

    The node confirms its earlier agreement and rejects any other. An invitation to its own cluster changes nothing.
    """
    is_agreed = isinstance(message, peer.Invite) or bootstrap_record == requested_bootstrap_record(header, message)
    if is_agreed and identity.cluster_id == message.cluster_id:
        return peer.PrepareInitReply(True, "", message.cluster_id)
    reason = f"node {identity.node_id} already belongs to cluster {identity.cluster_id}"
    return peer.PrepareInitReply(False, reason, message.cluster_id)


def read_cluster_keys(config: Config) -> tuple[ClusterKey, ...]:
    """Read the cluster keys; empty if the node uses none, or has yet to receive them. Raises Fatal."""
    if config.has_key_delivery:
        return read_delivered_keys(Path(config.data_dir))
    return read_file(config.cluster_key_file, ClusterKey) if config.cluster_key_file else ()


def read_node_keys(cluster_keys: tuple[ClusterKey, ...], data_dir: DataDir) -> NodeKeys | None:
    """Return the credentials of the node in `data_dir`; None if there is no cluster key."""
    return NodeKeys(cluster_keys, data_dir.read_secret_key()) if cluster_keys else None


def next_boot(
    config: Config, data_dir: DataDir, cluster_keys: tuple[ClusterKey, ...] = (), *, read_only: bool = False
) -> Boot:
    """Advance the boot epoch in `data_dir` durably and return the new Boot.

    `cluster_keys` comes from `read_cluster_keys`.
    """
    stored = data_dir.read_identity()
    if stored is None:
        raise DiskFailed(f"the data directory {data_dir.path} was emptied while the node was running; restart the node")
    assert cluster_keys or not config.has_key_delivery, "the processes start once the node has the cluster key"
    assert stored.cluster_id, "the processes start once the node belongs to a cluster"

    identity = Identity(stored.node_id, stored.cluster_id, data_dir.next_boot_epoch(), stored.key)
    record = data_dir.read_bootstrap_record()
    keys = read_node_keys(cluster_keys, data_dir)
    return Boot(config, identity, record, os.getpid(), read_only, stored.replaces, keys)
