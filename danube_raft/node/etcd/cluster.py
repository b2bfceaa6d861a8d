"""The Cluster service. A member's ID is its node ID, and its name is its Raft address."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from danube_raft.errors import MemberExists, MemberNotFound, NoLeader
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, answered, refused
from danube_raft.node.etcd.service import Ask, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, READ_NOTHING
from danube_raft.wire.status import MemberAnswer, MemberStatus

ATTEMPTS = 30
PAUSE_MS = 100
"""With `ATTEMPTS`, this covers an election."""
START_S = 2.0
"""How long a change waits for a new node to respond or a learner to catch up. The error must reach etcdctl before its
5 s timeout."""
CHANGE_S = 60.0
"""How long one call waits for a change. The limit also stops calls whose clients have disconnected."""


def _of_leader(ask: Ask) -> Plan:
    """Send an idempotent request to the leader. Retry during an election, which removing the leader causes."""
    for _ in range(ATTEMPTS - 1):
        try:
            return (yield ask)
        except EtcdError as refusal:
            if refusal.code != NoLeader.code:
                raise
        leader, term, _role = (yield Ask("leadership_poll"))[R_RESULT:]
        yield Ask("leadership_poll", (term, leader, PAUSE_MS))
    return (yield ask)


def _listed(answer: Any, reply: Reply) -> Any:
    """Add all members to a response. As in etcd, its header has no revision."""
    rows: Sequence[MemberStatus] = reply[R_RESULT]
    for member in rows:
        answer.members.add(
            ID=member["node_id"],
            name=member["raft_addr"],
            peerURLs=[f"http://{member['raft_addr']}"],
            clientURLs=[member["etcd_url"]] if member.get("etcd_url") else [],
            isLearner=member["kind"] == "learner",
        )
    answered(answer, reply).header.revision = 0
    return answer


def members(request: Any) -> Plan:
    """Serve MemberList. Only a linearizable request needs a quorum."""
    if request.linearizable:
        yield Ask(*READ_NOTHING, LINEARIZABLE)
    return _listed(messages.MemberListResponse(), (yield from _of_leader(Ask("members"))))


def add(request: Any) -> Plan:
    """Serve MemberAdd. The new node must already be running, and must not belong to a cluster."""
    address = _address(request.peerURLs)
    answer = messages.MemberAddResponse()
    try:
        yield from _change("add", address, request.isLearner)
    except EtcdError as refusal:
        if refusal.code != MemberExists.code:
            raise
        why = f"cannot add {address}: the node belongs to another cluster; restart it with an empty data directory"
        raise refused(Status.FAILED_PRECONDITION, why) from None
    _listed(answer, (yield from _of_leader(Ask("members"))))
    for member in answer.members:
        if member.name == address:
            answer.member.CopyFrom(member)
    return answer


def _address(urls: Sequence[str]) -> str:
    """The Raft address in the peer URLs of a new member. Raises EtcdError."""
    if len(urls) > 1:
        raise refused(
            Status.INVALID_ARGUMENT, "a member must have exactly one peer URL; use the node's raft_advertise"
        )
    try:
        return urlsplit(urls[0]).netloc or urls[0]
    except (IndexError, ValueError):
        raise refused(Status.INVALID_ARGUMENT, "given member URLs are invalid") from None


def remove(request: Any) -> Plan:
    """Serve MemberRemove."""
    return (yield from _changed("remove", request.ID, messages.MemberRemoveResponse()))


def promote(request: Any) -> Plan:
    """Serve MemberPromote."""
    return (yield from _changed("promote", request.ID, messages.MemberPromoteResponse()))


def _changed(action: str, member: int, answer: Any) -> Plan:
    yield from _change(action, str(member), False)
    return _listed(answer, (yield from _of_leader(Ask("members"))))


def _change(action: str, member: str, learner: bool) -> Plan:
    """Poll until the membership change is complete. The node replies whenever the change makes progress."""
    started_at = monotonic()
    while True:
        reply = yield from _of_leader(Ask("change_members", (action, member, learner)))
        state: MemberAnswer = reply[R_RESULT]
        if state["done"]:
            return reply
        _check_progress(action, member, state, monotonic() - started_at)


def _check_progress(action: str, member: str, state: MemberAnswer, waited_s: float) -> None:
    """Raise EtcdError with the reason if an unfinished change has waited long enough."""
    if waited_s >= START_S and action == "add" and not state["node_id"]:
        raise refused(
            Status.FAILED_PRECONDITION,
            f"cannot add {member}: no node responds at this address; start the node first, with members of this cluster as its "
            "seed_nodes, then add it",
        )
    if waited_s >= START_S and action == "promote" and state["entries"]:
        raise refused(
            Status.FAILED_PRECONDITION, "can only promote a learner member which is in sync with leader"
        )
    if waited_s >= CHANGE_S:
        raise refused(
            Status.DEADLINE_EXCEEDED,
            f"the membership change ({action} {member}) is still in progress: {state['waiting']}; retry to keep waiting",
        )


def move_leader(request: Any) -> Plan:
    """Serve MoveLeader."""
    try:
        reply = yield from _change("transfer", str(request.targetID), False)
    except EtcdError as refusal:
        if refusal.code != MemberNotFound.code:
            raise
        raise refused(Status.FAILED_PRECONDITION, "bad leader transferee") from None
    return answered(messages.MoveLeaderResponse(), reply)
