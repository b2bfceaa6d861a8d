"""ReadIndex: determines the index that a linearizable read must wait for (§6.4 of the Raft dissertation).

- A read joins the next round, which has not been sent yet. A round records the commit index when it starts, and is
  confirmed when a quorum has replied to heartbeats sent after that start. This shows that no newer leader had been
  elected when the read arrived. Unlike a leader lease, it does not depend on clocks.
- The read index also covers the leader's commit offers, because a follower may have committed them (`commit_offer.py`).
- The read index is at least the first index of the leader's term, and the read waits until that entry is committed.
  Until then, a new leader cannot determine which entries its predecessors committed.
- The caller counts one reply per voter, only from this term, and never from a passive node.
- When the node loses leadership, every waiting read fails with -1.

Invariant: every node of some quorum was in the leader's term at some time after the read arrived. A newer leader needs
a vote from one of these nodes, so it can only have been elected after the read arrived. The read index therefore covers
every write that had completed by then.

A follower forwards a read only after the read has arrived, and the message carries the follower's term. The request
therefore proves the same as a heartbeat reply, and the follower is called the *witness* of that read. If the leader and
the witness form a quorum, as they do with three voters, the read needs no round (`leader.read_index`).

- A witness counts only for its own read. A delayed or duplicate request proves nothing about reads that arrived after
  it was sent.
- A request from any other term has no witness. A node enters the newer term before it votes in an election or a
  leadership transfer, and a vote is durable before it is sent, so a restart cannot return the node to the older term.
- As for a round, the quorum is defined by the leader's active configuration, joint or not. Learners and a removed
  leader do not count.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from danube_raft.raft.output import ReadId

NOT_LEADER = -1


class ReadRound(NamedTuple):
    """Reads that are confirmed together, with the index that they wait for."""

    number: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    read_ids: tuple[ReadId, ...]


class ReadRounds:
    """A leader's pending reads, grouped into rounds."""

    __slots__ = ("_max_reads", "_next_round_reads", "_rounds", "_term_start_index", "current_round", "pending_count")

    def __init__(self, term_start_index: int, max_reads: int) -> None:
        self.current_round = 0
        self._term_start_index = term_start_index
        self._max_reads = max_reads
        self._next_round_reads: list[ReadId] = []
        self._rounds: deque[ReadRound] = deque()
        self.pending_count = 0
        """The number of pending reads."""

    def add(self, read_id: ReadId) -> bool:
        """Add `read_id` to the next round. Returns False if too many reads are pending."""
        if self.pending_count >= self._max_reads:
            return False
        self.pending_count += 1
        self._next_round_reads.append(read_id)
        return True

    def start_round(self, min_read_index: int) -> bool:
        """Start a round if any read needs one.

        If this returns True, the caller must send heartbeats with `current_round`.
        """
        if not self._next_round_reads:
            return False
        self.current_round += 1
        index = max(min_read_index, self._term_start_index)
        self._rounds.append(ReadRound(self.current_round, index, tuple(self._next_round_reads)))
        self._next_round_reads = []
        return True

    def confirm_up_to(self, round_number: int, commit_index: int) -> list[tuple[ReadId, int]]:
        """Complete the reads of all rounds up to `round_number`, which a quorum has confirmed."""
        results: list[tuple[ReadId, int]] = []
        if commit_index < self._term_start_index:
            return results
        while self._rounds and self._rounds[0].number <= round_number:
            read_round = self._rounds.popleft()
            self.pending_count -= len(read_round.read_ids)
            results += [(read_id, read_round.index) for read_id in read_round.read_ids]
        return results

    def fail_all(self) -> list[tuple[ReadId, int]]:
        """Fail all pending reads with -1, because this node is no longer the leader."""
        read_ids = [read_id for read_round in self._rounds for read_id in read_round.read_ids] + self._next_round_reads
        return [(read_id, NOT_LEADER) for read_id in read_ids]
