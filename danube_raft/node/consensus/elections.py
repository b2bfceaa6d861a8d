"""Explains leadership changes: one log line per lost leadership and per election, with the cause as seen by this node.

This module only observes. Nothing here affects the core's decisions.

A follower can only see that its leader went silent, closed its connection or transferred leadership. The underlying
reason, such as a slow disk, a pause or unreachable peers, is in the leader's own line. `danube-raft doctor` merges the
lines of all nodes.

Every release of `doctor` matches two phrases in these lines, so the phrases must not change: "handed
over" marks a deliberate transfer, and "this node" is replaced with the node's name and starts the winner's line.
"""

from __future__ import annotations

import logging
from collections import deque

from danube_raft.config import Config
from danube_raft.node.consensus.known_nodes import KnownNodes
from danube_raft.node.histogram import Histogram
from danube_raft.raft.core import Core
from danube_raft.wire import local, peer

KEPT = 20
"""The number of lines that `diagnostics` returns."""
RECENT_MS = 3_000
"""A pause or a transfer may explain a change that follows within this time."""
TRIPS_KEPT = 20
"""The number of round-trip times kept per peer, which covers the last three seconds."""

log = logging.getLogger("danube_raft.consensus")


def _seconds(ms: int) -> str:
    return f"{ms / 1_000:.1f} s"


class Elections:
    """Tracks leadership changes and their causes."""

    def __init__(self, config: Config, node_id: int, nodes: KnownNodes) -> None:
        self.changes = 0
        """The number of leader changes."""
        self._config = config
        self._me = node_id
        self._nodes = nodes
        self._leader = self._term = 0
        """The last known leader, and its term."""
        self._lost: tuple[int, str] | None = None
        """When and why the leader was lost; None while there is a leader."""
        self._pause = self._transfer = (-RECENT_MS, "")
        """The time and description of the last pause and of the last transfer."""
        self._closed_at = -1
        """When the connection to the leader was last closed."""
        self._lines: deque[tuple[int, int, str, str]] = deque(maxlen=KEPT)

    # ---------------------------------------------------------------- possible causes

    def paused(self, pause_ms: int, now: int) -> None:
        """Record that this process did not run for `pause_ms`."""
        self._pause = now, f"its process was paused or starved of CPU for {_seconds(pause_ms)} or more"

    def disconnected(self, node_id: int, now: int) -> None:
        """Record that the connection to `node_id` was closed or refused."""
        if node_id == self._leader:
            self._closed_at = now

    def handing_over(self, why: str, now: int) -> None:
        """Record that this leader has started a leadership transfer."""
        self._transfer = now, f"it handed over leadership {why}"

    def heard(self, term: int, message: peer.Message, now: int) -> None:
        """Record an election message. Messages of an election that is already decided are ignored."""
        is_transfer = (isinstance(message, peer.TimeoutNow) and term == self._term) or (
            isinstance(message, peer.RequestVote) and message.transfer and term > self._term
        )
        if is_transfer and self._leader != self._me:
            self._transfer = now, f"{self._nodes.name(self._leader)} handed over leadership"
        elif is_transfer:
            self._transfer = now, self._transfer[1] or "it handed over leadership"

    def followed(self, now: int) -> None:
        """Record a heartbeat reply. Unless it was queued during the last pause, that pause was harmless."""
        if self._is_after_pause(now):
            self._pause = (-RECENT_MS, "")

    def _is_after_pause(self, at: int) -> bool:
        return at > self._pause[0] + 2 * self._config.heartbeat_ms

    # ---------------------------------------------------------------- changes

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:
        """Process a change of this node's role, term or leader."""
        if self._lost is None and (role.leader_id, role.term) != (self._leader, self._term):
            self._lost = now, self._cause(core, now)
            if self._leader == self._me:
                self._tell(
                    "lost",
                    self._term,
                    f"this node lost leadership in term {self._term}: {self._lost[1]}",
                    now,
                )
        if not role.leader_id or self._lost is None:
            return
        (since, cause), self._lost = self._lost, None
        name = "this node" if role.leader_id == self._me else self._nodes.name(role.leader_id)
        if not self._leader:
            self._tell("found", role.term, f"{name} is the leader in term {role.term}: {cause}", now)
        elif role.term == self._term:
            self._tell(
                "kept",
                role.term,
                f"{name} is still the leader, after {_seconds(now - since)} in doubt: {cause}",
                now,
            )
        else:
            whose = "this node lost leadership: " if self._leader == self._me else ""
            text = f"{name} was elected for term {role.term} within {_seconds(now - since)}: {whose}{cause}"
            self._tell("elected", role.term, text, now)
        self.changes += role.leader_id != self._leader
        self._leader, self._term = role.leader_id, role.term
        self._transfer = self._pause = (-RECENT_MS, "")

    def _cause(self, core: Core, now: int) -> str:
        if not self._leader:
            return "it is the first leader that this node has seen since it started"
        is_own = self._leader == self._me
        # A transfer ends with a newer term. A voter that steps down within its term has another reason.
        has_failed = is_own and core.term == self._term and self._me in core.configuration.voters
        if now - self._transfer[0] < RECENT_MS and not has_failed:
            return self._transfer[1]
        was_paused = now - self._pause[0] < RECENT_MS
        if is_own:
            return self._pause[1] if was_paused else self._own_cause(core, now)
        if was_paused and not self._is_after_pause(now - (self._nodes.silent_ms(self._leader, now) or 0)):
            return f"this node missed the leader's heartbeats because {self._pause[1]}"
        return self._leaders_cause(now)

    def _own_cause(self, core: Core, now: int) -> str:
        """Explain why this node is no longer the leader."""
        waits_ms = core.sync_waits_ms(now)
        if waits_ms > self._config.election_min_ms:
            return f"an fsync on its disk has been pending for {_seconds(waits_ms)}"
        voters = core.configuration.voters
        if self._me not in voters:
            return "it is no longer a voter"
        lost = [each for each in voters if not self._nodes.is_reachable(each, now)]
        # An unreachable minority is not the cause: it may have been down for days.
        if 2 * len(lost) >= len(voters):
            return " and ".join(
                self._silence(each, now)
                if self._nodes.is_silent(each, now)
                else f"{self._nodes.name(each)} is not receiving its messages"
                for each in lost
            )
        if core.term == self._term:
            return "a quorum did not respond to its heartbeats in time"
        return "other nodes started a newer term"

    def _leaders_cause(self, now: int) -> str:
        """Explain why this node stopped following its leader."""
        silent_ms, name = self._nodes.silent_ms(self._leader, now) or 0, self._nodes.name(self._leader)
        if self._closed_at >= now - silent_ms:
            return f"the connection to {name} was closed (its process may have exited)"
        if silent_ms > 2 * self._config.heartbeat_ms:
            return self._silence(self._leader, now)
        return f"{name} stepped down, or other nodes have lost contact with it"

    def _silence(self, node_id: int, now: int) -> str:
        silent_ms = self._nodes.silent_ms(node_id, now)
        return f"{self._nodes.name(node_id)} was silent" + ("" if silent_ms is None else f" for {_seconds(silent_ms)}")

    def _tell(self, event: str, term: int, text: str, now: int) -> None:
        self._lines.append((now, term, event, text))
        log.info("%s", text, extra={"fields": {"election": event, "term": term}})

    def report(self, now: int) -> list[tuple[int, int, str, str]]:
        """Return the recent lines, oldest first: age in ms, term, event (found, lost, elected or kept), text."""
        return [(now - at, *rest) for at, *rest in self._lines]  # type: ignore[misc]


class RoundTrips:
    """The round-trip times of this leader's heartbeats to each peer, including the peer's processing time."""

    def __init__(self) -> None:
        self.all = Histogram()
        self._last: dict[int, deque[int]] = {}

    def observe(self, node_id: int, trip_ms: int) -> None:
        self.all.observe(trip_ms * 1_000_000)
        if node_id not in self._last:
            self._last[node_id] = deque(maxlen=TRIPS_KEPT)
        self._last[node_id].append(trip_ms)

    def forget(self) -> None:
        """Discard the recent samples after a change of leader or membership."""
        self._last.clear()

    def report(self) -> list[tuple[int, int]]:
        """Node id and median in ms of each peer."""
        return [(node_id, sorted(trips)[len(trips) // 2]) for node_id, trips in self._last.items()]
