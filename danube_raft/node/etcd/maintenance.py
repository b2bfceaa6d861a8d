"""Maintenance: status, alarms and hashes."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any, Final
from zlib import crc32

from danube_raft.grpc.call import Status
from danube_raft.kv.limits import MAX_STATE_BYTES
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.kv import positive
from danube_raft.node.etcd.records import answered, refused
from danube_raft.node.etcd.service import NODE, Ask, Plan, require_admin, status_of
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import R_NODE_ID, R_RESULT, R_TERM, STALE

VERSION: Final = "3.6.0"
"""The etcd version whose API this port implements. Clients use it for feature detection."""
ALARMS: Final = {1: "nospace", 2: "corrupt"}
"""The node's name for each of etcd's alarm types."""
_ALARM_TYPES: Final = {kind: number for number, kind in ALARMS.items()}
GET, ACTIVATE, DEACTIVATE = range(3)
SMALLEST: Final = 4_096
EMPTY_HASH: Final = 1
"""The hash of an empty store. It is not 0, because JSON responses omit zero values."""


def _full_status() -> Generator[Ask, Reply, Reply]:
    """The node's status with the fields that only admins get from it. etcd shows the size of the store to every user."""
    reply = yield Ask("status")
    return reply if "state_bytes" in status_of(reply) else (yield Ask("status", user=NODE))


def _require_root() -> Generator[Ask, Reply, None]:
    """Raise EtcdError if authentication is enabled and the client is not an admin. While it is disabled, any user
    passes, as in release 0.2.0."""
    if status_of((yield Ask("status")))["auth_enabled"]:
        yield from require_admin()


def status(request: Any) -> Plan:  # noqa: ARG001 -- it is empty
    """Serve Status."""
    reply = yield from _full_status()
    found = status_of(reply)
    size = max(found.get("state_bytes", 0), SMALLEST)
    answer = messages.StatusResponse(
        version=VERSION, storageVersion=VERSION, raftTerm=reply[R_TERM], leader=found["leader_id"], dbSize=size, dbSizeInUse=size,
        dbSizeQuota=MAX_STATE_BYTES, raftIndex=found["commit_index"], raftAppliedIndex=found["applied_index"],
        isLearner=is_learner(reply),
    )  # fmt: skip
    if not answer.leader:
        answer.errors.append("etcdserver: no leader")
    answer.errors.extend(f"memberID:{member} alarm:{kind.upper()}" for member, kind in alarms_of(reply))
    return answered(answer, reply)


def is_learner(reply: Reply) -> bool:
    """Whether the node that sent this status reply is a learner."""
    found = status_of(reply)
    return any(row["node_id"] == found["node_id"] and row["kind"] == "learner" for row in found.get("members", ()))


def alarms_of(reply: Reply) -> list[tuple[int, str]]:
    """The member id and kind of each active alarm in a status reply. A full store counts as an alarm of this node."""
    found = {(member, kind) for member, kind in status_of(reply).get("alarms", ())}
    if status_of(reply).get("full"):
        found.add((reply[R_NODE_ID], "nospace"))
    return sorted(found)


def alarm(request: Any) -> Plan:
    """Serve Alarm: list, activate or disarm. The alarm of a full store clears only when space is freed."""
    if request.action not in (GET, ACTIVATE, DEACTIVATE) or (request.alarm and request.alarm not in ALARMS):
        raise refused(Status.INVALID_ARGUMENT, "unknown alarm action or type")
    answer = messages.AlarmResponse()
    if request.action != GET and request.alarm:
        is_active = request.action == ACTIVATE
        reply = yield Ask("alarm", (request.memberID, ALARMS[request.alarm], is_active))
        if is_active or reply[R_RESULT]:
            answer.alarms.add(memberID=request.memberID, alarm=request.alarm)
        return answered(answer, reply)
    if request.action != GET:
        yield from _require_root()
    reply = yield from _full_status()
    if request.action == GET:
        for member, kind in alarms_of(reply):
            if request.alarm in (0, _ALARM_TYPES[kind]):
                answer.alarms.add(memberID=member, alarm=_ALARM_TYPES[kind])
    return answered(answer, reply)


def defragment(request: Any) -> Plan:  # noqa: ARG001
    """Serve Defragment as a no-op. As in etcd, the response has no header."""
    yield from _require_root()
    return messages.DefragmentResponse()


def hash_all(request: Any) -> Plan:  # noqa: ARG001
    """Serve Hash. etcd hashes its database file; this is the hash of the current keys."""
    found = yield from hash_kv(messages.HashKVRequest())
    return messages.HashResponse(header=found.header, hash=found.hash)


def hash_kv(request: Any) -> Plan:
    """Serve HashKV: a hash of all keys at a revision, the same on each member."""
    yield from _require_root()
    found, token, revision = EMPTY_HASH, None, positive(request.revision)
    while True:
        reply = yield Ask("range", (b"", None, token, revision), None if token is None else STALE)
        records, token, revision, *_ = reply[R_RESULT:]
        found = _hashed(records, found)
        del reply, records
        if token is None:
            break
    now = yield Ask("status")
    answer = messages.HashKVResponse(hash=found, hash_revision=revision)
    compacted = status_of(now).get("compaction_revision")
    answer.compact_revision = compacted + 1 if compacted else -1
    return answered(answer, now)


def _hashed(records: Iterable[tuple[Any, ...]], found: int) -> int:
    for key, value, *numbers in records:
        found = crc32(b"%d %b %d %b %d %d %d" % (len(key), key_bytes(key), len(value), value, *numbers[:3]), found)
    return found
