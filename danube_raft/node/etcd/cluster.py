"""Cluster: the members. Their ids are the node ids, their names the addresses at which the nodes reach each other."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

from danube_raft.errors import MemberNotFound, NoLeader
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, answered, refused
from danube_raft.node.etcd.service import Ask, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.client import R_RESULT

ATTEMPTS = 30
PAUSE_MS = 100
"""With `ATTEMPTS`, this covers an election."""


def _of_leader(ask: Ask) -> Plan:
    """Send a request to the leader. Retry during an election, which removing the leader causes. These requests are safe to repeat."""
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
    """The answer with all members. As with etcd, its header has no revision."""
    for member in reply[R_RESULT]:
        answer.members.add(
            ID=member["node_id"],
            name=member["raft_addr"],
            peerURLs=[f"http://{member['raft_addr']}"],
            clientURLs=[member["etcd_url"]] if member.get("etcd_url") else [],
            isLearner=member["kind"] == "learner",
        )
    answered(answer, reply).header.revision = 0
    return answer


def members(request: Any) -> Plan:  # noqa: ARG001 -- every answer is that of the leader
    """Serve MemberList."""
    return _listed(messages.MemberListResponse(), (yield from _of_leader(Ask("members"))))


def add(request: Any) -> Plan:
    """Serve MemberAdd. The new node must run already, without a cluster."""
    if len(request.peerURLs) != 1:
        raise refused(Status.INVALID_ARGUMENT, "given member URLs are invalid")
    url = str(request.peerURLs[0])
    address = urlsplit(url).netloc or url
    answer = messages.MemberAddResponse()
    yield from _change("add", address, request.isLearner)
    _listed(answer, (yield from _of_leader(Ask("members"))))
    for member in answer.members:
        if member.name == address:
            answer.member.CopyFrom(member)
    return answer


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
    """Repeat the request until the change is done. The node answers as soon as it knows more."""
    while True:
        reply = yield from _of_leader(Ask("change_members", (action, member, learner)))
        if reply[R_RESULT]["done"]:
            return reply


def move_leader(request: Any) -> Plan:
    """Serve MoveLeader."""
    try:
        reply = yield from _change("transfer", str(request.targetID), False)
    except EtcdError as refusal:
        if refusal.code != MemberNotFound.code:
            raise
        raise refused(Status.FAILED_PRECONDITION, "bad leader transferee") from None
    return answered(messages.MoveLeaderResponse(), reply)
