"""The network between a client and the port: a bandwidth in each direction, a delay, and bounded socket buffers.

    writer ──> │ in the sender's kernel, or on the wire │ arrived │ ──> reader
               └────────── at most `socket_buffer_bytes` ─────────┘

Nothing is lost or reordered, and there is no congestion control. What asyncio buffers belongs to `transport.py`.
"""

import math
from typing import NamedTuple

from tests.simulator.schedule import MS, SECOND

MBIT = 1_000_000 // 8
"""In bytes."""
MIN_SEGMENT_BYTES = 1_460
MAX_SEGMENT_BYTES = 64 << 10
SEGMENT_US = 10 * MS
"""The packets of this much time arrive together, because an event for each would make a run slow."""


class Link(NamedTuple):
    """The client uploads and downloads. `delay_us` applies to each direction."""

    upload_bytes_per_s: float
    download_bytes_per_s: float
    delay_us: int
    socket_buffer_bytes: int

    def __str__(self):
        return (
            f"{self.upload_bytes_per_s / MBIT:.1f} up, {self.download_bytes_per_s / MBIT:.1f} Mbit/s down, "
            f"delay {self.delay_us / MS:.1f} ms"
        )


def draw_link(rng, mbit_per_s, delay_ms):
    """Draw from two ranges. The socket buffers are large enough for the bandwidth, as Linux would make them."""
    upload_bytes_per_s = rng.uniform(*mbit_per_s) * MBIT
    download_bytes_per_s = rng.uniform(*mbit_per_s) * MBIT
    delay_us = round(rng.uniform(*delay_ms) * MS)
    round_trip_bytes = max(upload_bytes_per_s, download_bytes_per_s) * 2 * delay_us / SECOND
    socket_buffer_bytes = max(rng.randint(128 << 10, 1 << 20), round(2 * round_trip_bytes))
    return Link(upload_bytes_per_s, download_bytes_per_s, delay_us, socket_buffer_bytes)


class Pipe:
    """One direction of a link. The writer appends to `buffer`, and calls `transmit`."""

    def __init__(self, schedule, link, bytes_per_s, on_arrival):
        self.buffer = bytearray()
        self.arrived_bytes = 0
        self.is_stopped = False
        self._schedule = schedule
        self._link = link
        self._bytes_per_s = bytes_per_s
        self._on_arrival = on_arrival
        self._segment_bytes = min(max(round(bytes_per_s * SEGMENT_US / SECOND), MIN_SEGMENT_BYTES), MAX_SEGMENT_BYTES)
        self._transmitted_bytes = 0
        """The part of the buffer that has arrived, or whose arrival is scheduled."""
        self._busy_until = 0.0

    @property
    def room_bytes(self):
        return self._link.socket_buffer_bytes - len(self.buffer)

    def transmit(self):
        self._busy_until = max(self._busy_until, self._schedule.now)
        while size_bytes := min(len(self.buffer) - self._transmitted_bytes, self._segment_bytes):
            self._transmitted_bytes += size_bytes
            self._busy_until += size_bytes * SECOND / self._bytes_per_s
            self.call_after_arrival(self._arrive, size_bytes)

    def call_after_arrival(self, callback, *args):
        """Call `callback` when the transmitted bytes have arrived."""
        sent_at = max(math.ceil(self._busy_until), self._schedule.now)
        self._schedule.at(sent_at + self._link.delay_us, callback, *args)

    def _arrive(self, size_bytes):
        if not self.is_stopped:
            self.arrived_bytes += size_bytes
            self._on_arrival()

    def take(self, max_bytes):
        size_bytes = min(max_bytes, self.arrived_bytes)
        data = bytes(self.buffer[:size_bytes])
        del self.buffer[:size_bytes]
        self.arrived_bytes -= size_bytes
        self._transmitted_bytes -= size_bytes
        return data
