"""ReadIndex: determines the commit index that a linearizable read must wait for (§6.4 of the Raft dissertation).

- A read joins the next round, which has not been sent yet. A round records the commit index when it starts, and is
  confirmed when a quorum has replied to heartbeats sent after that start. This shows that no newer leader had been
  elected when the read arrived. Unlike a leader lease, it does not depend on clocks.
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


class Round(NamedTuple):
    """Reads that are confirmed together, with the index that they wait for."""

    number: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    ids: tuple[ReadId, ...]


class ReadRounds:
    """A leader's pending reads, grouped into rounds."""

    __slots__ = ("_first_of_term", "_max_reads", "_rounds", "_unsent", "number", "waiting")

    def __init__(self, first_of_term: int, max_reads: int) -> None:
        self.number = 0
        self._first_of_term = first_of_term
        self._max_reads = max_reads
        self._unsent: list[ReadId] = []
        self._rounds: deque[Round] = deque()
        self.waiting = 0
        """The number of pending reads."""

    def add(self, read: ReadId) -> bool:
        """Add `read` to the next round. Returns False if too many reads are pending."""
        if self.waiting >= self._max_reads:
            return False
        self.waiting += 1
        self._unsent.append(read)
        return True

    def start(self, commit_index: int) -> bool:
        """Start a round if any read needs one. If this returns True, the caller must send heartbeats with `number`."""
        if not self._unsent:
            return False
        self.number += 1
        index = max(commit_index, self._first_of_term)
        self._rounds.append(Round(self.number, index, tuple(self._unsent)))
        self._unsent = []
        return True

    def confirmed(self, number: int, commit_index: int) -> list[tuple[ReadId, int]]:
        """Complete the reads of all rounds up to `number`, which a quorum has confirmed."""
        answers: list[tuple[ReadId, int]] = []
        if commit_index < self._first_of_term:
            return answers
        while self._rounds and self._rounds[0].number <= number:
            done = self._rounds.popleft()
            self.waiting -= len(done.ids)
            answers += [(read, done.index) for read in done.ids]
        return answers

    def fail(self) -> list[tuple[ReadId, int]]:
        """Fail all pending reads with -1, because this node is no longer the leader."""
        ids = [read for lost in self._rounds for read in lost.ids] + self._unsent
        return [(read, NOT_LEADER) for read in ids]
