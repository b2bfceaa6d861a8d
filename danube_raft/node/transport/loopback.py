"""The supervisor's connection to the client port of its own node, for `/ready` and scheduled backups.

It uses the port's internal address, to which no connection limit applies. It is opened with the kv-server and stays
open, so a request needs no file descriptor in either process. A connection per request would be dangerous as well:
libzmq aborts a process that has no descriptor for a new connection to a Unix socket.

Any thread may send requests. The threads use the socket under a lock, and wait for their replies without it.
"""

from __future__ import annotations

import itertools
import select
import threading
from contextlib import suppress
from typing import Any

import zmq

from danube_raft.errors import NoConnection, Timeout, from_wire
from danube_raft.node.handler import SUPERUSER, pack_caller
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.transport.authenticator import set_credentials
from danube_raft.node.transport.local_edge import LOCAL_RECONNECT_INTERVAL_MS, bind_or_connect
from danube_raft.wire import client
from danube_raft.wire.credentials import CLIENT_PORT_LABEL, NodeKeys
from danube_raft.wire.declarations import Operation, ResultT

POLL_INTERVAL_MS = 10
"""How long a reply can go unnoticed, because another thread has consumed the socket's notification."""


class LoopbackClient:
    """Sends requests as a client does, between `connect` and `close`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._socket: zmq.Socket[bytes] | None = None
        self._request_ids = itertools.count(1)
        self._reply_by_id: dict[int, client.WireReply | None] = {}
        """The requests that were sent, and for which a thread still waits."""

    def connect(self, context: zmq.Context[Any], address: str, keys: NodeKeys | None) -> None:
        """Connect to the kv-server of a new boot epoch, as soon as it listens. Raises Fatal."""
        assert self._socket is None
        socket = context.socket(zmq.DEALER)
        socket.linger = 0
        socket.immediate = True
        socket.reconnect_ivl = LOCAL_RECONNECT_INTERVAL_MS
        if keys is not None:
            set_credentials(socket, keys.cluster[0], CLIENT_PORT_LABEL, keys.node_secret)
        bind_or_connect(socket, address, bind=False)
        with self._lock:
            self._socket = socket

    def request(
        self, op: Operation[ResultT], consistency: str | None, timeout_ms: int, wait_ms: int, *, as_admin: bool = False
    ) -> ResultT:
        """Send a request with `timeout_ms`, and wait up to `wait_ms` for its result. Raises DanubeRaftError."""
        with self._lock:
            socket = self._socket
            request_id = next(self._request_ids)
        body = client.pack_request(
            op.declaration.name, request_id, *op.to_wire(), timeout_ms=timeout_ms, consistency=consistency
        )
        frames = [pack_caller(SUPERUSER), b"", body] if as_admin else [body]
        deadline = monotonic_ms() + wait_ms
        poller = select.poll()

        try:
            while True:
                with self._lock:
                    if socket is None or socket is not self._socket:
                        raise NoConnection("cannot send a request to the kv-server: it is not running")
                    reply = self._send_and_receive(socket, request_id, frames)
                    if reply is not None:
                        break
                    poller.register(socket.fileno(), select.POLLIN)
                if monotonic_ms() >= deadline:
                    raise Timeout(f"the kv-server did not respond within {wait_ms} ms")
                poller.poll(POLL_INTERVAL_MS)
        finally:
            with self._lock:
                self._reply_by_id.pop(request_id, None)

        if reply[client.REPLY_STATUS] != client.STATUS_OK:
            raise from_wire(reply[client.REPLY_STATUS], client.read_error(reply).message)
        return op.read_result(reply[client.REPLY_RESULT :])

    def _send_and_receive(
        self, socket: zmq.Socket[bytes], request_id: int, frames: list[bytes]
    ) -> client.WireReply | None:
        """Send a request unless it has been sent, and collect the replies for all threads."""
        with suppress(zmq.Again):
            if request_id not in self._reply_by_id:
                socket.send_multipart(frames, zmq.NOBLOCK)
                self._reply_by_id[request_id] = None
            while True:
                for reply in client.unpack_replies(socket.recv_multipart(zmq.NOBLOCK)[-1]):
                    if reply[client.REPLY_REQUEST_ID] in self._reply_by_id:
                        self._reply_by_id[reply[client.REPLY_REQUEST_ID]] = reply
        return self._reply_by_id.get(request_id)

    def close(self) -> None:
        """Close the connection, if there is one. Pending requests fail with NoConnection."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
                self._socket = None
