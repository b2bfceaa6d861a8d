"""Connects to any kind of etcd URL."""

import http.client
import socket
import ssl
from contextlib import ExitStack, closing
from dataclasses import dataclass

from tests.support.nodes.real_node import START_S


@dataclass(frozen=True)
class Endpoint:
    """A URL, and the TLS context with which a client connects to it. A wildcard is reached over loopback."""

    url: str
    context: ssl.SSLContext | None = None
    protocol: str = "http/1.1"

    def __str__(self):
        return "localhost"

    def connect(self):
        scheme, _, address = self.url.partition("://")
        with ExitStack() as exit_stack:
            if scheme.startswith("unix"):
                connection = exit_stack.enter_context(socket.socket(socket.AF_UNIX))
                connection.settimeout(START_S)
                connection.connect(address)
            else:
                host, _, port = address.replace("0.0.0.0", "127.0.0.1").rpartition(":")
                connection = exit_stack.enter_context(socket.create_connection((host, int(port)), START_S))
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if scheme.endswith("s"):
                self.context.set_alpn_protocols([self.protocol])
                return self.context.wrap_socket(connection, server_hostname="localhost")
            exit_stack.pop_all()
            return connection

    def request(self, path, body=None, headers=None):
        """Return the status and the body of a GET, or of a POST if there is a `body`. The status is 0 if none came."""
        with closing(http.client.HTTPConnection(str(self))) as connection:
            try:
                connection.sock = self.connect()
                connection.request("GET" if body is None else "POST", path, body, headers or {})
                with connection.getresponse() as response:
                    return response.status, response.read().decode()
            except (OSError, http.client.HTTPException):
                return 0, ""
