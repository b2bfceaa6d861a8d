"""Determines whether a follower's log and the leader's log belong to the same history.

Raft identifies an entry by its index and term. That fails after a disk was reverted to an older copy, because the node
then votes a second time in a term, and a second leader of that term writes different entries:

    index       4  5  6  7
    node 1      1  2  2         terms; entry 6 is `put /a v1`, acknowledged by nodes 1 and 3
    node 2      1  2  2  2      terms; entry 6 is `put /a v2`, acknowledged by node 2 and the reverted node 3

Without such a loss, all of these conditions hold. A violation therefore proves that there are two histories:

1. A term that occurs in both logs starts with the same entry in both.
2. The leader has every entry that the follower has committed, and every entry of the leader's own term.
3. The last entry with the same index and term in both logs has the same hash chain.

The leader's no-op contains a random number, so condition 1 fails even if the second leader wrote nothing else.
Condition 3 detects a leader that was reverted together with its memory, and stored no-ops without a number.

Two histories can pass all three conditions:

- The follower has not recorded the write as committed, and only its own history elected a leader in that term. It lacks
  the record if it stopped before it had synced the write or its durable mark, has lost either of them, or if only the
  reverted node had learned of the commit. The leader then overwrites the write.
- The leader has purged the conflicting entries, which leaves only the starts of the last 1,024 terms to compare. That
  misses a conflict in an older term, or one that needs condition 3. The follower then loads the leader's snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from danube_raft.wire.term_starts import UNKNOWN_CHAIN_HASH, TermStart


class LogOutline(NamedTuple):
    """The term starts and the last index of one log, and its hash chain at the index that is being compared."""

    term_starts: Sequence[TermStart]
    last_index: int
    chain: bytes
    """Empty if the log does not contain that index."""

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the outline does not cover that index."""
        if index > self.last_index:
            return None
        return next((term_start.term for term_start in reversed(self.term_starts) if term_start.index <= index), None)

    def term_ranges(self) -> dict[int, range]:
        """Return the indexes of the entries of each term."""
        end_indexes = [start.index for start in self.term_starts[1:]] + [self.last_index + 1]
        return {start.term: range(start.index, end) for start, end in zip(self.term_starts, end_indexes, strict=True)}


def last_shared_index(follower: LogOutline, leader: LogOutline) -> int:
    """Return the last index at which both logs are known to have the same term, or 0."""
    leader_ranges = leader.term_ranges()
    for term, follower_range in reversed(follower.term_ranges().items()):
        leader_range = leader_ranges.get(term)
        if leader_range is None:
            continue
        shared_start = max(follower_range.start, leader_range.start)
        shared_stop = min(follower_range.stop, leader_range.stop)
        if shared_start < shared_stop:
            return shared_stop - 1
    return 0


def find_conflict(follower: LogOutline, leader: LogOutline, commit_index: int, chain_hash_index: int) -> int:
    """Return the index of a follower's entry that conflicts with the leader's history, or 0 if there is none.

    `commit_index` is the follower's. The chains of both outlines are those at `chain_hash_index`. The result 0 is final
    only if that index is `last_shared_index`.
    """
    # Condition 1.
    leader_term_starts = {start.term: start for start in leader.term_starts}
    for follower_start in follower.term_starts:
        leader_start = leader_term_starts.get(follower_start.term, follower_start)
        if follower_start != leader_start and UNKNOWN_CHAIN_HASH not in (follower_start.chain, leader_start.chain):
            return follower_start.index

    # Condition 2.
    if _lacks_entry(leader, commit_index, follower.term_at(commit_index)):
        return commit_index
    last_term = follower.term_starts[-1].term
    if last_term == leader.term_starts[-1].term and _lacks_entry(leader, follower.last_index, last_term):
        return follower.last_index

    # Condition 3.
    has_same_term = follower.term_at(chain_hash_index) == leader.term_at(chain_hash_index)
    if has_same_term and follower.chain and leader.chain and follower.chain != leader.chain:
        return chain_hash_index
    return 0


def _lacks_entry(log: LogOutline, index: int, term: int | None) -> bool:
    """Whether `log` certainly does not contain the entry at `index` with this term."""
    if index > log.last_index:
        return True
    if term is None:
        return False
    term_in_log = log.term_at(index)
    if term_in_log is None:
        # Before the first row, only an upper bound is known, because terms never decrease along a log.
        return term > log.term_starts[0].term
    return term != term_in_log
