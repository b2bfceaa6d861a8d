"""Serves `etcd_metrics_listen` while a new node waits for its cluster, before the etcd process can exist.

As in etcd, a member that waits for its peers is alive but not ready. Without a response, a liveness probe would restart
it. This module runs as a process of its own, so that its libraries do not stay in the supervisor's memory. It reads the
settings from standard input, and exits when that pipe closes.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import ExitStack, suppress

from danube_raft.config import Config
from danube_raft.errors import DanubeRaftError
from danube_raft.etcd.api.monitoring import create_monitoring_port, serve_monitoring
from danube_raft.etcd.api.sockets import listen_on_urls
from danube_raft.etcd.api.tls import Certificates
from danube_raft.node.system import logs
from danube_raft.node.system.child_process import read_request


async def _serve(config: Config) -> None:
    certificates = Certificates(config)
    stop_event = asyncio.Event()
    port = create_monitoring_port(certificates.describe_rejection)
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), stop_event.set)
    with ExitStack() as exit_stack:
        await listen_on_urls(
            port, config, "etcd_metrics_listen", serve_monitoring, certificates.context_for_monitoring, exit_stack
        )
        await stop_event.wait()
        await port.drain(0)


def main() -> None:
    """Serve the probes until standard input closes."""
    config = Config.from_json(read_request())
    logs.configure(config, "etcd")
    # The etcd process reports a port that is in use, and retries it.
    with suppress(DanubeRaftError):
        asyncio.run(_serve(config))


if __name__ == "__main__":
    main()
