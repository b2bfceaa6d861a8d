"""Whether a node is healthy, and whether it is ready: two questions with different consequences.

Healthy: the three processes run and make progress. If they do not, the supervisor restarts them by itself, and a node
that stays unhealthy needs a look at its log. A node that waits for its seed nodes is healthy: a restart would not help.

Ready: this node serves clients now. The supervisor finds out as a client does, with one linearizable read on the node's
own client port: that takes a leader, a majority, and a state machine that keeps up. A node that is not probed reads
nothing. Each probe costs one read; `http_port.py` limits how many probes run at a time. The etcd port, if there is one, must
listen too (`etcd_process.py`).

Both answer with reasons for people: what is wrong, which node is missing, what to do. No reason means yes.
"""

from __future__ import annotations

from typing import Any

from danube_raft.errors import Overloaded, Rejected
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.readiness import missing, unsound
from danube_raft.node.supervisor.view import DOWN, FORMING, STOPPING, NodeView
from danube_raft.node.transport.client_port import OwnPort
from danube_raft.wire import client
from danube_raft.wire.credentials import NodeKeys

READ_MS = 800
"""Deadline of the read. It is below the default of `slow_request_ms`, so that probes of a node without a leader do not fill
its log with slow requests."""
ANSWER_MS = 1_500
"""The node answers a read at its deadline at the latest. Without an answer for this long, it serves no clients."""


def unhealthy(view: NodeView, now: int) -> list[str]:
    """Reasons why the node is not healthy."""
    if view.phase == FORMING:
        return []
    if view.phase == STOPPING:
        return ["the node was told to stop"]
    if view.phase == DOWN or not view.processes:
        return [f"{view.trouble}; the node is about to restart all three processes"]
    restarting = view.trouble and not any(process.ready for process in view.processes)
    reasons = [f"{view.trouble}; the node is restarting all three processes"] if restarting else []
    reasons += [
        f"{process.name} (pid {process.pid}) has made no progress for {now - process.progress_at} ms (limit: "
        f"{process.allowed_ms} ms); the node is about to restart all three processes"
        for process in view.processes
        if process.is_stuck(now)
    ]
    return reasons


def unready(view: NodeView, now: int, port: OwnPort) -> list[str]:
    """Reasons why the node is not ready; may take up to `ANSWER_MS`."""
    if view.phase == FORMING:
        return [view.waits_for() or "the node is starting"]
    reasons = unhealthy(view, now) or _starting(view) or _refused_read(port, view.keys)
    # What consensus reported may be a second old: a read that was served proves that there is a leader.
    status = view.report(CONSENSUS) | view.report(KV)
    if reasons:
        reasons += missing(status)
    elif etcd := view.etcd_unready:
        reasons = [etcd]
    return reasons + unsound(status)


def _starting(view: NodeView) -> list[str]:
    """The processes that do not serve yet, and one that loads a snapshot of the leader while the node runs."""
    doing = view.long_work()
    return [
        f"{process.name} is {doing.get(process.name, 'still starting')}"
        for process in view.processes
        if process.name in doing or not process.ready
    ]


def _refused_read(port: OwnPort, keys: NodeKeys | None) -> list[str]:
    """Why the client port did not serve a read. An overloaded node counts as ready: it serves as many clients as it can."""
    op, arguments = client.READ_NOTHING
    read = client.pack_request(op, 1, *arguments, timeout_ms=READ_MS, consistency=client.LINEARIZABLE)
    try:
        (reply,) = client.unpack_replies(port.ask(read, ANSWER_MS, keys))
    except Rejected as error:
        return [error.message]
    served = reply[client.R_STATUS] in (client.STATUS_OK, Overloaded.code)
    return [] if served else [reply[client.R_RESULT]]


def health(view: NodeView, now: int) -> dict[str, Any]:
    """The body of /health; its status is "ok", "forming" or "failing"."""
    reasons = unhealthy(view, now)
    status = "failing" if reasons else "forming" if view.phase == FORMING else "ok"
    return {"status": status, "reasons": reasons}


def readiness(view: NodeView, now: int, port: OwnPort) -> dict[str, Any]:
    """The body of /ready; its status is "ready" or "not ready". May take up to `ANSWER_MS`."""
    reasons = unready(view, now, port)
    return {"status": "not ready" if reasons else "ready", "reasons": reasons}
