"""Explains to clients why the core processes are down, so that the node does not appear to be stopped.

A store that does not fit in memory ends every start before the client port opens, and a hung disk prevents the next
start. The supervisor then listens on that port itself, and rejects every request with the cause. Like a node that has
not caught up, it accepts any key that can complete the handshake, because the users are part of the store.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice, takewhile
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import NoLeader, PortInUse
from danube_raft.node.boot import Boot
from danube_raft.node.handler import AUTHENTICATOR, CLIENTS, SUPERVISOR, FromClient, Handler, OpenPort
from danube_raft.node.readiness import WAITING_FOR_DISK
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.transport.authenticator import Authenticator, ConnectionLimit
from danube_raft.node.transport.client_port import ClientPort, ConnectionCounter
from danube_raft.node.transport.local_edge import close_context, open_context
from danube_raft.node.transport.loop import Endpoint, Loop
from danube_raft.wire import codec
from danube_raft.wire.client import REQUEST_ID, VERSION, is_request

DISK_WAIT_DELAY_S = 2.0
"""How long the supervisor may block before clients receive `DISK_WAIT_REASON`."""
DISK_WAIT_REASON = (
    "the node is running, but its supervisor is waiting for a killed process to exit or for the data directory, "
    "which indicates a hung disk"
)
TICK_INTERVAL_MS = 1_000
MAX_ARRAY_ITEMS = 1_024
"""Limits the memory that decoding a request can take."""


class _OutageResponder(Handler):
    """Rejects all client requests until `deadline`."""

    name = SUPERVISOR

    def __init__(self, boot: Boot, error: NoLeader, deadline: int, on_tick: Callable[[int], None]) -> None:
        super().__init__()
        self._max_requests = boot.config.body_max_requests
        term = 0
        revision = 0
        header = error.code, boot.identity.cluster_id, boot.identity.node_id, term, revision
        self._reply_fields = *header, error.message, error.details
        self._deadline = deadline
        self._on_tick = on_tick
        self._next_tick_at = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        self.outbox.append((CLIENTS, OpenPort()))

    def receive(self, edge: str, message: Any, now: int) -> None:  # noqa: ARG002
        if not isinstance(message, FromClient):
            return
        decoder = codec.StreamDecoder(MAX_ARRAY_ITEMS, len(message.body))
        with suppress(codec.Malformed):
            requests = takewhile(is_request, islice(decoder.feed(message.body), self._max_requests))
            replies = [codec.pack((VERSION, request[REQUEST_ID], *self._reply_fields)) for request in requests]
            if replies:
                self.outbox.append((CLIENTS, (message.envelope, b"".join(replies))))

    def tick(self, now: int) -> None:
        self._on_tick(now)
        self._next_tick_at = min(now + TICK_INTERVAL_MS, self._deadline)
        self.done = now >= self._deadline

    def next_timer(self) -> int:
        return self._next_tick_at


def reject_requests(
    boot: Boot, error: NoLeader, duration_ms: int, stop_descriptors: tuple[int, ...], on_tick: Callable[[int], None]
) -> None:
    """Listen on the client port, and reject every request with `error`. Raises PortInUse.

    Returns after `duration_ms`, or when a stop descriptor is readable. Calls `on_tick` at least once a second.
    """
    config = boot.config
    counters: Counter[str] = Counter()
    with ExitStack() as stack:
        context = open_context(io_threads=1)
        stack.callback(close_context, context)
        authenticator = Authenticator(context, counters, lambda _: True, limit=ConnectionLimit(config.connections_max))
        stack.callback(authenticator.close)
        port = stack.enter_context(closing(ClientPort(context, config, counters, boot.keys)))
        counter = stack.enter_context(closing(ConnectionCounter(context, port, counters, closes_excess=True)))
        endpoints: dict[str, Endpoint] = {AUTHENTICATOR: authenticator, CLIENTS: port, counter.NAME: counter}
        responder = _OutageResponder(boot, error, monotonic_ms() + duration_ms, on_tick)
        Loop(responder, endpoints, config, stop_descriptors).run()


@contextmanager
def explain_disk_wait(boot: Boot) -> Iterator[None]:
    """Reject requests from a thread if the block takes long. The client port is free again when the block ends."""
    has_ended = threading.Event()
    error = NoLeader(DISK_WAIT_REASON, WAITING_FOR_DISK)

    def respond(stop_descriptor: int) -> None:
        while not has_ended.wait(DISK_WAIT_DELAY_S):
            # A kv-server that has not exited still has the port.
            with suppress(PortInUse):
                reject_requests(boot, error, NEVER, (stop_descriptor,), lambda _: None)

    with ExitStack() as stack:
        # A lack of descriptors or threads must not prevent the restart.
        with suppress(OSError, RuntimeError):
            read_end, write_end = os.pipe()
            stack.callback(os.close, read_end)
            stack.callback(os.close, write_end)
            thread = threading.Thread(target=respond, args=(read_end,), name="danube-raft-outage", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(os.write, write_end, b"\0")
            stack.callback(has_ended.set)
        yield
