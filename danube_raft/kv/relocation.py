"""Relocation: converts the state of one cluster into the initial state of a new one, for `danube-raft node recover`.

The old cluster may have advanced beyond this state, and clients remember its responses. They must never mistake a
revision or ID of the old cluster for one of the new cluster:

- The revision jumps ahead (`recovery_jump.py`), and the history is compacted up to that revision. A client that
  requests a revision or events that only the old cluster had gets Compacted. Records keep their revisions, so a record
  that was read earlier still compares equal.
- Counters and the next lease ID jump too. This changes each counter's record, which therefore gets the new revision.
  New counters start after the jump, because the old cluster may have created them after this state.
- Cluster time continues from this state, so every lease keeps the remaining TTL that it had then.
- The backup lease is dropped. A scheduled backup contains it, and it would delay the new cluster's first backup.
- Sessions are preserved for deduplication. The retry of a write that this state contains gets the original result. A
  write that came after this state is applied by the new cluster as a new write.
- Per-node state, such as batch origins and alarms, is dropped, because proposals of the old nodes can never reach the
  new cluster. The caller provides the new configuration.
- The feature level rises to this release's, because the new cluster has no other member. A held level rises only to
  the lowest that accepts writes.

The index and term are preserved, so the new cluster's log continues after the last applied entry.
"""

from __future__ import annotations

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.history import History
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record
from danube_raft.kv.recovery_jump import FALLBACK_INCREMENT, RecoveryJump
from danube_raft.kv.reserved import count_blocking_keys
from danube_raft.wire import features
from danube_raft.wire.arguments import COUNTERS_PREFIX, HOLD_FEATURE_LEVEL_KEY
from danube_raft.wire.byte_key import prefix_range
from danube_raft.wire.limits import BACKUP_LEASE_ID, MAX_INTEGER
from danube_raft.wire.records import KEY, VALUE


def relocate(machine: Machine, configuration: bytes, jump: RecoveryJump) -> None:
    """Convert the state into the initial state of a new cluster with this encoded configuration.

    Raises InvalidArgument if the revisions or lease IDs cannot advance any further.
    """
    old_history = machine.history
    revision = jump.advance_revision(old_history.revision)
    if max(revision, jump.advance_id(machine.leases.next_id)) > MAX_INTEGER - FALLBACK_INCREMENT:
        raise InvalidArgument("the store has been recovered too often: its revisions or lease IDs are exhausted")

    records = {key: old_history.records[key] for key in old_history.keys("", None)}
    for counter in _list_counters(machine):
        records[counter[KEY]] = _advance_counter(counter, revision, jump)
    machine.history = History.restore(revision, revision, records, {}, [])
    machine.audit.compact(revision)

    backup_lease = machine.leases.get(BACKUP_LEASE_ID)
    # A lease with this ID that has keys or an owner is in use by a client.
    if backup_lease is not None and not backup_lease.keys and not backup_lease.owner:
        machine.leases.drop(backup_lease)

    if not count_blocking_keys(machine.history, machine.feature_level):
        is_held = HOLD_FEATURE_LEVEL_KEY in machine.history.records
        machine.upgrade_feature_level(features.MIN_FEATURE_LEVEL if is_held else limits.FEATURE_LEVEL)
    _advance_unused_ids(machine, jump)

    machine.configuration = configuration
    machine.origins = {}
    machine.alarms = Alarms()
    machine.users.accounts.exposed_members = set()
    machine.etcd_urls = {}
    machine.unconfirmed_members = set()


def continue_etcd_revisions(machine: Machine, configuration: bytes, jump: RecoveryJump | None) -> None:
    """Like `relocate`, for a state of etcd that keeps its revisions and history.

    With a `jump`, IDs advance. They must if etcd was itself restored from a snapshot of danube-raft, because the
    original cluster may have issued more IDs after that snapshot.
    """
    machine.configuration = configuration
    if jump is None:
        # etcd's clients may have chosen small lease IDs.
        machine.leases.next_id += FALLBACK_INCREMENT
        return

    revision = machine.revision + 1
    for counter in _list_counters(machine):
        machine.history.put(counter, _advance_counter(counter, revision, jump))
    _advance_unused_ids(machine, jump)


def list_numbers_ahead(machine: Machine, jump: RecoveryJump) -> list[str]:
    """Name the numbers that have reached their floor, so that the jump may not pass those of another recovery."""
    names = ["the revision"] if machine.revision >= jump.revision_floor else []
    if machine.leases.next_id >= jump.id_floor:
        names.append("the lease IDs")
    names += [str(record[KEY]) for record in _list_counters(machine) if int(record[VALUE] or 0) >= jump.id_floor]
    return names


def _advance_unused_ids(machine: Machine, jump: RecoveryJump) -> None:
    """Advance the IDs of future leases and counters. Snapshots in etcd's format record only the former."""
    machine.leases.next_id = jump.advance_id(machine.leases.next_id)
    if machine.feature_level >= features.COUNTER_JUMPS:
        machine.new_counter_value = machine.leases.next_id


def _list_counters(machine: Machine) -> list[Record]:
    history = machine.history
    keys = history.keys(*prefix_range(COUNTERS_PREFIX))
    return [history.records[key] for key in keys if machine.reserved.covers(history, key)]


def _advance_counter(counter: Record, revision: int, jump: RecoveryJump) -> Record:
    """The version of a counter after the jump."""
    key, value, create_revision, _, version, lease, created_at_ms = counter
    new_value = b"%d" % jump.advance_id(int(value or 0))
    return key, new_value, create_revision, revision, version + 1, lease, created_at_ms
