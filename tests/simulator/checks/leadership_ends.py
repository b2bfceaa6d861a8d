"""A leader that is partitioned from a quorum, or whose disk hangs, steps down in bounded time (check-quorum, thesis
§6.2). Until it does, no other node can take over.

The check runs whenever a leader sends a heartbeat, or attempts to. The bound is two maximum election timeouts plus one
heartbeat interval: one timeout to detect the failure, and one because detection may run late. The time restarts after a
period in which the leader sent nothing, because its process may have been paused, and after a configuration change.
"""

from collections.abc import Callable
from typing import NamedTuple

from danube_raft.wire import peer
from tests.simulator.checks.facts import Booted, Issued, Received, Refused, Sent, Synced, Told, Violation
from tests.simulator.schedule import MS

TIMEOUTS = 2
SILENT_HEARTBEATS = 4
"""A leader that is silent for more heartbeat intervals than this is assumed to have been paused."""


class Timings(NamedTuple):
    """`now`: virtual microseconds."""

    now: Callable[[], int]
    election_max_ms: int
    heartbeat_ms: int


class _Leader:
    """The last contact with each peer during a leader's term."""

    def __init__(self, began):
        self.counted_from = began
        """Time before this moment does not count towards the bound."""
        self.sent_at = began
        self.heard = {}
        self.ballot = None
        """The configuration that has been active since `counted_from`."""


class LeadershipEnds:
    """Records when each leader last heard from each peer, and when each pending write was issued."""

    wants = (Booted, Issued, Received, Refused, Sent, Synced, Told)

    def __init__(self, view, timings):
        self._view = view
        self._now = timings.now
        self._limit_us = (TIMEOUTS * timings.election_max_ms + timings.heartbeat_ms) * MS
        self._pause_us = SILENT_HEARTBEATS * timings.heartbeat_ms * MS
        self._leaders = {}
        self._issued = {}
        """Writes that are not on the disk yet: when each was issued, by node."""

    def take(self, fact):
        """An active leader has recently heard from a quorum, and has no overdue write."""
        if isinstance(fact, Issued):
            self._issued.setdefault(fact.node, {})[fact.write.seq] = self._now()
        elif isinstance(fact, Synced):
            self._issued.get(fact.node, {}).pop(fact.write.seq, None)
        elif isinstance(fact, Booted):
            self._issued.pop(fact.node, None)
            self._leaders.pop(fact.node, None)
        elif isinstance(fact, Told):
            if fact.role.role != "leader":
                self._leaders.pop(fact.node, None)
            elif fact.node not in self._leaders:
                self._leaders[fact.node] = _Leader(self._now())
        elif isinstance(fact, Received):
            self._received(fact)
        elif isinstance(fact, Sent | Refused) and isinstance(fact.message, peer.Heartbeat):
            self._sends(fact.header.sender)

    def _received(self, fact):
        leader = self._leaders.get(fact.node)
        if leader is not None and fact.header.term == self._view.replicas[fact.node].term:
            leader.heard[fact.header.sender] = fact.at

    def _sends(self, node):
        leader, now = self._leaders.get(node), self._now()
        if leader is None:
            return
        if now - leader.sent_at > self._pause_us:
            leader.counted_from = now
        leader.sent_at = now
        _, ballot = self._view.ballots.newest(self._view.replicas[node].log)
        if ballot != leader.ballot:
            leader.ballot, leader.counted_from = ballot, now
        by_quorum = ballot.reached({**leader.heard, node: now})
        if now - max(leader.counted_from, by_quorum) > self._limit_us:
            raise Violation(f"node {node} is still leader {self._ago(by_quorum)} after a quorum was last heard")
        oldest = min(self._issued.get(node, {}).values(), default=now)
        if now - max(leader.counted_from, oldest) > self._limit_us:
            raise Violation(f"node {node} is still leader {self._ago(oldest)} after an unfinished disk write began")

    def _ago(self, time):
        return f"{(self._now() - time) // MS} ms"
