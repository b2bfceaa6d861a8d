"""The keys of locks and elections: which keys are waiters. Nodes, the client and the command line share these rules.

A waiter of the lock NAME is a key `NAME/LEASE`. Native clients write the lease ID in decimal, and etcd clients in
hexadecimal. Other keys under the name, such as data and the waiters of nested locks, do not block a native client.
etcd clients wait for every older key under the name, which includes all waiters, so no two waiters hold a lock at once.

The name of a key decides wherever it can. If the key's lease decided, a put with another lease, as after Go's
`ResumeElection`, would pass the lock on while its holder still runs. The lease decides only for a hexadecimal ID that
the etcd port did not generate, because such an ID looks like the name of data: `NAME/db`, `NAME/b1`.

The Rust client has the same rules in `lease/lock.rs`. Both are tested with `tests/wire/lock_keys.txt`.
"""

from __future__ import annotations

import re

from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_LEASE_ID

_GENERATED_ETCD_LEASE_ID = re.compile(r"1[0-9a-f]{13}")
"""A hexadecimal ID from 2^52 to 2^53 - 1, the range in which the etcd port generates IDs."""
_UNMISTAKABLE_LEASE_ID = re.compile(rf"[0-9]+|{_GENERATED_ETCD_LEASE_ID.pattern}")


def is_waiter(prefix: str, key: str | bytes, lease: int) -> bool:
    """Whether a key, which is attached to `lease`, is a waiter of the lock whose name and a slash form `prefix`."""
    if not isinstance(key, str) or not key.startswith(prefix):
        return False
    segment = key[len(prefix) :]
    return _UNMISTAKABLE_LEASE_ID.fullmatch(segment) is not None or segment in _spell_lease_id(lease)


def ends_with_lease_id(key: str | bytes, lease: int) -> bool:
    """Whether the last segment of a key is this lease ID. This identifies a waiter if the lock's name is unknown."""
    text = key if isinstance(key, str) else key.decode("latin-1")
    _, slash, segment = text.rpartition("/")
    return bool(slash) and segment in _spell_lease_id(lease)


def is_ordinary_record(waiter_key: str, lease: int) -> bool:
    """Whether a waiter is data whose name ends with a number, such as `/orders/1001`, and not the key of a client."""
    if not lease:
        return True
    # After Go's `ResumeElection`, a candidate's key is named after its former lease.
    is_etcd_waiter = _GENERATED_ETCD_LEASE_ID.fullmatch(waiter_key.rpartition("/")[2]) is not None
    return not (is_etcd_waiter or ends_with_lease_id(waiter_key, lease))


def is_key_collision(key: str | bytes, attached_lease: int, joining_lease: int) -> bool:
    """Whether two leases need the same waiter key, as lease 10 of a native client and lease 16 of an etcd client do."""
    return (
        attached_lease != joining_lease
        and ends_with_lease_id(key, attached_lease)
        and ends_with_lease_id(key, joining_lease)
    )


def _spell_lease_id(lease: int) -> tuple[str, ...]:
    """Return the ID in decimal and hexadecimal. Go writes a negative ID with a sign, and Java and Rust without one."""
    if lease >= FIRST_NEGATIVE_LEASE_ID:
        return str(lease), f"{lease:x}", f"{lease - MAX_LEASE_ID - 1:x}"
    return (str(lease), f"{lease:x}") if lease else ()
