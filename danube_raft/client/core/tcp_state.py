"""What Linux knows about a connection whose response is late.

A slow node has acknowledged everything, a narrow link still acknowledges bytes, and a connection that a NAT has
forgotten only retransmits. Other systems report nothing, and their connections look like those of a slow node.
"""

from __future__ import annotations

import struct
import sys
from socket import IPPROTO_TCP, SocketType

MAX_PACKET_GAP_MS = 900
"""Less than the attempt timeout, and more than two retransmissions on a local network."""
_TCP_INFO = 11
_TCP_INFO_FIELDS = struct.Struct("=2xB53xI")
"""`tcpi_retransmits` and `tcpi_last_ack_recv` of Linux's `struct tcp_info`."""


def is_connection_dead(descriptor: int) -> bool:
    """Query the kernel. Must run shielded, because an interrupt would close the descriptor."""
    if sys.platform != "linux":
        return False

    try:
        connection = SocketType(fileno=descriptor)
        try:
            fields = connection.getsockopt(IPPROTO_TCP, _TCP_INFO, _TCP_INFO_FIELDS.size)
        finally:
            connection.detach()
        retransmit_count, ms_since_ack = _TCP_INFO_FIELDS.unpack(fields)
    except (OSError, struct.error):
        return False

    # Unacknowledged data alone proves nothing, because it may have just been sent on an idle connection.
    return bool(retransmit_count and ms_since_ack > MAX_PACKET_GAP_MS)
