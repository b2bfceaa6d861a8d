"""Free loopback ports for the servers of a test.

A port stays unbound between its choice and the start of its server, and again during a restart. Three rules keep it
free in the meantime:

- It lies below the ephemeral range, so the kernel never assigns it to an outgoing connection.
- Each pytest-xdist worker has its own share of the ports.
- A process uses its share in order, so it does not return the same port twice in a row. It starts at a random port,
  which separates concurrent test runs.
"""

import itertools
import os
import random
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

LOWEST = 10_000


def _share():
    ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    size = (ephemeral - LOWEST) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    first = LOWEST + size * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    return range(first, first + size)


WORKER_PORTS = _share()
_cursor = itertools.count(random.SystemRandom().randrange(len(WORKER_PORTS)))


def free_ports(count):
    """Return `count` consecutive ports that nothing has bound."""
    for _ in WORKER_PORTS:
        ports = [WORKER_PORTS[next(_cursor) % len(WORKER_PORTS)] for _ in range(count)]
        with ExitStack() as probes, suppress(OSError):
            for port in ports:
                probes.enter_context(socket.socket()).bind(("127.0.0.1", port))
            if all(after == before + 1 for before, after in itertools.pairwise(ports)):
                return ports
    raise AssertionError(f"found no {count} consecutive free ports in {WORKER_PORTS}")
