"""Maintenance, and what clients ask of Auth and Health."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.kv.limits import MAX_STATE_BYTES
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import answered, refused
from danube_raft.node.etcd.service import Ask, Client, Plan
from danube_raft.wire.byte_key import bytes_of
from danube_raft.wire.client import R_NODE_ID, R_RESULT, R_TERM, STALE

VERSION: Final = "3.6.0"
"""The version of etcd whose API this is. Clients choose by it what they use."""
NO_SPACE: Final = 1
SMALLEST: Final = 4_096
EMPTY_HASH: Final = 1
"""Of a store without keys. JSON would leave out a 0."""
SERVING, NOT_SERVING = 1, 2


def status(request: Any) -> Plan:  # noqa: ARG001 -- it is empty
    """Serve Status."""
    reply = yield Ask("status")
    found = reply[R_RESULT]
    size = max(found.get("state_bytes", 0), SMALLEST)
    answer = messages.StatusResponse(
        version=VERSION, storageVersion=VERSION, raftTerm=reply[R_TERM], leader=found["leader_id"], dbSize=size, dbSizeInUse=size,
        dbSizeQuota=MAX_STATE_BYTES, raftIndex=found["commit_index"], raftAppliedIndex=found["applied_index"],
        isLearner=any(row["node_id"] == found["node_id"] and row["kind"] == "learner" for row in found.get("members", ())),
    )  # fmt: skip
    if not answer.leader:
        answer.errors.append("etcdserver: no leader")
    if found.get("full"):
        answer.errors.append(f"memberID:{reply[R_NODE_ID]} alarm:NOSPACE")
    return answered(answer, reply)


def alarm(request: Any) -> Plan:
    """Serve Alarm. The only one is a full store, which nobody can switch."""
    if request.action:
        raise refused(Status.UNIMPLEMENTED, "alarms follow the state of the store")
    reply = yield Ask("status")
    answer = messages.AlarmResponse()
    if reply[R_RESULT].get("full"):
        answer.alarms.add(memberID=reply[R_NODE_ID], alarm=NO_SPACE)
    return answered(answer, reply)


def defragment(request: Any) -> Plan:  # noqa: ARG001
    """Serve Defragment: there is nothing to do. As with etcd, the answer has no header."""
    yield Ask("status")
    return messages.DefragmentResponse()


def hash_kv(request: Any) -> Plan:
    """Serve HashKV: a hash of all keys at a revision, the same on each member."""
    found, token, revision = EMPTY_HASH, None, request.revision or None
    while True:
        reply = yield Ask("range", (b"", None, token, revision), None if token is None else STALE)
        records, token, revision, *_ = reply[R_RESULT:]
        found = _hashed(records, found)
        del reply, records
        if token is None:
            break
    now = yield Ask("status")
    answer = messages.HashKVResponse(hash=found, hash_revision=revision)
    compacted = now[R_RESULT].get("compaction_revision")
    answer.compact_revision = compacted + 1 if compacted else -1
    return answered(answer, now)


def _hashed(records: Iterable[tuple[Any, ...]], found: int) -> int:
    for key, value, *numbers in records:
        found = crc32(
            b"%d %b %d %b %d %d %d" % (len(key), bytes_of(key), len(value), value, *numbers[:3]), found
        )
    return found


def auth_status(request: Any) -> Plan:  # noqa: ARG001
    """Serve AuthStatus: this port has no passwords."""
    return answered(messages.AuthStatusResponse(authRevision=1), (yield Ask("status")))


def authenticate(request: Any) -> Plan:  # noqa: ARG001
    """Serve Authenticate."""
    raise refused(Status.FAILED_PRECONDITION, "authentication is not enabled")


def health(request: Any) -> Plan:  # noqa: ARG001
    """Serve Check: whether the node knows a leader."""
    reply = yield Ask("status")
    return messages.HealthCheckResponse(status=SERVING if reply[R_RESULT]["leader_id"] else NOT_SERVING)


def watch_health(call: Rpc, client: Client) -> None:
    """Serve Watch of the health service: the present state, and the call stays open."""

    def take(request: Any) -> None:
        call.on_message = ignore
        client.run(health(request), lambda answer: call.send(answer.SerializeToString()), lambda _: None)

    call.open()
    call.on_message = take
