"""A shared memory limit for all paginated reads. A plan must not hold pages while it waits for anything else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar, Final, Self

from danube_raft.grpc.call import Status
from danube_raft.node.etcd.records import refused

ANSWER_BYTES: Final = 256 << 20
"""Total size of the records held by reads that await their next page, and therefore roughly the maximum response size.
Most clients accept far less."""
RECORD_COST: Final = 250
"""The overhead charged per record, in addition to its key and value."""


class Pages:
    """One read's share of `ANSWER_BYTES`, released at the end of the `with` block."""

    __slots__ = ("_own",)
    _all: ClassVar[int] = 0

    def __init__(self) -> None:
        self._own = 0

    def keep(self, page: Iterable[tuple[Any, ...]]) -> None:
        """Charge a page that is held until the next page arrives. Raises EtcdError if the limit is exceeded."""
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
