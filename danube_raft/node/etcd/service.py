"""What a service is, and how it runs: a generator that yields requests for the node, gets the answers, and returns the answer for its client.

def compact(request):
    reply = yield Ask("compact", (request.revision,))
    return answered(messages.CompactionResponse(), reply)

A lagging node may not know a new token or permission yet. So after a denial, the port waits until the node has caught up (`BARRIER`) and
sends the request once more. A denied request was not applied: a delete that is denied halfway fails as Uncertain instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.kv.users import NO_CREDENTIALS
from danube_raft.node.etcd.records import DENIALS, EtcdError, plaintext_refusal, refusal_of, refused
from danube_raft.node.handler import EVERYBODY, Credentials, on_behalf
from danube_raft.node.transport.node_link import LOST, NodeLink, Reply
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_STATUS, READ_NOTHING
from danube_raft.wire.limits import REQUEST_MS

TIMEOUT_MS = 7_000
"""The longest wait for one request to the node, as in etcd. After it the call fails with UNAVAILABLE, so that its client tries another node."""
PATIENT = -1
"""In place of a timeout: wait until the client's deadline. For work that may take long although the cluster has a quorum."""

WAIT = "watch_poll"
"""The operation with which a plan waits for others."""

log = logging.getLogger("danube_raft.etcd")


class Ask(NamedTuple):
    """A request for the node, see `wire/operations.py`. Keys may be bytes."""

    op: str
    arguments: tuple[Any, ...] = ()
    consistency: str | None = None
    timeout_ms: int | None = None
    """None: until the client's deadline, but no longer than `TIMEOUT_MS`."""
    user: bytes | None = None
    """For whom the node serves it; None: for the client."""


NODE = on_behalf(EVERYBODY)
"""The user of the port's own requests, which may do everything."""
BARRIER = Ask(*READ_NOTHING, LINEARIZABLE, user=NODE)
"""After its response, the node has applied every change that was acknowledged before."""

Plan: TypeAlias = Generator[Ask, Reply, Any]
Service: TypeAlias = Callable[[Any], Plan]
"""Takes the message of a client. The plan returns the message for it. Raises EtcdError."""


class Client(NamedTuple):
    """Who makes a call, and the node that answers."""

    link: NodeLink
    user: bytes
    """For whom the node serves the requests, see `NodeLink`."""
    credentials: Credentials = Credentials(is_open=False)
    """Those in `user`."""
    host: str = ""
    is_token_ignored: bool = False
    """Whether it has sent a token over plain HTTP to a port that does not accept that."""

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
        """Run a plan to its end. `done` gets what it returns."""
        run = Execution(self, plan, done, failed, TIMEOUT_MS)
        run.step(None)
        return run


class Execution:
    """A plan on its way. Each answer of the node takes it one step further."""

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
        """Whether its client has gone."""
        self._op, self._number = "", 0
        """The operation and the number of its last request."""
        self._ask: Ask | None = None
        """That request, as long as it may be sent once more after a denial."""

    def give_up(self) -> None:
        """The client has gone. The plan finishes what it has begun, but waits for nobody and reads no more pages: such a request fails at once."""
        self._is_alone = True
        if self._op == WAIT:
            self._client.link.abandon(self._number)

    def step(self, reply: Reply | None) -> None:
        """Continue with an answer; None: begin."""
        if self._is_alone and self._op == "range":
            # Drop the page. Otherwise the plan could take a lock for a client that has gone.
            reply = LOST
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
            log.exception("a request of an etcd client failed")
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
        number = link.ask(user or self._client.user, op, arguments, done, consistency, timeout_ms)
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
    """Serve a call with one message and one answer."""

    def take(request: Any) -> None:
        # Such a call has one message. Once work has begun, nothing that follows may cause more work, or a refusal.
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
    """As `serve_once`, for a service that also waits for something other than the node. It is cancelled when its client has gone."""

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
            log.error("a request of an etcd client failed", exc_info=error)
            call.finish(status=Status.INTERNAL, text="etcdserver: internal error")

    call.on_message = take
    call.on_end = partial(call.finish, None, Status.INTERNAL, "grpc: the call has no message")


def _cancel(task: asyncio.Future[Any]) -> None:
    task.cancel()
