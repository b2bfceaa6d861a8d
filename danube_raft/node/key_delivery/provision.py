"""The step of a node's start that obtains the cluster key and starts to deliver it.

Which nodes must agree on a new key depends on the data directory:

- A new node agrees with its seeds, unless it may only join an existing cluster.
- A member agrees with the members in its log, because its seeds may be outdated. A member lacks the key if its cluster
  ran without certificates, after a recovery, and if an operator has deleted the key in order to rotate it.
- A restored node that has not served yet shares its key with the seeds that have the same backup (`restored.py`).

The node delivers the key to those addresses until consensus runs, which then names the recipients. A node that may only
join delivers nothing until then, because the cluster may not have added its other seeds.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from danube_raft.config import Config
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.config.peer_urls import MemberUrls, check_can_start_empty, list_dial_addresses
from danube_raft.errors import Fatal
from danube_raft.node.certificate_check import check_certificates
from danube_raft.node.key_delivery.log import log
from danube_raft.node.key_delivery.receiver import await_cluster_keys
from danube_raft.node.key_delivery.sender import KeySender
from danube_raft.node.rejoin import read_newest_configuration
from danube_raft.node.transport.first_start import FirstStart
from danube_raft.storage.cluster_key_file import has_delivered_keys
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.wire.entry import Member
from danube_raft.wire.local import KeyRecipients


def start_key_delivery(
    config: Config,
    data_dir: DataDir,
    stop_descriptors: tuple[int, ...],
    list_recipients: Callable[[], KeyRecipients | None],
    on_wait: Callable[[str], None],
    member_urls: MemberUrls = (),
    optional_node_count: int = 0,
    first_start: FirstStart | None = None,
) -> KeySender | None:
    """Wait for the cluster key, and return its sender; None if one of `stop_descriptors` became readable first.

    `list_recipients` returns None until consensus has named the recipients. Raises Fatal.
    """
    _warn_about_weak_authentication(config)
    directory = Path(config.data_dir)
    identity = data_dir.read_identity()
    assert identity is not None, "a locked data directory has an identity"
    backup_id = data_dir.read_undecided_restore().backup_id if has_other_seeds(config) else 0
    if not identity.cluster_id:
        check_can_start_empty(config)
        addresses = config.seed_nodes
    elif has_delivered_keys(directory):
        addresses = ()
    else:
        configuration = read_newest_configuration(data_dir)
        addresses = _list_member_addresses(config, configuration.members, identity)
        if not backup_id:
            member_urls = [row.peer_urls for row in configuration.etcd_members]

    may_generate = bool(identity.cluster_id) or config.may_bootstrap
    # A node that has the key or is alone needs no handshake. A seed list may name this node by an unknown alias.
    is_dialed = not may_generate or (config.raft_address in addresses and len(set(addresses)) > 1)
    check_certificates(config, needs_peers=is_dialed and not has_delivered_keys(directory))

    keys = await_cluster_keys(
        config,
        directory,
        addresses,
        stop_descriptors,
        may_generate=may_generate,
        member_urls=member_urls,
        cluster_id=identity.cluster_id,
        optional_node_count=optional_node_count,
        backup_id=backup_id,
        on_wait=on_wait,
        first_start=first_start,
    )
    if not keys:
        return None

    other_addresses = [address for address in addresses if may_generate and address != config.raft_address]
    first_recipients = KeyRecipients(
        tuple(each for address in other_addresses for each in list_dial_addresses(address, member_urls)),
        sibling_addresses=config.seed_nodes if backup_id else (),
        backup_id=backup_id,
    )
    final_cluster_id = 0 if backup_id else identity.cluster_id
    return KeySender(
        config,
        keys,
        lambda: list_recipients() or first_recipients,
        lambda: final_cluster_id or _read_cluster_id(data_dir),
    )


def _read_cluster_id(data_dir: DataDir) -> int:
    """Return the cluster that the node has joined since its start; 0 if that is unknown."""
    with suppress(Fatal, OSError):
        if identity := data_dir.read_identity():
            return identity.cluster_id
    return 0


def _list_member_addresses(config: Config, members: tuple[Member, ...], identity: SavedIdentity) -> tuple[str, ...]:
    if not members:
        return config.seed_nodes
    own_ids = (identity.node_id, *identity.replaces)
    return (config.raft_address, *(member.raft_addr for member in members if member.node_id not in own_ids))


def _warn_about_weak_authentication(config: Config) -> None:
    if not config.raft_cert_file:
        log.warning(
            "raft_auto_tls encrypts peer traffic but does not authenticate peers: any host that answers at a member's "
            "address receives the cluster key, and any host can give a waiting node a key. Use raft_cert_file"
        )
    elif not config.raft_ca_file:
        log.warning("raft_ca_file is not set, so the certificates of all CAs that this system trusts identify peers")
