"""Decides whether a key is the one that a node waits for.

An address does not show that, because another cluster may reuse the address of a stopped member. Neither does a
certificate, because clusters may share a CA. The greeting does:

- If both nodes belong to a cluster, their cluster IDs decide. The ID of a restored node does not count if the sender
  has the same backup, because that node will join the sender's cluster.
- Otherwise, a node that the greeting lists must respond to a query that is encrypted with the key. The waiting node
  needs such a response anyway in order to join, and a query recognizes a node under any alias.

The sender applies the rule before it discloses the key, and the receiver before it accepts it.
"""

from __future__ import annotations

from dataclasses import replace

from danube_raft.config import Config, is_address, is_loopback, normalize_address, normalize_addresses
from danube_raft.net import has_valid_host, parse_host
from danube_raft.node.transport.peer_query import MAX_CONNECTED_ADDRESSES, query_seeds
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.key_delivery import KeyWanted

REPLY_TIMEOUT_MS = 3_000


def describe_cluster_mismatch(
    config: Config,
    greeting: KeyWanted,
    keys: tuple[ClusterKey, ...],
    cluster_id: int,
    *,
    is_sender: bool,
    is_local: bool = True,
) -> str:
    """Return why the greeting's node must not get the keys of `cluster_id`, which is 0 if unknown; empty if it may.

    `is_local` is false if that node is on another host. Blocks for up to `REPLY_TIMEOUT_MS`.
    """
    if greeting.cluster_id and cluster_id:
        is_same = greeting.cluster_id == cluster_id
        return "" if is_same else f"the recipient belongs to cluster {greeting.cluster_id}, not to cluster {cluster_id}"

    addresses = [
        address
        for address in dict.fromkeys((*greeting.addresses, *greeting.extra_addresses))
        if is_address(address) and has_valid_host(address) and (is_local or not is_loopback(parse_host(address)))
    ]
    if is_sender and normalize_address(config.raft_address) in normalize_addresses(addresses):
        return ""

    config = replace(config, seed_nodes=tuple(addresses[:MAX_CONNECTED_ADDRESSES]))
    try:
        if query_seeds(config, keys, REPLY_TIMEOUT_MS, needs_all=False):
            return ""
    except OSError as error:
        return f"the recipient's seed nodes cannot be queried: {error}"
    return (
        f"the recipient seems to wait for another cluster, because none of its nodes ({','.join(addresses)}) responds "
        "with this key. If it should join the sender's cluster, add a running member to its seed nodes"
    )
