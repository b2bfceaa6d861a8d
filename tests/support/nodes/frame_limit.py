"""Observes the frame limit of a ZeroMQ socket from outside, without any key."""

import socket

from tests.support.nodes.real_node import WAIT_S

FRAME_BYTES = 47 << 20
"""More than the kernel buffers, so that a send completes only if the receiver reads."""


def send_unfinished_frame(connection, mechanism=b"NULL"):
    """Send ZMTP's greeting and all but one byte of a large handshake frame. Returns whether the receiver took it."""
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(52, b"\0")
    try:
        connection.sendall(greeting + b"\x06" + FRAME_BYTES.to_bytes(8))
        connection.sendall(bytes(FRAME_BYTES - 1))
    except ConnectionError:
        return False
    return True


def can_send_large_frame(address, mechanism=b"NULL"):
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), WAIT_S) as connection:
        return send_unfinished_frame(connection, mechanism)
