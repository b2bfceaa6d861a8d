"""The sockets between the processes of one node: ZeroMQ PAIRs over ipc, or over inproc between threads.

They have no high-water mark, because credits bound the messages in flight. Each frame carries the boot epoch, and the
receiver discards frames from an earlier boot.

Invariant: the messages received are a prefix of the messages sent. ZeroMQ alone does not guarantee this. If libzmq
cannot allocate an incoming frame, it closes the connection without an error, and the frames in flight are lost:

- If the binding end closed the connection, the other end reconnects. `receive` fails at the gap in frame numbers.
  If the socket has not yet released the old connection, it ignores the new connection, and its `send` fails.
- If the connecting end closed the connection, neither end reconnects, and `send` fails.

Only a later frame reveals the loss, so the core processes send keep-alives in both directions.
"""

from __future__ import annotations

import ctypes
import errno
import os
import threading
from collections.abc import Callable
from typing import Any

import zmq
import zmq.backend

from danube_raft.eintr import SignalSafeContext
from danube_raft.errors import EdgeLost, Fatal
from danube_raft.storage.files import disk_error
from danube_raft.wire import local

PEER_IO_THREAD_COUNT = 6
"""I/O threads for the links to other nodes. A cluster has at most seven nodes."""
DEFAULT_IO_THREAD_MASK = 1
"""Bit mask of the I/O thread for all other sockets."""
LOCAL_LINGER_MS = 500
"""How long a process waits to send its last message to the supervisor, which may be an error report."""
CLOSE_TIMEOUT_S = 1.0
LOCAL_RECONNECT_INTERVAL_MS = 5
"""A process may connect before the other end is bound. ZeroMQ's default of 100 ms would dominate the startup time."""
INTERNAL_SOCKET_NAME = "own-clients"
_EDGE_LOST_MESSAGE = "lost the connection to another process of this node"
_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
"""Errors in creating an ipc socket file that indicate a disk problem, not a bad address."""


class _NodeSocket(zmq.Socket[bytes]):
    """A socket that sends without pyzmq's wrapper, which serves draft socket types and takes longer than the send."""

    send = zmq.backend.Socket.send  # type: ignore[assignment]


class _NodeContext(SignalSafeContext):
    _socket_class = _NodeSocket


def open_context(io_threads: int = 1 + PEER_IO_THREAD_COUNT) -> zmq.Context[Any]:
    """Create a ZeroMQ context. All contexts of a node are created here.

    libzmq derives a ROUTER's routing IDs from libc's `rand`, which it never seeds. Without the seed set here, the IDs
    would be the same in every process, and therefore predictable.
    """
    ctypes.CDLL(None).srand(int.from_bytes(os.urandom(4)))
    return _NodeContext(io_threads=io_threads)


def close_context(context: zmq.Context[Any]) -> None:
    """Close the remaining sockets and flush their messages.

    Waits at most `CLOSE_TIMEOUT_S`, in case a thread is hung. If no thread can be started, waits without a timeout, so
    that a process without memory still sends its error report.
    """
    closing_thread = threading.Thread(target=context.destroy, daemon=True)
    try:
        closing_thread.start()
    except RuntimeError:
        context.destroy()
    else:
        closing_thread.join(CLOSE_TIMEOUT_S)


def bind_or_connect(socket: zmq.Socket[bytes], address: str, bind: bool) -> None:
    """Bind or connect to an address within this node. If that fails, close the socket and raise Fatal."""
    try:
        if bind:
            socket.bind(address)
        else:
            socket.connect(address)
    except zmq.ZMQError as error:
        socket.close()
        reason = f"cannot connect the node's processes over {address}: {zmq.strerror(error.errno or 0)}"
        if error.errno in _DISK_ERRNOS:
            remedy = "check the disk of the data directory, free space and inodes"
            raise disk_error(OSError(error.errno, reason), f"{reason}; {remedy}") from None
        raise Fatal(reason) from None


class LocalEdge:
    """One end of the edge between two processes of this node.

    The end that binds may send only after it has received.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        address: str,
        bind: bool,
        boot_epoch: int,
        linger_ms: int = LOCAL_LINGER_MS,
    ) -> None:
        self.socket = context.socket(zmq.PAIR)
        self.socket.affinity = DEFAULT_IO_THREAD_MASK
        self.socket.set_hwm(0)
        self.socket.linger = linger_ms
        self.socket.reconnect_ivl = LOCAL_RECONNECT_INTERVAL_MS
        self._boot_epoch = boot_epoch
        self._is_binding = bind
        self._sent_frame_count = 0
        self._received_frame_count = 0
        bind_or_connect(self.socket, address, bind)

    def receive(self) -> list[local.Message] | None:
        """Receive the messages of one frame. A frame from another boot epoch yields an empty list.

        Raises Fatal if an earlier frame was lost.
        """
        try:
            frame = self.socket.recv(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return None
        boot_epoch, messages, frame_number = local.unpack(memoryview(frame))
        if boot_epoch != self._boot_epoch:
            return []
        if frame_number != self._received_frame_count:
            raise EdgeLost(_EDGE_LOST_MESSAGE)
        self._received_frame_count += 1
        return messages

    def send(self, messages: list[local.Message]) -> list[Any]:
        """Send all messages in one frame.

        Raises Fatal if the connection is closed, usually because the process at the other end has exited.
        """
        try:
            self.socket.send(local.pack(self._boot_epoch, messages, self._sent_frame_count), zmq.NOBLOCK)
        except zmq.Again:
            raise EdgeLost(_EDGE_LOST_MESSAGE) from None
        self._sent_frame_count += 1
        return []

    def send_keep_alive(self) -> None:
        """Send an empty frame, unless the other process has yet to connect. Raises Fatal like `send`."""
        if self._received_frame_count or not self._is_binding:
            self.send([])

    def close(self) -> None:
        """Close the socket. The end that was bound deletes its ipc file."""
        self.socket.close()


EdgeAddress = Callable[[str, str], str]
"""Returns the address of the edge between two processes, given their names."""


def ipc_address(directory: str, boot_epoch: int) -> EdgeAddress:
    """Addresses of socket files in this directory (`socket_dir.py`)."""
    return lambda binding_process, connecting_process: (
        f"ipc://{directory}/{binding_process}-{connecting_process}.{boot_epoch}"
    )


def internal_client_address(directory: str) -> str:
    """The client port's address for the node's own processes. It has no boot epoch: they outlive the kv-server."""
    return f"ipc://{directory}/{INTERNAL_SOCKET_NAME}"


def inproc_address(name: str) -> EdgeAddress:
    """Addresses within one context; `name` distinguishes the nodes in it."""
    return lambda binding_process, connecting_process: f"inproc://{name}/{binding_process}-{connecting_process}"
