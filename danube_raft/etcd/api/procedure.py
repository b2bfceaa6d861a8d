"""Procedures: the form in which a service talks to the node. `execution.py` runs them.


A service returns a *procedure*: a generator that yields requests to the node, receives their replies, and returns the
response for its client.

    def compact(request):
        reply = yield NodeRequest(CompactOp(revision=request.revision))
        return with_header(messages.CompactionResponse(), reply)

Before a large read, a procedure yields `WaitForMemory` (`flow/large_read_queue.py`). Its result is a `LargeResult`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from time import monotonic
from typing import Any, NamedTuple, TypeAlias

from danube_raft.etcd.api.flow.large_read_queue import WaitForMemory
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.grpc.call import Status
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.node.handler import SUPERUSER, pack_caller
from danube_raft.node.sender import DENIAL_SUMMARY_FORMAT, Sender
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.status import NodeStatus
from danube_raft.wire.user_operations import WhoamiOp

NODE_REQUEST_TIMEOUT_MS = 7_000
"""The longest wait for one request to the node, as in etcd.

After it the call fails with UNAVAILABLE, so that its client tries another node.
"""
REQUEST_BYTES_PER_ADDED_MS = 256
"""A large request waits longer, because it can take seconds even with a quorum."""
WAIT_UNTIL_CLIENT_DEADLINE = -1
"""A timeout value that waits until the client's deadline, for work that may be slow even with a quorum."""
MAX_DEADLINE_MARGIN_S = 0.5
SHORT_DEADLINE_S = 1.0
"""See `usable_time_s`."""

log = logging.getLogger("danube_raft.etcd")
_denial_limiter = LogRateLimiter(log, DENIAL_SUMMARY_FORMAT)


class AdminRequiredError(EtcdError):
    """A denial by the port itself. The kv-server logs all other denials."""

    def __init__(self, user: str, action: str) -> None:
        super().__init__(Status.PERMISSION_DENIED, "etcdserver: permission denied")
        self._user = user
        self._reason = f"user {user} may not {action}: admin permission is required"

    def log_denial(self, host: str) -> None:
        if _denial_limiter.should_log(int(monotonic() * 1_000), f"{host} {self._reason}"):
            Sender(host, port=0, user=self._user, is_etcd=True).log_denial(log, self._reason)


class NodeRequest(NamedTuple):
    """An operation for the node, with the options of its request."""

    operation: Operation[Any]
    consistency: str | None = None
    timeout_ms: int | None = None
    """None: until the client's deadline, but no longer than `NODE_REQUEST_TIMEOUT_MS`."""
    user: bytes | None = None
    """The user on whose behalf the node serves the request. None means the client."""
    retries_denial: bool = True
    """Whether a denial is retried after `READ_BARRIER`, which needs a quorum."""
    is_cleanup: bool = False
    """Whether the request is sent even if its call was cancelled or has expired."""
    logs_denial: bool = True
    """False in a retry or a size estimate, so that each denied call is logged once."""


INTERNAL_SUPERUSER = pack_caller(SUPERUSER)
"""The user for the port's own requests. It has unrestricted access."""
OBSERVER = b"observer"
"""Stands for `Client.observer` in a request that only reads the status, the members or the alarms."""
READ_BARRIER = NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE, user=INTERNAL_SUPERUSER)
"""After its response, the node has applied every change that was acknowledged before."""

Procedure: TypeAlias = Generator[NodeRequest | WaitForMemory, WireReply, Any]
Service: TypeAlias = Callable[[Any], Procedure]
"""Takes a client's request and returns a procedure, whose result is the response. Raises EtcdError."""


def parse_status(reply: WireReply) -> NodeStatus:
    """The result in the reply to a `status` request."""
    return StatusOp.read_result(reply[REPLY_RESULT:]).status


def usable_time_s(timeout_ms: int) -> float:
    """How long a call with this client timeout keeps trying.

    A short deadline is used completely. A longer one leaves a margin, so that the client receives the reason for the
    failure instead of its own timeout.
    """
    timeout_s = timeout_ms / 1_000
    return timeout_s - min(MAX_DEADLINE_MARGIN_S, max(0, timeout_s - SHORT_DEADLINE_S) / 8)


def send_request(node_request: NodeRequest) -> Procedure:
    """The procedure that consists of one request, and returns its reply."""
    return (yield node_request)


def _read_identity() -> Generator[NodeRequest, WireReply, dict[str, Any]]:
    reply = yield NodeRequest(WhoamiOp())
    return WhoamiOp.read_result(reply[REPLY_RESULT:]).identity


def require_admin(action: str) -> Generator[NodeRequest, WireReply, None]:
    """Raise EtcdError unless the client is an admin or has the role root. The log names the denied `action`."""
    identity = yield from _read_identity()
    if identity["admin"]:
        return

    # This node may not have applied a new role yet.
    yield READ_BARRIER
    identity = yield from _read_identity()
    if not identity["admin"]:
        raise AdminRequiredError(identity["user"], action)
