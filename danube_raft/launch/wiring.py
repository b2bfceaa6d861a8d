"""Assembles a process: its handler and its endpoints, over ipc for processes and over inproc for threads.

`_CONNECTED_PROCESS_PAIRS` lists the edges between the processes and which end binds. The end that binds receives first:
consensus waits for the log-writer's Recovered and for the kv-server's SnapshotsFound. The supervisor binds its edges
too, and waits for Ready from every process.
"""

from __future__ import annotations

import os
import random
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import zmq

from danube_raft.node.boot import Boot
from danube_raft.node.handler import (
    AUTHENTICATOR,
    CLIENTS,
    CONSENSUS,
    INTERNAL_CLIENTS,
    KV,
    LINKS,
    LOG,
    PEERS,
    QUERIES,
    SUPERVISOR,
    Handler,
)
from danube_raft.node.system.clocks import wall_clock_ms
from danube_raft.node.transport.authenticator import (
    AUTHENTICATION_FAILURE,
    Authenticator,
    ConnectionLimit,
    ConnectionReserve,
)
from danube_raft.node.transport.client_port import ClientPort, ConnectionCounter, InternalPort
from danube_raft.node.transport.connection_owners import ConnectionOwners
from danube_raft.node.transport.local_edge import EdgeAddress, LocalEdge, internal_client_address
from danube_raft.node.transport.loop import Endpoint
from danube_raft.storage.data_dir import SNAPSHOTS_DIR, locate_store
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.store_files import StoreFiles
from danube_raft.wire.local import ProgressReport

if TYPE_CHECKING:
    from danube_raft.node.kv_server.handler import KvServer

RECLAIM_SPACE_THRESHOLD_FACTOR = 4
"""A node deletes set-aside files and compacts its purged log if free space falls below this multiple of
`low_space_bytes`. With a large state, the disk counts as low on space earlier (`consensus/faults/disk_space.py`)."""
_CONNECTED_PROCESS_PAIRS = ((CONSENSUS, LOG), (CONSENSUS, KV))
"""(process that binds, process that connects)."""


def build_handler(
    process_name: str,
    boot: Boot,
    context: zmq.Context[Any],
    port_context: zmq.Context[Any],
    edge_address: EdgeAddress,
    endpoints: dict[str, Endpoint],
    runs_in_own_process: bool,
    on_state_loaded: Callable[[], None] = lambda: None,
    on_progress: Callable[[], None] = lambda: None,
) -> Handler:
    """Create the handler and the endpoints of one process.

    Each endpoint is added to `endpoints` as it is created, the supervisor's first, so that the caller can close them
    after an error. `port_context` is the context for the listening port, which must be the only port in that
    context (`transport/authenticator.py`). `on_state_loaded` is called after a complete state has been loaded.
    `on_progress` is called repeatedly while a thread runs a long operation. Raises PortInUse.
    """
    boot_epoch = boot.identity.boot_epoch
    counters: Counter[str] = Counter()

    supervisor_edge = LocalEdge(context, edge_address(SUPERVISOR, process_name), bind=False, boot_epoch=boot_epoch)
    endpoints[SUPERVISOR] = supervisor_edge
    for binding_process, connecting_process in _CONNECTED_PROCESS_PAIRS:
        if process_name in (binding_process, connecting_process):
            is_binding = process_name == binding_process
            address = edge_address(binding_process, connecting_process)
            peer_process = connecting_process if is_binding else binding_process
            # No linger: the other process may already have exited, and needs no messages from one that is exiting.
            endpoints[peer_process] = LocalEdge(context, address, is_binding, boot_epoch, linger_ms=0)

    def report_progress(activity: str = "") -> None:
        if runs_in_own_process:
            supervisor_edge.send([ProgressReport(0, activity)])
        else:
            # Threads also receive on the supervisor socket, so only the loop may use it: it must track every use.
            on_progress()
        if CLIENTS in endpoints:
            handler.postpone(endpoints[CLIENTS].receive)

    # Each process imports only what it needs, because imports dominate the startup time.
    if process_name == LOG:
        return _build_log_writer(boot, report_progress)
    if process_name == CONSENSUS:
        from danube_raft.node.consensus.handler import Consensus  # noqa: PLC0415
        from danube_raft.node.transport.origin_tag import choose_origin_tag  # noqa: PLC0415
        from danube_raft.node.transport.peer_query import QuerySocket  # noqa: PLC0415
        from danube_raft.node.transport.peers import PeerLinks, PeerPort  # noqa: PLC0415

        keys = boot.keys
        with ExitStack() as exit_stack:
            port_sockets = [exit_stack.enter_context(socket.socket(fileno=fd)) for fd in boot.raft_port_fds]
            consensus = Consensus(boot, random.SystemRandom(), wall_clock_ms, counters)
            if keys is not None:
                endpoints[AUTHENTICATOR] = Authenticator(port_context, counters, consensus.is_known_key)
            origin_tag = choose_origin_tag(boot.bootstrap_record)
            endpoints[PEERS] = PeerPort(port_context, boot.config, counters, keys, port_sockets[:-1], origin_tag)
        links = PeerLinks(context, counters, keys)
        endpoints[LINKS] = links
        cluster_keys = keys.cluster if keys else ()
        endpoints[QUERIES] = QuerySocket(context, boot.config, counters, cluster_keys, links.find_connected_ip)
        return consensus

    handler = _build_kv_server(boot, counters, report_progress, on_state_loaded, runs_in_own_process)
    connection_limit = ConnectionLimit(boot.config.connections_max)
    owners = ConnectionOwners()
    handler.tables.count_connections = owners.count_by_credential
    endpoints[AUTHENTICATOR] = Authenticator(
        port_context,
        counters,
        lambda key: handler.access.should_accept_key(port.key_of_connection(key)),
        AUTHENTICATION_FAILURE,
        connection_limit,
        lambda key: handler.access.is_trusted_key(port.key_of_connection(key)),
        ConnectionReserve(boot.config.connections_max, owners, handler.access.find_keys_of_same_user),
    )

    internal_port = None
    if runs_in_own_process:
        internal_port = InternalPort(port_context, internal_client_address(boot.socket_dir), counters, boot.keys)
        endpoints[INTERNAL_CLIENTS] = internal_port
    port: ClientPort = ClientPort(port_context, boot.config, counters, boot.keys, internal_port)
    port.owners = owners
    endpoints[CLIENTS] = port
    # In threads, the descriptors belong to the application.
    endpoints[ConnectionCounter.NAME] = ConnectionCounter(
        port_context, port, counters, closes_excess=runs_in_own_process
    )
    return handler


def _build_log_writer(boot: Boot, report_progress: Callable[[str], None]) -> Handler:
    from danube_raft.node.log_writer.handler import LogWriter  # noqa: PLC0415
    from danube_raft.node.log_writer.snapshot_io import SnapshotIo  # noqa: PLC0415
    from danube_raft.storage import durable_mark  # noqa: PLC0415
    from danube_raft.storage.disk_space import reclaim_space  # noqa: PLC0415
    from danube_raft.storage.log_store import RocksLogStore  # noqa: PLC0415
    from danube_raft.storage.snapshot_store import SnapshotDir  # noqa: PLC0415

    data_dir = locate_store(boot.config.data_dir)
    cluster_id = boot.identity.cluster_id
    store = RocksLogStore(data_dir / "log", report_progress, is_disk_full=boot.read_only)
    mark_file = durable_mark.ThreadedMarkFile(data_dir / durable_mark.FILE_NAME)
    snapshot_dir = SnapshotDir(data_dir / SNAPSHOTS_DIR, cluster_id)
    snapshot_io = SnapshotIo(snapshot_dir, cluster_id, partial(report_progress, ""))

    min_free_bytes = RECLAIM_SPACE_THRESHOLD_FACTOR * boot.config.low_space_bytes
    compact_log = (lambda: None) if boot.read_only else store.compact
    measure_free_bytes = partial(reclaim_space, data_dir, min_free_bytes, compact_log)

    with convert_os_errors(data_dir, "read"):
        files = StoreFiles(data_dir, store.database.find_lost_file, is_read_only=boot.read_only)
    return LogWriter(
        boot, store, mark_file, snapshot_io, time.perf_counter_ns, measure_free_bytes, files.find_lost_file
    )


def _build_kv_server(
    boot: Boot,
    counters: Counter[str],
    report_progress: Callable[[str], None],
    on_state_loaded: Callable[[], None],
    runs_in_own_process: bool,
) -> KvServer:
    from danube_raft.node.kv_server.background.job_worker import ThreadWorker  # noqa: PLC0415
    from danube_raft.node.kv_server.background.jobs import MIN_PAUSE_MS, Job  # noqa: PLC0415
    from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles  # noqa: PLC0415
    from danube_raft.node.kv_server.handler import KvServer  # noqa: PLC0415
    from danube_raft.node.system.host import THIS_HOST  # noqa: PLC0415
    from danube_raft.node.system.memory import NodeMemory  # noqa: PLC0415
    from danube_raft.storage.auth_marker import AuthMarker  # noqa: PLC0415
    from danube_raft.storage.snapshot_store import SnapshotDir  # noqa: PLC0415

    snapshot_dir = SnapshotDir(locate_store(boot.config.data_dir) / SNAPSHOTS_DIR, boot.identity.cluster_id)
    snapshot_files = SnapshotFiles(snapshot_dir, counters, report_progress, on_state_loaded, boot.read_only)
    # In an application's process, a job without pauses would keep the GIL from the other threads.
    create_job = partial(Job, start_worker=ThreadWorker, min_pause_ms=0 if runs_in_own_process else MIN_PAUSE_MS)
    auth_marker = AuthMarker(locate_store(boot.config.data_dir))
    host = THIS_HOST
    if runs_in_own_process:
        memory = NodeMemory(supervisor_pid=os.getppid())
        host = host._replace(used_memory_bytes=memory.read_used_bytes, transit_memory_bytes=memory.read_transit_bytes)
    return KvServer(boot, counters, snapshot_files, create_job, time.perf_counter_ns, host, auth_marker)
