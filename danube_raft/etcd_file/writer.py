"""Writes the state as an etcd snapshot.

The file has no storage version, like the files of etcd 3.4 and 3.5, so that those versions and later ones can all
restore it.

Leases get no remaining TTL, and start with their full TTL in etcd. Without lease checkpoints, which are off by default,
etcd would never clear a remaining TTL, and each renewal would extend the lease by only that time.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Final

from danube_raft.etcd_file import auth, buckets, protobuf, supplement
from danube_raft.etcd_file.bolt_writer import Buckets, Item, write_bolt
from danube_raft.etcd_file.revisions import encode_revisions, etcd_compaction_revision
from danube_raft.etcd_file.supplement import LeaseDetails, SavedSession, Supplement, hash_key
from danube_raft.kv.leases import LeaseState
from danube_raft.kv.machine import Machine
from danube_raft.kv.results import Result, iter_records, without_records
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import key_bytes, prefix_range
from danube_raft.wire.commands import SessionId
from danube_raft.wire.records import CREATE_REVISION, CREATED_AT_MS, VALUE

MAX_TTL_S: Final = 9_000_000_000
"""etcd's limit."""


def write_etcd_file(machine: Machine, cluster_id: int) -> tuple[int, Iterator[bytes]]:
    """The size of the database in bytes, and the parts of the file: the database, then its SHA-256.

    The machine must not change until the last part is taken.
    """
    accounts, recorded_users = auth.convert_paths_to_roles(machine.users)
    bucket_contents: Buckets = {
        **dict.fromkeys(buckets.MEMBERSHIP_BUCKETS, tuple),
        buckets.KEYS: partial(encode_revisions, machine.history),
        buckets.LEASES: partial(_encode_leases, machine),
        buckets.META: partial(_encode_meta_bucket, machine),
        buckets.AUTH: partial(auth.encode_auth_state, accounts),
        buckets.USERS: partial(auth.encode_users, accounts),
        buckets.ROLES: partial(auth.encode_roles, accounts),
        supplement.BUCKET: _build_supplement(machine, cluster_id, recorded_users).items,
    }
    return write_bolt(bucket_contents)


def ttl_seconds(ttl_ms: int) -> int:
    """A TTL as etcd stores it. It is rounded up, so that no lease expires early."""
    return min(-(-ttl_ms // 1_000), MAX_TTL_S)


def _encode_leases(machine: Machine) -> Iterator[Item]:
    for lease in machine.leases.all():
        yield lease.id.to_bytes(8), protobuf.encode(lease.id, ttl_seconds(lease.ttl_ms))


def _encode_meta_bucket(machine: Machine) -> list[Item]:
    items = {
        buckets.CONSISTENT_INDEX_KEY: machine.applied_index.to_bytes(8),
        buckets.TERM_KEY: machine.applied_term.to_bytes(8),
    }
    if compaction_revision := etcd_compaction_revision(machine.history):
        revision = buckets.pack_revision(compaction_revision)
        items |= {buckets.FINISHED_COMPACTION_KEY: revision, buckets.SCHEDULED_COMPACTION_KEY: revision}
    return sorted(items.items())


def _lease_details(lease: LeaseState) -> LeaseDetails:
    key_hash = hash_key(key_bytes(min(lease.keys))) if lease.private else b""
    return LeaseDetails(lease.id, lease.ttl_ms, lease.deadline_ms, lease.owner, key_hash)


def _strip_records_from_result(result: Result) -> Result:
    """A cached result without its records.

    A retry gets the same response as if the result had been too large to cache.
    """
    _, _, fields = result
    return without_records(result) if any(iter_records(fields)) else result


def _is_password_login_session(session_id: SessionId) -> bool:
    if not isinstance(session_id, tuple):
        return False
    public_key, _ = session_id
    return public_key.startswith(LOGIN_CREDENTIAL_PREFIX)


def _build_supplement(machine: Machine, cluster_id: int, users: list[auth.RecordedUser]) -> Supplement:
    history = machine.history
    versions = chain(history.records.values(), chain.from_iterable(history.chains.values()))
    created_ms = {version[CREATE_REVISION]: version[CREATED_AT_MS] for version in versions}
    counters = [
        (str(key).removeprefix(COUNTERS_PREFIX), int(history.records[key][VALUE] or 0))
        for key in history.keys(*prefix_range(COUNTERS_PREFIX))
        if machine.reserved.covers(history, key)
    ]
    leases = list(map(_lease_details, machine.leases.all()))
    # The ID of a session with a token is derived from the token secret, and cannot return after a restore.
    sessions = [
        SavedSession(
            session_id,
            last_used_ms,
            low_water_serial,
            [
                (request_serial, _strip_records_from_result(results[request_serial]))
                for request_serial in sorted(results)
            ],
        )
        for session_id, last_used_ms, low_water_serial, results in machine.sessions.export()
        if not _is_password_login_session(session_id)
    ]
    return Supplement(
        cluster_id=cluster_id,
        revision=history.revision,
        compaction_revision=history.compaction_revision,
        cluster_ms=machine.cluster_ms,
        next_lease_id=machine.leases.next_id,
        stored_quota_bytes=machine.stored_quota_bytes,
        created_ms=list(created_ms.items()),
        counters=counters,
        leases=leases,
        users=users,
        sessions=sessions,
    )
