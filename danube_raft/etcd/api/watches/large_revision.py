"""The events of a revision that spans several frames, which a watch holds until the revision is complete.

etcd's clients expect a revision in one response, and resume after it. One delete can have an event for every key, and
with `prev_kv` the response is as large as the store. The events are therefore held serialized, and only while the node
has the memory to build the response from them.
"""

from __future__ import annotations

from typing import Final

from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.watches.encoding import SharedPart, share_part

MAX_UNCHECKED_BYTES = 16 << 20
"""The node's reserve covers a response that needs this much memory."""
_GRPC_COPIES: Final = 1
_FRAGMENT_COPIES: Final = 2
"""The fragments, and their messages in the send queue."""
_JSON_COPIES: Final = 7
_JSON_BYTES_PER_EVENT: Final = 2_000
"""The gateway parses the response, and builds three dicts and their text for each event."""


class LargeRevision:
    """The serialized events that precede a watch's unsent events, and have the revision of the first of those."""

    def __init__(self, link: NodeLink, is_json: bool, allows_fragments: bool) -> None:
        self.parts: list[SharedPart] = []
        self._large_reads = link.large_reads
        self._copies = _JSON_COPIES if is_json else _GRPC_COPIES
        if allows_fragments:
            self._copies += _FRAGMENT_COPIES
        self._bytes_per_event = _JSON_BYTES_PER_EVENT if is_json else 0
        self._held_bytes = 0
        self._planned_bytes = 0

    def add(self, encoded_events: bytes, event_count: int) -> None:
        """Append the next events."""
        self.parts.append(share_part(encoded_events))
        self._held_bytes += len(encoded_events)
        self._planned_bytes += self._copies * len(encoded_events) + self._bytes_per_event * event_count

    def can_be_sent(self) -> bool:
        """Whether the node has the memory to build a response from the parts, and the port to buffer it."""
        held_bytes = self._held_bytes
        planned_bytes = self._planned_bytes
        if held_bytes > self._large_reads.buffers.max_message_bytes:
            # The port could close the connection, and the client would ask again.
            return False
        if held_bytes + planned_bytes <= MAX_UNCHECKED_BYTES:
            return True
        return self._large_reads.has_memory_for(held_bytes, planned_bytes)
