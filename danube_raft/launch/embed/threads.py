"""A node whose three handlers run as threads of the embedding application, for tests and small stores.

If one thread fails, the node stops the others and records the error. No supervisor restarts them, even if only the
state was lost (StateLost), or the node got a new ID because its disk lost votes or acknowledged entries
(RaftStateLost). The application must start the node again.

This is slower than running in processes, because the node shares the GIL and the garbage collector with the
application.
"""

from __future__ import annotations

import contextlib
import math
import select
import socket
import sys
import threading
import time
from typing import Any, cast

import zmq

from danube_raft.config import Config
from danube_raft.eintr import SignalSafeContext
from danube_raft.errors import DanubeRaftError, Fatal, RaftStateLost
from danube_raft.greenlets import is_patched
from danube_raft.launch.embed.fork_guard import guard_against_forks
from danube_raft.launch.embed.log_queue import LogQueue
from danube_raft.launch.start import ensure_cluster, locked_data_dir, open_first_start, provide_cluster_keys
from danube_raft.launch.wiring import build_handler
from danube_raft.node.boot import Boot, next_boot, read_cluster_keys
from danube_raft.node.handler import KV, PROCESSES, SUPERVISOR
from danube_raft.node.rejoin import assign_new_id
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.transport.authenticator import check_libzmq
from danube_raft.node.transport.local_edge import LocalEdge, close_context, inproc_address, open_context
from danube_raft.node.transport.loop import Endpoint, Loop, drain
from danube_raft.wire.local import KeyRecipients, Ready, StatusReport, Stop, SupervisorReport
from danube_raft.wire.status import ProcessStatus, SupervisorDiagnostics

THREAD_JOIN_TIMEOUT_S = 10
EXIT_POLL_INTERVAL_S = 0.05
_HANDLER_BUILD_LOCK = threading.Lock()
"""Held while a thread imports and builds its handler. pytest rewrites the modules of a package with a plugin on import,
and some Python 3.11 releases fail if two threads do that concurrently."""


def _stop_handler(thread: threading.Thread, edge: LocalEdge) -> None:
    """Ask a handler to stop, and wait for its thread. The request is repeated until a new handler has connected."""
    deadline = time.monotonic() + THREAD_JOIN_TIMEOUT_S
    while thread.is_alive() and time.monotonic() < deadline:
        try:
            edge.send([Stop()])
        except Fatal:
            thread.join(EXIT_POLL_INTERVAL_S)
            # The edge can send only after it has received a message.
            list(drain(edge))
        else:
            thread.join(THREAD_JOIN_TIMEOUT_S)


class ThreadBackend:
    """The `Backend` of a node in threads."""

    def __init__(self, config: Config) -> None:
        if is_patched("_thread") or (is_patched("select") and not hasattr(select, "epoll")):
            raise Fatal(
                "cannot run a node in threads, because gevent has patched threading or select: remove threads=True"
            )

        self._config = config
        self._view = NodeView()
        self._status: ProcessStatus = {}
        """The latest reports of all handlers."""
        self._threads: list[threading.Thread] = []
        self._errors: list[BaseException] = []
        self._stop_signal_write_socket, self._stop_signal_read_socket = socket.socketpair()
        self._is_ready = False
        self._startup_finished = threading.Event()
        self._has_exited = False
        self._last_progress_at = time.monotonic()
        """When the node last made progress loading its data."""
        self._supervisor_thread = threading.Thread(target=self._run, name="danube-raft-supervisor", daemon=True)
        self._supervisor_thread.start()

    def await_ready(self, timeout_s: float) -> bool:
        # Progress during a wait postpones the deadline, so the time is computed anew for each wait.
        while True:
            remaining_s = self._last_progress_at + timeout_s - time.monotonic()
            if self._startup_finished.wait(remaining_s):
                return self._is_ready
            if remaining_s <= 0:
                raise TimeoutError

    def await_exit(self, timeout_s: float | None) -> bool:
        # This polls, like `Popen.wait`. A signal handler that calls `stop` could deadlock on the lock of an event.
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while not self._has_exited:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                return False
            time.sleep(min(remaining_s, EXIT_POLL_INTERVAL_S))
        return True

    def stop(self) -> None:
        # Closing the socket would signal nothing while a forked child has a copy. The node closes it when it exits.
        with contextlib.suppress(OSError):
            self._stop_signal_write_socket.shutdown(socket.SHUT_WR)
        self._supervisor_thread.join(THREAD_JOIN_TIMEOUT_S)
        # After a KeyboardInterrupt in `join`, Python 3.11 considers the thread finished.
        has_exited = self.await_exit(THREAD_JOIN_TIMEOUT_S)
        assert has_exited, "the node's threads did not exit"

    def read_exit_error(self) -> DanubeRaftError:
        if not self._errors:
            return Fatal("a thread of the node exited: see its log for the cause")
        error = self._errors[0]
        return error if isinstance(error, DanubeRaftError) else Fatal(f"the node failed: {error!r}")

    def read_wait_reason(self) -> str:
        return self._view.describe_wait(self._status)

    def _record_progress(self) -> None:
        self._last_progress_at = time.monotonic()

    def _run(self) -> None:
        log_queue = LogQueue()
        log_queue.attach_thread()

        try:
            check_libzmq()
            cluster_keys = read_cluster_keys(self._config)
            stop_descriptors = (self._stop_signal_read_socket.fileno(),)
            with (
                guard_against_forks(self._config),
                locked_data_dir(self._config, inheritable=False) as data_dir,
                open_first_start(self._config, data_dir) as first_start,
                provide_cluster_keys(
                    self._config,
                    data_dir,
                    stop_descriptors,
                    member_urls=(),
                    optional_node_count=0,
                    known_keys=cluster_keys,
                    list_recipients=lambda: self._view.key_recipients,
                    view=self._view,
                    first_start=first_start,
                ) as keys,
            ):
                if keys is not None and ensure_cluster(
                    self._config, data_dir, stop_descriptors, self._view, keys, first_start=first_start
                ):
                    boot = next_boot(self._config, data_dir, keys)
                    raft_port_fds = tuple(listener.detach() for listener in first_start.hand_over())
                    self._serve(boot._replace(raft_port_fds=raft_port_fds), log_queue)
                    for error in self._errors:
                        if isinstance(error, RaftStateLost) and not data_dir.is_gone():
                            assign_new_id(self._config, data_dir, error.message)
                        data_dir.write_exit_marker(error)
        except (DanubeRaftError, OSError) as error:
            self._errors.append(error)
        finally:
            if (unexpected_error := sys.exception()) is not None:
                self._errors.append(unexpected_error)
            log_queue.close()
            self._stop_signal_write_socket.close()
            self._stop_signal_read_socket.close()
            self._has_exited = True
            self._startup_finished.set()

    def _serve(self, boot: Boot, log_queue: LogQueue) -> None:
        context = open_context()
        identity = boot.identity
        edge_address = inproc_address(f"node-{identity.node_id}")
        edges = {
            name: LocalEdge(context, edge_address(SUPERVISOR, name), bind=True, boot_epoch=identity.boot_epoch)
            for name in PROCESSES
        }

        for name in PROCESSES:
            arguments = (name, boot, context, log_queue)
            thread = threading.Thread(target=self._run_handler, args=arguments, name=f"danube-raft-{name}", daemon=True)
            thread.start()
            self._threads.append(thread)

        self._monitor(edges, log_queue)

        for name, thread in zip(reversed(PROCESSES), reversed(self._threads), strict=True):
            _stop_handler(thread, edges[name])
        for edge in edges.values():
            edge.close()
        close_context(context)

    def _monitor(self, edges: dict[str, LocalEdge], log_queue: LogQueue) -> None:
        """Wait until the application stops the node or a thread exits."""
        poller = zmq.Poller()
        poller.register(self._stop_signal_read_socket.fileno(), zmq.POLLIN)
        for edge in edges.values():
            poller.register(edge.socket, zmq.POLLIN)

        unready_processes = set(PROCESSES)
        applied_index = 0
        sent_drops = log_queue.drops
        while all(thread.is_alive() for thread in self._threads):
            events = dict(poller.poll(self._config.progress_ms))
            for edge in edges.values():
                for message in drain(edge):
                    if isinstance(message, Ready):
                        unready_processes.discard(message.name)
                    elif isinstance(message, KeyRecipients):
                        self._view.key_recipients = message
                    elif isinstance(message, StatusReport):
                        status = cast("ProcessStatus", message.status)
                        self._status = self._status | status
                        if status.get("applied_index", 0) > applied_index:
                            applied_index = status["applied_index"]
                            self._record_progress()

            if not unready_processes:
                self._is_ready = True
                self._startup_finished.set()
                if sent_drops != log_queue.drops:
                    sent_drops = log_queue.drops
                    # If the thread has exited, the loop ends.
                    with contextlib.suppress(Fatal):
                        edges[KV].send([SupervisorReport(cast("SupervisorDiagnostics", sent_drops))])

            if self._stop_signal_read_socket.fileno() in events:
                return

    def _run_handler(self, name: str, boot: Boot, context: zmq.Context[Any], log_queue: LogQueue) -> None:
        log_queue.attach_thread()
        endpoints: dict[str, Endpoint] = {}
        edge_address = inproc_address(f"node-{boot.identity.node_id}")
        port_context = SignalSafeContext()

        try:
            with _HANDLER_BUILD_LOCK:
                handler = build_handler(
                    name,
                    boot,
                    context,
                    port_context,
                    edge_address,
                    endpoints,
                    runs_in_own_process=False,
                    on_progress=self._record_progress,
                )
            # Building the handler has imported more modules with loggers.
            log_queue.attach_thread()
            with contextlib.closing(handler):
                Loop(handler, endpoints, self._config).run()
        except Fatal as error:
            self._errors.append(error)
        finally:
            unexpected_error = sys.exception()
            if unexpected_error is not None:
                # The node reports the error to the application. Python prints the traceback, as for any thread.
                self._errors.append(unexpected_error)
            for endpoint in endpoints.values():
                endpoint.close()
            close_context(port_context)
