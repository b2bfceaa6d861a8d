"""Serialized watch responses.

Protobuf merges concatenated messages, so a response is joined from parts that are serialized separately:

    header | watch ID | events

The node sends one frame to all watches with the same keys and position, and these frames arrive back to back. So the
header and the events are serialized for the first of those watches, and reused for the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final, TypeVar

from danube_raft.kv.events import WireEvent, event_bytes, event_revision
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import fill
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import DELETE_EVENT

T = TypeVar("T")

ENVELOPE_BYTES: Final = 64
"""Upper bound of the bytes beside the events, in a frame of the node and in a response."""
CREATED: Final = messages.WatchResponse(created=True).SerializeToString()
_FRAGMENT: Final = messages.WatchResponse(fragment=True).SerializeToString()


def _reusing_last(function: Callable[..., T]) -> Callable[..., T]:
    """Reuse the last result of a pure function while its arguments are equal.

    `lru_cache` would hash every value, which is slower.
    """
    last: tuple[tuple[Any, ...], T] | None = None

    def call(*arguments: Any) -> T:
        nonlocal last
        if last is None or last[0] != arguments:
            last = arguments, function(*arguments)
        return last[1]

    return call


@lru_cache(maxsize=16)
def header_part(cluster_id: int, member_id: int, term: int, revision: int) -> bytes:
    """The header of a response."""
    response = messages.WatchResponse()
    header = response.header
    header.cluster_id, header.member_id = cluster_id, member_id
    header.raft_term, header.revision = term, revision
    return bytes(response.SerializeToString())


def id_part(watch_id: int) -> bytes:
    """The watch ID of a response."""
    return bytes(messages.WatchResponse(watch_id=watch_id).SerializeToString())


@_reusing_last
def charge(events: Sequence[WireEvent]) -> int:
    """Upper bound of the credit that the node has charged for a frame with these events."""
    return ENVELOPE_BYTES + sum(map(event_bytes, events))


@_reusing_last
def events_part(events: Sequence[WireEvent], bare_revision: int) -> bytes:
    """The events of a response. The events of `bare_revision` get no previous records."""
    response = messages.WatchResponse()
    for event in events:
        kind, record, previous = event
        made = response.events.add()
        if kind == DELETE_EVENT:
            made.type = kind
            made.kv.key, made.kv.mod_revision = key_bytes(record[0]), record[3]
        else:
            fill(made.kv, record)
        if previous is not None and event_revision(event) != bare_revision:
            fill(made.prev_kv, previous)
    return bytes(response.SerializeToString())


def fragments(events: Sequence[WireEvent], bare_revision: int, max_bytes: int) -> list[bytes]:
    """Split the events into parts for responses below `max_bytes`, each with at least one event.

    All but the last are marked as fragments.
    """
    parts: list[bytes] = []
    taken: list[bytes] = []
    room = max_bytes - ENVELOPE_BYTES
    for event in events:
        part = events_part((event,), bare_revision)
        if len(part) > room and taken:
            parts.append(b"".join((_FRAGMENT, *taken)))
            taken, room = [], max_bytes - ENVELOPE_BYTES
        taken.append(part)
        room -= len(part)
    return [*parts, b"".join(taken)]
