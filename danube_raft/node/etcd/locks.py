"""Lock, and the queue behind locks and elections: keys below a name, as etcd's clients make them. The key NAME/LEASE (in hexadecimal digits) is a place, and the oldest one comes first.

So the clients of the Lock and Election services share a lock with those that use the recipes of the Go client. The locks of `danube-raft lock` have
other keys: never use one name with both.
"""

from __future__ import annotations

from collections.abc import Generator
from operator import itemgetter
from typing import Any

from danube_raft.errors import Compacted
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, answered, refused
from danube_raft.node.etcd.service import WAIT, Ask, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import bytes_of
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, STALE

TTL_MS = 60_000
"""Of a lease for a client that brings none."""
LOOK_MS = 10_000
"""How long one request waits for the place before."""

Steps = Generator[Ask, Reply, Any]
Record = tuple[Any, ...]


def place_of(name: bytes, lease: int) -> bytes:
    """The key of a lease in the queue."""
    return b"%b/%x" % (name, lease)


def take_place(name: bytes, lease: int, value: bytes) -> Generator[Ask, Reply, tuple[int, Record | None]]:
    """Put the key of this lease into the queue, unless it is there already. Returns the lease, and the record that was there."""
    if lease < 0:
        raise refused(Status.NOT_FOUND, "requested lease not found")
    if not lease:
        reply = yield Ask("lease_grant", (TTL_MS,))
        lease = reply[R_RESULT]
    key = place_of(name, lease)
    reply = yield Ask(
        "txn", ((("create_revision", key, 0),), (("put", key, value, False, lease),), (("get", key),))
    )
    held, results = reply[R_RESULT:]
    return lease, None if held else results[0][0]


def places(name: bytes) -> Generator[Ask, Reply, tuple[list[Record], int]]:
    """The places in the queue, the first one first, and their revision."""
    found: list[Record] = []
    token = None
    while True:
        reply = yield Ask("range", (name + b"/", None, token), LINEARIZABLE if token is None else STALE)
        page, token, revision, _ = reply[R_RESULT:]
        found += page
        if token is None:
            return sorted(found, key=itemgetter(2)), revision


def await_turn(name: bytes, lease: int) -> Generator[Ask, Reply, Record]:
    """Wait until the place of this lease is the first one. Returns its record. If the client gives up, the place becomes free."""
    key = place_of(name, lease)
    try:
        return (yield from _first_of(name, key))
    except EtcdError:
        yield Ask("delete", (key,))
        raise


def _first_of(name: bytes, key: bytes) -> Generator[Ask, Reply, Record]:
    while True:
        queue, revision = yield from places(name)
        keys = [bytes_of(record[0]) for record in queue]
        if key not in keys:
            raise refused(Status.NOT_FOUND, "requested lease not found")
        ahead = keys.index(key)
        if not ahead:
            return queue[0]
        # Many may wait, and each would keep the whole queue meanwhile.
        before, queue, keys = keys[ahead - 1], [], []
        try:
            yield Ask(WAIT, (before, revision, LOOK_MS), None, 2 * LOOK_MS)
        except EtcdError as refusal:
            if refusal.code != Compacted.code:
                raise


# ---------------------------------------------------------------- the service


def lock(request: Any) -> Plan:
    """Serve Lock."""
    lease, _ = yield from take_place(request.name, request.lease, b"")
    yield from await_turn(request.name, lease)
    reply = yield Ask("get", (place_of(request.name, lease),))
    return answered(messages.LockResponse(key=place_of(request.name, lease)), reply)


def unlock(request: Any) -> Plan:
    """Serve Unlock."""
    reply = yield Ask("delete", (request.key,))
    return answered(messages.UnlockResponse(), reply)
