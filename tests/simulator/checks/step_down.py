"""A leader that is partitioned from a quorum, or whose disk hangs, steps down in bounded time (CheckQuorum, Raft
dissertation §6.2). Until it does, no failover can happen. A hung disk counts only while the other voters have a quorum
that responds, whose disks are fast, and of which one has steady links to the others.

The check runs whenever a leader sends a heartbeat, or attempts to. The bound is two maximum election timeouts plus one
heartbeat interval: one timeout to detect the failure, and one because detection may run late. The time restarts after a
period in which the leader sent nothing, because its process may have been paused, and after a configuration change.
"""

from collections.abc import Callable
from typing import NamedTuple

from danube_raft.wire import peer
from tests.simulator.checks.facts import (
    MessageNotSent,
    MessageReceived,
    MessageSent,
    NodeBooted,
    RoleReported,
    Violation,
    WriteIssued,
    WriteSynced,
)
from tests.simulator.schedule import MS

MAX_STEP_DOWN_ELECTION_TIMEOUTS = 2
PAUSED_AFTER_MISSED_HEARTBEATS = 4
"""A leader that is silent for more heartbeat intervals than this is assumed to have been paused."""
STEADY_AFTER_ELECTION_TIMEOUTS = 4
"""After a gap, a link counts as slow for eight pings, which are up to half a maximum election timeout apart."""


class Timings(NamedTuple):
    """`now`: virtual microseconds."""

    now: Callable[[], int]
    election_max_ms: int
    heartbeat_ms: int


class _LeaderQuorumContactTimes:
    """The last contact with each peer during a leader's term."""

    def __init__(self, elected_at):
        self.timeout_started_at = elected_at
        """Time before this moment does not count towards the bound."""
        self.last_heartbeat_at = elected_at
        self.last_contact_at = {}
        self.last_counted_reply_at = {}
        self.lacked_successor_at = elected_at
        """When the other voters last had no responsive quorum with fast disks."""
        self.voter_set = None
        """The configuration that has been active since `timeout_started_at`."""


class LeaderStepsDown:
    """Records when each leader last heard from each peer, and when each pending write was issued."""

    fact_types = (NodeBooted, WriteIssued, MessageReceived, MessageNotSent, MessageSent, WriteSynced, RoleReported)

    def __init__(self, view, timings):
        self._view = view
        self._now = timings.now
        self._step_down_limit_us = (
            MAX_STEP_DOWN_ELECTION_TIMEOUTS * timings.election_max_ms + timings.heartbeat_ms
        ) * MS
        self._pause_threshold_us = PAUSED_AFTER_MISSED_HEARTBEATS * timings.heartbeat_ms * MS
        self._fast_write_us = timings.election_max_ms * MS // 4
        self._link_timeout_us = timings.election_max_ms * MS
        self._heard_at = {}
        """By receiver and sender. Followers ping each other."""
        self._steady_at = {}
        """By receiver and sender: when the link has recovered from its last gap."""
        self._slow_write_synced_at = {}
        """By node whose last fsync has completed a slow write: the time of that fsync."""
        self._contacts_by_leader = {}
        self._pending_writes = {}
        """Writes that are not on the disk yet: when each was issued, by node."""

    def observe(self, fact):
        """An active leader has recently heard from a quorum, and has no overdue write."""
        if isinstance(fact, WriteIssued):
            self._pending_writes.setdefault(fact.node, {})[fact.write.seq] = self._now()
        elif isinstance(fact, WriteSynced):
            now = self._now()
            if now - self._pending_writes.get(fact.node, {}).pop(fact.write.seq, now) > self._fast_write_us:
                self._slow_write_synced_at[fact.node] = now
            elif self._slow_write_synced_at.get(fact.node) != now:
                self._slow_write_synced_at.pop(fact.node, None)
        elif isinstance(fact, NodeBooted):
            self._pending_writes.pop(fact.node, None)
            self._contacts_by_leader.pop(fact.node, None)
        elif isinstance(fact, RoleReported):
            if fact.role.role != "leader":
                self._contacts_by_leader.pop(fact.node, None)
            elif fact.node not in self._contacts_by_leader:
                self._contacts_by_leader[fact.node] = _LeaderQuorumContactTimes(self._now())
        elif isinstance(fact, MessageReceived):
            self._record_contact(fact)
        elif isinstance(fact, MessageSent | MessageNotSent) and isinstance(fact.message, peer.Heartbeat):
            self._check_step_down_deadline(fact.header.sender)

    def _record_contact(self, fact):
        link = fact.node, fact.header.sender
        if fact.received_at - self._heard_at.get(link, 0) > self._link_timeout_us:
            self._steady_at[link] = fact.received_at + STEADY_AFTER_ELECTION_TIMEOUTS * self._link_timeout_us
        self._heard_at[link] = fact.received_at

        leader_contacts = self._contacts_by_leader.get(fact.node)
        if leader_contacts is not None and fact.header.term == self._view.replicas[fact.node].term:
            leader_contacts.last_contact_at[fact.header.sender] = fact.received_at
            if isinstance(fact.message, peer.HeartbeatReply) and fact.message.counted:
                leader_contacts.last_counted_reply_at[fact.header.sender] = fact.received_at

    def _oldest_write_at(self, node):
        return min(self._pending_writes.get(node, {}).values(), default=self._now())

    def _has_fast_disk(self, node):
        is_waiting = self._now() - self._oldest_write_at(node) > self._fast_write_us
        return not is_waiting and node not in self._slow_write_synced_at

    def _is_steady(self, link):
        return self._steady_at.get(link, 0) <= self._now() <= self._heard_at.get(link, 0) + self._link_timeout_us

    def _can_succeed(self, successor, voter_set, replied_at):
        """Whether a node has steady links to a quorum of the voters that reply to the leader."""
        linked = {
            each: at for each, at in replied_at.items() if each == successor or self._is_steady((successor, each))
        }
        return self._now() - voter_set.quorum_value(linked) <= self._pause_threshold_us

    def _check_step_down_deadline(self, node):
        leader_contacts, now = self._contacts_by_leader.get(node), self._now()
        if leader_contacts is None:
            return
        if now - leader_contacts.last_heartbeat_at > self._pause_threshold_us:
            leader_contacts.timeout_started_at = now
        leader_contacts.last_heartbeat_at = now
        _, voter_set = self._view.configurations.newest(self._view.replicas[node].log)
        if voter_set != leader_contacts.voter_set:
            leader_contacts.voter_set, leader_contacts.timeout_started_at = voter_set, now
        quorum_contact_at = voter_set.quorum_value({**leader_contacts.last_contact_at, node: now})
        if now - max(leader_contacts.timeout_started_at, quorum_contact_at) > self._step_down_limit_us:
            raise Violation(
                f"node {node} is still leader {self._format_age(quorum_contact_at)} after a quorum was last heard"
            )
        replies = leader_contacts.last_counted_reply_at
        fast_replies = {peer_id: at for peer_id, at in replies.items() if self._has_fast_disk(peer_id)}
        if not any(self._can_succeed(peer_id, voter_set, fast_replies) for peer_id in fast_replies):
            leader_contacts.lacked_successor_at = now
        oldest_write_at = self._oldest_write_at(node)
        counted_from = max(leader_contacts.timeout_started_at, leader_contacts.lacked_successor_at, oldest_write_at)
        if now - max(counted_from, self._slow_write_synced_at.get(node, 0)) > self._step_down_limit_us:
            raise Violation(
                f"node {node} is still leader {self._format_age(oldest_write_at)} after an unfinished disk write began"
            )

    def _format_age(self, event_time_us):
        return f"{(self._now() - event_time_us) // MS} ms"
