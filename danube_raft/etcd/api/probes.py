"""The HTTP probes, with etcd's paths, query options and response bodies.

    /health     no alarm, a leader, this member is listed, and a read; `?exclude=NOSPACE` ignores an alarm,
                `?serializable=true` needs no quorum
    /livez      serializable_read
    /readyz     data_corruption, serializable_read, linearizable_read, non_learner

`/livez` and `/readyz` take `?exclude=CHECK` and `?verbose`, and serve each check alone at a path such as
`/readyz/non_learner`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from typing import Final, TypeAlias
from urllib.parse import parse_qs

from danube_raft.errors import NoLeader, Overloaded
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.gateway import respond, respond_json
from danube_raft.etcd.api.maintenance import active_alarms, is_learner
from danube_raft.etcd.api.procedure import NodeRequest, parse_status
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.node.alarms import find_blocking_alarms
from danube_raft.node.condition import LOST_FILE, Condition
from danube_raft.wire.client import LINEARIZABLE, REPLY_NODE_ID, STALE, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.key_operations import GetOp
from danube_raft.wire.status import NodeStatus

Check: TypeAlias = Generator[NodeRequest, WireReply, str]
"""Returns why the check failed, or an empty string. May also raise EtcdError."""

TEXT_HEADERS: Final = {"content-type": "text/plain; charset=utf-8"}
NO_LEADER_REASON: Final = "RAFT NO LEADER"
NO_LEADER_ERROR: Final = "etcdserver: no leader"
_PROBE_KEY: Final = b"health"
"""The key that a probe reads. It need not exist."""


def _serializable_read(has_leader: bool) -> Check:  # noqa: ARG001
    yield NodeRequest(GetOp(key=_PROBE_KEY), STALE)
    return ""


def _liveness_read(has_leader: bool) -> Check:
    """The read of a liveness probe.

    It passes on a node that is overloaded or has yet to catch up, because a restart would not help.
    """
    try:
        yield from _serializable_read(has_leader)
    except EtcdError as error:
        if error.code not in (Overloaded.code, NoLeader.code):
            raise
    return ""


def _is_sole_voter(status: NodeStatus) -> bool:
    voter_ids = [member["node_id"] for member in status.get("members", ()) if member["kind"] != "learner"]
    return voter_ids == [status["node_id"]]


def _linearizable_read(has_leader: bool) -> Check:
    status_reply = yield NodeRequest(StatusOp())
    return (yield from _read_if_available(status_reply, has_leader, NO_LEADER_ERROR))


def _read_if_available(status_reply: WireReply, has_leader: bool, no_leader_reason: str) -> Check:
    status = parse_status(status_reply)
    condition = Condition.from_status(status)
    for fault in condition.faults:
        if fault.strands_clients:
            return condition.reason(fault).text

    # A sole voter serves linearizable reads even if its disk keeps it from leading.
    if not has_leader and (condition.can_vote or not _is_sole_voter(status)):
        return no_leader_reason
    yield NodeRequest(GetOp(key=_PROBE_KEY), LINEARIZABLE)
    return ""


def _check_no_corruption_alarm(has_leader: bool) -> Check:  # noqa: ARG001
    status_reply = yield NodeRequest(StatusOp())
    condition = Condition.from_status(parse_status(status_reply))
    if condition.has(LOST_FILE):
        return condition.reason(LOST_FILE).text
    alarms = active_alarms(status_reply)
    return "alarm activated: CORRUPT" if any(alarm_kind == "corrupt" for _, alarm_kind in alarms) else ""


def _check_not_learner(has_leader: bool) -> Check:  # noqa: ARG001
    status_reply = yield NodeRequest(StatusOp())
    return "not supported for learner" if is_learner(status_reply) else ""


Checks: TypeAlias = Mapping[str, Callable[[bool], Check]]
_CHECK_GROUP_BY_PATH: Final[Mapping[str, Checks]] = {
    "/livez": {"serializable_read": _liveness_read},
    "/readyz": {
        "data_corruption": _check_no_corruption_alarm,
        "serializable_read": _serializable_read,
        "linearizable_read": _linearizable_read,
        "non_learner": _check_not_learner,
    },
}
_SINGLE_CHECK_BY_PATH: Final = {
    f"{group}/{name}": {name: check} for group, checks in _CHECK_GROUP_BY_PATH.items() for name, check in checks.items()
}
PATHS: Final = frozenset(("/health", *_CHECK_GROUP_BY_PATH, *_SINGLE_CHECK_BY_PATH))


def require_get_or_head(exchange: Exchange) -> bool:
    """Whether the method is GET or HEAD. Any other is rejected here."""
    if exchange.headers.fields[":method"] in ("GET", "HEAD"):
        return True
    respond(exchange, 405, b"Method Not Allowed\n", {**TEXT_HEADERS, "allow": "GET, HEAD"})
    return False


def serve(exchange: Exchange, path: str, client: Client | None, has_leader: bool) -> None:
    """Serve a request for one of `PATHS`. Without a `client`, the node is waiting for its cluster."""
    if not require_get_or_head(exchange):
        return
    query = parse_qs(exchange.headers.fields[":path"].partition("?")[2], keep_blank_values=True)
    excluded_checks = query.get("exclude", [])

    def report_health(reason: str) -> None:
        if reason:
            respond_json(exchange, 503, {"health": "false", "reason": reason})
        else:
            respond_json(exchange, 200, {"health": "true", "reason": reason})

    def report_checks(failures: Mapping[str, str]) -> None:
        lines = "".join(
            f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n" for name, reason in failures.items()
        )
        if any(failures.values()):
            respond(exchange, 503, f"{lines}\n".encode(), TEXT_HEADERS)
        else:
            respond(exchange, 200, f"{lines if 'verbose' in query else ''}ok\n".encode(), TEXT_HEADERS)

    def on_error(error: EtcdError) -> None:
        report_health(f"RANGE ERROR:{error.text}")

    exchange.is_working = True
    if path == "/health":
        is_serializable = query.get("serializable", [""])[0] == "true"
        if client is None:
            report_health("" if is_serializable else NO_LEADER_REASON)
        else:
            client.run(_check_health(excluded_checks, is_serializable, has_leader), report_health, on_error)
    else:
        checks = _SINGLE_CHECK_BY_PATH.get(path) or {
            name: check for name, check in _CHECK_GROUP_BY_PATH[path].items() if name not in excluded_checks
        }
        if client is None:
            report_checks({name: NO_LEADER_ERROR if name == "linearizable_read" else "" for name in checks})
        else:
            client.run(_run_checks(checks, has_leader), report_checks, on_error)


def _check_health(excluded: list[str], is_serializable: bool, has_leader: bool) -> Check:
    status_reply = yield NodeRequest(StatusOp())
    status = parse_status(status_reply)
    node_id = status_reply[REPLY_NODE_ID]

    # A load balancer must keep the members that still accept writes.
    for _, kind in find_blocking_alarms(status, node_id):
        if kind.upper() not in excluded:
            condition = Condition.from_status(status)
            cause = f": {condition.reason(LOST_FILE).text}" if condition.has(LOST_FILE) else ""
            return f"ALARM {kind.upper()}{cause}"

    if is_serializable:
        return (yield from _liveness_read(has_leader))
    if has_leader and status.get("etcd_member_pending"):
        return "the member list has yet to show this member's name and URLs"
    return (yield from _read_if_available(status_reply, has_leader, NO_LEADER_REASON))


def _run_checks(checks: Checks, has_leader: bool) -> Generator[NodeRequest, WireReply, dict[str, str]]:
    """Return the failure reason of each check, or an empty string."""
    failures = {}
    for name, check in checks.items():
        try:
            failures[name] = yield from check(has_leader)
        except EtcdError as error:
            failures[name] = error.text
    return failures
