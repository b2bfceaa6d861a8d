"""Reads a bbolt file to which etcd may be committing, without a lock and without a copy.

bbolt never overwrites the pages of its newest transaction T. Transaction T + 1 frees them, and T + 2 may reuse them
once the meta page of T + 1 is written. What was read is therefore valid if T is still the newest transaction
afterwards. Otherwise the result is discarded, whether it is data or an error.

etcd commits at least ten times a second under load, so a bucket is read in short batches, each from the transaction
that is then the newest. Every item has existed, but the items need not have existed together. That suffices for the
bucket `key`, in which etcd only appends versions and removes outdated ones, and which is read up to the revision at the
start. The result serves a forecast, and must never become a store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeVar

from danube_raft.errors import Corrupt, DataDirInUse
from danube_raft.etcd.files import buckets
from danube_raft.etcd.files.bolt_reader import BoltReader

MAX_BATCH_BYTES: Final = 256 << 10
MAX_ATTEMPTS: Final = 10_000

_Result = TypeVar("_Result")


class LiveBoltReader(BoltReader):
    """An open file that may change. Raises Corrupt, OSError, or DataDirInUse if etcd leaves no time for a read."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.sha256 = b""
        self._batch_bytes = MAX_BATCH_BYTES
        self._last_revision_key = self.last_key(buckets.KEYS)

    def last_key(self, bucket: bytes) -> bytes:
        """The highest key of a bucket; empty if it has none."""
        return self._read_in_one_transaction(partial(super().last_key, bucket))

    def items(self, bucket: bytes, after_key: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """The keys and values of a bucket, in key order."""
        while batch := self._read_in_one_transaction(partial(self._read_batch, bucket, after_key)):
            yield from batch
            after_key = batch[-1][0]

    def _verify_file_sha256(self) -> bytes:
        return self.sha256 or super()._verify_file_sha256()

    def _read_batch(self, bucket: bytes, after_key: bytes) -> list[tuple[bytes, bytes]]:
        batch: list[tuple[bytes, bytes]] = []
        batch_bytes = 0
        for key, value in super().items(bucket, after_key):
            if batch_bytes >= self._batch_bytes or (bucket == buckets.KEYS and key > self._last_revision_key):
                break
            batch.append((key, value))
            batch_bytes += len(key) + len(value)
        return batch

    def _read_in_one_transaction(self, read: Callable[[], _Result]) -> _Result:
        for _ in range(MAX_ATTEMPTS):
            transaction_id = self._read_transaction_id()
            try:
                super().__init__(self._descriptor)
                result = read()
            except Corrupt:
                if self._read_transaction_id() == transaction_id:
                    raise
            else:
                if self._read_transaction_id() == transaction_id:
                    self._batch_bytes = min(2 * self._batch_bytes, MAX_BATCH_BYTES)
                    return result
            self._batch_bytes = max(self._batch_bytes // 4, 1)
        raise DataDirInUse("etcd commits too often for its database to be read: try again under a lower load")

    def _read_transaction_id(self) -> int:
        return max(meta.transaction_id for meta in self._read_meta_pages())
