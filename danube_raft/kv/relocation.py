"""Relocation: converts the state of one cluster into the initial state of a new one, for `danube-raft node recover`.

The old cluster may have advanced beyond this state, and clients remember its responses. They must never mistake a
revision or ID of the old cluster for one of the new cluster:

- The revision advances by 2^32, and the history is compacted up to that revision. A client that requests a revision or
  events that only the old cluster had gets Compacted. No revision is reused. Records keep their revisions, so a record
  that was read earlier still compares equal.
- Counters and the next lease ID advance by 2^32, so no ID is allocated twice. This changes each counter's record, which
  therefore gets the new revision. A counter that would exceed the maximum ID is exhausted.
- Cluster time continues from this state, so every lease keeps the remaining TTL that it had then.
- The backup lease is dropped. A scheduled backup contains it, and it would delay the new cluster's first backup.
- Sessions are preserved for deduplication. The retry of a write that this state contains gets the original result. A
  write that came after this state is applied by the new cluster as a new write.
- Per-node state, such as batch origins and alarms, is dropped, because proposals of the old nodes can never reach the
  new cluster. The caller provides the new configuration.
- The feature level rises to this release's, because the new cluster has no other member, unless the level is held.

The index and term are preserved, so the new cluster's log continues after the last applied entry.
"""

from __future__ import annotations

from typing import Final

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.history import History
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record
from danube_raft.kv.reserved import is_feature_level_pinned
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.limits import BACKUP_LEASE_ID, MAX_INTEGER

REVISION_AND_ID_INCREMENT: Final = 1 << 32
"""How far revisions and IDs advance. To get that far beyond this state, the old cluster would need 10,000 changes per
second for five days."""


def relocate(machine: Machine, configuration: bytes) -> None:
    """Convert the state into the initial state of a new cluster with this encoded configuration.

    Raises InvalidArgument if the revisions or lease IDs cannot advance any further.
    """
    old_history = machine.history
    revision, next_lease_id = (
        old_history.revision + REVISION_AND_ID_INCREMENT,
        machine.leases.next_id + REVISION_AND_ID_INCREMENT,
    )
    if max(revision, next_lease_id) > MAX_INTEGER - REVISION_AND_ID_INCREMENT:
        raise InvalidArgument("the store has been recovered too often: its revisions or lease IDs are exhausted")
    records = {key: old_history.records[key] for key in old_history.keys("", None)}
    for key in old_history.keys(*prefix_range(COUNTERS_PREFIX)):
        if machine.reserved.covers(old_history, key):
            records[key] = _advance_id_counter(records[key], revision)
    machine.history = History.restore(revision, revision, records, {}, [])
    machine.leases.next_id = next_lease_id
    backup_lease = machine.leases.get(BACKUP_LEASE_ID)
    # A lease with this ID that has keys or an owner is in use by a client.
    if backup_lease is not None and not backup_lease.keys and not backup_lease.owner:
        machine.leases.drop(backup_lease)
    if not is_feature_level_pinned(machine.history, machine.feature_level):
        machine.upgrade_feature_level(limits.FEATURE_LEVEL)
    machine.configuration = configuration
    machine.origins = {}
    machine.alarms = Alarms()
    machine.users.accounts.exposed_members = set()
    machine.etcd_urls = {}
    machine.unconfirmed_members = set()


def _advance_id_counter(counter: Record, revision: int) -> Record:
    """The record of a counter, advanced by `REVISION_AND_ID_INCREMENT` at `revision`."""
    key, value, create_revision, _, version, lease, created_at_ms = counter
    assert value is not None
    last_id = min(int(value) + REVISION_AND_ID_INCREMENT, MAX_INTEGER)
    return key, b"%d" % last_id, create_revision, revision, version + 1, lease, created_at_ms
