"""A link of limited bandwidth, which its connections share equally, as TCP does in the long run, or by weight.

Each connection transfers one frame at a time. A small frame therefore waits for the earlier frames of its own
connection, but not for those of another. Slow start and the queues of routers are not modeled.
"""

from collections import defaultdict
from math import ceil

from tests.simulator.schedule import SECOND


class Bottleneck:
    """Calls `on_transferred(connection)` when the last byte of the connection's frame has passed."""

    def __init__(self, schedule, bytes_per_s, on_transferred):
        self.bytes_per_s = bytes_per_s
        self.weights = defaultdict(lambda: 1)
        """By connection."""
        self._schedule = schedule
        self._on_transferred = on_transferred
        self._remaining_bytes = {}
        """By connection, at the time `_updated_at`."""
        self._updated_at = 0
        self._timer_generation = 0

    def start_transfer(self, connection, size_bytes):
        self._advance()
        self._remaining_bytes[connection] = size_bytes
        self._set_timer()

    def cancel_transfer(self, connection):
        self._advance()
        self._remaining_bytes.pop(connection, None)
        self._set_timer()

    def set_rate(self, bytes_per_s):
        self._advance()
        self.bytes_per_s = bytes_per_s
        self._set_timer()

    def _advance(self):
        passed_bytes = (self._schedule.now - self._updated_at) * self.bytes_per_s / SECOND
        self._updated_at = self._schedule.now
        total_weight = self._sum_weights()
        for connection in self._remaining_bytes:
            self._remaining_bytes[connection] -= passed_bytes * self.weights[connection] / total_weight

    def _sum_weights(self):
        return sum(self.weights[connection] for connection in self._remaining_bytes)

    def _set_timer(self):
        self._timer_generation += 1
        if weighted_bytes := {each: size / self.weights[each] for each, size in self._remaining_bytes.items()}:
            connection = min(weighted_bytes, key=weighted_bytes.get)
            delay_us = ceil(weighted_bytes[connection] * self._sum_weights() * SECOND / self.bytes_per_s)
            self._schedule.after(max(0, delay_us), self._finish_transfer, self._timer_generation, connection)

    def _finish_transfer(self, timer_generation, connection):
        if timer_generation == self._timer_generation:
            self.cancel_transfer(connection)
            self._on_transferred(connection)
