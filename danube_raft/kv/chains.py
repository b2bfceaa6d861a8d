"""Version chains: the superseded versions of each key, oldest first, including tombstones.

A chain is normally a list. One revision can delete millions of keys, and a list for each would take nearly as much
memory as its tombstone. So keys that were deleted together, and had no chain, share one `Deletion` instead:

    "/a" ─┐   old_records   [a, b]
    "/b" ─┴─► tombstones    [a†, b†]        the chain of "/b" is [b, b†]

One compaction drops all versions of a `Deletion`, so sharing keeps none of them alive. The chain of a live key is
always a list. The form of a chain is not part of the replicated state.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import groupby
from operator import itemgetter
from typing import TypeAlias, final

from danube_raft.kv.record import Record
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import KEY, MOD_REVISION

MIN_DELETION_KEYS = 4
"""For fewer keys, lists are smaller than a `Deletion`."""

_get_key = itemgetter(KEY)


@final
class Deletion:
    """The last records and the tombstones of keys that one revision has deleted, both in key order."""

    __slots__ = ("_old_records", "_tombstones")

    def __init__(self, old_records: list[Record], tombstones: list[Record]) -> None:
        self._old_records = old_records
        self._tombstones = tombstones

    def build_chain(self, key: AnyKey) -> list[Record]:
        """Return the chain of one of the keys as a new list."""
        position = bisect_left(self._tombstones, key, key=_get_key)
        return [self._old_records[position], self._tombstones[position]]


ChainTable: TypeAlias = dict[AnyKey, list[Record] | Deletion]


def find_chain(table: ChainTable, key: AnyKey) -> list[Record] | None:
    """Return the chain of a key, if it has one. It may be a copy."""
    chain = table.get(key)
    return chain.build_chain(key) if type(chain) is Deletion else chain


def add_tombstones(table: ChainTable, old_records: list[Record], tombstones: list[Record]) -> None:
    """Add the last records of live keys and their tombstones of one revision. Both lists are in key order."""
    deletion = Deletion(old_records, tombstones) if len(tombstones) >= MIN_DELETION_KEYS else None
    for old_record, tombstone in zip(old_records, tombstones, strict=True):
        chain = table.get(old_record[KEY])
        if chain is None:
            table[old_record[KEY]] = deletion or [old_record, tombstone]
        else:
            assert type(chain) is list
            chain += old_record, tombstone


def share_chains(table: ChainTable, tombstones: list[Record]) -> None:
    """Replace the lists that a `Deletion` can hold. `tombstones` are in revision order, and their keys are not live."""
    for _, tombstones_of_revision in groupby(tombstones, itemgetter(MOD_REVISION)):
        chains = [
            chain
            for tombstone in sorted(tombstones_of_revision, key=_get_key)
            if type(chain := table[tombstone[KEY]]) is list and len(chain) == 2 and chain[1] is tombstone
        ]
        if len(chains) >= MIN_DELETION_KEYS:
            deletion = Deletion([chain[0] for chain in chains], [chain[1] for chain in chains])
            table.update((chain[0][KEY], deletion) for chain in chains)
