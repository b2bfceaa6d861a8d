"""How a process divides its limit on open files between its clients and its own work.

Each process has a limit of its own: the etcd port uses the descriptors of the etcd process, and the client port those
of the kv-server. A port's limit leaves `RESERVED_DESCRIPTORS`, whatever `connections_max` says. They are for snapshots,
certificates, probes and the connections between the node's processes.

Beyond its limit, a port has a reserve for users who hold few connections (`kv/fair_share.py`). The etcd port's
default limit leaves no other descriptors, so its reserve borrows some of those.
"""

from __future__ import annotations

import os
import resource
from typing import Final

from danube_raft.kv.fair_share import RESERVE_DIVISOR

RESERVED_DESCRIPTORS: Final = 150
"""As in etcd, so that a swap loses no clients. At most half of a low limit is reserved."""
MAX_BORROWED_DESCRIPTORS: Final = 48
"""How many of them the etcd port's reserve may use."""
MAX_HEADROOM_DESCRIPTORS: Final = 2_048
"""By default, ordinary clients of the client port leave this many descriptors free, or half of a low limit."""


def read_descriptor_limit() -> int:
    """Return this process's limit on open files. A node's child processes raise it to the hard limit."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def count_open_descriptors() -> int:
    """Return how many descriptors this process has open."""
    try:
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 -- no object for each of many thousands
    except OSError:
        # Listing the directory needs a descriptor, and connections in their handshake can use up all of them.
        return read_descriptor_limit()


def _leave_reserve(descriptor_limit: int, wanted_count: int) -> int:
    return min(wanted_count, max(descriptor_limit - RESERVED_DESCRIPTORS, descriptor_limit // 2))


def max_etcd_connections(descriptor_limit: int, connections_max: int = 0) -> int:
    """Return how many clients the etcd port serves under a hard limit on open files and this setting."""
    return _leave_reserve(descriptor_limit, connections_max or descriptor_limit)


def etcd_port_reserve(descriptor_limit: int, connections_max: int) -> int:
    """Return how many connections the etcd port accepts beyond `max_etcd_connections`."""
    limit = max_etcd_connections(descriptor_limit, connections_max)
    spare_count = descriptor_limit - RESERVED_DESCRIPTORS - limit
    return min(limit // RESERVE_DIVISOR, max(spare_count, MAX_BORROWED_DESCRIPTORS))


def client_port_reserve(descriptor_limit: int, connections_max: int) -> int:
    """Return how many connections the client port admits beyond its limit. Admins keep half of the headroom."""
    limit = max_client_port_descriptors(descriptor_limit, connections_max)
    headroom = max_client_port_connections(descriptor_limit, connections_max) - limit
    return min(limit // RESERVE_DIVISOR, headroom // 2)


def max_client_port_descriptors(descriptor_limit: int, connections_max: int) -> int:
    """Return the number of open descriptors at which the client port rejects all clients but admins and nodes.

    The default is lower than on the etcd port, because libzmq accepts a connection before the node can reject it.
    """
    default_count = max(descriptor_limit // 2, descriptor_limit - MAX_HEADROOM_DESCRIPTORS)
    return _leave_reserve(descriptor_limit, connections_max or default_count)


def max_client_port_connections(descriptor_limit: int, connections_max: int) -> int:
    """Return how many connections the client port keeps open, including admins and unfinished handshakes."""
    default_count = max(descriptor_limit * 3 // 4, descriptor_limit - MAX_HEADROOM_DESCRIPTORS // 2)
    return _leave_reserve(descriptor_limit, max(connections_max, default_count))
