"""The Cluster service. `node/etcd_members.py` describes the members that it lists and changes.

A membership change takes several requests to the leader, and continues without this call once it has started. From then
on, every error says that the outcome is unknown. Any other error means that the call has changed nothing.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import monotonic
from typing import Any

from danube_raft.config.peer_urls import has_peer_url, peer_url_address, peer_url_addresses
from danube_raft.errors import MemberNotFound, MembersChanging, NoLeader, Uncertain
from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.maintenance import read_status_as_admin
from danube_raft.etcd.api.procedure import (
    NODE_REQUEST_TIMEOUT_MS,
    OBSERVER,
    NodeRequest,
    Procedure,
    parse_status,
    usable_time_s,
)
from danube_raft.etcd.api.records import HEADER_IDS, EtcdError, server_error, with_header
from danube_raft.etcd.api.unary import serve_unary
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, WireReply
from danube_raft.wire.cluster_operations import (
    INVALID_MEMBER_URLS,
    NOT_A_LEARNER,
    TOO_MANY_LEARNERS,
    TOO_MANY_RESERVATIONS,
    ChangeEtcdMembersOp,
    ChangeMembersOp,
    EtcdMembersOp,
    LeadershipPollOp,
)
from danube_raft.wire.entry import EtcdMember
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.status import EtcdMemberStatus, MemberChangeProgress, NodeStatus

MAX_MEMBER_ID = (1 << 64) - 1
# The pause between two requests is a quarter of the call's duration so far, within these bounds.
MIN_RETRY_DELAY_MS = 2
MAX_RETRY_DELAY_MS = 100
NODE_WAIT_TIMEOUT_S = 2.0
"""How long a call waits for a new node to respond or join, or for a learner to catch up. etcd responds at once instead,
so this wait takes at most half of the remaining time, and never costs the client its response."""
DEFAULT_MEMBER_CHANGE_TIMEOUT_MS = 60_000
"""The timeout of a call without a deadline."""


def _fill_member_list(response: Any, reply: WireReply, members: Iterable[EtcdMemberStatus]) -> Any:
    """Add the members to a response. As in etcd, its header has no revision."""
    for member in members:
        response.members.add(
            ID=member["member_id"],
            name=member["name"],
            peerURLs=member["peer_urls"],
            clientURLs=member["client_urls"],
            isLearner=member["is_learner"],
        )
    with_header(response, reply).header.revision = 0
    return response


def _parse_members(status_reply: WireReply) -> Sequence[EtcdMemberStatus]:
    status = parse_status(status_reply)
    if "etcd_members" not in status:
        raise server_error(Status.UNAVAILABLE, "the node is still reading its log")
    return status["etcd_members"]


def _has_lost_member_id(status: NodeStatus, member_id: int) -> bool:
    """Whether this node had the member ID, and its committed configuration no longer lists it."""
    listed_ids = [member["member_id"] for member in status.get("etcd_members", ())]
    return member_id == HEADER_IDS.member_id and bool(listed_ids) and member_id not in listed_ids


def list_members(request: Any) -> Procedure:
    """Serve MemberList. Unlike a read, the status is available on a node that has yet to join or catch up."""
    if request.linearizable:
        reply = yield NodeRequest(EtcdMembersOp(), LINEARIZABLE, user=OBSERVER)
        members = EtcdMembersOp.read_result(reply[REPLY_RESULT:]).members
    else:
        reply = yield from read_status_as_admin(OBSERVER)
        members = _parse_members(reply)
    return _fill_member_list(messages.MemberListResponse(), reply, members)


class _MemberChange:
    """One call that changes the membership or the leader. `timeout_ms` is the client's timeout, or 0."""

    def __init__(self, change: ChangeEtcdMembersOp, timeout_ms: int) -> None:
        self._change = change
        self._started_at = monotonic()
        self._leader_seen_at = self._started_at
        self._give_up_at = self._started_at + usable_time_s(timeout_ms or DEFAULT_MEMBER_CHANGE_TIMEOUT_MS)
        self._reject_at: float | None = None
        """When a change that cannot start is rejected. Set at the leader's first reply, after any election."""
        self._may_have_started = False
        """Whether a request of this call may have had an effect."""

    def run(self, response: Any = None) -> Procedure:
        """Complete the change. Returns `response` with the members, or without `response` the leader's last reply."""
        change = self._change
        try:
            reply = yield from self._poll_until_done()
            self._may_have_started = True
            if response is None:
                return reply
            if change.action == "remove":
                # The removed member may be this node, which can then no longer reach a quorum.
                status_reply = yield from read_status_as_admin()
                members = [each for each in _parse_members(status_reply) if each["member_id"] != change.member_id]
                return _fill_member_list(response, status_reply, members)
            status_reply = yield from self._read_members_after_change(reply)
            return _fill_member_list(response, status_reply, _parse_members(status_reply))
        except EtcdError as error:
            # No request can change a member that does not exist.
            if not self._may_have_started or error.code == MemberNotFound.code:
                raise self._translate_rejection(error) from None
            member = ",".join(change.peer_urls) if change.action == "add" else f"{change.member_id:x}"
            # Go's client would silently retry after DEADLINE_EXCEEDED, and report the result of the retry instead.
            raise server_error(
                Status.UNAVAILABLE,
                f"the outcome of the change ({change.action} {member}) is unknown: "
                f"{error.text.removeprefix('etcdserver: ')}. It may be complete or may still complete; list the "
                "members, and repeat the request if they do not show it",
            ) from None

    def _translate_rejection(self, error: EtcdError) -> EtcdError:
        text = error.text.removeprefix("etcdserver: ")
        if error.code == MemberNotFound.code and self._change.action == "transfer":
            text = "bad leader transferee"
        elif text not in (NOT_A_LEARNER, TOO_MANY_LEARNERS, TOO_MANY_RESERVATIONS):
            return error
        return server_error(Status.FAILED_PRECONDITION, text)

    def _read_members_after_change(self, leader_reply: WireReply) -> Procedure:
        """Read the members. If the node of a new member is already running, wait briefly for it to join."""
        while True:
            try:
                yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE, self._request_timeout_ms)
                break
            except EtcdError as error:
                if error.code != NoLeader.code or not self._can_retry:
                    raise
            yield from self._pause()

        is_node_running = ChangeMembersOp.read_result(leader_reply[REPLY_RESULT:]).progress.get("node_id")
        wait_until = self._end_of_wait_for_node()
        while True:
            reply = yield from read_status_as_admin()
            members = parse_status(reply).get("etcd_members", ())
            reserved_ids = [member["member_id"] for member in members if not member["node_id"]]
            is_joining = is_node_running and self._change.member_id in reserved_ids
            if not is_joining or monotonic() >= wait_until:
                return reply
            yield from self._pause()

    @property
    def _remaining_ms(self) -> int:
        return round(1_000 * (self._give_up_at - monotonic()))

    @property
    def _request_timeout_ms(self) -> int:
        """The last request also gets time for its reply, because a timeout would make the outcome unknown."""
        return min(max(self._remaining_ms, MAX_RETRY_DELAY_MS), NODE_REQUEST_TIMEOUT_MS)

    @property
    def _can_retry(self) -> bool:
        """Whether to retry a failed request. Like every call, a change fails if there is no leader for too long."""
        return self._remaining_ms > 0 and 1_000 * (monotonic() - self._leader_seen_at) < NODE_REQUEST_TIMEOUT_MS

    def _end_of_wait_for_node(self) -> float:
        return monotonic() + min(NODE_WAIT_TIMEOUT_S, self._remaining_ms / 2_000)

    def _pause(self) -> Procedure:
        """Wait before the next request, but only until the leader changes. Raises EtcdError if the client is gone."""
        reply = yield NodeRequest(LeadershipPollOp())
        leadership = LeadershipPollOp.read_result(reply[REPLY_RESULT:])

        elapsed_ms = round(1_000 * (monotonic() - self._started_at))
        wait_ms = max(MIN_RETRY_DELAY_MS, min(elapsed_ms // 4, MAX_RETRY_DELAY_MS, self._remaining_ms // 2))
        yield NodeRequest(
            LeadershipPollOp(known_term=leadership.term, known_leader=leadership.leader_id, wait_ms=wait_ms)
        )

    def _poll_until_done(self) -> Procedure:
        """Poll until the change is complete, also during the election that follows the leader's removal."""
        while True:
            change = self._change._replace(is_repeat=self._may_have_started)
            try:
                reply = yield NodeRequest(change, timeout_ms=self._request_timeout_ms)
            except EtcdError as error:
                if error.code == Uncertain.code:
                    self._may_have_started = True
                is_retryable = error.code in (NoLeader.code, Uncertain.code, MembersChanging.code)
                if not is_retryable or not self._can_retry:
                    raise
            else:
                self._leader_seen_at = monotonic()
                progress = change.read_result(reply[REPLY_RESULT:]).progress
                if progress["done"]:
                    return reply
                self._raise_if_timed_out(progress)

            yield from self._pause()
            if self._change.action == "remove" and self._may_have_started:
                # The leader no longer responds to a node that it has removed.
                reply = yield from read_status_as_admin()
                if _has_lost_member_id(parse_status(reply), self._change.member_id):
                    return reply

    def _raise_if_timed_out(self, progress: MemberChangeProgress) -> None:
        """Raise EtcdError with the reason if an unfinished change has waited long enough."""
        if self._reject_at is None:
            self._reject_at = self._end_of_wait_for_node()

        if self._change.action == "promote" and progress["entries"]:
            rejection_reason = "can only promote a learner member which is in sync with leader"
        else:
            rejection_reason = ""
            self._may_have_started = True

        if self._may_have_started:
            if self._remaining_ms <= 0:
                raise server_error(Status.UNAVAILABLE, progress["waiting"])
        elif monotonic() >= self._reject_at:
            raise server_error(Status.FAILED_PRECONDITION, rejection_reason)


def serve_member_change(service: Callable[[int, Any], Procedure], call: Rpc, client: Client) -> None:
    """Serve a unary call whose service also takes the client's timeout."""
    serve_unary(partial(service, call.exchange.headers.timeout_ms or 0), call, client)


def _parse_peer_urls(urls: Sequence[str]) -> tuple[str, ...]:
    """Validate peer URLs. A Raft address without a scheme stands for an `http` URL. Raises EtcdError."""
    peer_urls = tuple(url if "://" in url else f"http://{url}" for url in map(str.strip, urls))
    is_within_size_limit = EtcdMember(0, peer_urls=peer_urls).is_within_size_limit
    if not (peer_urls and is_within_size_limit and all(map(peer_url_address, peer_urls))):
        raise server_error(Status.INVALID_ARGUMENT, INVALID_MEMBER_URLS)
    return peer_urls


def add_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberAdd."""
    peer_urls = _parse_peer_urls(request.peerURLs)
    member_id = 1 + secrets.randbelow(MAX_MEMBER_ID)
    change = ChangeEtcdMembersOp(action="add", member_id=member_id, peer_urls=peer_urls, learner=request.isLearner)
    response = yield from _MemberChange(change, timeout_ms).run(messages.MemberAddResponse())
    for member in response.members:
        if any(has_peer_url(member.peerURLs, address) for address in peer_url_addresses(peer_urls)):
            response.member.CopyFrom(member)
    return response


def update_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberUpdate."""
    change = ChangeEtcdMembersOp(action="update", member_id=request.ID, peer_urls=_parse_peer_urls(request.peerURLs))
    return _MemberChange(change, timeout_ms).run(messages.MemberUpdateResponse())


def remove_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberRemove."""
    change = ChangeEtcdMembersOp(action="remove", member_id=request.ID)
    return _MemberChange(change, timeout_ms).run(messages.MemberRemoveResponse())


def promote_member(timeout_ms: int, request: Any) -> Procedure:
    """Serve MemberPromote."""
    change = ChangeEtcdMembersOp(action="promote", member_id=request.ID)
    return _MemberChange(change, timeout_ms).run(messages.MemberPromoteResponse())


def move_leader(timeout_ms: int, request: Any) -> Procedure:
    """Serve MoveLeader. As in etcd, the response has no header."""
    change = ChangeEtcdMembersOp(action="transfer", member_id=request.targetID)
    yield from _MemberChange(change, timeout_ms).run()
    return messages.MoveLeaderResponse()
