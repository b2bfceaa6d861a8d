"""Serialized watch responses.

Protobuf merges concatenated messages, so a response is joined from parts that are serialized separately:

    header | watch ID | events

The node sends one frame to all watches with the same keys and position, and these frames arrive back to back. So the
header and the events are serialized for the first of those watches, and reused for the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from danube_raft.etcd.api import messages
from danube_raft.etcd.files.protobuf import decode_varint
from danube_raft.etcd.files.protobuf_records import (
    LENGTH_HEADS,
    WIRE_TYPE_VARINT,
    encode_record,
    encode_tombstone,
    encode_varint,
)
from danube_raft.kv.events import event_bytes, event_revision
from danube_raft.wire.client import DELETE_EVENT
from danube_raft.wire.records import EVENT_PREVIOUS, EVENT_RECORD, KEY, MOD_REVISION, WireEvent

T = TypeVar("T")

ENVELOPE_OVERHEAD_BYTES: Final = 64
"""Upper bound of the bytes beside the events, in a frame of the node and in a response."""
CREATED_RESPONSE: Final = messages.WatchResponse(created=True).SerializeToString()
_ENCODED_FRAGMENT_FLAG: Final = messages.WatchResponse(fragment=True).SerializeToString()
_WATCH_ID_TAG: Final = bytes((2 << 3 | WIRE_TYPE_VARINT,))
# The fields `events` of WatchResponse, and `type`, `kv` and `prev_kv` of Event. A put omits its type, which is 0.
_EVENT_HEADS: Final = LENGTH_HEADS[11]
_DELETE_TYPE: Final = bytes((1 << 3 | WIRE_TYPE_VARINT, DELETE_EVENT))
_RECORD_HEADS: Final = LENGTH_HEADS[2]
_PREVIOUS_RECORD_HEADS: Final = LENGTH_HEADS[3]


def _cache_last_result(function: Callable[..., T]) -> Callable[..., T]:
    """Reuse the last result of a pure function while its arguments are equal.

    `lru_cache` would hash every value, which is slower.
    """
    last_arguments: object = None
    last_result: T

    def cached_function(*arguments: object) -> T:
        nonlocal last_arguments, last_result
        if arguments != last_arguments:
            # The arguments are stored last, so that a call that raises leaves the cache consistent.
            last_result = function(*arguments)
            last_arguments = arguments
        return last_result

    return cached_function


@lru_cache(maxsize=16)
def encode_header(cluster_id: int, member_id: int, term: int, revision: int) -> bytes:
    """The header of a response."""
    response = messages.WatchResponse()
    header = response.header
    header.cluster_id = cluster_id
    header.member_id = member_id
    header.raft_term = term
    header.revision = revision
    return bytes(response.SerializeToString())


def encode_watch_id(watch_id: int) -> bytes:
    """The watch ID of a response. A negative number is encoded as its two's complement."""
    return _WATCH_ID_TAG + encode_varint(watch_id % (1 << 64)) if watch_id else b""


@_cache_last_result
def max_flow_control_bytes(events: Sequence[WireEvent]) -> int:
    """Upper bound of the credit that the node has charged for a frame with these events."""
    return ENVELOPE_OVERHEAD_BYTES + sum(map(event_bytes, events))


@_cache_last_result
def encode_events(events: Sequence[WireEvent], oldest_revision: int, earlier_parts: Sequence[SharedPart] = ()) -> bytes:
    """The events of a response, after `earlier_parts`. The events of `oldest_revision` get no previous records."""
    parts = [part.data for part in earlier_parts]
    for kind, record, previous_record in events:
        if kind == DELETE_EVENT:
            key_value = encode_tombstone(record)
            event = _DELETE_TYPE + _RECORD_HEADS[len(key_value)] + key_value
        else:
            key_value = encode_record(record)
            event = _RECORD_HEADS[len(key_value)] + key_value
        if previous_record is not None and record[MOD_REVISION] != oldest_revision:
            key_value = encode_record(previous_record)
            event += _PREVIOUS_RECORD_HEADS[len(key_value)] + key_value
        parts += _EVENT_HEADS[len(event)], event
    return b"".join(parts)


@_cache_last_result
def split_into_fragments(encoded_events: bytes, max_bytes: int) -> list[bytes]:
    """Split the result of `encode_events` into parts for responses below `max_bytes`, each with at least one event.

    All but the last are marked as fragments.
    """
    fragments: list[bytes] = []
    fragment_start = 0
    event_start = 0
    while event_start < len(encoded_events):
        # An event is a tag of one byte, a length, and that many bytes.
        event_size, offset = decode_varint(encoded_events, event_start + 1)
        event_end = offset + event_size
        would_overflow = event_end - fragment_start > max_bytes - ENVELOPE_OVERHEAD_BYTES
        if would_overflow and event_start > fragment_start:
            fragments.append(_ENCODED_FRAGMENT_FLAG + encoded_events[fragment_start:event_start])
            fragment_start = event_start
        event_start = event_end
    return [*fragments, encoded_events[fragment_start:]]


class SharedEvents(list[WireEvent]):
    """The events of a frame. Unlike a plain list, it can be weakly referenced."""


_shared_events: WeakValueDictionary[tuple[int, object, int, bool], SharedEvents] = WeakValueDictionary()


def share_events(events: Sequence[WireEvent]) -> SharedEvents:
    """Return equal events, which another watch may already hold.

    A watch buffers the last frame of an incomplete revision. Otherwise each watch would hold its own copy.
    """
    candidate = SharedEvents(events)
    last_event = events[-1]
    key = event_revision(last_event), last_event[EVENT_RECORD][KEY], len(events), last_event[EVENT_PREVIOUS] is None
    if _shared_events.get(key) != candidate:
        _shared_events[key] = candidate
    return _shared_events[key]


class SharedPart:
    """Serialized events of an incomplete revision. Unlike plain bytes, they can be weakly referenced."""

    def __init__(self, data: bytes) -> None:
        self.data = data


_shared_parts: WeakValueDictionary[bytes, SharedPart] = WeakValueDictionary()


def share_part(data: bytes) -> SharedPart:
    """Return a part with equal data, which another watch may already hold."""
    return _shared_parts.setdefault(data, SharedPart(data))
