"""Services, and the driver that runs them.

A service returns a *plan*: a generator that yields requests to the node, receives their replies, and returns the
response for its client.

    def compact(request):
        reply = yield Ask("compact", (request.revision,))
        return answered(messages.CompactionResponse(), reply)

A lagging node may not have applied a new token or permission yet. After a denial, the port therefore waits until the
node has caught up (`BARRIER`) and retries the request once. This is safe because a denied request was not applied: a
delete that is denied halfway fails as Uncertain instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Any, NamedTuple, TypeAlias, cast

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.kv.users import NO_CREDENTIALS
from danube_raft.node.etcd.records import DENIALS, EtcdError, plaintext_refusal, refusal_of, refused
from danube_raft.node.handler import SUPERUSER, Credentials, pack_caller
from danube_raft.node.transport.node_link import LOST_REPLY, NodeLink, Reply
from danube_raft.wire.client import EMPTY_READ, LINEARIZABLE, R_RESULT, R_STATUS
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.status import NodeStatus

TIMEOUT_MS = 7_000
"""The longest wait for one request to the node, as in etcd.

After it the call fails with UNAVAILABLE, so that its client tries another node.
"""
PATIENT = -1
"""A timeout value that waits until the client's deadline, for work that may be slow even with a quorum."""

WAIT = "watch_poll"
"""The operation with which a plan waits for changes by other clients."""

log = logging.getLogger("danube_raft.etcd")


class Ask(NamedTuple):
    """A request for the node, see `wire/operations.py`. Keys may be bytes."""

    op: str
    arguments: tuple[Any, ...] = ()
    consistency: str | None = None
    timeout_ms: int | None = None
    """None: until the client's deadline, but no longer than `TIMEOUT_MS`."""
    user: bytes | None = None
    """The user on whose behalf the node serves the request. None means the client."""


NODE = pack_caller(SUPERUSER)
"""The user for the port's own requests. It has unrestricted access."""
BARRIER = Ask(*EMPTY_READ, LINEARIZABLE, user=NODE)
"""After its response, the node has applied every change that was acknowledged before."""

Plan: TypeAlias = Generator[Ask, Reply, Any]
Service: TypeAlias = Callable[[Any], Plan]
"""Takes a client's request and returns a plan, whose result is the response. Raises EtcdError."""


def status_of(reply: Reply) -> NodeStatus:
    """The result in the reply to a `status` request."""
    return cast("NodeStatus", reply[R_RESULT])


class Client(NamedTuple):
    """The caller's identity, and the link to the node that serves it."""

    link: NodeLink
    user: bytes
    """The user on whose behalf the node serves the requests; see `NodeLink`."""
    credentials: Credentials = Credentials(has_open_access=False)
    """The credentials that are packed into `user`."""
    host: str = ""
    is_token_ignored: bool = False
    """Whether the client sent a token without TLS to a port that does not accept plaintext tokens."""

    def refusal(self, reply: Reply) -> EtcdError:
        """The error for this client when the node has rejected its request."""
        error = refusal_of(reply)
        return plaintext_refusal() if self.is_token_ignored and error.details == NO_CREDENTIALS else error

    async def result(self, plan: Plan) -> Any:
        """Run a plan, and return its result. Raises EtcdError."""
        ended: asyncio.Queue[Any] = asyncio.Queue(1)
        self.run(plan, ended.put_nowait, ended.put_nowait)
        outcome = await ended.get()
        if isinstance(outcome, EtcdError):
            raise outcome
        return outcome

    def run(
        self,
        plan: Plan,
        done: Callable[[Any], None],
        failed: Callable[[EtcdError], None],
    ) -> Execution:
        """Run a plan to completion. `done` receives its result, and `failed` its error."""
        run = Execution(self, plan, done, failed, TIMEOUT_MS)
        run.step(None)
        return run


class Execution:
    """A running plan. Each reply from the node advances it by one step."""

    __slots__ = ("_ask", "_client", "_done", "_failed", "_is_alone", "_number", "_op", "_plan", "_timeout_ms")

    def __init__(
        self,
        client: Client,
        plan: Plan,
        done: Callable[[Any], None],
        failed: Callable[[EtcdError], None],
        timeout_ms: int,
    ) -> None:
        self._client = client
        self._plan = plan
        self._done = done
        self._failed = failed
        self._timeout_ms = timeout_ms
        self._is_alone = False
        """Whether the client has cancelled or disconnected."""
        self._op, self._number = "", 0
        """The operation and the number of its last request."""
        self._ask: Ask | None = None
        """The last request, while it is still eligible for one retry after a denial."""

    def give_up(self) -> None:
        """Handle the loss of the client. The plan runs to completion, but its waits and page reads fail immediately."""
        self._is_alone = True
        if self._op == WAIT:
            self._client.link.abandon(self._number)

    def step(self, reply: Reply | None) -> None:
        """Resume the plan with a reply, or start it if `reply` is None."""
        if self._is_alone and self._op == "range":
            # Drop the page. Otherwise the plan could acquire a lock for a client that is gone.
            reply = LOST_REPLY
        denied, self._ask = self._ask, None
        if reply is not None and reply[R_STATUS] in DENIALS and denied is not None:
            self._send(BARRIER, partial(self._resend, denied))
            return
        try:
            if reply is None:
                ask = next(self._plan)
            elif reply[R_STATUS]:
                ask = self._plan.throw(self._client.refusal(reply))
            else:
                ask = self._plan.send(reply)
        except StopIteration as end:
            self._op = ""
            self._done(end.value)
        except EtcdError as refusal:
            self._op = ""
            self._failed(refusal.with_traceback(None))
        except Exception:
            log.exception("internal error while serving an etcd request")
            self._failed(EtcdError(Status.INTERNAL, "etcdserver: internal error"))
        else:
            self._ask = ask
            self._send(ask, self.step)

    def _resend(self, ask: Ask, barrier: Reply) -> None:
        if barrier[R_STATUS]:
            self.step(barrier)
        else:
            self._send(ask, self.step)

    def _send(self, ask: Ask, done: Callable[[Reply], None]) -> None:
        op, arguments, consistency, timeout_ms, user = ask
        if timeout_ms is None:
            timeout_ms = min(self._timeout_ms, TIMEOUT_MS)
        elif timeout_ms == PATIENT:
            timeout_ms = self._timeout_ms
        link = self._client.link
        number = link.request(user or self._client.user, op, arguments, done, consistency, timeout_ms)
        self._op, self._number = op, number
        if self._is_alone and op in (WAIT, "range"):
            link.abandon(number)


def require_admin() -> Generator[Ask, Reply, None]:
    """Raise EtcdError unless the client is an admin or has the role root."""
    if not (yield Ask("whoami"))[R_RESULT]["admin"]:
        yield BARRIER
        if not (yield Ask("whoami"))[R_RESULT]["admin"]:
            raise refused(Status.PERMISSION_DENIED, "permission denied")


def serve_once(service: Service, call: Rpc, client: Client) -> None:
    """Serve a unary call."""

    def take(request: Any) -> None:
        # A unary call has one message. Once work has started, later input must cause neither more work nor an error.
        call.on_message = call.on_end = ignore
        exchange = call.exchange
        exchange.is_working = True
        try:
            run = Execution(client, service(request), done, failed, exchange.headers.timeout_ms or REQUEST_MS)
        except EtcdError as refusal:
            failed(refusal)
            return
        exchange.on_close = run.give_up
        run.step(None)

    def done(answer: Any) -> None:
        call.finish(answer.SerializeToString())

    def failed(refusal: EtcdError) -> None:
        call.finish(status=refusal.status, text=refusal.text)

    def end() -> None:
        call.finish(status=Status.INTERNAL, text="grpc: the call has no message")

    call.on_message, call.on_end = take, end


def serve_coroutine(service: Callable[[Any, Client], Awaitable[Any]], call: Rpc, client: Client) -> None:
    """Like `serve_once`, for a service that awaits more than node replies. It is cancelled if the client goes away."""

    def take(request: Any) -> None:
        call.on_message = call.on_end = ignore
        call.exchange.is_working = True
        task = asyncio.ensure_future(service(request, client))
        task.add_done_callback(finish)
        call.exchange.on_close = partial(_cancel, task)

    def finish(task: asyncio.Future[Any]) -> None:
        if task.cancelled():
            call.finish(status=Status.CANCELLED, text="context canceled")
        elif (error := task.exception()) is None:
            call.finish(task.result().SerializeToString())
        elif isinstance(error, EtcdError):
            call.finish(status=error.status, text=error.text)
        else:
            log.error("internal error while serving an etcd request", exc_info=error)
            call.finish(status=Status.INTERNAL, text="etcdserver: internal error")

    call.on_message = take
    call.on_end = partial(call.finish, None, Status.INTERNAL, "grpc: the call has no message")


def _cancel(task: asyncio.Future[Any]) -> None:
    task.cancel()
