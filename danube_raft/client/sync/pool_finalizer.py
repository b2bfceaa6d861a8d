"""Closes the connections of a synchronous client that the application has dropped without `close`.

Whatever can use these connections refers to the pool: the client, or a request in flight. Watches, mirrors, leases and
locks have other connections (`background.py`). The connections therefore close when the pool is freed.

- The garbage collector calls the callbacks of weak references before the `__del__` methods of the same garbage, which
  may still use or keep the client. So the pool's callback only releases a *token* that the pool refers to as well. The
  token is freed when the pool is, after those methods, and the token's callback closes the connections.
- That callback runs in any thread and under any lock, so it only starts a thread. Under gevent too, the thread is
  native, because a greenlet would block the hub, and would not run before the application yields.
- If no thread can start, the garbage collector closes the sockets later. `ThreadFinalizer` would print an error.
- In a forked process and at exit, the callback does nothing.
"""

from __future__ import annotations

import _thread
import atexit
import os
import queue
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import ref

import zmq

from danube_raft.client.core.link import Connector, ForkGuard, now_ms
from danube_raft.client.runtime.poller import Inbox, new_native_inbox
from danube_raft.greenlets import is_patched

EXIT_TIMEOUT_MS = 500
"""How long an exiting interpreter waits for the threads. Before 3.11.6, a thread that starts later can crash it."""


class _Token:
    """See the module's docstring."""


class _Connections(NamedTuple):
    """What a dropped pool leaves behind. Nothing here refers to the pool or to an object of the application."""

    owner: ForkGuard
    context: zmq.Context[Any]
    connectors: list[Connector]


_token_by_pool: dict[ref[object], _Token] = {}
_connections_by_token: dict[ref[_Token], _Connections] = {}
_closing_threads: dict[Inbox[None], int] = {}
"""For each thread, the inbox that receives an item when it is done, and the ID of its process."""


class PoolFinalizer:
    """Closes the links of `connectors`, and then the context, once the pool is freed. Only the pool may refer to it."""

    is_exiting = False

    def __init__(self) -> None:
        self.connectors: list[Connector] = []
        self._token = _Token()
        self._token_ref = ref(self._token)

    def register(self, pool: object, owner: ForkGuard, context: zmq.Context[Any]) -> None:
        """Call this before a socket is opened. It is idempotent, and needs no lock or shield."""
        if not PoolFinalizer.is_exiting:
            _token_by_pool[ref(pool, _token_by_pool.pop)] = self._token
            _connections_by_token[ref(self._token, _on_token_freed)] = _Connections(owner, context, self.connectors)

    def try_cancel(self) -> bool:
        """Leave the connections to the caller. Returns False if the pool is garbage, and a thread closes them."""
        _connections_by_token.pop(ref(self._token), None)
        return self._token_ref() is not None


def _on_token_freed(token_ref: ref[_Token]) -> None:
    try:
        _start_closing(token_ref)
    except KeyboardInterrupt:
        if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            raise
        # Python discards the exception of a callback, so a thread repeats the Ctrl-C once this one has returned.
        _start_native_thread(os.kill, os.getpid(), signal.SIGINT)


def _start_native_thread(function: Callable[..., object], *arguments: object) -> None:
    start_new_thread = _thread.start_new_thread
    if is_patched("_thread"):
        start_new_thread = sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")
    start_new_thread(function, arguments)


def _start_closing(token_ref: ref[_Token]) -> None:
    connections = _connections_by_token.pop(token_ref, None)
    if connections is None or connections.owner.is_forked or sys.is_finalizing():
        return
    # A client that a `__del__` method has kept can become garbage again, and its token is then part of the garbage.
    connections.owner.closed = True

    completion: Inbox[None] = new_native_inbox()
    _closing_threads[completion] = os.getpid()
    try:
        _start_native_thread(_close, connections, completion)
    except RuntimeError:
        # The process has too many threads, or is running its exit handlers.
        del _closing_threads[completion]


def _close(connections: _Connections, completion: Inbox[None]) -> None:
    try:
        for connector in connections.connectors:
            connector.close_links()
        connections.context.destroy()
    finally:
        del _closing_threads[completion]
        completion.put(None)


@atexit.register
def _stop_finalizers() -> None:
    PoolFinalizer.is_exiting = True
    _connections_by_token.clear()

    deadline = now_ms() + EXIT_TIMEOUT_MS
    for completion, pid in _closing_threads.copy().items():
        if pid == os.getpid():
            with suppress(queue.Empty):
                completion.get(timeout=max(0.0, deadline - now_ms()) / 1000)
