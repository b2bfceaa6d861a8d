"""Why leadership changed: one log line for each lost leadership and each election, with the cause as this node knows it.

This only looks on. Nothing here changes what the core decides.

A follower knows no more than that its leader fell silent, closed its connection or handed over. The reason for that is in the line of the
leader itself: its disk, a pause, the silence of the others. `danube-raft doctor` shows the lines of all nodes together.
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
"""Lines that `diagnostics` returns."""
RECENT_MS = 3_000
"""A pause or a transfer may explain a change that follows within this time."""
TRIPS_KEPT = 20
"""Round trips to each peer: those of the last three seconds."""

log = logging.getLogger("danube_raft.consensus")


def _seconds(ms: int) -> str:
    return f"{ms / 1_000:.1f} s"


class Elections:
    """Follows who leads."""

    def __init__(self, config: Config, node_id: int, nodes: KnownNodes) -> None:
        self.changes = 0
        """How often another node has become the leader."""
        self._config = config
        self._me = node_id
        self._nodes = nodes
        self._leader = self._term = 0
        """The last known leader, and its term."""
        self._lost: tuple[int, str] | None = None
        """Since when there is no leader, and why; None: there is one."""
        self._pause = self._transfer = (-RECENT_MS, "")
        """When the last one was, and the words for it."""
        self._closed_at = -1
        """When the connection to the leader was last closed."""
        self._lines: deque[tuple[int, int, str, str]] = deque(maxlen=KEPT)

    # ---------------------------------------------------------------- what may become a cause

    def paused(self, pause_ms: int, now: int) -> None:
        """This process did not run."""
        self._pause = now, f"its process was paused or got no processor for {_seconds(pause_ms)} or more"

    def disconnected(self, node_id: int, now: int) -> None:
        """The connection to this node was closed or refused."""
        if node_id == self._leader:
            self._closed_at = now

    def handing_over(self, why: str, now: int) -> None:
        """This node leads, and has begun a transfer."""
        self._transfer = now, f"it handed over, {why}"

    def heard(self, term: int, message: peer.Message, now: int) -> None:
        """A message about an election has arrived. One of an election that is decided explains nothing."""
        is_transfer = (isinstance(message, peer.TimeoutNow) and term == self._term) or (
            isinstance(message, peer.RequestVote) and message.transfer and term > self._term
        )
        if is_transfer and self._leader != self._me:
            self._transfer = now, f"{self._nodes.name(self._leader)} handed over"
        elif is_transfer:
            self._transfer = now, self._transfer[1] or "it handed over"

    def followed(self, now: int) -> None:
        """A peer has replied to a heartbeat of this leader. If that is no reply that has waited during a pause, the pause did no harm."""
        if self._is_after_pause(now):
            self._pause = (-RECENT_MS, "")

    def _is_after_pause(self, at: int) -> bool:
        return at > self._pause[0] + 2 * self._config.heartbeat_ms

    # ---------------------------------------------------------------- changes

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:
        """The role, the term or the leader of this node is another one."""
        if self._lost is None and (role.leader_id, role.term) != (self._leader, self._term):
            self._lost = now, self._cause(core, now)
            if self._leader == self._me:
                self._tell(
                    "lost",
                    self._term,
                    f"this node lost the leadership of term {self._term}: {self._lost[1]}",
                    now,
                )
        if not role.leader_id or self._lost is None:
            return
        (since, cause), self._lost = self._lost, None
        name = "this node" if role.leader_id == self._me else self._nodes.name(role.leader_id)
        if not self._leader:
            self._tell("found", role.term, f"{name} leads term {role.term}: {cause}", now)
        elif role.term == self._term:
            self._tell(
                "kept", role.term, f"{name} still leads, after {_seconds(now - since)} in doubt: {cause}", now
            )
        else:
            whose = "this node lost the leadership: " if self._leader == self._me else ""
            text = f"{name} was elected for term {role.term} within {_seconds(now - since)}: {whose}{cause}"
            self._tell("elected", role.term, text, now)
        self.changes += role.leader_id != self._leader
        self._leader, self._term = role.leader_id, role.term
        self._transfer = self._pause = (-RECENT_MS, "")

    def _cause(self, core: Core, now: int) -> str:
        if not self._leader:
            return "it is the first leader that this node knows since its start"
        is_own = self._leader == self._me
        # A transfer ends with a newer term. A voter that steps down within its term has another reason.
        has_failed = is_own and core.term == self._term and self._me in core.configuration.voters
        if now - self._transfer[0] < RECENT_MS and not has_failed:
            return self._transfer[1]
        was_paused = now - self._pause[0] < RECENT_MS
        if is_own:
            return self._pause[1] if was_paused else self._own_cause(core, now)
        if was_paused and not self._is_after_pause(now - (self._nodes.silent_ms(self._leader, now) or 0)):
            return f"this node missed it, since {self._pause[1]}"
        return self._leaders_cause(now)

    def _own_cause(self, core: Core, now: int) -> str:
        """Why this node leads no more."""
        waits_ms = core.sync_waits_ms(now)
        if waits_ms > self._config.election_min_ms:
            return f"a sync of its disk has taken {_seconds(waits_ms)} and is not done"
        voters = core.configuration.voters
        if self._me not in voters:
            return "it is no voter any more"
        lost = [each for each in voters if not self._nodes.is_reachable(each, now)]
        # A minority may have been down for days.
        if 2 * len(lost) >= len(voters):
            return " and ".join(
                self._silence(each, now)
                if self._nodes.is_silent(each, now)
                else f"{self._nodes.name(each)} gets no messages from it"
                for each in lost
            )
        if core.term == self._term:
            return "no majority has replied to its heartbeats in time"
        return "the others have begun a newer term"

    def _leaders_cause(self, now: int) -> str:
        """Why this node has given up its leader."""
        silent_ms, name = self._nodes.silent_ms(self._leader, now) or 0, self._nodes.name(self._leader)
        if self._closed_at >= now - silent_ms:
            return f"the connection to {name} was closed, as when its process ends"
        if silent_ms > 2 * self._config.heartbeat_ms:
            return self._silence(self._leader, now)
        return f"{name} stepped down, or other nodes have lost contact with it"

    def _silence(self, node_id: int, now: int) -> str:
        silent_ms = self._nodes.silent_ms(node_id, now)
        return f"{self._nodes.name(node_id)} was silent" + (
            "" if silent_ms is None else f" for {_seconds(silent_ms)}"
        )

    def _tell(self, event: str, term: int, text: str, now: int) -> None:
        self._lines.append((now, term, event, text))
        log.info("%s", text, extra={"fields": {"election": event, "term": term}})

    def report(self, now: int) -> list[tuple[int, int, str, str]]:
        """The last lines, the oldest first: age in ms, term, event (found, lost, elected or kept), text."""
        return [(now - at, *rest) for at, *rest in self._lines]  # type: ignore[misc]


class RoundTrips:
    """How long the heartbeats of this leader take to each peer and back, with the time that the peer needs to answer."""

    def __init__(self) -> None:
        self.all = Histogram()
        self._last: dict[int, deque[int]] = {}

    def observe(self, node_id: int, trip_ms: int) -> None:
        self.all.observe(trip_ms * 1_000_000)
        if node_id not in self._last:
            self._last[node_id] = deque(maxlen=TRIPS_KEPT)
        self._last[node_id].append(trip_ms)

    def forget(self) -> None:
        """Another node leads, or the members have changed."""
        self._last.clear()

    def report(self) -> list[tuple[int, int]]:
        """Node id and median in ms of each peer."""
        return [(node_id, sorted(trips)[len(trips) // 2]) for node_id, trips in self._last.items()]
