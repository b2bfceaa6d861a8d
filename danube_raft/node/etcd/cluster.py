"""The Cluster service. A member's ID is its node ID, and its name is its Raft address.

A membership change takes several requests to the leader, and continues without this call once it has started. From then
on, every error says that the outcome is unknown. Any other error means that the call has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from danube_raft.errors import MemberExists, MemberNotFound, NoLeader, Uncertain
from danube_raft.grpc.call import Rpc, Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, server_error, with_header
from danube_raft.node.etcd.service import NODE_REQUEST_TIMEOUT_MS, Client, NodeRequest, Procedure, serve_unary
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, WireReply
from danube_raft.wire.cluster_operations import ChangeMembersOp, LeadershipPollOp, MembersOp
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.status import MemberChangeProgress

MAX_LEADER_REQUEST_ATTEMPTS = 30
RETRY_DELAY_MS = 100
"""With `MAX_LEADER_REQUEST_ATTEMPTS`, this covers an election."""
MEMBER_CHANGE_START_TIMEOUT_S = 2.0
"""How long a change waits for a new node to respond or a learner to catch up. The error must reach etcdctl before its
5 s timeout."""
MEMBER_CHANGE_TIMEOUT_S = 60.0
"""How long one call waits for a change. The limit also stops calls whose clients have disconnected."""
DEADLINE_MARGIN_S = 0.5
"""A change fails this long before the client's deadline, so that the client receives the reason."""


def _wait_before_retry() -> Procedure:
    """Wait for `RETRY_DELAY_MS`, or until the leader changes."""
    leadership = LeadershipPollOp.read_result((yield NodeRequest(LeadershipPollOp()))[REPLY_RESULT:])
    yield NodeRequest(
        LeadershipPollOp(known_term=leadership.term, known_leader=leadership.leader_id, wait_ms=RETRY_DELAY_MS)
    )


def _query_leader(node_request: NodeRequest) -> Procedure:
    """Send a query to the leader. Retry during an election, which removing the leader causes."""
    for _ in range(MAX_LEADER_REQUEST_ATTEMPTS - 1):
        try:
            return (yield node_request)
        except EtcdError as error:
            if error.code != NoLeader.code:
                raise
        yield from _wait_before_retry()
    return (yield node_request)


def _fill_member_list(response: Any, reply: WireReply) -> Any:
    """Add all members to a response. As in etcd, its header has no revision."""
    for member in MembersOp.read_result(reply[REPLY_RESULT:]).members:
        response.members.add(
            ID=member["node_id"],
            name=member["raft_addr"],
            peerURLs=[f"http://{member['raft_addr']}"],
            clientURLs=[member["etcd_url"]] if member.get("etcd_url") else [],
            isLearner=member["kind"] == "learner",
        )
    with_header(response, reply).header.revision = 0
    return response


def list_members(request: Any) -> Procedure:
    """Serve MemberList. Only a linearizable request needs a quorum."""
    if request.linearizable:
        yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
    return _fill_member_list(messages.MemberListResponse(), (yield from _query_leader(NodeRequest(MembersOp()))))


class _MemberChange:
    """One call that changes the membership or the leader. `timeout_ms` is the client's timeout, or 0."""

    def __init__(self, action: str, member: str, timeout_ms: int, learner: bool = False) -> None:
        self._action, self._member, self._is_learner = action, member, learner
        self._started_at = monotonic()
        timeout_s = timeout_ms / 1_000
        self._time_limit_s = (
            min(MEMBER_CHANGE_TIMEOUT_S, max(timeout_s - DEADLINE_MARGIN_S, timeout_s / 2))
            if timeout_ms
            else MEMBER_CHANGE_TIMEOUT_S
        )
        self._first_reply_at: float | None = None
        """`MEMBER_CHANGE_START_TIMEOUT_S` starts at the leader's first reply, because an election may precede it."""
        self._may_have_started = False
        """Whether a request of this call may have had an effect."""

    def run(self, response: Any = None) -> Procedure:
        """Complete the change. Returns `response` with the members, or without `response` the leader's last reply."""
        try:
            reply = yield from self._poll_until_done()
            self._may_have_started = True
            return (
                reply
                if response is None
                else _fill_member_list(response, (yield from _query_leader(NodeRequest(MembersOp()))))
            )
        except EtcdError as error:
            # No request can change a member that does not exist.
            if not self._may_have_started or error.code == MemberNotFound.code:
                raise
            # Go's client would silently retry after DEADLINE_EXCEEDED, and report the result of the retry instead.
            raise server_error(
                Status.UNAVAILABLE,
                f"the outcome of the change ({self._action} {self._member}) is unknown: "
                f"{error.text.removeprefix('etcdserver: ')}. It may be complete or may still complete; list the "
                "members, or repeat the request to keep waiting",
            ) from None

    @property
    def _remaining_ms(self) -> int:
        return round(1_000 * (self._started_at + self._time_limit_s - monotonic()))

    @property
    def _is_out_of_time(self) -> bool:
        """Whether the time is too short for a pause and another request."""
        return self._remaining_ms <= 2 * RETRY_DELAY_MS

    def _poll_until_done(self) -> Procedure:
        """Poll until the change is complete, also during the election that follows the leader's removal."""
        change, failure_count = ChangeMembersOp(action=self._action, node=self._member, learner=self._is_learner), 0
        while True:
            try:
                reply = yield NodeRequest(change, timeout_ms=min(max(1, self._remaining_ms), NODE_REQUEST_TIMEOUT_MS))
            except EtcdError as error:
                self._may_have_started |= error.code == Uncertain.code
                failure_count += 1
                is_transient = error.code in (NoLeader.code, Uncertain.code)
                if not is_transient or failure_count == MAX_LEADER_REQUEST_ATTEMPTS or self._is_out_of_time:
                    raise
            else:
                progress = change.read_result(reply[REPLY_RESULT:]).progress
                if progress["done"]:
                    return reply
                failure_count = 0
                self._raise_if_timed_out(progress)
            yield from _wait_before_retry()

    def _raise_if_timed_out(self, progress: MemberChangeProgress) -> None:
        """Raise EtcdError with the reason if an unfinished change has waited long enough."""
        if self._first_reply_at is None:
            self._first_reply_at = monotonic()
        if self._action == "add" and not progress["node_id"]:
            rejection_reason = (
                f"cannot add {self._member}: no node responds at this address; start the node first, with members "
                "of this cluster as its seed_nodes, then add it"
            )
        elif self._action == "promote" and progress["entries"]:
            rejection_reason = "can only promote a learner member which is in sync with leader"
        else:
            rejection_reason, self._may_have_started = "", True
        if self._may_have_started:
            if self._is_out_of_time:
                raise server_error(Status.UNAVAILABLE, progress["waiting"])
        elif self._is_out_of_time or monotonic() - self._first_reply_at >= MEMBER_CHANGE_START_TIMEOUT_S:
            raise server_error(Status.FAILED_PRECONDITION, rejection_reason)


def serve_member_change(service: Callable[[int, Any], Procedure], call: Rpc, client: Client) -> None:
    """Serve a unary call whose service also takes the client's timeout."""
    serve_unary(partial(service, call.exchange.headers.timeout_ms or 0), call, client)


def add_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberAdd. The new node must already be running, and must not belong to a cluster."""
    address = _parse_peer_address(request.peerURLs)
    response = messages.MemberAddResponse()
    try:
        yield from _MemberChange("add", address, timeout_ms, request.isLearner).run(response)
    except EtcdError as error:
        if error.code != MemberExists.code:
            raise
        reason = f"cannot add {address}: the node belongs to another cluster; restart it with an empty data directory"
        raise server_error(Status.FAILED_PRECONDITION, reason) from None
    for member in response.members:
        if member.name == address:
            response.member.CopyFrom(member)
    return response


def _parse_peer_address(urls: Sequence[str]) -> str:
    """The Raft address in the peer URLs of a new member. Raises EtcdError."""
    if len(urls) > 1:
        raise server_error(
            Status.INVALID_ARGUMENT, "a member must have exactly one peer URL; use the node's raft_advertise"
        )
    try:
        return urlsplit(urls[0]).netloc or urls[0]
    except (IndexError, ValueError):
        raise server_error(Status.INVALID_ARGUMENT, "given member URLs are invalid") from None


def remove_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberRemove."""
    return _MemberChange("remove", str(request.ID), timeout_ms).run(messages.MemberRemoveResponse())


def promote_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberPromote."""
    return _MemberChange("promote", str(request.ID), timeout_ms).run(messages.MemberPromoteResponse())


def move_leader(timeout_ms: int, request: Any) -> Procedure:
    """Serve MoveLeader."""
    try:
        reply = yield from _MemberChange("transfer", str(request.targetID), timeout_ms).run()
    except EtcdError as error:
        if error.code != MemberNotFound.code:
            raise
        raise server_error(Status.FAILED_PRECONDITION, "bad leader transferee") from None
    return with_header(messages.MoveLeaderResponse(), reply)
