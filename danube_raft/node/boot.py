"""The identity of a node for one boot, and the promise it gave when its cluster was formed.

The supervisor creates a `Boot` and passes it to the three processes. A node that belongs to a cluster gives no new
promise. It only repeats the one that it gave, because the initialiser may have missed the reply. `bootstrap/handler.py`
creates promises; the processes of a node do not load it.
"""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import NamedTuple, Self

from danube_raft.config import Config
from danube_raft.errors import DiskFailed
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import codec, peer
from danube_raft.wire.credentials import ClusterKey, NodeKeys, read_file
from danube_raft.wire.entry import Founding


class Identity(NamedTuple):
    """Node id and cluster id, which never change, and the boot epoch, which grows at each start of the processes."""

    node_id: int
    cluster_id: int
    boot_epoch: int
    key: str = ""
    """The public key of the node, in Z85. The members know it even while they run without keys."""


class Boot(NamedTuple):
    """What the supervisor passes to a process when it starts it."""

    config: Config
    identity: Identity
    founding: Founding | None = None
    """What the node promised when its cluster was formed; None if it founded its cluster alone."""
    pid: int = 0
    """Pid of the process that holds this object; in what a child process receives, the parent's."""
    read_only: bool = False
    """The disk was full at the start, so this boot writes nothing."""
    replaces: tuple[int, ...] = ()
    """Earlier ids of this node, the newest first: it has lost promises that it gave under them."""
    keys: NodeKeys | None = None
    """None: the node runs without keys, and everybody may do everything."""

    sockets: str = ""
    """The directory of the sockets between the processes."""

    def to_line(self) -> bytes:
        """Encode for a child process, as one line."""
        return codec.pack((asdict(self.config), *self[1:])).hex().encode() + b"\n"

    @classmethod
    def from_line(cls, line: bytes) -> Self:
        config, identity, founding, pid, read_only, replaces, keys, sockets = codec.unpack_with_maps(
            bytes.fromhex(line.decode())
        )
        if keys is not None:
            cluster, own = keys
            keys = NodeKeys(tuple(ClusterKey(*key) for key in cluster), own)
        founding = founding and Founding(*founding)
        return cls(Config(**config), Identity(*identity), founding, pid, read_only, replaces, keys, sockets)


def asked_for(header: peer.Header, message: peer.PrepareInit) -> Founding:
    """The promise that a PrepareInit requests."""
    return Founding(message.cluster_id, header.sender, message.configuration, message.wall_ms)


def answer_prepare_init(
    identity: Identity,
    founding: Founding | None,
    header: peer.Header,
    message: peer.PrepareInit | peer.Invite,
) -> peer.PrepareInitReply:
    """Reply to a PrepareInit or an Invite as a node that already belongs to a cluster.

    It repeats the promise that it gave, and refuses any other. An invitation to its own cluster changes nothing.
    """
    known = isinstance(message, peer.Invite) or founding == asked_for(header, message)
    if known and identity.cluster_id == message.cluster_id:
        return peer.PrepareInitReply(True, "", message.cluster_id)
    reason = f"node {identity.node_id} belongs to cluster {identity.cluster_id} already"
    return peer.PrepareInitReply(False, reason, message.cluster_id)


def cluster_keys(config: Config) -> tuple[ClusterKey, ...]:
    """Read the cluster's keys; none if the node runs without. Raises ConfigInvalid."""
    return read_file(config.cluster_key_file, ClusterKey) if config.cluster_key_file else ()


def node_keys(cluster: tuple[ClusterKey, ...], data_dir: DataDir) -> NodeKeys | None:
    """The keys of the node in `data_dir`; None if it runs without."""
    return NodeKeys(cluster, data_dir.secret_key()) if cluster else None


def next_boot(
    config: Config, data_dir: DataDir, cluster: tuple[ClusterKey, ...] = (), *, read_only: bool = False
) -> Boot:
    """Count a new boot of the node in `data_dir`; the boot epoch is durable on return. `cluster`: what `cluster_keys` returned."""
    found = data_dir.identity()
    if found is None:
        raise DiskFailed(
            f"the data directory {data_dir.path} was emptied while the node ran; start the node again"
        )
    assert found.cluster_id, "the processes start once the node belongs to a cluster"
    identity = Identity(found.node_id, found.cluster_id, data_dir.next_boot_epoch(), found.key)
    return Boot(
        config,
        identity,
        data_dir.founding(),
        os.getpid(),
        read_only,
        found.replaces,
        node_keys(cluster, data_dir),
    )
