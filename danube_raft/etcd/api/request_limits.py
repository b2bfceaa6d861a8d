"""etcd's limits on a request, with etcd's measures and errors.

    message > max_request_bytes + 512 KiB      any call fails before its message is received
    log entry > max_request_bytes              a call fails when it would write
    operations > max_txn_ops                   a Txn fails (`txn.py`)
    all operations > MAX_TXN_OPERATIONS        a Txn fails before it is translated

The node does not apply these settings again to the translated request, whose size differs.

etcd's clients match the full text of these errors. Only an error that etcd would not return with the same settings,
because the request exceeds a ceiling of `wire/limits.py`, has the limit appended.
"""

from __future__ import annotations

from typing import Any, Final

from danube_raft.config import Config
from danube_raft.etcd.api.records import EtcdError, server_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.wire.limits import MAX_REQUEST_BYTES, MAX_TXN_OPERATIONS

GRPC_OVERHEAD_BYTES: Final = 512 << 10
ENTRY_HEADER_BYTES: Final = 14
"""What etcd's log entry holds besides a request and its length, without authentication. It can be one byte more."""
TOO_MANY_OPERATIONS: Final = "too many operations in txn request"
_OVERSIZED_TXN: Final = f"{TOO_MANY_OPERATIONS}: the limit is {MAX_TXN_OPERATIONS} in all branches, with the conditions"


def max_message_bytes(config: Config) -> int:
    """The size of the largest gRPC message that the port receives."""
    return min(config.max_request_bytes, MAX_REQUEST_BYTES) + GRPC_OVERHEAD_BYTES


def find_write_size_error(message_bytes: int, config: Config) -> EtcdError | None:
    """The error with which a request of this size fails if it writes."""
    # The length is a varint, with seven bits in each byte.
    length_bytes = (message_bytes.bit_length() + 6) // 7
    entry_bytes = ENTRY_HEADER_BYTES + length_bytes + message_bytes
    if entry_bytes > config.max_request_bytes:
        return server_error(Status.INVALID_ARGUMENT, "request is too large")
    if entry_bytes > MAX_REQUEST_BYTES:
        return server_error(Status.INVALID_ARGUMENT, f"request is too large: the limit is {MAX_REQUEST_BYTES} bytes")
    return None


def check_operation_count(request: Any, max_txn_ops: int) -> None:
    """Raise EtcdError if a TxnRequest exceeds `MAX_TXN_OPERATIONS`. Visits at most that many operations."""
    operation_count = 0
    uncounted_txns = [request]
    while uncounted_txns:
        txn = uncounted_txns.pop()
        lengths = len(txn.compare), len(txn.success), len(txn.failure)
        operation_count += sum(lengths)
        if operation_count > MAX_TXN_OPERATIONS:
            text = TOO_MANY_OPERATIONS if max(lengths) > max_txn_ops else _OVERSIZED_TXN
            raise server_error(Status.INVALID_ARGUMENT, text)
        uncounted_txns += [each.request_txn for each in (*txn.success, *txn.failure) if each.HasField("request_txn")]


def check_json_operation_count(request: Any) -> None:
    """Like `check_operation_count`, for JSON that may be invalid. Its conversion to protobuf could take seconds."""
    operation_count = 0
    uncounted_txns = [request]
    while uncounted_txns:
        txn = uncounted_txns.pop()
        for items in map(txn.get, ("compare", "success", "failure")) if isinstance(txn, dict) else ():
            if isinstance(items, list):
                operation_count += len(items)
                if operation_count > MAX_TXN_OPERATIONS:
                    raise server_error(Status.INVALID_ARGUMENT, _OVERSIZED_TXN)
                operations = [item for item in items if isinstance(item, dict)]
                uncounted_txns += [each.get(name) for each in operations for name in ("request_txn", "requestTxn")]
