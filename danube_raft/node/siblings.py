"""The rules for *siblings*: restores of one backup, or of different backups of one cluster.

Operators restore a backup on every host, and each `node recover` creates a cluster of its own. Siblings whose nodes
list each other as seeds are meant to be one cluster:

- A restored node that has not served yet joins a sibling from the same backup (`bootstrap/restored.py`).
- Of two siblings that have served, one exits (`consensus/peers/replacement_check.py`). That is the earlier recovery,
  unless the later one is a latecomer: a single node with the backup of a cluster that other hosts have joined.

A sibling exits only for one that does not exit for it. Their order is fixed, except that a cluster stops being a
latecomer when it grows, which it can no longer do once its only node has exited.

A trial restore or a staging copy is not among the seeds of the other nodes, so no rule applies to it. Neither does one
apply to a host that the cluster has removed, which often stays in `seed_nodes`.
"""

from __future__ import annotations

from collections.abc import Iterable

from danube_raft.config import is_same_address, normalize_address, normalize_addresses
from danube_raft.wire.entry import MAX_MEMBER_HISTORY, Configuration
from danube_raft.wire.peer import NodeInfo


def is_replaced(cluster_id: int, configuration: Configuration, other_id: int, other: Configuration) -> bool:
    """Whether the other cluster replaces the first."""
    if cluster_id in other.replaced_cluster_ids:
        return True
    if other_id in configuration.replaced_cluster_ids:
        return False
    is_later_recovery = 0 < configuration.recovery_ms < other.recovery_ms
    has_common_origin = not set(configuration.replaced_cluster_ids).isdisjoint(other.replaced_cluster_ids)
    return is_later_recovery and has_common_origin


def must_give_way(
    cluster_id: int, configuration: Configuration, other_id: int, other: Configuration, *, has_other_leader: bool
) -> bool:
    """Whether the clusters are siblings, and the first must exit."""
    has_same_backup = 0 != configuration.backup_id == other.backup_id
    has_same_source = 0 != configuration.source_cluster_id == other.source_cluster_id
    if not (has_same_backup or has_same_source):
        return False
    if _may_have_removed_any(configuration, other) or _may_have_removed_any(other, configuration):
        return False

    if has_same_backup and _is_latecomer(configuration, other):
        # A cluster that has lost its quorum must not stop the restore that is to replace it.
        return has_other_leader
    if has_same_backup and _is_latecomer(other, configuration):
        return False
    return (configuration.recovery_ms, cluster_id) < (other.recovery_ms, other_id)


def _may_have_removed_any(configuration: Configuration, other: Configuration) -> bool:
    return any(may_have_removed(configuration, member.raft_addr) for member in other.members)


def _has_grown(configuration: Configuration) -> bool:
    return len(configuration.members) > 1 or any(change.action == "added" for change in configuration.history)


def _is_latecomer(configuration: Configuration, other: Configuration) -> bool:
    """A restore on the host of a member is deliberate, so it is no latecomer."""
    is_new_host = not any(has_member_at(other, member.raft_addr) for member in configuration.members)
    return not _has_grown(configuration) and _has_grown(other) and is_new_host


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
    if not configuration.backup_id:
        return []
    return [seed for seed in seeds if not (has_member_at(configuration, seed) or may_have_removed(configuration, seed))]
