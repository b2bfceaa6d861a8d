"""The checks of the seed nodes and old members that keep `danube-raft node recover` from leading to two clusters.

- A seed node that has a leader belongs to a cluster that needs no recovery. The exception is a cluster that was
  restored from the same backup, and still waits for this node to join it (`node/siblings.py`). The node then gets no
  cluster of its own.
- Empty nodes bootstrap a cluster only if all their seed nodes are empty (`node/bootstrap/handler.py`). With the
  recovered node in their lists, they wait for it, in any start order. Without it, they bootstrap an empty cluster.

The settings of a stopped host are unknown, so this node's list stands for them.

A recovery *replaces* the old cluster if the node has the address of one of its members, or has one among its seed
nodes. No member may have a leader then, because the old nodes exit when they find the new cluster
(`node/consensus/peers/replacement_check.py`). Any other recovery, such as a trial restore, contacts no member.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import WILDCARD_HOSTS, Config, is_same_address, normalize_address, normalize_addresses
from danube_raft.config.addresses import is_on_this_host
from danube_raft.errors import ConfigInvalid
from danube_raft.net import lookup
from danube_raft.node.boot import read_cluster_keys
from danube_raft.node.bootstrap.surviving_state import SurvivingState
from danube_raft.node.key_delivery.listeners import ListenerKind, identify_listener
from danube_raft.node.siblings import list_awaited_seeds, list_member_addresses
from danube_raft.node.transport import peer_query
from danube_raft.storage.cluster_key_file import read_delivered_keys
from danube_raft.wire.address import split_host_port
from danube_raft.wire.entry import MAX_REPLACED_CLUSTERS, Configuration, unpack_configuration
from danube_raft.wire.peer import NodeInfo

SEED_QUERY_TIMEOUT_MS = 1_000


def check_seeds(config: Config, backup_id: int | None = 0) -> NodeInfo | None:
    """Raise ConfigInvalid if the seed nodes have a cluster with a leader, or could bootstrap one without this node.

    Returns a seed that waits for a restore of `backup_id` on this node, if any. None stands for any backup.
    """
    replies = _query_seeds(config)
    sibling = None
    for address, seed_info in replies.items():
        if _is_awaited_by(seed_info, config, backup_id):
            sibling = seed_info
        elif seed_info.initialised and seed_info.leader_id:
            raise ConfigInvalid(
                f"{address} belongs to cluster {seed_info.cluster_id}, which has a leader. To add this node to that "
                "cluster, move its data directory away and start the node, which logs the command that adds it. To "
                "create a separate cluster, remove the members of that cluster from seed_nodes, and use none of their "
                "addresses. To replace that cluster with this state, stop all its nodes first"
            )

    if _is_trial_on_loopback(config):
        return None
    seeds_by_owner = {"this host": config.seed_nodes} | {
        f"the running node {address}": info.seed_nodes for address, info in replies.items() if not info.initialised
    }
    for owner, seeds in seeds_by_owner.items():
        if seeds and not _includes_this_node(seeds, config):
            raise ConfigInvalid(
                f"{config.raft_address} is not among the seed nodes of {owner} ({','.join(seeds)}), so those nodes "
                "would bootstrap a separate, empty cluster; nothing was changed. Stop all nodes, add "
                f"{config.raft_address} to seed_nodes on EVERY host, and run this command again. For a trial restore "
                "that no other node joins, remove seed_nodes instead"
            )
    return sibling


def choose_joinable_backup(config: Config, state: SurvivingState) -> int:
    """Return the ID of the backup whose restores this host may join; 0 if the backup records the host as removed."""
    was_removed = any(is_same_address(each.raft_addr, config.raft_address) for each in state.list_removed_hosts())
    return 0 if was_removed else state.backup_id


def _is_awaited_by(info: NodeInfo, config: Config, backup_id: int | None) -> bool:
    """Whether the other node serves a restore of this backup, and has this node as a seed but never as a member.

    A member is restored in order to reset its cluster to the backup. Joining that cluster would not do so.
    """
    if not (info.backup_id and info.leader_id and info.configuration_index and backup_id in (None, info.backup_id)):
        return False
    configuration = unpack_configuration(info.configuration)
    is_new_address = bool(list_awaited_seeds(configuration, [config.raft_address]))
    return is_new_address and _includes_this_node(info.seed_nodes, config)


class Replacement(NamedTuple):
    """What a recovery replaces: two fields of the new `Configuration`, and lines for the operator."""

    cluster_ids: tuple[int, ...]
    recovery_ms: int
    summary: list[str]
    sibling: NodeInfo | None = None
    """The node whose cluster this node joins instead."""


def plan_replacement(
    config: Config,
    cluster_id: int,
    configuration: Configuration,
    wall_ms: int,
    backup_id: int = 0,
    sibling: NodeInfo | None = None,
) -> Replacement:
    """Return what a recovery at `wall_ms` from a state of `cluster_id`, with this configuration, replaces.

    `sibling` is the result of `check_seeds`. Raises ConfigInvalid if one of those clusters, or another replacement for
    one, may have a leader.
    """
    if sibling is not None:
        return _plan_join(sibling)
    own_address = normalize_address(config.raft_address)
    member_addresses = list_member_addresses(configuration)
    if not member_addresses:
        return _replace_nothing(cluster_id, "the state lists no member's address")
    has_member_address = bool(member_addresses & {own_address, *normalize_addresses(config.seed_nodes)})
    if _is_trial_on_loopback(config) or not has_member_address:
        choices = " or ".join(sorted(member_addresses))
        return _replace_nothing(cluster_id, f"--raft-advertise is {own_address}, and not a member's ({choices})")

    replaced_ids = (cluster_id, *configuration.replaced_cluster_ids)[:MAX_REPLACED_CLUSTERS]
    is_separate = False
    responder_times_ms = []
    for address, info in _query_members(config, sorted(member_addresses - {own_address})).items():
        if _is_awaited_by(info, config, backup_id):
            return _plan_join(info)
        live_configuration = unpack_configuration(info.configuration) if info.configuration_index else configuration
        if {info.cluster_id, *live_configuration.replaced_cluster_ids}.isdisjoint(replaced_ids) or not info.initialised:
            continue
        responder_times_ms.append(live_configuration.recovery_ms)
        if not info.leader_id:
            continue
        if info.cluster_id == cluster_id and own_address not in list_member_addresses(live_configuration):
            is_separate = True
        else:
            raise ConfigInvalid(
                f"{address} belongs to cluster {info.cluster_id}, which has a leader and needs no recovery; nothing "
                "was changed. To replace that cluster with this state, stop all its nodes first. To create a separate "
                f"cluster, advertise another address than {config.raft_address}"
            )

    if is_separate:
        return _replace_nothing(cluster_id, f"the running cluster has no member at {own_address}")
    announcement = (
        f"replaces: cluster {cluster_id}, and any earlier recovery of it that shares a host with the new cluster. "
        "Their nodes exit when they find the new cluster at the address of one of their members. Restart the native "
        "clients of an earlier recovery"
    )
    summary = [announcement]
    if not responder_times_ms and member_addresses != {own_address}:
        summary.append(
            "warning: no other member has responded. If that cluster or an earlier recovery of it still runs, "
            "starting this node can stop it, and the new cluster will lack its later writes"
        )
    return Replacement(replaced_ids, 1 + max(wall_ms, configuration.recovery_ms, *responder_times_ms), summary)


def _plan_join(sibling: NodeInfo) -> Replacement:
    line = f"joins: cluster {sibling.cluster_id} at {sibling.raft_addr}, which was restored from the same backup"
    return Replacement((), 0, [line], sibling)


def _replace_nothing(cluster_id: int, cause: str) -> Replacement:
    name = f"cluster {cluster_id}" if cluster_id else "the old cluster"
    warning = (
        f"warning: this recovery replaces NOTHING, because {cause}. Unless it is a trial, keep all old nodes stopped, "
        "or they will accept writes as a second cluster"
    )
    return Replacement((), 0, [f"replaces: no cluster, so the nodes of {name} can keep running", warning])


def _is_trial_on_loopback(config: Config) -> bool:
    """Whether this is a trial with the cluster's seed nodes, none of which can join a node on loopback."""
    return is_on_this_host(config.raft_address) and not all(map(is_on_this_host, config.seed_nodes))


def _query_members(config: Config, addresses: list[str]) -> dict[str, NodeInfo]:
    """Return the replies by address. Raises ConfigInvalid if a member runs but does not reply."""
    if not addresses:
        return {}
    # Under etcd's flags, the command's settings lack the peer certificates, but the directory has the key.
    cluster_keys = read_cluster_keys(config) or read_delivered_keys(Path(config.data_dir))

    replies = peer_query.query_seeds(replace(config, seed_nodes=tuple(addresses)), cluster_keys, SEED_QUERY_TIMEOUT_MS)
    silent_addresses = [address for address in addresses if address not in replies]
    with ThreadPoolExecutor(len(addresses)) as threads:
        listeners = threads.map(partial(identify_listener, config), silent_addresses)
    for address, listener in zip(silent_addresses, listeners, strict=True):
        if listener in (ListenerKind.NODE_WITH_KEY, ListenerKind.NODE_WITHOUT_KEY):
            raise _running_node_error(address)
    return replies


def _running_node_error(address: str) -> ConfigInvalid:
    return ConfigInvalid(
        f"{address} is running, and its cluster may have a leader. To replace that cluster with this state, "
        "stop all its nodes first. If it was restored from the same backup and this node is to join it, stop it, run "
        "this command again, and start it before this node"
    )


def _query_seeds(config: Config) -> dict[str, NodeInfo]:
    """Return the replies by address. Raises ConfigInvalid if a seed runs, but this host lacks the key to query it."""
    cluster_keys = read_cluster_keys(config)
    if cluster_keys or not config.has_key_delivery:
        return peer_query.query_seeds(config, cluster_keys, SEED_QUERY_TIMEOUT_MS)
    for address in config.seed_nodes:
        if (
            not is_same_address(address, config.raft_address)
            and identify_listener(config, address) is ListenerKind.NODE_WITH_KEY
        ):
            raise _running_node_error(address)
    return {}


def _includes_this_node(seeds: tuple[str, ...], config: Config) -> bool:
    """Whether a seed leads to this node, possibly under another name than the advertised one."""
    if any(_is_same_name(seed, config.raft_address) for seed in seeds):
        return True
    listeners = {address: split_host_port(address) for address in config.raft_listen_addresses}
    wildcard_ports = {port for host, port in listeners.values() if host in WILDCARD_HOSTS}
    bound_addresses = [address for address, (host, _) in listeners.items() if host not in WILDCARD_HOSTS]
    seed_addresses = _resolve_all(seeds)
    if seed_addresses & _resolve_all((config.raft_address, *bound_addresses)):
        return True
    return any(port in wildcard_ports and _is_local_ip(host) for host, port in map(split_host_port, seed_addresses))


def _is_same_name(address: str, other_address: str) -> bool:
    """Whether two addresses differ at most by a search domain. The name of a stopped pod does not resolve."""
    shorter, longer = sorted(split_host_port(normalize_address(each)) for each in (address, other_address))
    return shorter.port == longer.port and f"{longer.host}.".startswith(f"{shorter.host}.")


def _resolve_all(addresses: Iterable[str]) -> set[str]:
    return {ip_address for address in addresses for ip_address in lookup(address)}


def _is_local_ip(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as test_socket:
            test_socket.bind((host.strip("[]"), 0))
    except OSError:
        return False
    return True
