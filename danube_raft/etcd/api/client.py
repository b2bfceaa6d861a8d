"""The caller of a service: its credentials, and the link to the node that serves it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from danube_raft.etcd.api.execution import Execution
from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.procedure import (
    NODE_REQUEST_TIMEOUT_MS,
    NodeRequest,
    Procedure,
    send_request,
)
from danube_raft.etcd.api.records import EtcdError, translate_error
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES, Ticket
from danube_raft.kv.users import NO_CREDENTIALS
from danube_raft.node.handler import NEW_WATCH, RESUMED_WATCH, Credentials, pack_caller
from danube_raft.wire.client import WireReply
from danube_raft.wire.codec import new_tuple


class Client(NamedTuple):
    """The caller's identity, and the link to the node that serves it."""

    link: NodeLink
    user: bytes
    """The user on whose behalf the node serves the requests; see `NodeLink`."""
    credentials: Credentials = Credentials(has_open_access=False)
    """The credentials that are packed into `user`."""
    host: str = ""
    password_error: Callable[[], EtcdError] | None = None
    """Returns why this client may use neither passwords nor tokens; None if it may."""
    is_token_ignored: bool = False
    """Whether `password_error` is the reason why the client has no credentials."""
    retry_until: float = 0.0
    """In a call of the Auth service: the monotonic time after which it no longer retries."""
    observer: bytes | None = None
    """Replaces `user` in the requests that name `OBSERVER`."""
    deadline: float | None = None
    """In a call that runs several procedures: `Exchange.deadline`."""
    holder: bytes = b""
    """The part of the token or certificate that is the same for all hosts of a user; empty without credentials."""

    def issue_ticket(self, exchange: Exchange, message_bytes: int) -> Ticket:
        """The ticket of a call of this client."""
        connection_id = exchange.connection.id
        cost = message_bytes + REQUEST_OVERHEAD_BYTES
        return new_tuple(Ticket, (self.holder or connection_id, connection_id, exchange.deadline or math.inf, cost))

    def user_for_watch(self, is_resumed: bool) -> bytes:
        """The user for all requests of a watch. As in etcd, an open watch neither needs nor renews its token."""
        if not self.credentials.token:
            return self.user
        credentials = self.credentials._replace(watch_kind=RESUMED_WATCH if is_resumed else NEW_WATCH)
        return pack_caller(credentials.pack(), self.host.encode())

    def translate_error(self, reply: WireReply) -> EtcdError:
        """The error for this client when the node has rejected its request."""
        error = translate_error(reply)
        if self.password_error is not None and self.is_token_ignored and error.details == NO_CREDENTIALS:
            return self.password_error()
        return error

    async def request(self, node_request: NodeRequest) -> WireReply:
        """Send one request to the node, and return its reply. Raises EtcdError."""
        reply: WireReply = await self.result(send_request(node_request))
        return reply

    async def result(self, procedure: Procedure) -> Any:
        """Run a procedure, and return its result. Raises EtcdError."""
        outcomes: asyncio.Queue[Any] = asyncio.Queue(1)
        execution = self.run(procedure, outcomes.put_nowait, outcomes.put_nowait)
        try:
            outcome = await outcomes.get()
        except asyncio.CancelledError:
            execution.cancel()
            raise
        if isinstance(outcome, EtcdError):
            raise outcome
        return outcome

    def run(
        self,
        procedure: Procedure,
        on_result: Callable[[Any], None],
        on_error: Callable[[EtcdError], None],
        exchange: Exchange | None = None,
    ) -> Execution:
        """Run a procedure to completion. `on_result` receives its result, and `on_error` its error."""
        ticket = None if exchange is None else self.issue_ticket(exchange, exchange.message_bytes)
        execution = Execution(
            self, procedure, on_result, on_error, NODE_REQUEST_TIMEOUT_MS, self.deadline or math.inf, exchange, ticket
        )
        execution.step(None)
        return execution
