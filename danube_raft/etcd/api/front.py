"""Routes each request on the etcd port to its handler.

This module also tracks whether the node has a leader, and fails the calls that require a leader when it has none.

A node that has lost its leader either takes part in an election, or is partitioned, and then its clients should move.
The term shows which, because it rises only after a quorum has granted a pre-vote.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any, Final
from weakref import WeakSet

from danube_raft.etcd.api import (
    cluster,
    election,
    kv,
    lease,
    locks,
    maintenance,
    probes,
    range_stream,
    txn,
    unsupported,
)
from danube_raft.etcd.api.auth.callers import Callers
from danube_raft.etcd.api.auth.calls import AuthService
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.gateway import GRPC_METHOD_BY_PATH, JsonCall, respond_error, respond_json
from danube_raft.etcd.api.health import Health
from danube_raft.etcd.api.messages import METHODS, Method
from danube_raft.etcd.api.monitoring import FetchMetrics, serve_metrics, serve_monitoring
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER, Service
from danube_raft.etcd.api.redirects import (
    REQUIRE_LEADER_HEADER,
    Redirects,
    fail_with_no_leader_error,
    is_leader_needed,
    reject_without_leader,
)
from danube_raft.etcd.api.request_limits import max_message_bytes
from danube_raft.etcd.api.snapshot import SnapshotCalls
from danube_raft.etcd.api.unary import serve_unary
from danube_raft.etcd.api.websocket_gateway import WebSocketCall, serve_websocket
from danube_raft.etcd.grpc.call import GrpcCall, Rpc, Status
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.etcd.grpc.http1 import is_websocket_request
from danube_raft.version import ETCD_VERSION
from danube_raft.wire.address import split_host_port
from danube_raft.wire.client import REPLY_RESULT, REPLY_STATUS, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp
from danube_raft.wire.declarations import READ, WRITE

JSON_REQUIRE_LEADER_HEADER = f"grpc-metadata-{REQUIRE_LEADER_HEADER}"
LEADERLESS_GRACE_S: Final = 3.0
"""As in etcd, open calls survive an election of this length, which takes much less time unless the disks are slow."""
LEADER_LONG_POLL_TIMEOUT_MS: Final = 10_000
LEADER_QUERY_TIMEOUT_MS: Final = 1_000
RETRY_DELAY_S: Final = 0.1
VERSION_RESPONSE: Final = dict.fromkeys(("etcdserver", "etcdcluster", "storage"), ETCD_VERSION)

UNARY_METHODS: Final[Mapping[str, Service]] = {
    "/etcdserverpb.KV/Range": kv.read_range,
    "/etcdserverpb.KV/Put": kv.put,
    "/etcdserverpb.KV/DeleteRange": kv.delete,
    "/etcdserverpb.KV/Compact": kv.compact,
    "/etcdserverpb.Lease/LeaseGrant": lease.grant,
    "/etcdserverpb.Lease/LeaseRevoke": lease.revoke,
    "/etcdserverpb.Lease/LeaseTimeToLive": lease.time_to_live,
    "/etcdserverpb.Lease/LeaseLeases": lease.list_leases,
    "/etcdserverpb.Cluster/MemberList": cluster.list_members,
    "/etcdserverpb.Maintenance/Alarm": maintenance.alarm,
    "/etcdserverpb.Maintenance/Status": maintenance.status,
    "/etcdserverpb.Maintenance/Defragment": maintenance.defragment,
    "/etcdserverpb.Maintenance/Hash": maintenance.hash_all,
    "/etcdserverpb.Maintenance/HashKV": maintenance.hash_kv,
    "/v3lockpb.Lock/Lock": locks.lock,
    "/v3lockpb.Lock/Unlock": locks.unlock,
    "/v3electionpb.Election/Campaign": election.campaign,
    "/v3electionpb.Election/Proclaim": election.proclaim,
    "/v3electionpb.Election/Leader": election.get_leader,
    "/v3electionpb.Election/Resign": election.resign,
}
"""Unary methods: one request, one response."""
QUEUE_KIND_BY_PATH: Final[Mapping[str, str]] = {
    "/etcdserverpb.KV/Range": READ,
    "/etcdserverpb.KV/Put": WRITE,
    "/etcdserverpb.KV/DeleteRange": WRITE,
    "/etcdserverpb.KV/Txn": WRITE,
    "/etcdserverpb.Lease/LeaseGrant": WRITE,
    "/etcdserverpb.Lease/LeaseTimeToLive": WRITE,
    "/etcdserverpb.Lease/LeaseLeases": WRITE,
    "/v3lockpb.Lock/Lock": WRITE,
    "/v3electionpb.Election/Campaign": WRITE,
    "/v3electionpb.Election/Proclaim": WRITE,
    "/v3electionpb.Election/Leader": READ,
}
"""The calls that wait in an overload. Streams, revocations, unlocks, logins, probes and administration never do."""
DETECT_RELEASE_BY_PATH: Final[Mapping[str, Callable[[Any], bool]]] = {
    "/etcdserverpb.KV/DeleteRange": locks.is_recipe_unlock,
    "/etcdserverpb.Lease/LeaseRevoke": lambda _: True,
    "/v3lockpb.Lock/Unlock": lambda _: True,
    "/v3electionpb.Election/Resign": lambda _: True,
}
HANDLERS: Final[Mapping[str, Callable[[Rpc, Client], None]]] = {
    **{
        path: partial(
            serve_unary,
            service,
            queue_kind=QUEUE_KIND_BY_PATH.get(path),
            detect_release=DETECT_RELEASE_BY_PATH.get(path),
        )
        for path, service in UNARY_METHODS.items()
    },
    "/etcdserverpb.Cluster/MemberAdd": partial(cluster.serve_member_change, cluster.add_member),
    "/etcdserverpb.Cluster/MemberRemove": partial(cluster.serve_member_change, cluster.remove_member),
    "/etcdserverpb.Cluster/MemberUpdate": partial(cluster.serve_member_change, cluster.update_member),
    "/etcdserverpb.Cluster/MemberPromote": partial(cluster.serve_member_change, cluster.promote_member),
    "/etcdserverpb.Maintenance/MoveLeader": partial(cluster.serve_member_change, cluster.move_leader),
    "/etcdserverpb.KV/RangeStream": range_stream.serve,
    "/v3electionpb.Election/Observe": election.observe,
}


def _is_grpc(exchange: Exchange) -> bool:
    return exchange.headers.fields.get("content-type", "").startswith("application/grpc")


def _respond_not_found(exchange: Exchange) -> None:
    respond_error(exchange, 404, Status.NOT_FOUND, "Not Found")


class EtcdRouter:
    """Serves the requests of all connections."""

    def __init__(self, link: NodeLink, has_cluster_key: bool, metrics: FetchMetrics | None = None) -> None:
        self._link = link
        self._config = link.config
        self._max_message_bytes = max_message_bytes(link.config)
        self._fetch_metrics = metrics
        allowed_hosts = {host.strip() for host in link.config.etcd_host_whitelist.split(",")} - {""}
        self._allowed_hosts = set() if "*" in allowed_hosts else allowed_hosts
        """Empty if all hosts are allowed."""

        self._callers = Callers(link, has_cluster_key)
        self._health_service = Health()
        self.redirects = Redirects()
        self.queue_by_path = {path: link.call_queues[kind] for path, kind in QUEUE_KIND_BY_PATH.items()}
        for queue in (link.uploads, *link.call_queues.values()):
            queue.can_node_serve = self._can_node_serve
            queue.find_user = self._callers.find_user

        txn_service: Service = partial(txn.txn, max_txn_ops=link.config.max_txn_ops)
        self._handlers: Mapping[str, Callable[[Rpc, Client], None]] = {
            **HANDLERS,
            **AuthService().handlers,
            "/etcdserverpb.KV/Txn": partial(
                serve_unary, txn_service, queue_kind=WRITE, detect_release=locks.is_recipe_resignation, is_costly=True
            ),
            "/etcdserverpb.Lease/LeaseKeepAlive": partial(
                self.redirects.serve_keep_alive, lease.KeepAliveCalls().serve
            ),
            "/etcdserverpb.Watch/Watch": self.redirects.serve_watch,
            "/etcdserverpb.Maintenance/Snapshot": SnapshotCalls().serve,
            "/grpc.health.v1.Health/Check": partial(serve_unary, self._health_service.check),
            "/grpc.health.v1.Health/Watch": self._health_service.watch,
        }
        self._redirecting_handlers: Mapping[str, Callable[[Rpc, Client], None]] = {
            **self._handlers,
            **{
                path: partial(self.redirects.serve, self._handlers[path], partial(is_leader_needed, service))
                for path, service in {**UNARY_METHODS, "/etcdserverpb.KV/Txn": txn_service}.items()
                if path.startswith(("/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Cluster/"))
            },
            **{
                path: partial(self.redirects.serve, handler, lambda _: True)
                for path, handler in self._handlers.items()
                if path.startswith("/etcdserverpb.Auth/")
            },
        }

        self._health_check_client = Client(link, INTERNAL_SUPERUSER)
        """Runs the health checks, which reveal no data and so need no permission of the caller."""
        self.has_leader = True
        self._calls_needing_leader: WeakSet[Rpc] = WeakSet()
        """The exchange keeps an open call alive. A completed call stays until it is collected."""
        self._leaderless_timer: asyncio.TimerHandle | None = None
        self._leader_lost_at = 0.0
        self._last_leader_id = 0
        self._last_leader_term = 0

    def _can_node_serve(self) -> bool:
        return self.has_leader and not self.redirects.is_active

    def serve(self, exchange: Exchange) -> None:
        """Serve a request."""
        fields = exchange.headers.fields
        path = fields[":path"]
        if "?" in path:
            path, _, _ = path.partition("?")
        exchange.max_message_bytes = self._max_message_bytes

        if "origin" in fields:
            # Any web page can make a browser send a POST, from loopback or with the user's certificate. Browsers add
            # this header to every such request.
            exchange.on_end = partial(
                respond_error, exchange, 403, Status.PERMISSION_DENIED, "requests from web pages are not allowed"
            )
        elif path in METHODS:
            method = METHODS[path]
            call = GrpcCall(exchange, method.decode)
            if method.is_client_streaming and not self.redirects.admit_stream(call):
                return
            is_admitted = (
                fields.get(REQUIRE_LEADER_HEADER) != "true"
                or self.redirects.should_defer_leader_check(call)
                or self._admit_call_needing_leader(call, method)
            )
            if is_admitted:
                handlers = self._redirecting_handlers if self.redirects.is_active else self._handlers
                handlers[path](call, self._callers.client_for_request(exchange.caller, exchange.headers))
        else:
            self._serve_non_grpc_path(exchange, path)

    def serve_only_grpc(self, exchange: Exchange) -> None:
        """Serve a request at `etcd_listen` if `etcd_http_listen` serves the other requests."""
        if exchange.headers.fields[":path"] in METHODS or _is_grpc(exchange):
            self.serve(exchange)
        else:
            exchange.on_end = partial(_respond_not_found, exchange)

    def serve_only_http(self, exchange: Exchange) -> None:
        """Serve a request at `etcd_http_listen`."""
        if exchange.headers.fields[":path"].partition("?")[0] in METHODS:
            GrpcCall(exchange, bytes).finish(status=Status.UNIMPLEMENTED, text="this URL does not serve gRPC")
        else:
            self.serve(exchange)

    def serve_only_monitoring(self, exchange: Exchange) -> None:
        """Serve a request at `etcd_metrics_listen`."""
        serve_monitoring(exchange, self._health_check_client, self.has_leader, self._fetch_metrics)

    def _is_host_allowed(self, exchange: Exchange) -> bool:
        """As in etcd, TLS is exempt, because a web page that rebinds a DNS name lacks the certificate."""
        if not self._allowed_hosts or exchange.caller.uses_tls:
            return True
        fields = exchange.headers.fields
        authority = fields.get(":authority") or fields.get("host", "")
        host, port = split_host_port(authority)
        if port.isdigit():
            return host.strip("[]") in self._allowed_hosts
        return authority in self._allowed_hosts

    def _serve_non_grpc_path(self, exchange: Exchange, path: str) -> None:
        fields = exchange.headers.fields
        if _is_grpc(exchange):
            # Respond immediately, because the client of a streaming method waits for a response before it half-closes.
            GrpcCall(exchange, bytes).finish(status=Status.UNIMPLEMENTED, text=unsupported.explain_method(path))
            return

        if path.startswith("/v3beta/"):
            path = path.replace("/v3beta/", "/v3/", 1)
        if not self._is_host_allowed(exchange):
            reason = "the Host header is not in etcd_host_whitelist; add the name, or use TLS"
            exchange.on_end = partial(respond_error, exchange, 421, Status.PERMISSION_DENIED, reason)
        elif path.startswith("/v3/") and not self._config.etcd_json_gateway:
            exchange.on_end = partial(_respond_not_found, exchange)
        elif path in GRPC_METHOD_BY_PATH and fields[":method"] == "POST":
            self._serve_json(exchange, GRPC_METHOD_BY_PATH[path])
        else:
            # An earlier response would reset the stream, and a client that is still sending may report only the reset.
            exchange.on_end = lambda: self._serve_plain_http(exchange, path)

    def _serve_json(self, exchange: Exchange, path: str) -> None:
        call = JsonCall(exchange, path)
        requires_leader = exchange.headers.fields.get(JSON_REQUIRE_LEADER_HEADER) == "true"
        if requires_leader and not self.has_leader:
            call.on_end = partial(fail_with_no_leader_error, call)
        elif not requires_leader or self._admit_call_needing_leader(call, METHODS[path]):
            self._handlers[path](call, self._callers.client_for_json_request(exchange))

    def _serve_websocket(self, path: str, exchange: Exchange) -> None:
        self._handlers[path](WebSocketCall(exchange, path), self._callers.client_for_json_request(exchange))

    def _serve_plain_http(self, exchange: Exchange, path: str) -> None:
        if grpc_path := GRPC_METHOD_BY_PATH.get(path):
            if METHODS[grpc_path].is_client_streaming and is_websocket_request(exchange.headers.fields):
                serve_websocket(exchange, partial(self._serve_websocket, grpc_path))
            else:
                respond_error(exchange, 501, Status.UNIMPLEMENTED, "Method Not Allowed")
        elif path == "/version":
            respond_json(exchange, 200, VERSION_RESPONSE)
        elif path in probes.PATHS:
            probes.serve(exchange, path, self._health_check_client, self.has_leader)
        elif path == "/metrics" and self._fetch_metrics is not None:
            needs_credentials = self._callers.policy.requires_credentials_for_metrics
            client = self._callers.client_for_request(exchange.caller, exchange.headers) if needs_credentials else None
            serve_metrics(exchange, client, self._fetch_metrics)
        elif reason := unsupported.explain_route(path):
            respond_error(exchange, 501, Status.UNIMPLEMENTED, reason)
        else:
            _respond_not_found(exchange)

    def _admit_call_needing_leader(self, call: Rpc, method: Method) -> bool:
        """Admit a call that requires a leader. If there is no leader, fail the call and return False."""
        if not self.has_leader:
            reject_without_leader(call)
            return False
        if method.is_server_streaming:
            self._calls_needing_leader.add(call)
        return True

    def leader_changed(self, leader_id: int) -> None:
        """Record the node's leader, or 0 for none. Also called when the term changes."""
        if leader_id:
            self._last_leader_id = leader_id
            self._last_leader_term = self._link.term
        elif self.has_leader:
            self._leader_lost_at = monotonic()
        self.has_leader = leader_id != 0
        self._health_service.set_serving(self.has_leader)

        redirect_grace_s, stream_grace_s = self._choose_grace_periods_s()
        self.redirects.leader_changed(self.has_leader, self._leader_lost_at + redirect_grace_s)

        if self._leaderless_timer is not None:
            self._leaderless_timer.cancel()
        if not self.has_leader:
            self._leaderless_timer = asyncio.get_running_loop().call_later(
                self._leader_lost_at + stream_grace_s - monotonic(), self._fail_calls_needing_leader
            )

    def _choose_grace_periods_s(self) -> tuple[float, float]:
        """How long after the loss of the leader calls are redirected, and streams that require a leader fail.

        The first follower to time out usually wins its pre-vote at once. If its log is behind, another follower wins
        within the range of the election timeout. Streams wait for that too, because their clients may have to read all
        keys again. A leader that steps down has already been without a quorum for an election timeout.
        """
        if self._link.term != self._last_leader_term:
            return LEADERLESS_GRACE_S, LEADERLESS_GRACE_S
        config = self._config
        pre_vote_ms = config.election_min_ms / 2
        redirect_ms = 0 if self._last_leader_id == self._link.node_id else pre_vote_ms
        stream_ms = config.election_max_ms - config.election_min_ms + pre_vote_ms
        return min(redirect_ms / 1_000, LEADERLESS_GRACE_S), min(stream_ms / 1_000, LEADERLESS_GRACE_S)

    def _fail_calls_needing_leader(self) -> None:
        """Fail the calls that require a leader, so that their clients try another node."""
        for call in list(self._calls_needing_leader):
            if not call.exchange.is_finished:
                fail_with_no_leader_error(call)


class LeaderPoll:
    """Calls `on_change` with the leader's ID, or 0 for none, whenever the leader or the term may have changed.

    A failed poll is inconclusive, because this process may have been paused past its deadline, so a short check
    follows. If that also fails, the node is not serving, and the port reports no leader.
    """

    def __init__(self, link: NodeLink, on_change: Callable[[int], None]) -> None:
        self._link = link
        self._on_change = on_change

    def query_leader(self) -> None:
        """Query the node's current leader, then follow leader changes."""
        self._send(LeadershipPollOp(), self._on_query_reply, LEADER_QUERY_TIMEOUT_MS)

    def _send(self, poll: LeadershipPollOp, on_reply: Callable[[WireReply], None], timeout_ms: int) -> None:
        self._link.request(b"", poll.declaration.name, poll, on_reply, timeout_ms=timeout_ms)

    def _on_query_reply(self, reply: WireReply) -> None:
        if reply[REPLY_STATUS]:
            self._on_change(0)
            asyncio.get_running_loop().call_later(RETRY_DELAY_S, self.query_leader)
        else:
            self._on_poll_reply(reply)

    def _on_poll_reply(self, reply: WireReply) -> None:
        if reply[REPLY_STATUS]:
            self.query_leader()
            return
        leadership = LeadershipPollOp.read_result(reply[REPLY_RESULT:])
        self._on_change(leadership.leader_id)
        poll = LeadershipPollOp(
            known_term=leadership.term, known_leader=leadership.leader_id, wait_ms=LEADER_LONG_POLL_TIMEOUT_MS
        )
        self._send(poll, self._on_poll_reply, 2 * LEADER_LONG_POLL_TIMEOUT_MS)
