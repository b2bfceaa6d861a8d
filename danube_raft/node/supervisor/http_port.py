"""The HTTP endpoints /health, /ready, /can-stop and /metrics, served by supervisor threads.

The endpoints respond in every state of the child processes, using their latest reports. No client can block the
supervisor or exhaust its memory:

- A client must send its request line and headers within `IO_TIMEOUT_S` and `MAX_REQUEST_HEAD_BYTES`, and read the
  response within `IO_TIMEOUT_S`. The server reads no request body and closes the connection after each response.
- At most `MAX_CONNECTIONS` connections are served at a time; `socketserver` has no such limit. A new connection evicts
  the oldest connection whose request has not arrived, so idle connections cannot lock out probes.
- Only GET and HEAD on these paths are supported.
- Remote hosts see only the status. Reasons and metrics reveal hostnames and load, so they require `health_open`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import sys
import threading
import time
from collections import OrderedDict
from contextlib import AbstractContextManager, closing, nullcontext
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from io import BytesIO
from socketserver import TCPServer, ThreadingMixIn
from typing import Any
from urllib.parse import parse_qs

from danube_raft.config import Config, is_loopback, split_address
from danube_raft.errors import PortInUse
from danube_raft.net import bind_tcp_socket
from danube_raft.node.supervisor.health import check_health, check_readiness, check_stop
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.system.clocks import monotonic_ms

IO_TIMEOUT_S = 2.0
MAX_REQUEST_HEAD_BYTES = 8_192
MAX_CONNECTIONS = 8
CONNECTION_SLOT_WAIT_S = 0.5
"""How long to wait for an evicted connection to release its slot."""
ACCEPT_RETRY_S = 0.1

log = logging.getLogger("danube_raft.health")


class HealthPort(ThreadingMixIn, TCPServer):
    """The HTTP server. It listens from construction, with one accept thread and one thread per connection."""

    daemon_threads = True
    request_queue_size = 2 * MAX_CONNECTIONS

    def __init__(self, config: Config, view: NodeView) -> None:
        """Raises PortInUse."""
        self.view = view
        self._connection_slots = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self._idle_connections: OrderedDict[socket.socket, None] = OrderedDict()
        """Connections whose requests have not arrived, oldest first. Several threads modify it, always atomically."""
        self._closing = threading.Event()
        address = config.health_listen
        host, port = split_address("health_listen", address)
        self.exposes_reasons_and_metrics = config.health_open or is_loopback(host)
        try:
            super().__init__((host, port), _RequestHandler, bind_and_activate=False)
            self.socket.close()
            self.socket = bind_tcp_socket(host, port)
            self.server_address = self.socket.getsockname()
            self.server_activate()
        except OSError as error:
            raise PortInUse(
                f"cannot listen on {address} (health_listen): {error.strerror or error}; give each node on this host "
                'its own address, or set health_listen to "" to disable the HTTP port'
            ) from None
        self._thread = threading.Thread(target=self._accept, name="danube-raft-health", daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        while not self._closing.is_set():
            try:
                self.handle_request()
            except Exception:
                log.exception("cannot accept a connection on the health port")
                self._closing.wait(IO_TIMEOUT_S)

    def get_request(self) -> tuple[Any, Any]:
        try:
            return super().get_request()
        except OSError:
            # Usually the process is out of file descriptors. The connection is still queued, so retrying at once would
            # spin.
            self._closing.wait(ACCEPT_RETRY_S)
            raise

    def verify_request(self, request: Any, client_address: Any) -> bool:  # noqa: ARG002 -- an override
        """Acquire a slot for a new connection, evicting the oldest idle connection if none is free."""
        if not self._connection_slots.acquire(blocking=False):
            with contextlib.suppress(KeyError, OSError):
                oldest_connection, _ = self._idle_connections.popitem(last=False)
                oldest_connection.shutdown(socket.SHUT_RDWR)
            if not self._connection_slots.acquire(timeout=CONNECTION_SLOT_WAIT_S):
                return False
        self._idle_connections[request] = None
        return True

    def protect_from_eviction(self, request: socket.socket) -> None:
        """Protect a connection from eviction, because it has sent its request or closed."""
        self._idle_connections.pop(request, None)

    def process_request(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request(request, client_address)
        except RuntimeError:
            # The system cannot start another thread. The base class closes the connection.
            self.protect_from_eviction(request)
            self._connection_slots.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self.protect_from_eviction(request)
            self._connection_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002 -- an override
        """Ignore clients that disconnected or timed out. Any other error is a bug."""
        if not isinstance(sys.exception(), OSError):
            log.error("internal error while serving a request on the health port", exc_info=sys.exception())

    def close(self) -> None:
        self._closing.set()
        # This wakes the accept thread. The only expected error is that the socket is not connected.
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self._thread.join(IO_TIMEOUT_S)
        self.server_close()


class _RequestHandler(BaseHTTPRequestHandler):
    """One request."""

    server: HealthPort
    server_version = "danube-raft"
    sys_version = ""
    protocol_version = "HTTP/1.0"
    timeout = IO_TIMEOUT_S

    def setup(self) -> None:
        super().setup()
        # The base class applies `timeout` to each read, so a client that trickles bytes could stay connected forever.
        self.rfile.close()
        self.rfile = BytesIO(self._read_request_head())

    def _read_request_head(self) -> bytes:
        deadline = time.monotonic() + IO_TIMEOUT_S
        request_head = b""
        while b"\r\n\r\n" not in request_head and len(request_head) < MAX_REQUEST_HEAD_BYTES:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                raise TimeoutError("the request did not arrive in time")
            self.connection.settimeout(remaining_s)
            chunk = self.connection.recv(MAX_REQUEST_HEAD_BYTES - len(request_head))
            if not chunk:
                break
            request_head += chunk

        self.server.protect_from_eviction(self.connection)
        self.connection.settimeout(IO_TIMEOUT_S)
        return request_head

    def do_GET(self) -> None:
        view = self.server.view
        path, _, query = self.path.partition("?")
        if path == "/health":
            self._respond_json(check_health(view, monotonic_ms()), ("ok", "forming"))
        elif path == "/ready":
            excludes_no_space = "NOSPACE" in parse_qs(query).get("exclude", ())
            includes_replication = "REPLICATION" in parse_qs(query).get("include", ())
            readiness = check_readiness(
                view, monotonic_ms(), excludes_no_space=excludes_no_space, includes_replication=includes_replication
            )
            self._respond_json(readiness, ("ready",))
        elif path == "/can-stop":
            self._respond_json(check_stop(view), ("yes",))
        elif path == "/metrics" and not self.server.exposes_reasons_and_metrics:
            body = b'{"status": "forbidden", "reasons": ["remote access to metrics requires health_open: true"]}\n'
            self._respond(HTTPStatus.FORBIDDEN, "application/json", body)
        elif path == "/metrics":
            # Imported lazily, because loading it would slow down node startup.
            from danube_raft.node.supervisor import metrics  # noqa: PLC0415

            self._respond(HTTPStatus.OK, metrics.CONTENT_TYPE, metrics.render(view, os.getpid()))
        else:
            body = b'{"status": "not found", "reasons": ["use /health, /ready, /can-stop or /metrics"]}\n'
            self._respond(HTTPStatus.NOT_FOUND, "application/json", body)

    do_HEAD = do_GET  # noqa: N815 -- the name in the base class

    def _reject_method(self) -> None:
        body = b'{"status": "method not allowed", "reasons": ["use GET or HEAD"]}\n'
        self._respond(HTTPStatus.METHOD_NOT_ALLOWED, "application/json", body, ("Allow", "GET, HEAD"))

    do_POST = do_PUT = do_DELETE = do_PATCH = do_OPTIONS = do_TRACE = do_CONNECT = _reject_method  # noqa: N815

    def _respond_json(self, body: dict[str, Any], ok_statuses: tuple[str, ...]) -> None:
        code = HTTPStatus.OK if body["status"] in ok_statuses else HTTPStatus.SERVICE_UNAVAILABLE
        if not self.server.exposes_reasons_and_metrics:
            body = {"status": body["status"]}
        self._respond(code, "application/json", json.dumps(body).encode() + b"\n")

    def _respond(self, code: HTTPStatus, content_type: str, body: bytes, *headers: tuple[str, str]) -> None:
        self.send_response(code)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 -- the name in the base class
        """Do not log requests, because monitoring sends one every few seconds."""


def serve_health(config: Config, view: NodeView) -> AbstractContextManager[object]:
    """Serve `health_listen`, if it is set, until the context exits. Raises PortInUse."""
    return closing(HealthPort(config, view)) if config.health_listen else nullcontext()
