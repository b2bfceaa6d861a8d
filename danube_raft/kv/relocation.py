"""Relocation: turns the state of one cluster into the first state of another, for `danube-raft node recover`.

The old cluster may have continued after this state, and clients remember its replies. They must not mistake
anything of the old cluster for something of the new one:

- The revision advances by 2^32, and the history is compacted up to there. If a client requests a revision or events
  that only the old cluster had, it gets Compacted. No revision is used twice. Records keep their revisions, so a
  record that was read before still compares equal.
- Counters and the next lease id advance by 2^32, so no id is allocated twice. This changes the record of a counter,
  which therefore gets the new revision. A counter that would exceed the highest id has no ids left.
- Cluster time continues from this state. So every lease has the time left that it had then.
- Sessions are kept, because they make a write happen once. If a client repeats a write that this state contains, it
  gets the first result. If the write came later, the new cluster applies it, for the first time here.
- Nodes are not kept. Their proposals can never reach another cluster, so their origins and alarms are dropped. The caller
  provides the new configuration.

Index and term are kept: the log of the new cluster continues after the last entry.
"""

from __future__ import annotations

from typing import Final

from danube_raft.errors import InvalidArgument
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.history import History
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import Record
from danube_raft.wire.arguments import COUNTERS
from danube_raft.wire.byte_key import below
from danube_raft.wire.limits import MAX_INTEGER

STEP: Final = 1 << 32
"""How far revisions and ids advance. To get that far after this state, the old cluster would have to make 10,000
changes a second for five days."""


def relocate(machine: Machine, configuration: bytes) -> None:
    """Turn the state into the first state of a new cluster with this (packed) configuration.

    Raises InvalidArgument if the revisions or lease ids cannot advance any further.
    """
    old = machine.history
    revision, next_lease_id = old.revision + STEP, machine.leases.next_id + STEP
    if max(revision, next_lease_id) > MAX_INTEGER - STEP:
        raise InvalidArgument("the store has been recovered too often: it has no revisions or lease ids left")
    records = {key: old.records[key] for key in old.keys("", None)}
    for key in old.keys(*below(COUNTERS)):
        if machine.reserved.covers(old, key):
            records[key] = _moved(records[key], revision)
    machine.history = History.restore(revision, revision, records, {}, [])
    machine.leases.next_id = next_lease_id
    machine.configuration = configuration
    machine.origins = {}
    machine.alarms = Alarms()
    machine.users.accounts.exposed = set()
    machine.etcd_urls = {}


def _moved(counter: Record, revision: int) -> Record:
    """The record of a counter, advanced by `STEP` at `revision`."""
    key, value, create_revision, _, version, lease, created_at_ms = counter
    assert value is not None
    last = min(int(value) + STEP, MAX_INTEGER)
    return key, b"%d" % last, create_revision, revision, version + 1, lease, created_at_ms
