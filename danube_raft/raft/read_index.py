"""ReadIndex: which commit index a linearizable read must wait for (§6.4 of the Raft dissertation).

- A read joins the next round, which has not been sent yet. When the round starts, it takes the current commit
  index. A quorum confirms it by replying to heartbeats that were sent after the start. So no newer leader had
  been elected when the read arrived. No clock is involved, as one would be with a leader lease.
- The index is at least the first index of the leader's term, and the read waits until that is committed.
  Before that, a new leader does not know which entries its predecessors committed.
- The caller counts replies once per voter, only those of this term, and none of a passive node.
- When leadership ends, every waiting read is answered with -1.

Invariant: each node of a quorum was in the leader's term at some time after the read arrived. A newer leader needs a vote from
one of these nodes, so it was elected after the read arrived, and the commit index covers every write that was complete by then.

A follower forwards a read after the read has arrived, and the message carries its term. So the request proves what a heartbeat
reply would prove, and the follower is the *witness* of that read. If the leader and the witness are a quorum, as with three
voters, the read needs no round (`leader.read_index`).

- A witness counts only for its own read. A late or duplicate request says nothing about reads that arrived after it was sent.
- A request of any other term has no witness. A node that votes in an election or a leadership transfer enters the newer term
  first, and a vote is durable before it is sent, so a restart cannot take the node back to the older term.
- The quorum is that of the leader's active configuration, joint or not, as for a round. Learners and a removed leader do not count.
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
    """The reads that wait for one leader, in rounds."""

    __slots__ = ("_first_of_term", "_max_reads", "_rounds", "_unsent", "number", "waiting")

    def __init__(self, first_of_term: int, max_reads: int) -> None:
        self.number = 0
        self._first_of_term = first_of_term
        self._max_reads = max_reads
        self._unsent: list[ReadId] = []
        self._rounds: deque[Round] = deque()
        self.waiting = 0
        """Number of reads without an answer."""

    def add(self, read: ReadId) -> bool:
        """Add `read` to the next round. False: too many reads wait."""
        if self.waiting >= self._max_reads:
            return False
        self.waiting += 1
        self._unsent.append(read)
        return True

    def start(self, commit_index: int) -> bool:
        """Start a round if reads wait for one. Then the caller must send heartbeats with `number`."""
        if not self._unsent:
            return False
        self.number += 1
        index = max(commit_index, self._first_of_term)
        self._rounds.append(Round(self.number, index, tuple(self._unsent)))
        self._unsent = []
        return True

    def confirmed(self, number: int, commit_index: int) -> list[tuple[ReadId, int]]:
        """Answer the reads of all rounds up to `number`, which a quorum has confirmed."""
        answers: list[tuple[ReadId, int]] = []
        if commit_index < self._first_of_term:
            return answers
        while self._rounds and self._rounds[0].number <= number:
            done = self._rounds.popleft()
            self.waiting -= len(done.ids)
            answers += [(read, done.index) for read in done.ids]
        return answers

    def fail(self) -> list[tuple[ReadId, int]]:
        """Answer all reads with -1: leadership has ended, so none can be confirmed."""
        ids = [read for lost in self._rounds for read in lost.ids] + self._unsent
        return [(read, NOT_LEADER) for read in ids]
