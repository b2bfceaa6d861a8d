"""What a copied key is: a counter, the copy of a user, a lock's entry, or an ordinary key.

A name alone never decides, because applications use the same names: `/counters/page-views`, `/users/ann`, or
`/reservations/1` with lease 1.

- A counter has a mark below `/danube-raft/counters/`.
- The copy of a user has the value of that user's record below `/danube-raft/users/`.
- The store does not record which keys are locks or elections. Every key that is named after the lease of a client
  counts as one, although a service may register in the same way. A key's own TTL is a *private* lease, which only the
  live store, a backup and an export reveal.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from danube_raft.errors import DanubeRaftError, InvalidArgument, PermissionDenied, ProtocolVersion
from danube_raft.wire import features
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.client import Consistency
from danube_raft.wire.limits import MAX_KEY_BYTES, MAX_LISTED_KEYS
from danube_raft.wire.lock_keys import is_ordinary_record

if TYPE_CHECKING:
    from danube_raft.client.core.pipeline import Job
    from danube_raft.client.record import Record
    from danube_raft.client.sync.store import MetadataStore

COUNTER_VALUE_PATTERN = re.compile(rb"[1-9][0-9]*")
_READ_WRITE_LOCK_PATTERN = re.compile(rb"/(?:read|write)/[12][0-9]{18}\Z")
"""etcd's read-write lock names its keys after a time in nanoseconds."""


def is_lock_key(key: bytes, lease: int) -> bool:
    """Whether a key with this lease of a client would be the holder or a waiter of a lock or an election."""
    return bool(lease) and (
        not is_ordinary_record(key.decode("latin-1"), lease) or _READ_WRITE_LOCK_PATTERN.search(key) is not None
    )


def find_private_leases(
    store: MetadataStore, records: Iterable[Record], consistency: Consistency = "linearizable"
) -> set[int]:
    """The leases of these records that are the TTL of their key now."""
    keys = tuple(key_bytes(record.key) for record in records if record.lease)
    batches = [keys[offset : offset + MAX_LISTED_KEYS] for offset in range(0, len(keys), MAX_LISTED_KEYS)]
    leases: set[int] = set()
    # During a rolling upgrade, a node may lack the operation. It is safe to take a TTL for the lease of a client.
    with suppress(ProtocolVersion):
        for batch_leases in _read_private_leases(store, batches, consistency):
            leases.update(batch_leases)
    return leases - {0}


def _read_private_leases(
    store: MetadataStore, batches: list[tuple[bytes, ...]], consistency: Consistency
) -> Iterator[tuple[int, ...]]:
    """Yield the result for each batch. The requests are pipelined, which no public call does for this operation."""
    from danube_raft.client.core.backlog import BulkBacklog
    from danube_raft.client.core.operation import build_request
    from danube_raft.wire.lease_operations import PrivateLeasesOp

    def prepare(job: Job) -> None:
        job.request = build_request(PrivateLeasesOp(job.item), lambda result: result.leases)

    reader = store._create_input_reader(batches, BulkBacklog(prepare))  # noqa: SLF001
    with reader, closing(store._run_pipelined(reader, consistency, stops_at_error=True)) as results:  # noqa: SLF001
        for jobs in results:
            if isinstance(jobs, DanubeRaftError):
                raise jobs
            for job in jobs:
                if job.error is not None:
                    raise job.error
                yield job.result


def may_be_counter(key: str | bytes, value: bytes, lease: int) -> bool:
    """Whether the key has the form of a counter."""
    is_counter_name = isinstance(key, str) and key.startswith(COUNTERS_PREFIX)
    return is_counter_name and not lease and COUNTER_VALUE_PATTERN.fullmatch(value) is not None


def counter_mark_key(key: str) -> str:
    """The key that exists if `key` is a counter."""
    return COUNTER_MARKER_KEYS_PREFIX + key.removeprefix(COUNTERS_PREFIX)


def find_counters(
    store: MetadataStore,
    records: Iterable[Record],
    revision: int | None = None,
    consistency: Consistency = "linearizable",
) -> dict[str | bytes, bool | None]:
    """For each record with the form of a counter, whether it is one; None if this user may not read the marks."""
    keys = [record.key for record in records if may_be_counter(record.key, record.raw or b"", record.lease)]
    if not keys or store.status().get("feature_level", features.BASE) == features.BASE:
        # A store that cannot rise from this level can still be exported. It reserves the prefix, and has no marks.
        return dict.fromkeys(keys, True)

    counters: dict[str | bytes, bool | None] = dict.fromkeys(keys, None)
    # The mark of a long name exceeds the size of a key that a client may request.
    readable_keys = [key for key in keys if len(counter_mark_key(key).encode()) <= MAX_KEY_BYTES]
    try:
        marks = list(store.get_many(map(counter_mark_key, readable_keys), revision=revision, consistency=consistency))
    except PermissionDenied:
        return counters
    return counters | {key: mark is not None for key, mark in zip(readable_keys, marks, strict=True)}


def reveals_counter(key: str | bytes, error: DanubeRaftError) -> bool:
    """Whether a write has failed because the key is a counter. A user who may not read the marks finds out this way."""
    from danube_raft.kv.results import RESERVED_KEY

    return has_prefix(key, COUNTERS_PREFIX) and isinstance(error, InvalidArgument) and error.details == RESERVED_KEY


def user_record_key(key: str | bytes, value: bytes) -> str | None:
    """If the key has the form of a user's copy, return the key of the record that it must equal to be one."""
    if not isinstance(key, str) or not key.startswith(LEGACY_USERS_PREFIX):
        return None

    from danube_raft.kv.users import User

    try:
        User.from_json(value)
    except (KeyError, TypeError, ValueError, RecursionError):
        return None
    return USERS_PREFIX + key.removeprefix(LEGACY_USERS_PREFIX)
