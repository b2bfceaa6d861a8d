"""The rules for *siblings*: recoveries from one backup, or from different states of one cluster.

Operators restore a backup on every host, and each `node recover` creates a cluster of its own. Siblings whose nodes
list each other as seeds are meant to be one cluster:

- A restored node that has not served yet joins a sibling from the same backup (`bootstrap/restored.py`).
- Of two siblings that have served, the earlier recovery exits (`consensus/peers/replacement_check.py`). The later one
  has the higher revisions and IDs, so fencing tokens keep increasing.

A trial restore or a staging copy is not among the seeds of the other nodes, so no rule applies to it. Neither does one
apply to a host that the cluster has removed, which often stays in `seed_nodes`.
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.config import is_same_address, normalize_address, normalize_addresses
from danube_raft.wire.entry import MAX_MEMBER_HISTORY, Configuration
from danube_raft.wire.peer import NodeInfo


def is_earlier_sibling(cluster_id: int, configuration: Configuration, other_id: int, other: Configuration) -> bool:
    """Whether the clusters are siblings, and the first must give way. That never holds in both directions."""
    has_same_backup = 0 != configuration.backup_id == other.backup_id
    has_same_source = 0 != configuration.source_cluster_id == other.source_cluster_id
    is_earlier = (configuration.recovery_ms, cluster_id) < (other.recovery_ms, other_id)
    return is_earlier and (has_same_backup or has_same_source)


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


def has_member_at(configuration: Configuration, address: str) -> bool:
    """Whether a member has this Raft address."""
    return any(is_same_address(member.raft_addr, address) for member in configuration.members)


def may_have_removed(configuration: Configuration, address: str) -> bool:
    """Whether no member has this Raft address, although one may have had it."""
    if has_member_at(configuration, address):
        return False
    is_history_truncated = len(configuration.history) >= MAX_MEMBER_HISTORY
    return is_history_truncated or any(is_same_address(change.raft_addr, address) for change in configuration.history)


def list_awaited_seeds(configuration: Configuration, seeds: Iterable[str]) -> list[str]:
    """Return the seeds at which a sibling of this cluster may start, apart from the members' addresses."""
    if not (configuration.backup_id or configuration.source_cluster_id):
        return []
    return [seed for seed in seeds if not (has_member_at(configuration, seed) or may_have_removed(configuration, seed))]
