"""A large response, held once as serialized chunks, and freed chunk by chunk as it is sent.

Protobuf merges concatenated messages. Serializing megabytes as one message is several times slower, because its buffers
grow by copying, and it blocks the event loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any

from danube_raft.etcd.files.protobuf_records import CHUNK_BYTES, LENGTH_HEADS, encode_in_chunks
from danube_raft.wire.records import WireRecord


class ChunkedMessage:
    """A message whose field `field_name` is in `items`. `summary` has the others, and may change until it is sent.

    An item is either one element of the field, or a serialized message of the summary's type that has only that field.
    """

    def __init__(self, summary: Any, field_name: str = "", items: Iterable[ChunkedMessage] = ()) -> None:
        self.summary = summary
        self.field_name = field_name
        self.items: deque[bytes | ChunkedMessage] = deque(items)
        self.record_bytes = 0
        """The size of what `add_records` and `add_element` have added."""
        self._taken_bytes = 0
        self._current_item: bytes | ChunkedMessage = b""

    def add_records(self, records: Iterable[WireRecord]) -> None:
        """Append records to a field of KeyValue messages."""
        for chunk in encode_in_chunks(self._field_number, records):
            self.items.append(chunk)
            self.record_bytes += len(chunk)

    def add_element(self, element: ChunkedMessage) -> None:
        """Append a complete element. A small one is serialized, because its objects take kilobytes."""
        self.record_bytes += element.size_bytes
        if element.size_bytes < CHUNK_BYTES:
            self.items.append(self._tag(element) + element.SerializeToString())
        else:
            self.items.append(element)

    def copy(self) -> ChunkedMessage:
        """Return a message with the same chunks, which can be sent independently."""
        message = ChunkedMessage(type(self.summary)(), self.field_name)
        message.summary.CopyFrom(self.summary)
        message.items.extend([item if isinstance(item, bytes) else item.copy() for item in self.items])
        message.record_bytes = self.record_bytes
        return message

    @property
    def _field_number(self) -> int:
        return int(self.summary.DESCRIPTOR.fields_by_name[self.field_name].number)

    @cached_property
    def size_bytes(self) -> int:
        """The size of the complete message."""
        return int(self.summary.ByteSize()) + sum(
            [len(item) if isinstance(item, bytes) else len(self._tag(item)) + item.size_bytes for item in self.items]
        )

    def _tag(self, element: ChunkedMessage) -> bytes:
        """The field number and the length of an element."""
        return LENGTH_HEADS[self._field_number][element.size_bytes]

    def take_items(self) -> Iterator[bytes | ChunkedMessage]:
        """Remove and yield the items."""
        while self.items:
            item = self.items.popleft()
            self._current_item = item
            item_bytes = len(item) if isinstance(item, bytes) else item.size_bytes
            yield item
            self._current_item = b""
            self._taken_bytes += item_bytes

    @property
    def freed_bytes(self) -> int:
        """The size of the items, at any depth, that the consumer of `take_items` has finished."""
        if isinstance(self._current_item, bytes):
            return self._taken_bytes
        return self._taken_bytes + self._current_item.freed_bytes

    def take_parts(self) -> Iterator[bytes]:
        """Yield the serialized message. This consumes it."""
        yield self._take_summary()
        for item in self.take_items():
            if isinstance(item, bytes):
                yield item
            else:
                yield self._tag(item)
                yield from item.take_parts()

    def _take_summary(self) -> bytes:
        """The summary may be a large value, which a slow client would otherwise hold twice."""
        data: bytes = self.summary.SerializeToString()
        self.summary = type(self.summary)()
        return data

    def SerializeToString(self) -> bytes:  # noqa: N802 -- the name that protobuf messages use
        """The serialized message. This consumes it."""
        return b"".join(self.take_parts())
