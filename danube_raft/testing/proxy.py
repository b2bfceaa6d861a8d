"""A fault-injecting TCP proxy in front of one port.

Each proxy has one target. Each connection belongs to a *source*, which `resolve_source` derives from the connection's
source port, so one proxy per target can inject faults per directed link. Without `resolve_source`, all connections have
the source "". A fault applies to both existing and new connections:

    cut          connections are reset; new connections are reset as soon as they are accepted
    black_hole   connections stay open but nothing passes; queued data is delivered when the link heals, as in TCP
    delay        every byte is delayed by the given time, in order

Only `stall_connections` spares new connections.

`direction` is TO_TARGET, FROM_TARGET or both. The proxy never inspects the data. It runs its own event loop in one
thread. Every public method is thread-safe, and returns once the fault is in effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import socket
import threading
from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Any, Self

TO_TARGET = "to target"
FROM_TARGET = "from target"
BOTH = (TO_TARGET, FROM_TARGET)
CHUNK_BYTES = 1 << 16
MAX_QUEUE_CHUNKS = 64
"""The buffer of one direction while it is delayed or black-holed. When it is full, the proxy stops reading."""
CALL_WAIT_S = 60.0

GateStates = dict[str, tuple[bool, float]]
"""By direction: whether the gate is closed, and its delay in seconds."""


class Gate:
    """The current fault state of one direction of a link."""

    def __init__(self) -> None:
        self.closed = False
        self.delay_s = 0.0
        self.changed = asyncio.Event()

    def set(self, closed: bool, delay_s: float) -> None:
        """Change the state, and wake all waiters so that they re-evaluate it."""
        self.closed, self.delay_s = closed, delay_s
        self.changed.set()
        self.changed = asyncio.Event()

    async def wait_until_open(self, arrived_at: float) -> None:
        """Wait until the bytes that arrived at this time may be forwarded."""
        loop = asyncio.get_running_loop()
        # Only a delay depends on the clock, which the test may have replaced.
        while self.closed or (self.delay_s and loop.time() < arrived_at + self.delay_s):
            release_at = None if self.closed else arrived_at + self.delay_s
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(release_at):
                    await self.changed.wait()


class Link:
    """The connections of one source, and their faults."""

    def __init__(self) -> None:
        self.cut = False
        self.gates = {direction: Gate() for direction in BOTH}
        self.forwarded_bytes = dict.fromkeys(BOTH, 0)
        self.connections: set[Connection] = set()

    def abort(self) -> None:
        """Reset every connection, and discard its queued data."""
        for connection in self.connections:
            connection.task.cancel()


class Connection:
    """An accepted connection, which the current task serves."""

    def __init__(self, source_port: int, link: Link) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self.source_port = source_port
        self.link = link
        link.connections.add(self)

    def move_to(self, link: Link) -> None:
        """Become subject to the faults of another link."""
        self.link.connections.discard(self)
        self.link = link
        link.connections.add(self)


class Proxy:
    """Listens on a loopback port and forwards to `target` (`host:port`), with `bytes_per_s` for each connection."""

    def __init__(
        self,
        target: str,
        resolve_source: Callable[[int], Hashable] | None = None,
        port: int = 0,
        bytes_per_s: float = math.inf,
    ) -> None:
        self._bytes_per_s = bytes_per_s
        self._target = target
        self._resolve_source = resolve_source or (lambda _port: "")
        self._resolution_lock = asyncio.Lock()
        self.accepted_count = 0
        """The number of connections so far. `resolve_source` is called once for each, in this order."""
        self._links: dict[Hashable, Link] = {}
        self._stalled_flows: set[tuple[Connection, str]] = set()
        """Pairs of a connection and a direction."""
        self._default_fault = (False, dict.fromkeys(BOTH, (False, 0.0)))
        listener = socket.create_server(("127.0.0.1", port))
        self._address = listener.getsockname()
        self._listener: socket.socket | None = None
        self.endpoint = f"127.0.0.1:{self._address[1]}"
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=f"proxy of {target}", daemon=True)
        self._thread.start()
        self._call(self._listen(listener))

    # ---------------------------------------------------------------- faults

    def cut(self, source: Hashable = None) -> None:
        """Reset the current and future connections of the source, or of all sources if it is None."""
        # The gates close too, so queued data is lost with its connection.
        self._call(self._apply(source, True, BOTH, True, 0.0))

    def black_hole(self, source: Hashable = None, direction: str | Sequence[str] = BOTH) -> None:
        """Keep the connections open, but forward nothing."""
        self._call(self._apply(source, False, _as_directions(direction), True, 0.0))

    def delay(self, seconds: float, source: Hashable = None, direction: str | Sequence[str] = BOTH) -> None:
        """Delay all data by `seconds`."""
        self._call(self._apply(source, False, _as_directions(direction), False, seconds))

    def stall_connections(self, direction: str | Sequence[str] = BOTH) -> None:
        """Keep acknowledging the data of the current connections, but never forward it. New connections work."""
        self._call(self._stall(_as_directions(direction)))

    def heal(self, source: Hashable = None) -> None:
        """End the faults of the source, or of all sources if it is None."""
        self._call(self._apply(source, False, BOTH, False, 0.0))

    def stop_listening(self) -> None:
        """Refuse new connections, as the port of a dead process does, until `listen` is called."""
        self._call(self._stop_listening())

    def listen(self) -> None:
        """Accept connections again."""
        if self._listener is None:
            self._call(self._listen(socket.create_server(self._address)))

    def reassign(self, source: Hashable, is_selected: Callable[[int], bool]) -> None:
        """Give this source to the open connections whose source port is selected."""
        self._call(self._reassign(source, is_selected))

    # ---------------------------------------------------------------- observation

    def connections(self, source: Hashable = None) -> int:
        """The number of open connections."""
        return sum(len(link.connections) for link in self._select_links(source))

    def forwarded_bytes(self, direction: str, source: Hashable = None) -> int:
        """Bytes that went through in that direction since the start."""
        return sum(link.forwarded_bytes[direction] for link in self._select_links(source))

    # ---------------------------------------------------------------- shutdown

    def close(self) -> None:
        """Close the port and all connections, and end the thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(CALL_WAIT_S)
            assert not self._thread.is_alive(), f"the {self._thread.name} did not stop"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---------------------------------------------------------------- internals

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        self._loop.run_until_complete(self._stop_listening())
        for link in self._links.values():
            link.abort()
        tasks = asyncio.all_tasks(self._loop)
        for task in tasks:
            task.cancel()
        self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self._loop.run_until_complete(self._loop.shutdown_default_executor())
        # One more event-loop iteration closes the sockets of aborted connections.
        self._loop.call_soon(self._loop.stop)
        self._loop.run_forever()
        self._loop.close()

    def _call(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(CALL_WAIT_S)

    async def _listen(self, listener: socket.socket) -> None:
        # An `asyncio.Server` would leak the connections that it has accepted just before it closes.
        self._listener = listener
        listener.setblocking(False)
        self._loop.add_reader(listener, self._accept, listener)

    async def _stop_listening(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener)
            _close(self._listener)
            self._listener = None

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionAbortedError):
            accepted, (_, port) = listener.accept()
            self.accepted_count += 1
            # The task may be cancelled before it starts.
            self._loop.create_task(self._handle_connection(accepted, port)).add_done_callback(
                lambda _: _close(accepted)
            )

    def _select_links(self, source: Hashable) -> list[Link]:
        if source is None:
            return list(self._links.values())
        return [self._links[source]] if source in self._links else []

    async def _apply(
        self, source: Hashable, cut: bool, directions: Sequence[str], closed: bool, delay_s: float
    ) -> None:
        states = {flow: (closed, delay_s) if flow in directions else (False, 0.0) for flow in BOTH}
        if source is None:
            # The initial state for sources that have not connected yet.
            self._default_fault = (cut, states)
        links = list(self._links.values()) if source is None else [self._link(source)]
        for link in links:
            self._set(link, cut, states)
        connections_to_close = {connection.task for link in links if cut for connection in link.connections}
        if connections_to_close:
            await asyncio.wait(connections_to_close)

    async def _stall(self, directions: Sequence[str]) -> None:
        for link in self._links.values():
            self._stalled_flows.update(itertools.product(link.connections, directions))

    def _link(self, source: Hashable) -> Link:
        if source not in self._links:
            link = self._links[source] = Link()
            self._set(link, *self._default_fault)
        return self._links[source]

    def _set(self, link: Link, cut: bool, states: GateStates) -> None:
        link.cut = cut
        if cut:
            link.abort()
        for flow, (closed, delay_s) in states.items():
            link.gates[flow].set(closed, delay_s)

    async def _reassign(self, source: Hashable, is_selected: Callable[[int], bool]) -> None:
        # The lock waits for new connections, whose source may have been resolved before it changed.
        async with self._resolution_lock:
            for connection in [each for link in self._links.values() for each in link.connections]:
                if is_selected(connection.source_port):
                    connection.move_to(self._link(source))

    async def _handle_connection(self, accepted: socket.socket, port: int) -> None:
        reader, writer = await asyncio.open_connection(sock=accepted)
        connection = None
        try:
            async with self._resolution_lock:
                # Finding a port's owner reads much of /proc, so do it outside the forwarding thread.
                source = await self._loop.run_in_executor(None, self._resolve_source, port)
                connection = Connection(port, self._link(source))
            if not connection.link.cut:
                await self._serve(reader, writer, connection)
        finally:
            if connection is not None:
                connection.link.connections.discard(connection)
            _abort(writer)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: Connection) -> None:
        host, _, port = self._target.rpartition(":")
        try:
            target_reader, target_writer = await asyncio.open_connection(host, int(port))
        except OSError:
            return
        try:
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(self._pump(reader, target_writer, connection, TO_TARGET))
                pumps.create_task(self._pump(target_reader, writer, connection, FROM_TARGET))
        except* OSError:
            # One side has disconnected. Closing the other side propagates that.
            pass
        finally:
            _abort(target_writer)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: Connection, flow: str
    ) -> None:
        """Forward one direction of a connection until it closes, which also closes the other direction."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_QUEUE_CHUNKS)

        async def send() -> None:
            while True:
                arrived_at, data = await queue.get()
                await asyncio.sleep(len(data) / self._bytes_per_s)
                await connection.link.gates[flow].wait_until_open(arrived_at)
                if not data:
                    raise ConnectionResetError
                if (connection, flow) in self._stalled_flows:
                    continue
                connection.link.forwarded_bytes[flow] += len(data)
                writer.write(data)
                await writer.drain()

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send())
            data = b"some"
            while data:
                data = await reader.read(CHUNK_BYTES)
                await queue.put((self._loop.time(), data))


def _abort(writer: asyncio.StreamWriter) -> None:
    _shut_down(writer.get_extra_info("socket"))
    writer.transport.abort()


def _close(own_socket: socket.socket) -> None:
    _shut_down(own_socket)
    own_socket.close()


def _shut_down(transport_socket: socket.socket) -> None:
    """Closing a socket has no effect while a forked child of this process has a copy of it."""
    with contextlib.suppress(OSError):
        transport_socket.shutdown(socket.SHUT_RDWR)


def _as_directions(direction: str | Sequence[str]) -> Sequence[str]:
    return (direction,) if isinstance(direction, str) else direction
