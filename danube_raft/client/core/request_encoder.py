"""The bytes of each attempt of one request. No I/O.

All attempts of a write carry the same serial, so the nodes deduplicate them. While an attempt is unsettled, the later
ones also repeat its `min_revision`, which identifies them as duplicates after any pause (`kv/expired_sessions.py`).
"""

from __future__ import annotations

from typing import cast

from danube_raft.client.core.large_request import LargeRequest
from danube_raft.client.core.operation_traits import OperationTraits
from danube_raft.client.core.session import ClientSession, SessionToken
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from danube_raft.wire.codec import WireArray
from danube_raft.wire.lease_operations import LockOp
from danube_raft.wire.transactions import TXN, longest_list_length, parse_nested_txn


class RequestEncoder:
    """Encodes the attempts of one call, and remembers what the encoding has shown."""

    __slots__ = ("_session", "_traits", "args", "large_request", "op", "serial", "session_token", "size_bytes")

    def __init__(
        self, session: ClientSession, op: str, traits: OperationTraits, args: WireArray, serial: int | None
    ) -> None:
        self._session = session
        self._traits = traits
        self.op = op
        self.args = args
        self.serial = serial
        """None unless the request is a write."""
        self.session_token: SessionToken | None = None
        """The `min_revision` of the last encoding."""
        self.size_bytes = 0
        """The size of the last encoding."""
        self.large_request: LargeRequest | None = None
        """Set once an encoding has exceeded the default limits."""

    def encode(
        self, request_id: int, timeout_ms: float, lock_wait_ms: int, consistency: str | None, is_duplicate: bool
    ) -> bytes:
        """Encode an attempt. `is_duplicate` means that another attempt of this write may be applied."""
        traits = self._traits
        session = self._session
        args = self.args
        if traits.is_lock:
            args = parse_lock_args(args)._replace(wait_ms=lock_wait_ms).to_wire(len(args))

        must_repeat_token = is_duplicate and self.session_token is not None
        if not must_repeat_token and not traits.is_cluster_agnostic:
            self.session_token = session.revisions.token
        session_fields: tuple[int | None, ...] = (None, None, None)
        if self.serial is not None:
            session_fields = (session.client_id, self.serial, session.low_water)

        header = (wire.VERSION, self.op, request_id, round(timeout_ms) or 1, consistency, self.session_token)
        body = codec.pack((*header, *session_fields, *args))
        self.size_bytes = len(body)

        if self.large_request is None:
            step_count = longest_list_length(parse_nested_txn((TXN, *args))) if traits.has_steps else 0
            if self.size_bytes > limits.DEFAULT_MAX_REQUEST_BYTES or step_count > limits.DEFAULT_MAX_TXN_STEPS:
                self.large_request = LargeRequest(self.size_bytes, step_count)
        return body


def parse_lock_args(args: WireArray) -> LockOp:
    """Give names to the arguments of a `lock`."""
    return cast("LockOp", LockOp.declaration.parse(args))
