"""What differs between operations, as far as the lifecycle of a request (`call.py`) is concerned.

The parts of a call test these traits instead of the name of an operation. An operation that needs special treatment
gets a row in `_SPECIAL_TRAITS`. Whether it is a write follows from its declaration (`wire/operations.py`). Only
`hedging.has_omitted_records` needs the name, because it parses the result.
"""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.client.core.hedging import LatencyKind
from danube_raft.wire.client import needs_deduplication_serial
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.operations import OPERATIONS


class OperationTraits(NamedTuple):
    """How a call treats one operation."""

    is_write: bool = False
    """It carries a serial, so the nodes apply it exactly once, however many attempts arrive."""
    has_side_effects: bool = False
    """It may change the cluster. True for every write, and for the operations that are repeated without a serial."""
    is_read: bool = False
    """It reads the store at the consistency level that it names."""
    latency_kind: LatencyKind | None = None
    """The requests whose latency sets its hedge delay. None if it is not hedged for being slow, because it blocks,
    describes one node or does unbounded work."""
    is_renewal: bool = False
    """It keeps a lease alive, so it must wait neither for the retry budget nor behind a backlog."""
    is_lock: bool = False
    """The node holds it for up to its `wait_ms`, which is added to the timeout."""
    has_steps: bool = False
    """It is a transaction, so the number of its conditions and steps counts towards a node's limits."""
    reports_progress: bool = False
    """A node that has not finished reports how many keys it has deleted, which extends the deadline."""
    is_member_change: bool = False
    """A retry may be rejected only because an earlier attempt has started the change."""
    is_cluster_agnostic: bool = False
    """It describes a node, regardless of which cluster that node belongs to."""
    starts_at_preferred_node: bool = False
    """It goes to the node that serves reads, to detect whether that node is partitioned."""


_SPECIAL_TRAITS = {
    "put": OperationTraits(latency_kind=LatencyKind.WRITE),
    "put_with_ttl": OperationTraits(latency_kind=LatencyKind.WRITE),
    "delete": OperationTraits(latency_kind=LatencyKind.WRITE),
    "delete_prefix": OperationTraits(reports_progress=True),
    "compare_and_swap": OperationTraits(latency_kind=LatencyKind.WRITE),
    "allocate_id": OperationTraits(latency_kind=LatencyKind.WRITE),
    "advance_counter": OperationTraits(latency_kind=LatencyKind.WRITE),
    "txn": OperationTraits(latency_kind=LatencyKind.WRITE, has_steps=True),
    "get": OperationTraits(latency_kind=LatencyKind.KEY_READ),
    "range": OperationTraits(latency_kind=LatencyKind.SCAN),
    "get_children": OperationTraits(latency_kind=LatencyKind.SCAN),
    "get_bulk": OperationTraits(latency_kind=LatencyKind.SCAN),
    "read_txn": OperationTraits(latency_kind=LatencyKind.SCAN, has_steps=True),
    "lease_grant": OperationTraits(latency_kind=LatencyKind.WRITE),
    "lease_keep_alive": OperationTraits(latency_kind=LatencyKind.WRITE, is_renewal=True),
    "lease_confirm": OperationTraits(latency_kind=LatencyKind.QUORUM_READ, is_renewal=True),
    "lease_time_to_live": OperationTraits(latency_kind=LatencyKind.WRITE),
    "lock": OperationTraits(is_lock=True),
    "members": OperationTraits(latency_kind=LatencyKind.QUORUM_READ, starts_at_preferred_node=True),
    "change_members": OperationTraits(has_side_effects=True, is_member_change=True),
    "status": OperationTraits(is_cluster_agnostic=True),
    "leadership_poll": OperationTraits(is_cluster_agnostic=True),
}
assert _SPECIAL_TRAITS.keys() <= OPERATIONS.keys()


def _build_traits(op: str) -> OperationTraits:
    traits = _SPECIAL_TRAITS.get(op, OperationTraits())
    return traits._replace(
        is_write=needs_deduplication_serial(op),
        has_side_effects=traits.has_side_effects or OPERATIONS[op].kind == WRITE,
        is_read=OPERATIONS[op].kind == READ and not traits.is_renewal,
    )


TRAITS_BY_OP = {op: _build_traits(op) for op in OPERATIONS}
RENEWAL_OPS = tuple(op for op, traits in TRAITS_BY_OP.items() if traits.is_renewal)
