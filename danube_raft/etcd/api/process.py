"""Lifecycle of the etcd process: startup, background tasks and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import logging
import os
import sys
from collections.abc import Coroutine
from functools import partial
from time import monotonic
from typing import Any

from danube_raft.errors import DanubeRaftError
from danube_raft.etcd.api.auto_tls import provide_certificate
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow.bounded_selector import BoundedSelector
from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.flow.response_memory import ResponseMemory
from danube_raft.etcd.api.front import EtcdRouter, LeaderPoll
from danube_raft.etcd.api.monitoring import create_monitoring_port
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER, READ_BARRIER, parse_status
from danube_raft.etcd.api.records import HEADER_IDS, EtcdError
from danube_raft.etcd.api.scrapes import MetricsFetcher
from danube_raft.etcd.api.sockets import listen_on_urls
from danube_raft.etcd.api.tls import Certificates, certificate_user
from danube_raft.etcd.grpc.exchange import RequestHandler
from danube_raft.etcd.grpc.port import GrpcPort, Owner
from danube_raft.kv.fair_share import can_use_reserve
from danube_raft.node.boot import Boot
from danube_raft.node.condition import Condition
from danube_raft.node.handler import ETCD, SUPERVISOR
from danube_raft.node.system.allocation_failure import exit_if_out_of_memory
from danube_raft.node.system.descriptors import etcd_port_reserve, max_etcd_connections, read_descriptor_limit
from danube_raft.node.transport.local_edge import (
    LocalEdge,
    close_context,
    internal_client_address,
    ipc_address,
    open_context,
)
from danube_raft.wire import features
from danube_raft.wire.client import REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.local import FailureReport, ProgressReport, Ready, StatusReport
from danube_raft.wire.status import EtcdStatus, NodeStatus, TableUsage

RETRY_DELAY_S = 0.1
FIRST_RETRY_DELAY_S = 0.01
AUTH_POLL_INTERVAL_S = 0.5
"""How often a port with a client CA checks whether authentication is enabled."""
GC_THRESHOLD = 50_000
"""Allocations that trigger a garbage collection. Requests leave no cycles, but each holds twenty objects in flight."""
SHUTDOWN_GRACE_S = 0.5
"""The grace period for in-flight requests when the node stops."""
SERVING_READ_TIMEOUT_MS = 800
"""Below the default `slow_request_ms`, so that waiting for a quorum logs no slow requests."""
SERVING_MESSAGE = 'the node is ready to serve client requests {"status":"SERVING"}'
"""Testcontainers waits for these words or this JSON field, which etcd logs."""

log = logging.getLogger("danube_raft.etcd")


def serve(boot: Boot) -> int:
    """Serve etcd clients until the node stops. Returns the exit code."""
    zmq_context = open_context(io_threads=1)
    make_ipc_address = ipc_address(boot.socket_dir, boot.identity.boot_epoch)
    boot_epoch = boot.identity.boot_epoch
    supervisor_edge = LocalEdge(zmq_context, make_ipc_address(SUPERVISOR, ETCD), bind=False, boot_epoch=boot_epoch)

    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    try:
        selector = BoundedSelector()
        with asyncio.Runner(loop_factory=partial(asyncio.SelectorEventLoop, selector)) as runner:
            runner.run(_run(boot, supervisor_edge, selector))
    except DanubeRaftError as error:
        supervisor_edge.send([FailureReport(error.code, error.message, error.remedy)])
        return 1
    finally:
        supervisor_edge.close()
        close_context(zmq_context)
    return 0


def _handle_callback_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    exit_if_out_of_memory(context.get("exception"))
    loop.default_exception_handler(context)


def _log_task_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        exit_if_out_of_memory(error)
        log.critical("a background task was terminated by %s: %s", type(error).__name__, error, exc_info=error)


async def _run(boot: Boot, supervisor_edge: LocalEdge, selector: BoundedSelector) -> None:
    asyncio.get_running_loop().set_exception_handler(_handle_callback_error)
    selector.attach(os.eventfd(0))
    await _EtcdProcess(boot, supervisor_edge, selector).run()


def _summarize_connections(port: GrpcPort) -> TableUsage:
    ((owner, count),) = port.count_by_owner.most_common(1) or [(Owner(), 0)]
    holder = ""
    if owner.user:
        holder = f"user {owner.user}"
    elif owner.host:
        holder = f"host {owner.host}"
    return {"count": len(port.connections), "top_holder": holder, "top_count": count}


class _EtcdProcess:
    """Owns the port, the link to the node, and the background tasks."""

    def __init__(self, boot: Boot, supervisor_edge: LocalEdge, selector: BoundedSelector) -> None:
        self._boot = boot
        self._config = boot.config
        self._supervisor_edge = supervisor_edge
        self._certificates = Certificates(provide_certificate(boot.config))

        self._node_link = NodeLink(boot.config, internal_client_address(boot.socket_dir), boot.keys)
        selector.on_backlog = self._node_link.poll_soon
        self._memory = ResponseMemory(self._node_link)

        self._router = EtcdRouter(self._node_link, boot.keys is not None, metrics=MetricsFetcher(supervisor_edge).fetch)
        connections_max = max_etcd_connections(read_descriptor_limit(), boot.config.connections_max)
        reserve = etcd_port_reserve(read_descriptor_limit(), boot.config.connections_max)
        find_user = partial(certificate_user, prefers_last=boot.config.access_policy.uses_last_common_name)
        describe_rejection = self._certificates.describe_rejection
        self._grpc_port = GrpcPort(
            self._router.serve,
            connections_max,
            find_user,
            describe_rejection,
            queue_by_path=self._router.queue_by_path,
            fits_reserve=lambda used_count, held_count: can_use_reserve(reserve - used_count, held_count),
            buffers=self._node_link.large_reads.buffers,
        )
        self._grpc_port.on_traffic = self._memory.refresh
        self._grpc_port.call_at_iteration_end = self._node_link.call_at_iteration_end = selector.call_at_iteration_end
        self._monitoring_port = create_monitoring_port(describe_rejection)

        self._exit_stack = contextlib.ExitStack()
        self._stop_event = asyncio.Event()
        self._leader_poll_event = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin.fileno(), self._stop_event.set)
        self._start_task(self._report_to_supervisor())
        self._start_task(self._reload_certificates())
        self._start_task(self._poll_auth_enabled())

        try:
            await self._listen_for_monitoring()
            if await self._wait_until_servable():
                urls = await self._listen_for_clients()
                self._start_task(self._log_when_serving(urls))
                self._start_task(self._follow_node_status())
                self._supervisor_edge.send([Ready(ETCD, os.getpid())])
                LeaderPoll(self._node_link, self._on_leader_poll).query_leader()
                await self._stop_event.wait()
                await self._grpc_port.drain(SHUTDOWN_GRACE_S)
        finally:
            await self._monitoring_port.drain(0)
            await self._grpc_port.drain(0)
            self._exit_stack.close()
            loop.remove_reader(sys.stdin.fileno())
            self._node_link.close()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a background task. asyncio would report its failure only when it frees the task, at the exit."""
        task = asyncio.create_task(coroutine)
        task.add_done_callback(_log_task_failure)
        self._exit_stack.callback(task.cancel)

    async def _listen_for_monitoring(self) -> None:
        """Probes are served from the start. They report no leader until clients are served too."""
        self._router.has_leader = False
        serve = self._router.serve_only_monitoring
        get_tls_context = self._certificates.context_for_monitoring
        if urls := await listen_on_urls(
            self._monitoring_port, self._config, "etcd_metrics_listen", serve, get_tls_context, self._exit_stack
        ):
            log.info("serving probes and metrics at %s", ",".join(urls))

    async def _listen_for_clients(self) -> list[str]:
        """Returns the URLs with their actual ports."""
        router = self._router
        get_tls_context = self._certificates.context_for_connection
        handler_by_setting: dict[str, RequestHandler] = {
            "etcd_listen": router.serve_only_grpc if self._config.etcd_http_listen else router.serve,
            "etcd_http_listen": router.serve_only_http,
        }
        urls = []
        for name, serve in handler_by_setting.items():
            urls += await listen_on_urls(self._grpc_port, self._config, name, serve, get_tls_context, self._exit_stack)
        router.has_leader = True
        return urls

    async def _log_when_serving(self, urls: list[str]) -> None:
        """Log `SERVING_MESSAGE` once a linearizable read has succeeded, which needs a quorum."""
        client = Client(self._node_link, INTERNAL_SUPERUSER)
        while True:
            with contextlib.suppress(EtcdError):
                if self._router.has_leader:
                    await client.request(READ_BARRIER._replace(timeout_ms=SERVING_READ_TIMEOUT_MS))
                    break
            await asyncio.sleep(RETRY_DELAY_S)

        # Testcontainers matches the JSON field without a space after the colon.
        json_options = {"fields": {"status": "SERVING", "urls": urls}, "separators": (",", ":")}
        log.info("%s at %s", SERVING_MESSAGE, ",".join(urls), extra=json_options)

    async def _wait_until_servable(self) -> bool:
        """Wait for the required feature level and, if there is a leader, until the member list shows this node.

        Returns False if the node stops first.
        """
        delay_s = FIRST_RETRY_DELAY_S
        while not self._stop_event.is_set():
            status = await self._query_node_status()
            is_about_to_be_listed = status.get("leader_id") and status.get("etcd_member_pending")
            if status.get("feature_level", features.BASE) >= features.MIN_FEATURE_LEVEL and not is_about_to_be_listed:
                return True
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop_event.wait(), delay_s)
            delay_s = min(1.25 * delay_s, RETRY_DELAY_S)
        return False

    async def _query_node_status(self) -> NodeStatus:
        """The node's status; empty if the node does not respond."""
        replies: asyncio.Queue[WireReply] = asyncio.Queue(1)
        self._node_link.request(INTERNAL_SUPERUSER, StatusOp.declaration.name, StatusOp(), replies.put_nowait)
        reply = await replies.get()
        status: NodeStatus = {} if reply[REPLY_STATUS] else parse_status(reply)
        HEADER_IDS.update(status)
        self._memory.update(status)
        node_ids = {member["node_id"] for member in status.get("etcd_members", ()) if member["client_urls"]}
        self._grpc_port.host_shard.update(self._node_link.node_id, node_ids)
        self._router.redirects.status_changed(status)
        return status

    def _on_leader_poll(self, leader_id: int) -> None:
        self._router.leader_changed(leader_id)
        self._leader_poll_event.set()

    async def _follow_node_status(self) -> None:
        """Follow whether the node has caught up or is blocked by a fault, and its member ID.

        The ID is provisional until the node is listed, and may change if the node rejoins.
        """
        while True:
            self._leader_poll_event.clear()
            status = await self._query_node_status()
            is_settled = (
                not status.get("etcd_member_pending", True)
                and status.get("serves")
                and Condition.from_status(status).can_read
            )
            if is_settled:
                await self._leader_poll_event.wait()
            else:
                await asyncio.sleep(RETRY_DELAY_S)

    async def _poll_auth_enabled(self) -> None:
        """With a cluster key and authentication enabled, a password may replace the certificate, unlike in etcd."""
        while self._boot.keys is not None and self._config.access_policy.accepts_password_without_certificate:
            if status := await self._query_node_status():
                self._certificates.is_client_certificate_optional = status["auth_enabled"]
            await asyncio.sleep(AUTH_POLL_INTERVAL_S)

    async def _reload_certificates(self) -> None:
        """Reload changed certificate files, in a thread because their file system may be slow."""
        while self._certificates.context is not None:
            await asyncio.sleep(self._config.progress_ms / 1_000)
            await asyncio.to_thread(self._certificates.refresh)

    async def _report_to_supervisor(self) -> None:
        """Periodically report liveness and statistics to the supervisor."""
        for report_count in itertools.count(1):
            status: EtcdStatus = {
                "etcd_connections": self._grpc_port.connection_count,
                "etcd_connections_max": self._grpc_port.connections_max,
                "etcd_connection_table": _summarize_connections(self._grpc_port),
                **self._certificates.report,
                **self._node_link.rejections.report(monotonic()),
            }
            self._supervisor_edge.send([ProgressReport(report_count), StatusReport(status)])
            await asyncio.sleep(self._config.progress_ms / 1_000)
