"""A shared memory limit for all paginated reads. A procedure must not hold pages while it waits for anything else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar, Final, Self

from danube_raft.grpc.call import Status
from danube_raft.node.etcd.records import server_error
from danube_raft.wire.records import KEY, VALUE, WireRecord

MAX_HELD_BYTES: Final = 256 << 20
"""Total size of the records held by reads that await their next page, and therefore roughly the maximum response size.
Most clients accept far less."""
RECORD_OVERHEAD_BYTES: Final = 250
"""The overhead charged per record, in addition to its key and value."""


class PageBudget:
    """One read's share of `MAX_HELD_BYTES`, released at the end of the `with` block."""

    __slots__ = ("_held_bytes",)
    _held_bytes_of_all_reads: ClassVar[int] = 0

    def __init__(self) -> None:
        self._held_bytes = 0

    def charge(self, page: Iterable[WireRecord]) -> None:
        """Charge a page that is held until the next page arrives. Raises EtcdError if the limit is exceeded."""
        page_bytes = sum([RECORD_OVERHEAD_BYTES + len(record[KEY]) + len(record[VALUE] or b"") for record in page])
        self._held_bytes += page_bytes
        PageBudget._held_bytes_of_all_reads += page_bytes
        if page_bytes and PageBudget._held_bytes_of_all_reads > MAX_HELD_BYTES:
            reason = "request is too large" if self._held_bytes > MAX_HELD_BYTES else "too many requests"
            raise server_error(Status.RESOURCE_EXHAUSTED, reason)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        PageBudget._held_bytes_of_all_reads -= self._held_bytes
