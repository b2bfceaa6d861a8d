"""A request above the default limits, which only a node with raised limits accepts. No I/O.

A node cannot respond to a frame that is too large for it, or to an array that is too long: the client would see only a
lost connection or a timeout. So each attempt of a large request first queries the status of its node. Nothing is
cached, because the query costs little compared with the request.
"""

from __future__ import annotations

from danube_raft.errors import DanubeRaftError, RequestTooLarge, TooManyOperations
from danube_raft.wire.client import pack_operation
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, DEFAULT_MAX_TXN_STEPS
from danube_raft.wire.status import NodeStatus

LIMIT_ERRORS = (RequestTooLarge, TooManyOperations)
"""For a large request, these rejections are specific to one node."""


class LargeRequest:
    """The size of a large request, and its queries."""

    def __init__(self, size_bytes: int, txn_op_count: int) -> None:
        self._size_bytes = size_bytes
        self._txn_op_count = txn_op_count
        self.query_ids: list[int] = []
        """The request IDs of the attempts that only query a node's limits."""
        self.admitting_endpoint_index: int | None = None
        """The endpoint that has just reported limits within which the request fits."""

    def select_body(self, request_body: bytes, request_id: int, endpoint_index: int) -> bytes:
        """Return what an attempt sends: the request if its node has just admitted it, and otherwise a query."""
        is_admitted = endpoint_index == self.admitting_endpoint_index
        self.admitting_endpoint_index = None
        if is_admitted:
            return request_body
        self.query_ids.append(request_id)
        return pack_operation(StatusOp(), request_id)

    def find_exceeded_limit(self, status: NodeStatus) -> DanubeRaftError | None:
        """Return the error with which the node that has this status would reject the request, if any."""
        max_bytes = status.get("max_request_bytes", DEFAULT_MAX_REQUEST_BYTES)
        max_txn_ops = status.get("max_txn_ops", DEFAULT_MAX_TXN_STEPS)
        if self._txn_op_count > max_txn_ops:
            return TooManyOperations(
                f"the transaction has {self._txn_op_count} conditions or steps, and the node's max_txn_ops is "
                f"{max_txn_ops}"
            )
        if self._size_bytes > max_bytes:
            return RequestTooLarge(
                f"the request is too large: {self._size_bytes} bytes, and the node's max_request_bytes is {max_bytes}"
            )
        return None
