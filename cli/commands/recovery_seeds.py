"""The checks of `seed_nodes` that keep `danube-raft node recover` from leading to two clusters.

- A seed node that has a leader belongs to a cluster that needs no recovery.
- Empty nodes bootstrap a cluster only if all their seed nodes are empty (`node/bootstrap/handler.py`). With the
  recovered node in their lists, they wait for it, in any start order. Without it, they bootstrap an empty cluster.

The settings of a stopped host are unknown, so this node's list stands for them. A node without seed nodes, as in a
trial restore, passes all checks.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable

from danube_raft.config import WILDCARD_HOSTS, Config, is_same_address, normalize_address
from danube_raft.config.addresses import is_on_this_host
from danube_raft.errors import ConfigInvalid
from danube_raft.net import lookup
from danube_raft.node.boot import read_cluster_keys
from danube_raft.node.key_delivery.listeners import ListenerKind, identify_listener
from danube_raft.node.transport import peer_probe
from danube_raft.wire.address import split_host_port
from danube_raft.wire.peer import NodeInfo

SEED_PROBE_TIMEOUT_MS = 1_000


def check_seeds(config: Config) -> None:
    """Raise ConfigInvalid if the seed nodes have a cluster with a leader, or could bootstrap one without this node."""
    replies = _probe_seeds(config)
    for address, seed_info in replies.items():
        if seed_info.initialised and seed_info.leader_id:
            raise ConfigInvalid(
                f"{address} belongs to cluster {seed_info.cluster_id}, which has a leader. To add this node to that "
                "cluster, move its data directory away and start the node, which logs the command that adds it. To "
                "create a separate cluster, remove the members of that cluster from seed_nodes. To replace that "
                "cluster with this state, stop all its nodes first"
            )
    if is_on_this_host(config.raft_address) and not all(map(is_on_this_host, config.seed_nodes)):
        return  # This is a trial with the cluster's settings, because no other host can join a node on loopback.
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


def _probe_seeds(config: Config) -> dict[str, NodeInfo]:
    """Return the replies by address. Raises ConfigInvalid if a seed runs, but this host lacks the key to query it."""
    cluster_keys = read_cluster_keys(config)
    if cluster_keys or not config.has_key_delivery:
        return peer_probe.probe_seeds(config, cluster_keys, SEED_PROBE_TIMEOUT_MS)
    for address in config.seed_nodes:
        if (
            not is_same_address(address, config.raft_address)
            and identify_listener(config, address) is ListenerKind.NODE_WITH_KEY
        ):
            raise ConfigInvalid(
                f"{address} is running, and its cluster may have a leader. To replace that cluster with this state, "
                "stop all its nodes first"
            )
    return {}


def _includes_this_node(seeds: tuple[str, ...], config: Config) -> bool:
    """Whether a seed leads to this node, possibly under another name than the advertised one."""
    if any(_is_same_name(seed, config.raft_address) for seed in seeds):
        return True
    listeners = {address: split_host_port(address) for address in config.raft_listen_addresses}
    wildcard_ports = {port for host, port in listeners.values() if host in WILDCARD_HOSTS}
    bound_addresses = [address for address, (host, _) in listeners.items() if host not in WILDCARD_HOSTS]
    seed_addresses = _resolve_all(seeds)
    return bool(seed_addresses & _resolve_all((config.raft_address, *bound_addresses))) or any(
        port in wildcard_ports and _is_local_ip(host) for host, port in map(split_host_port, seed_addresses)
    )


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
