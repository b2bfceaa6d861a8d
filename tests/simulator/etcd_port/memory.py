"""The memory of a simulated node: what Python has allocated since its start, except for disks and TCP sockets.

The allocator reports it, so it does not depend on what the node believes that it holds. The node reads it as it would
read a cgroup.
"""

import os
import sys
import tracemalloc

from danube_raft.config import MIB
from danube_raft.node.memory_budget import IDLE_BYTES
from danube_raft.node.system.memory import MemoryLimit
from tests.simulator.memory_log import MemoryDatabase

NATIVE_BYTES = 32 * MIB
"""An allowance for what RocksDB and ZeroMQ hold under load."""
FRAGMENTATION_FACTOR = 1.1


class Memory:
    """Without a limit, nothing is measured, because tracing takes time."""

    def __init__(self, limit_bytes, exit_stack):
        self.limit_bytes = limit_bytes
        self.peak_bytes = 0
        self.socket_buffers = []
        self.files = {}
        self.port_link = None
        if limit_bytes:
            tracemalloc.start()
            exit_stack.callback(tracemalloc.stop)

    def _convert_to_used_bytes(self, traced_bytes):
        outside_bytes = sum(map(sys.getsizeof, (*self.socket_buffers, *self.files.values())))
        return IDLE_BYTES + NATIVE_BYTES + round(FRAGMENTATION_FACTOR * (traced_bytes - outside_bytes))

    def record_usage(self):
        if self.limit_bytes:
            self.peak_bytes = max(self.peak_bytes, self._convert_to_used_bytes(tracemalloc.get_traced_memory()[0]))

    def read_transit_bytes(self):
        """The responses that the port holds. A real node measures that process, which holds more."""
        return self.port_link.large_reads.total_bytes if self.port_link else 0

    def read_limit(self):
        if not self.limit_bytes:
            return None
        used_bytes = self._convert_to_used_bytes(tracemalloc.get_traced_memory()[0])
        return MemoryLimit(self.limit_bytes, "cgroup", self.limit_bytes - used_bytes)


class SpillingDatabase(MemoryDatabase):
    """Keeps the log's entries in a file, so that they do not count as memory."""

    def __init__(self, file):
        super().__init__()
        self._file = file

    def write(self, batch, *, synced):
        super().write([self._spill(operation) for operation in batch], synced=synced)

    def _spill(self, operation):
        if operation.family != self.log_family or operation.value is None:
            return operation
        offset = self._file.tell()
        return operation._replace(value=(self._file.write(operation.value), offset))

    def get(self, key):
        place = super().get(key)
        return place and os.pread(self._file.fileno(), *place)

    def scan(self, first):
        for key, place in super().scan(first):
            yield key, os.pread(self._file.fileno(), *place)
