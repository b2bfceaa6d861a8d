"""What a copied key is: a counter, the copy of a user, a lock's entry, or an ordinary key.

A name alone never decides, because applications use the same names: `/counters/page-views`, `/users/ann`, or
`/reservations/1` with lease 1.

- A counter has a mark below `/danube-raft/counters/`.
- The copy of a user has the value of that user's record below `/danube-raft/users/`.
- The store does not record which keys are locks, so only an entry without data counts as one. A candidate of an
  election is the same as a service that registers as `NAME/LEASE`. It is copied like any leased key, and expires.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from danube_raft.errors import DanubeRaftError, InvalidArgument, PermissionDenied
from danube_raft.wire import features
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.client import Consistency
from danube_raft.wire.limits import MAX_KEY_BYTES
from danube_raft.wire.lock_keys import ends_with_lease_id

if TYPE_CHECKING:
    from danube_raft.client.record import Record
    from danube_raft.client.sync.store import MetadataStore

COUNTER_VALUE_PATTERN = re.compile(rb"[1-9][0-9]*")
_LOCK_VALUE_PATTERN = re.compile(rb'|null|"[^" ]*, process [0-9]+"')
"""What the client libraries and `danube-raft lock` write if the holder has no value."""
_MIN_GENERATED_LEASE_ID = 1 << 32
"""etcd and the etcd port generate larger IDs, which no name matches by accident."""


def is_lock_entry(key: bytes, value: bytes, lease: int) -> bool:
    """Whether the key is named after its own lease and holds no data. No client would release a copy of it."""
    return ends_with_lease_id(key, lease) and _LOCK_VALUE_PATTERN.fullmatch(value) is not None


def can_return_to_lease(key: bytes, value: bytes, lease: int) -> bool:
    """Whether a deleted key may be attached to its lease again. A lock or an election would wait as long as that lives.

    The session of an etcd client outlives its resignation, and its key ends with a generated lease ID in hexadecimal.
    """
    is_hexadecimal = ends_with_lease_id(key, lease) and not key.endswith(b"/%d" % lease)
    is_etcd_candidate = is_hexadecimal and lease >= _MIN_GENERATED_LEASE_ID
    return not (is_etcd_candidate or is_lock_entry(key, value, lease))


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
    from danube_raft.kv.users import User

    if not isinstance(key, str) or not key.startswith(LEGACY_USERS_PREFIX):
        return None
    try:
        User.from_json(value)
    except (KeyError, TypeError, ValueError, RecursionError):
        return None
    return USERS_PREFIX + key.removeprefix(LEGACY_USERS_PREFIX)
