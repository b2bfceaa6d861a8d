"""Captures what the clients send, so that hedged and retried requests are counted without trusting the clients."""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress

from tests.benchmarks.sick_node.network import IP_ADDRESSES, MAX_PACKET_BYTES, router_interface

ETH_P_IP, SO_RCVBUFFORCE = 0x0800, 33
MAX_CAPTURE_BYTES = 1_000_000_000
IP_PROTOCOL, IP_HEADER_BYTES = 9, 20
TCP_HEADER = struct.Struct("!4sI4xBB")
"""Both ports, the sequence number, the header's length and the flags."""
TCP_SYN = 0x02


def start_capture(client_host: int) -> socket.socket:
    """Capture on the router. The packets stay in the socket's buffer, so they cost almost no CPU time during a run."""
    capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, MAX_CAPTURE_BYTES)
    capture.bind((router_interface(client_host), ETH_P_IP))
    return capture


def read_packets(capture: socket.socket) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield capture.recv(MAX_PACKET_BYTES)


def join_streams(packets: Iterable[bytes]) -> bytes:
    """The data of all TCP connections, one after the other, without TCP's own retransmissions."""
    first_sequences: dict[bytes, int] = {}
    streams: dict[tuple[bytes, int], bytearray] = defaultdict(bytearray)
    for packet in packets:
        if packet[IP_PROTOCOL] != socket.IPPROTO_TCP:
            continue
        ports, sequence, header_length, flags = TCP_HEADER.unpack_from(packet, IP_HEADER_BYTES)
        connection = packet[IP_ADDRESSES] + ports
        if flags & TCP_SYN:
            first_sequences[connection] = sequence + 1
        elif data := packet[IP_HEADER_BYTES + 4 * (header_length >> 4) :]:
            offset = (sequence - first_sequences[connection]) % 2**32
            streams[connection, first_sequences[connection]][offset : offset + len(data)] = data
    return b"".join(streams.values())
