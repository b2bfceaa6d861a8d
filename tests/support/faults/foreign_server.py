"""A server of another protocol that holds a node's port for a while."""

import contextlib
import socket

from tests.support.nodes.real_node import WAIT_S

HTTP_RESPONSE = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 400\r\n\r\n" + bytes(400)
"""Without a cluster key, libzmq reads this as frames of its oldest protocol, in which a length of zero is an error."""


def serve_http_errors(address, connection_count):
    """Respond to this many connections, wait until their clients have closed them, and release the port."""
    host, port = address.split(":")
    with socket.create_server((host, int(port))) as listener:
        listener.settimeout(WAIT_S)
        for _ in range(connection_count):
            with listener.accept()[0] as connection, contextlib.suppress(ConnectionError):
                connection.settimeout(WAIT_S)
                connection.sendall(HTTP_RESPONSE)
                while connection.recv(4_096):
                    pass
