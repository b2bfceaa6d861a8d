"""Decodes the node's messages, and a watch frame only once for all watches that get it.

Those replies differ only in the request ID:

    array header, version | request ID | status, cluster ID, node ID, term, revision, result
    ------- head --------                ----------------------- tail ----------------------

MessagePack is self-delimiting, so the same head, an integer and the same tail are one complete reply with the same
contents. Such replies share their immutable result, which makes comparing their events cheap. They are adjacent, either
in one message or in consecutive messages.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Container, Generator, Iterable, Iterator
from functools import partial
from typing import Final

import msgpack

from danube_raft.wire import codec
from danube_raft.wire.client import FRAME_EVENTS, REPLY_REQUEST_ID, REPLY_RESULT, REPLY_STATUS, WireReply

MAX_IMMEDIATE_REPLY_BYTES: Final = 2 << 10
"""A smaller reply costs about as much as receiving its request, which `grpc/port.py` rations by connection."""
_REPLY_HEADER_BYTES: Final = 2
"""A reply has fewer than 16 fields and a version below 128, so each takes one byte."""
_UINT_SIZE_BY_FIRST_BYTE: Final = {**dict.fromkeys(range(0x80), 1), 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
"""The size of an unsigned integer in MessagePack, by its first byte."""
MAX_COPIED_BODY_BYTES = 4 << 20


decode_reply: Final[Callable[[bytes | memoryview], WireReply]] = partial(msgpack.unpackb, use_list=False, max_ext_len=0)


def read_request_id(reply: memoryview) -> int:
    """The request ID of an encoded reply."""
    id_end = _REPLY_HEADER_BYTES + _UINT_SIZE_BY_FIRST_BYTE[reply[_REPLY_HEADER_BYTES]]
    return int(codec.unpack(reply[_REPLY_HEADER_BYTES:id_end]))


def _has_events(watch_reply: WireReply) -> bool:
    return watch_reply[REPLY_RESULT : REPLY_RESULT + 1] == (FRAME_EVENTS,)


class ReplyDecoder:
    """A large reply is first offered to `try_defer`, and is not decoded if that takes it.

    `decode` does not yield such a reply. `node_link.py` decodes it when it leaves the `CpuQueue`.
    """

    def __init__(self, watch_ids: Container[int], try_defer: Callable[[memoryview], bool]) -> None:
        self._watch_ids = watch_ids
        self._try_defer = try_defer
        self._head = b""
        self._tail = b""
        self._last_frame: WireReply | None = None
        """The previous reply, if it was for a watch."""

    def decode(self, body: bytes) -> Iterable[WireReply]:
        """Return the replies in a message."""
        if self._last_frame is None and 0 < len(body) <= MAX_IMMEDIATE_REPLY_BYTES:
            try:
                reply = decode_reply(body)
            except msgpack.ExtraData:
                pass
            else:
                if reply[REPLY_REQUEST_ID] not in self._watch_ids or not _has_events(reply):
                    return (reply,)
        return self._decode_each(body)

    def _decode_each(self, body: bytes) -> Iterator[WireReply]:
        offset = 0
        body_length = len(body)
        view = memoryview(body)
        unpacker = None

        while offset < body_length:
            if self._last_frame is not None:
                copies_offset = offset
                offset = yield from self._repeat_frame(self._last_frame, body, offset)
                if offset == body_length:
                    return
                self._head = b""
                self._tail = b""
                self._last_frame = None
                unpacker = unpacker or _create_unpacker(body)
                # The unpacker has not seen the copies, and must skip them.
                unpacker.read_bytes(offset - copies_offset)

            unpacker = unpacker or _create_unpacker(body)
            unpacker.skip()
            start_offset = offset
            offset = unpacker.tell()

            if offset - start_offset > MAX_IMMEDIATE_REPLY_BYTES and self._try_defer(view[start_offset:offset]):
                continue
            reply = decode_reply(view[start_offset:offset])

            if reply[REPLY_REQUEST_ID] in self._watch_ids:
                id_offset = start_offset + _REPLY_HEADER_BYTES
                self._head = body[start_offset:id_offset]
                self._last_frame = reply
                tail_offset = id_offset + _UINT_SIZE_BY_FIRST_BYTE[body[id_offset]]
                self._tail = body[tail_offset:offset]
            yield reply

    def _repeat_frame(self, frame: WireReply, body: bytes, offset: int) -> Generator[WireReply, None, int]:
        """Yield the copies of the last frame that start at `offset`, and return the offset after them."""
        head_fields = frame[:REPLY_REQUEST_ID]
        tail_fields = frame[REPLY_STATUS:]
        while body.startswith(self._head, offset):
            id_offset = offset + _REPLY_HEADER_BYTES
            id_end = id_offset + _UINT_SIZE_BY_FIRST_BYTE[body[id_offset]]
            if not body.startswith(self._tail, id_end):
                break
            offset = id_end + len(self._tail)
            # MessagePack stores an integer below 128 without a type byte.
            has_type_byte = id_end > id_offset + 1
            request_id = int.from_bytes(body[id_offset + 1 : id_end]) if has_type_byte else body[id_offset]
            yield (*head_fields, request_id, *tail_fields)
        return offset


def _create_unpacker(body: bytes) -> msgpack.Unpacker:
    # The decoder copies what it is fed, but reads a file piece by piece.
    file = io.BytesIO(body) if len(body) > MAX_COPIED_BODY_BYTES else None
    unpacker = msgpack.Unpacker(file, use_list=False, max_ext_len=0, max_buffer_size=max(len(body), 1))
    if file is None:
        unpacker.feed(body)
    return unpacker
