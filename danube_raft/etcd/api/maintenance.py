"""Maintenance: status, alarms and hashes."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any, Final
from zlib import crc32

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.kv import positive_or_none
from danube_raft.etcd.api.procedure import (
    INTERNAL_SUPERUSER,
    OBSERVER,
    NodeRequest,
    Procedure,
    parse_status,
    require_admin,
)
from danube_raft.etcd.api.records import server_error, with_header
from danube_raft.etcd.grpc.call import Status
from danube_raft.node.alarms import find_alarms, to_member_id
from danube_raft.version import ETCD_VERSION
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import REPLY_NODE_ID, REPLY_RESULT, REPLY_TERM, SESSION, STALE, WireReply
from danube_raft.wire.cluster_operations import AlarmOp, StatusOp
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.records import CREATE_REVISION, KEY, MOD_REVISION, VALUE, VERSION, WireRecord

ALARM_NAMES: Final = {1: "nospace", 2: "corrupt"}
"""The node's name for each of etcd's alarm types."""
_ALARM_TYPES: Final = {kind: number for number, kind in ALARM_NAMES.items()}
ALARM_GET, ALARM_ACTIVATE, ALARM_DEACTIVATE = range(3)
MIN_REPORTED_DB_BYTES: Final = 4_096
EMPTY_STORE_HASH: Final = 1
"""The hash of an empty store. It is not 0, because JSON responses omit zero values."""
_BRIEF_STATUS: Final = StatusOp(brief=True)


def read_status_as_admin(user: bytes | None = None) -> Generator[NodeRequest, WireReply, WireReply]:
    """The brief status with its admin-only fields, because etcd shows the size of the store to every user."""
    reply = yield NodeRequest(_BRIEF_STATUS, user=user)
    if "state_bytes" in parse_status(reply):
        return reply
    return (yield NodeRequest(_BRIEF_STATUS, user=INTERNAL_SUPERUSER))


def _require_root() -> Generator[NodeRequest, WireReply, None]:
    """Raise EtcdError if authentication is enabled and the client is not an admin. Otherwise any user passes."""
    if parse_status((yield NodeRequest(StatusOp())))["auth_enabled"]:
        yield from require_admin("use the Maintenance service")


def status(request: Any) -> Procedure:  # noqa: ARG001 -- it is empty
    """Serve Status."""
    reply = yield from read_status_as_admin(OBSERVER)
    node_status = parse_status(reply)
    db_bytes = max(node_status.get("state_bytes", 0), MIN_REPORTED_DB_BYTES)

    response = messages.StatusResponse(
        version=ETCD_VERSION,
        storageVersion=ETCD_VERSION,
        raftTerm=reply[REPLY_TERM],
        leader=to_member_id(node_status, node_status["leader_id"]),
        dbSize=db_bytes,
        dbSizeInUse=db_bytes,
        dbSizeQuota=node_status.get("quota_bytes", 0),
        raftIndex=node_status["commit_index"],
        raftAppliedIndex=node_status["applied_index"],
        isLearner=is_learner(reply),
    )

    if not response.leader:
        response.errors.append("etcdserver: no leader")
    response.errors.extend(f"memberID:{member} alarm:{kind.upper()}" for member, kind in active_alarms(reply))
    return with_header(response, reply)


def is_learner(reply: WireReply) -> bool:
    """Whether the node that sent this status reply is a learner."""
    node_status = parse_status(reply)
    return any(
        member_row["node_id"] == node_status["node_id"] and member_row["kind"] == "learner"
        for member_row in node_status.get("members", ())
    )


def active_alarms(reply: WireReply) -> list[tuple[int, str]]:
    """The member ID and kind of each active alarm in a status reply."""
    return find_alarms(parse_status(reply), reply[REPLY_NODE_ID])


def alarm(request: Any) -> Procedure:
    """Serve Alarm: list, activate or disarm. An alarm that has a cause (`node/alarms.py`) clears only with it."""
    is_action_known = request.action in (ALARM_GET, ALARM_ACTIVATE, ALARM_DEACTIVATE)
    is_type_known = not request.alarm or request.alarm in ALARM_NAMES
    if not (is_action_known and is_type_known):
        raise server_error(Status.INVALID_ARGUMENT, "unknown alarm action or type")

    response = messages.AlarmResponse()
    if request.action != ALARM_GET and request.alarm:
        is_active = request.action == ALARM_ACTIVATE
        reply = yield NodeRequest(AlarmOp(member=request.memberID, kind=ALARM_NAMES[request.alarm], active=is_active))
        if is_active or AlarmOp.read_result(reply[REPLY_RESULT:]).changed:
            response.alarms.add(memberID=request.memberID, alarm=request.alarm)
        return with_header(response, reply)

    if request.action != ALARM_GET:
        yield from _require_root()
    reply = yield from read_status_as_admin(OBSERVER)
    if request.action == ALARM_GET:
        for member, kind in active_alarms(reply):
            if request.alarm in (0, _ALARM_TYPES[kind]):
                response.alarms.add(memberID=member, alarm=_ALARM_TYPES[kind])
    return with_header(response, reply)


def defragment(request: Any) -> Procedure:  # noqa: ARG001
    """Serve Defragment as a no-op. As in etcd, the response has no header."""
    yield from _require_root()
    return messages.DefragmentResponse()


def hash_all(request: Any) -> Procedure:  # noqa: ARG001
    """Serve Hash. etcd hashes its database file; this is the hash of the current keys."""
    kv_hash = yield from hash_kv(messages.HashKVRequest())
    return messages.HashResponse(header=kv_hash.header, hash=kv_hash.hash)


def hash_kv(request: Any) -> Procedure:
    """Serve HashKV: a hash of all keys at a revision, the same on each member."""
    yield from _require_root()

    checksum = EMPTY_STORE_HASH
    page_token = None
    revision = positive_or_none(request.revision)
    while True:
        consistency = SESSION if page_token is None else STALE
        reply = yield NodeRequest(RangeOp(token=page_token, revision=revision), consistency)
        page = RangeOp.read_result(reply[REPLY_RESULT:])
        checksum = _update_checksum(page.records, checksum)
        page_token = page.token
        revision = page.revision
        del reply, page
        if page_token is None:
            break

    status_reply = yield NodeRequest(StatusOp())
    response = messages.HashKVResponse(hash=checksum, hash_revision=revision)
    compaction_revision = parse_status(status_reply).get("compaction_revision")
    response.compact_revision = compaction_revision + 1 if compaction_revision else -1
    return with_header(response, status_reply)


def _update_checksum(records: Iterable[WireRecord], checksum: int) -> int:
    for record in records:
        key = record[KEY]
        value = record[VALUE] or b""
        revisions_and_version = record[CREATE_REVISION], record[MOD_REVISION], record[VERSION]
        checksum = crc32(
            b"%d %b %d %b %d %d %d" % (len(key), key_bytes(key), len(value), value, *revisions_and_version), checksum
        )
    return checksum
