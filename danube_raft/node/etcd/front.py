"""Routes each request on the etcd port to its handler. `ONCE` lists the plain unary methods, `STREAMS` the streaming methods.

This module also tracks whether the node has a leader, and fails the calls that require a leader when it has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from danube_raft.grpc.call import GrpcCall, Rpc, Status
from danube_raft.grpc.exchange import Exchange
from danube_raft.node.etcd import (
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
from danube_raft.node.etcd.auth.callers import Callers
from danube_raft.node.etcd.auth.calls import AuthService
from danube_raft.node.etcd.gateway import PATHS, JsonCall, answer, refuse
from danube_raft.node.etcd.health import Health
from danube_raft.node.etcd.messages import METHODS, Method
from danube_raft.node.etcd.metrics import Metrics, serve_metrics
from danube_raft.node.etcd.service import NODE, Client, Service, serve_once
from danube_raft.node.etcd.snapshot import SnapshotCalls
from danube_raft.node.etcd.watches import stream as watch_stream
from danube_raft.node.transport.node_link import NodeLink, Reply
from danube_raft.wire.client import R_RESULT, R_STATUS

NEEDS_LEADER = "hasleader"
"""The metadata key that marks a call which must fail when the node has no leader."""
JSON_NEEDS_LEADER = f"grpc-metadata-{NEEDS_LEADER}"
LEADERLESS_S: Final = 3.0
"""As in etcd, open calls survive this long without a leader. An election takes much less time."""
POLL_MS: Final = 10_000
CHECK_MS: Final = 1_000
AGAIN_S: Final = 0.1
SWEEP_MIN: Final = 100
VERSIONS: Final = dict.fromkeys(("etcdserver", "etcdcluster", "storage"), maintenance.VERSION)

ONCE: Final[Mapping[str, Service]] = {
    "/etcdserverpb.KV/Range": kv.find,
    "/etcdserverpb.KV/Put": kv.put,
    "/etcdserverpb.KV/DeleteRange": kv.delete,
    "/etcdserverpb.KV/Txn": txn.txn,
    "/etcdserverpb.KV/Compact": kv.compact,
    "/etcdserverpb.Lease/LeaseGrant": lease.grant,
    "/etcdserverpb.Lease/LeaseRevoke": lease.revoke,
    "/etcdserverpb.Lease/LeaseTimeToLive": lease.time_to_live,
    "/etcdserverpb.Lease/LeaseLeases": lease.leases,
    "/etcdserverpb.Cluster/MemberList": cluster.members,
    "/etcdserverpb.Maintenance/Alarm": maintenance.alarm,
    "/etcdserverpb.Maintenance/Status": maintenance.status,
    "/etcdserverpb.Maintenance/Defragment": maintenance.defragment,
    "/etcdserverpb.Maintenance/Hash": maintenance.hash_all,
    "/etcdserverpb.Maintenance/HashKV": maintenance.hash_kv,
    "/v3lockpb.Lock/Lock": locks.lock,
    "/v3lockpb.Lock/Unlock": locks.unlock,
    "/v3electionpb.Election/Campaign": election.campaign,
    "/v3electionpb.Election/Proclaim": election.proclaim,
    "/v3electionpb.Election/Leader": election.leader,
    "/v3electionpb.Election/Resign": election.resign,
}
"""Unary methods: one request, one response."""
STREAMS: Final[Mapping[str, Callable[[Rpc, Client], None]]] = {
    "/etcdserverpb.KV/RangeStream": range_stream.serve,
    "/etcdserverpb.Watch/Watch": watch_stream.serve,
    "/etcdserverpb.Lease/LeaseKeepAlive": lease.keep_alive,
    "/v3electionpb.Election/Observe": election.observe,
}


SERVED: Final[Mapping[str, Callable[[Rpc, Client], None]]] = {
    **{path: partial(serve_once, service) for path, service in ONCE.items()},
    "/etcdserverpb.Cluster/MemberAdd": partial(cluster.serve_change, cluster.add),
    "/etcdserverpb.Cluster/MemberRemove": partial(cluster.serve_change, cluster.remove),
    "/etcdserverpb.Cluster/MemberPromote": partial(cluster.serve_change, cluster.promote),
    "/etcdserverpb.Maintenance/MoveLeader": partial(cluster.serve_change, cluster.move_leader),
    **STREAMS,
}


def _end_leaderless(call: Rpc) -> None:
    call.finish(status=Status.UNAVAILABLE, text="etcdserver: no leader")


class Front:
    """Serves the requests of all connections."""

    def __init__(self, link: NodeLink, has_keys: bool, metrics: Metrics | None = None) -> None:
        self._metrics = metrics
        self._callers = Callers(link, has_keys)
        self._health = Health()
        self._served: Mapping[str, Callable[[Rpc, Client], None]] = {
            **SERVED,
            **AuthService(self._callers.accepts_passwords).served,
            "/etcdserverpb.Maintenance/Snapshot": SnapshotCalls().serve,
            "/grpc.health.v1.Health/Check": partial(serve_once, self._health.check),
            "/grpc.health.v1.Health/Watch": self._health.watch,
        }
        self._prober = Client(link, NODE)
        """Runs the health checks, which reveal no data and so need no permission of the caller."""
        self.has_leader = True
        self._needing: set[Rpc] = set()
        """Calls that require a leader, including completed calls that have not been swept yet."""
        self._sweep_at = SWEEP_MIN
        """The size of `_needing` at which completed calls are swept."""
        self._ending: asyncio.TimerHandle | None = None

    def serve(self, exchange: Exchange) -> None:
        """Serve a request."""
        fields = exchange.headers.fields
        path = fields[":path"].partition("?")[0]
        if "origin" in fields:
            # Any web page can make a browser send a POST, from loopback or with the user's certificate. Browsers add
            # this header to every such request.
            exchange.on_end = partial(
                refuse, exchange, 403, Status.PERMISSION_DENIED, "requests from web pages are not allowed"
            )
        elif path in METHODS:
            method = METHODS[path]
            call = GrpcCall(exchange, method.decode)
            if fields.get(NEEDS_LEADER) != "true" or self._admit_needing(call, method):
                self._served[path](call, self._callers.client(exchange))
        else:
            self._serve_other(exchange, path)

    def _serve_other(self, exchange: Exchange, path: str) -> None:
        fields = exchange.headers.fields
        if fields.get("content-type", "").startswith("application/grpc"):
            # Respond immediately, because the client of a streaming method waits for a response before it half-closes.
            GrpcCall(exchange, bytes).finish(status=Status.UNIMPLEMENTED, text=unsupported.of_method(path))
            return
        if path.startswith("/v3beta/"):
            path = path.replace("/v3beta/", "/v3/", 1)
        if path in PATHS and fields[":method"] == "POST":
            self._serve_json(exchange, PATHS[path])
        else:
            # An earlier response would reset the stream, and a client that is still sending may report only the reset.
            exchange.on_end = lambda: self._serve_plain(exchange, path)

    def _serve_json(self, exchange: Exchange, path: str) -> None:
        call = JsonCall(exchange, path)
        if exchange.headers.fields.get(JSON_NEEDS_LEADER) != "true":
            self._served[path](call, self._callers.client(exchange))
        elif not self.has_leader:
            call.on_end = partial(_end_leaderless, call)
        elif self._admit_needing(call, METHODS[path]):
            self._served[path](call, self._callers.client(exchange))

    def _serve_plain(self, exchange: Exchange, path: str) -> None:
        if path in PATHS:
            refuse(exchange, 501, Status.UNIMPLEMENTED, "Method Not Allowed")
        elif path == "/version":
            answer(exchange, 200, VERSIONS)
        elif path in probes.PATHS:
            probes.serve(exchange, path, self._prober, self.has_leader)
        elif path == "/metrics" and self._metrics is not None:
            serve_metrics(exchange, self._callers.client(exchange), self._metrics)
        elif reason := unsupported.of_route(path):
            refuse(exchange, 501, Status.UNIMPLEMENTED, reason)
        else:
            refuse(exchange, 404, Status.NOT_FOUND, "Not Found")

    def _admit_needing(self, call: Rpc, method: Method) -> bool:
        """Admit a call that requires a leader. If there is no leader, fail the call and return False."""
        if not self.has_leader:
            _end_leaderless(call)
            return False
        if method.has_many_answers:
            self._needing.add(call)
            if len(self._needing) >= self._sweep_at:
                self._needing = {each for each in self._needing if not each.exchange.is_over}
                self._sweep_at = max(SWEEP_MIN, 2 * len(self._needing))
        return True

    def leader_changed(self, has_leader: bool) -> None:
        """Record whether the node has a leader."""
        self.has_leader = has_leader
        self._health.set_serving(has_leader)
        if has_leader and self._ending is not None:
            self._ending.cancel()
            self._ending = None
        elif not has_leader and self._ending is None:
            self._ending = asyncio.get_running_loop().call_later(LEADERLESS_S, self._end_needing)

    def _end_needing(self) -> None:
        """Fail the calls that require a leader, so that their clients try another node."""
        self._ending = None
        calls, self._needing = self._needing, set()
        for call in calls:
            if not call.exchange.is_over:
                _end_leaderless(call)


class LeaderPoll:
    """Calls `changed` with whether there is a leader, whenever that may have changed.

    A failed poll is inconclusive, because this process may have been paused past its deadline, so a short check
    follows. If that also fails, the node is not serving, and the port reports no leader.
    """

    def __init__(self, link: NodeLink, changed: Callable[[bool], None]) -> None:
        self._link = link
        self._changed = changed

    def check(self) -> None:
        """Query the node's current leader, then follow leader changes."""
        self._link.request(b"", "leadership_poll", (0, 0, 0), self._checked, timeout_ms=CHECK_MS)

    def _checked(self, reply: Reply) -> None:
        if reply[R_STATUS]:
            self._changed(False)
            asyncio.get_running_loop().call_later(AGAIN_S, self.check)
        else:
            self._polled(reply)

    def _polled(self, reply: Reply) -> None:
        if reply[R_STATUS]:
            self.check()
            return
        leader, term, _ = reply[R_RESULT:]
        self._changed(leader != 0)
        self._link.request(b"", "leadership_poll", (term, leader, POLL_MS), self._polled, timeout_ms=2 * POLL_MS)
