"""One limit for the memory of all reads that need several pages. A plan that waits for anything else keeps no page."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar, Final, Self

from danube_raft.grpc.call import Status
from danube_raft.node.etcd.records import refused

ANSWER_BYTES: Final = 256 << 20
"""The records of all reads that wait for their next page, and so about the largest answer. Most clients take far less."""
RECORD_COST: Final = 250
"""What a record counts beside its key and value."""


class Pages:
    """The share of one read in `ANSWER_BYTES`, for as long as its block lasts."""

    __slots__ = ("_own",)
    _all: ClassVar[int] = 0

    def __init__(self) -> None:
        self._own = 0

    def keep(self, page: Iterable[tuple[Any, ...]]) -> None:
        """Count a page that waits for the next one. Raises EtcdError if there is no room."""
        size = sum([RECORD_COST + len(record[0]) + len(record[1] or b"") for record in page])
        self._own += size
        Pages._all += size
        if size and Pages._all > ANSWER_BYTES:
            why = "request is too large" if self._own > ANSWER_BYTES else "too many requests"
            raise refused(Status.RESOURCE_EXHAUSTED, why)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        Pages._all -= self._own
