"""Generated from `aio/election.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

Leader elections for the synchronous client. An election is a lock whose value identifies the leader.
"""

from __future__ import annotations

from typing import Any

from danube_raft.client.record import Record, check_lock_waiters, sort_lock_queue
from danube_raft.client.sync.lease import Lock
from danube_raft.client.sync.requests import StoreBase
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.key_operations import RangeOp


class Election:
    """A leader election among clients, created by `MetadataStore.election`. The oldest live candidate leads."""

    def __init__(self, store: StoreBase, name: str) -> None:
        self.name = to_plain_string(name)
        """Name of the election, which is the prefix of its keys."""
        self._store = store

    def campaign(self, value: Any, *, ttl_ms: int = 30_000, wait_ms: int | None = None) -> Lock:
        """Create the lock that the leader holds. To campaign, use it as a context manager or call its `open` method.

        The lock is not reentrant: a second campaign waits behind the first, even in the same client.

        Args:
            value: Identifies this candidate to other clients, which read it with `leader`. It is encoded immediately.
            ttl_ms: TTL of the candidate's lease in milliseconds.
            wait_ms: How long to wait to win, in milliseconds, before raising `Timeout`. None sets no limit.
                Before the wait, the client requests a lease. In an outage, that request fails like any other, after
                the client's `timeout_ms`.
        """
        return Lock(self._store, self.name, ttl_ms, wait_ms, value)

    def leader(self) -> Record | None:
        """Return the current leader's record, or None if there is no leader. The read is linearizable.

        The leader may be an etcd client. If the codec cannot decode its value, `value` is a string, bytes if it is not
        valid UTF-8, or None if it is empty.

        Raises:
            InvalidArgument: The oldest candidate is an ordinary key, such as `/orders/1001` for the name `/orders`.
        """
        records = self._store._list_records(RangeOp(prefix=f"{self.name}/"), LINEARIZABLE)  # noqa: SLF001 -- internal to the client
        candidates = sort_lock_queue(self.name, records)
        check_lock_waiters(self.name, candidates[:1])
        return next(iter(candidates), None)
