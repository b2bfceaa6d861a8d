"""What Linux knows about a connection whose response is late.

A slow node has acknowledged everything, a narrow link still acknowledges or delivers bytes, and a connection that a NAT
has forgotten does neither. Other systems report nothing, and their connections look like those of a slow node.
"""

from __future__ import annotations

import struct
import sys
from socket import IPPROTO_TCP, SocketType
from typing import NamedTuple

MAX_PACKET_GAP_MS = 900
"""Less than the attempt timeout, and more than two retransmissions on a local network."""
_TCP_INFO, _TCP_INFO_FIELDS = 11, struct.Struct("=2xB21xI24xII68xQ8xI")


class TcpState(NamedTuple):
    """The state of a connection. By default, it is idle or unknown."""

    is_uploading: bool = False
    is_downloading: bool = False
    is_dead: bool = False


def read_tcp_state(descriptor: int) -> TcpState:
    """Query the kernel. Must run shielded, because an interrupt would close the descriptor."""
    if sys.platform != "linux":
        return TcpState()
    try:
        connection = SocketType(fileno=descriptor)
        try:
            fields = _TCP_INFO_FIELDS.unpack(connection.getsockopt(IPPROTO_TCP, _TCP_INFO, _TCP_INFO_FIELDS.size))
        finally:
            connection.detach()
    except (OSError, struct.error):
        return TcpState()
    retransmit_count, unacked_count, ms_since_data, ms_since_ack, received_bytes, unsent_bytes = fields
    # Unacknowledged data alone proves nothing, because it may have just been sent on an idle connection.
    is_dead = retransmit_count > 0 and ms_since_ack > MAX_PACKET_GAP_MS
    is_uploading = unacked_count > 0 and unsent_bytes > 0 and not is_dead
    return TcpState(is_uploading, received_bytes > 0 and ms_since_data < MAX_PACKET_GAP_MS, is_dead)
