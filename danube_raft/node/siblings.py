"""The rules between a restored cluster and the other clusters at its seed nodes.

Each `node recover` creates a cluster, and *siblings* are restores of one backup. Nodes that list each other as seeds
are meant to be one cluster, so these rules apply among them, and to no trial restore or staging copy:

1. A node exits only for a recovery that has announced that it replaces its cluster (`replacement_check.py`).
2. At its first start, a restored node joins a sibling. It does not serve beside any other cluster that it does not
   replace (`bootstrap/restored.py`). A host that the backup records as removed neither joins nor is joined.
3. If it has served before it could see such a cluster, it rejects requests while that cluster has a leader and at
   least as many members (`discovery.py`). Only an operator can know which of the two has the writes that matter.
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.config import is_address, is_same_address, normalize_address, normalize_addresses
from danube_raft.config.peer_urls import peer_url_addresses
from danube_raft.wire.entry import MAX_MEMBER_HISTORY, Configuration
from danube_raft.wire.peer import NodeInfo

SERVE_ANYWAY_HINT = "To serve this backup instead, stop that node or remove it from seed_nodes, and restart this node"


def is_replaced(cluster_id: int, configuration: Configuration, other_id: int, other: Configuration) -> bool:
    """Whether the other cluster replaces the first."""
    if cluster_id in other.replaced_cluster_ids:
        return True
    if other_id in configuration.replaced_cluster_ids:
        return False
    is_later_recovery = 0 < configuration.recovery_ms < other.recovery_ms
    has_common_origin = not set(configuration.replaced_cluster_ids).isdisjoint(other.replaced_cluster_ids)
    # A restore on a host of its own is meant to join the earlier recovery.
    is_newcomer = other.backup_id and list_member_addresses(configuration).isdisjoint(list_member_addresses(other))
    return is_later_recovery and has_common_origin and not is_newcomer


def is_blocked_by(configuration: Configuration, other: Configuration) -> bool:
    """Whether the first cluster rejects requests while the other has a leader."""
    return bool(configuration.backup_id) and len(other.members) >= len(configuration.members)


def gives_way(cluster_id: int, configuration: Configuration, other_id: int, other: Configuration) -> bool:
    """Whether the first cluster rejects requests in favor of the other, which therefore stays ready."""
    # A cluster that was not restored may be an empty one that was bootstrapped by mistake.
    are_both_restored = bool(configuration.backup_id and other.backup_id)
    is_smaller = len(configuration.members) < len(other.members)
    # A recovery accepts writes beside the cluster that it replaces, whatever their sizes.
    replaces_other = is_replaced(other_id, other, cluster_id, configuration)
    return are_both_restored and is_smaller and not replaces_other


def is_mutual_seed(
    seeds: Iterable[str], own_address: str, dialed_address: str, info: NodeInfo, *, is_own_seed: bool
) -> bool:
    """Whether the node that has replied at `dialed_address` is one of `seeds`, and has this node among its own.

    `is_own_seed` means that one of `seeds` leads to this node, under its advertised address or an alias.
    """
    own_seeds = normalize_addresses(seeds)
    other_seeds = normalize_addresses(info.seed_nodes)
    if normalize_address(dialed_address) not in own_seeds:
        return False
    if own_seeds == other_seeds:
        return is_own_seed
    # With other seeds, an alias may as well be a stranger that has taken over a seed's IP address.
    return normalize_address(info.raft_addr) in own_seeds and normalize_address(own_address) in other_seeds


def list_member_addresses(configuration: Configuration) -> set[str]:
    """Return the normalized Raft addresses of the members, including those of their peer URLs."""
    urls = [url for member in configuration.members for url in configuration.peer_urls(member.node_id)]
    addresses = (*(member.raft_addr for member in configuration.members), *peer_url_addresses(urls))
    return {normalize_address(address) for address in addresses if is_address(address)}


def is_removed_host(configuration: Configuration, address: str) -> bool:
    """Whether the last change at this Raft address is a removal. A restore keeps the removals of its backup."""
    actions = [change.action for change in configuration.history if is_same_address(change.raft_addr, address)]
    return actions[-1:] == ["removed"]


def may_have_removed(configuration: Configuration, address: str) -> bool:
    """Whether no member has this Raft address, although one may have had it."""
    if _has_member_at(configuration, address):
        return False
    is_history_truncated = len(configuration.history) >= MAX_MEMBER_HISTORY
    return is_history_truncated or any(is_same_address(change.raft_addr, address) for change in configuration.history)


def list_awaited_seeds(configuration: Configuration, seeds: Iterable[str]) -> list[str]:
    """Return the seeds at which a sibling of this cluster may start, apart from the members' addresses."""
    if not configuration.backup_id or all(
        is_removed_host(configuration, each.raft_addr) for each in configuration.members
    ):
        return []
    return [
        seed for seed in seeds if not (_has_member_at(configuration, seed) or may_have_removed(configuration, seed))
    ]


def _has_member_at(configuration: Configuration, address: str) -> bool:
    return any(is_same_address(member.raft_addr, address) for member in configuration.members)
