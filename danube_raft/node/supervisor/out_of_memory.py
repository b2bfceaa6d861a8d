"""Recognizes that a process has exited for lack of memory, and explains the outage to clients.

    MemoryError      the process exits with the code of `OutOfMemory`, because sending a report would need memory
    OOM killer       the process was killed by SIGKILL, and the kernel has just counted an OOM kill
    native library   libzmq and RocksDB abort if an allocation fails, which happens under a resource limit. An abort can
                     have other causes, so the report says "probably"

A store that does not fit ends every start before the client port opens. Between the starts, the supervisor therefore
listens on that port itself, and rejects every request with the cause. Like a node that has not caught up, it accepts
any key that can complete the handshake, because the users are part of the store.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

from danube_raft.config import MIB, NEVER, Config
from danube_raft.errors import NoLeader, OutOfMemory
from danube_raft.node.boot import Identity
from danube_raft.node.handler import AUTHENTICATOR, CLIENTS, SUPERVISOR, FromClient, Handler, OpenPort
from danube_raft.node.kv_server.requests import BodySplitter, Replies
from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY
from danube_raft.node.system.memory import SystemMemory, read_resource_limits
from danube_raft.node.transport.authenticator import Authenticator, ConnectionLimit
from danube_raft.node.transport.client_port import ClientPort
from danube_raft.node.transport.local_edge import close_context, open_context
from danube_raft.node.transport.loop import Endpoint, Loop, monotonic_ms
from danube_raft.wire.client import REQUEST_ID
from danube_raft.wire.credentials import NodeKeys

OOM_KILL_WINDOW_MS = 10_000
"""A SIGKILL is attributed to an OOM kill that was counted this recently. A large process takes seconds to exit."""
TICK_INTERVAL_MS = 1_000


class OutOfMemoryDetector:
    """Decides from the exit code of a process whether it ran out of memory."""

    def __init__(self, system_memory: SystemMemory) -> None:
        self._system_memory = system_memory
        self._oom_kill_count = system_memory.count_oom_kills()
        self._last_oom_kill_at = -NEVER

    def poll(self, now: int) -> None:
        """Read the kernel's count of OOM kills. Call this regularly, so that old kills do not explain new exits."""
        oom_kill_count = self._system_memory.count_oom_kills()
        if oom_kill_count > self._oom_kill_count:
            self._oom_kill_count, self._last_oom_kill_at = oom_kill_count, now

    def diagnose_exit(self, exit_code: int, now: int) -> OutOfMemory | None:
        """Return the error for a process that has just exited with `exit_code`, if it ran out of memory."""
        self.poll(now)
        if exit_code == OutOfMemory.exit_code:
            cause = "out of memory: an allocation failed"
        elif exit_code == -signal.SIGKILL and now - self._last_oom_kill_at < OOM_KILL_WINDOW_MS:
            cause = "out of memory: the kernel's OOM killer chose this process"
        elif exit_code == -signal.SIGABRT and read_resource_limits():
            cause = "probably out of memory: a library aborted"
        else:
            return None
        limit = self._system_memory.read_limit()
        limit_text = "" if limit is None else f", at a memory limit of {limit.limit_bytes // MIB} MiB ({limit.source})"
        return OutOfMemory(f"{cause}{limit_text}; {OUT_OF_MEMORY_REMEDY}")


class _OutageResponder(Handler):
    """Rejects all client requests until `deadline`."""

    name = SUPERVISOR

    def __init__(
        self, config: Config, identity: Identity, reason: str, deadline: int, on_tick: Callable[[int], None]
    ) -> None:
        super().__init__()
        self._body_splitter = BodySplitter(config)
        self._replies = Replies(identity.cluster_id, identity.node_id)
        self._error = NoLeader(reason)
        self._deadline = deadline
        self._on_tick = on_tick
        self._next_tick_at = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        self.outbox.append((CLIENTS, OpenPort()))

    def receive(self, edge: str, message: Any, now: int) -> None:  # noqa: ARG002
        if isinstance(message, FromClient):
            requests, _ = self._body_splitter.split(message.body)
            for request, _ in requests:
                self._replies.add_error(message.envelope, request[REQUEST_ID], 0, self._error)

    def tick(self, now: int) -> None:
        self._replies.flush(self.outbox)
        self._on_tick(now)
        self._next_tick_at = min(now + TICK_INTERVAL_MS, self._deadline)
        self.done = now >= self._deadline

    def next_timer(self) -> int:
        return self._next_tick_at


def reject_requests(
    config: Config,
    identity: Identity,
    keys: NodeKeys | None,
    reason: str,
    duration_ms: int,
    stop_descriptors: tuple[int, ...],
    on_tick: Callable[[int], None],
) -> None:
    """Listen on the client port, and reject every request with NoLeader and `reason`. Raises PortInUse.

    Returns after `duration_ms`, or when a stop descriptor is readable. Calls `on_tick` at least once a second.
    """
    counters: Counter[str] = Counter()
    with ExitStack() as stack:
        context = open_context(io_threads=1)
        stack.callback(close_context, context)
        authenticator = Authenticator(context, counters, lambda _: True, limit=ConnectionLimit(config.connections_max))
        endpoints: dict[str, Endpoint] = {
            AUTHENTICATOR: stack.enter_context(closing(authenticator)),
            CLIENTS: stack.enter_context(closing(ClientPort(context, config, counters, keys))),
        }
        responder = _OutageResponder(config, identity, reason, monotonic_ms() + duration_ms, on_tick)
        Loop(responder, endpoints, config, stop_descriptors).run()
