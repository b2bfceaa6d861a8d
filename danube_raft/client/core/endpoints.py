"""The addresses of the nodes: which one a request tries first, and which are down. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from danube_raft.errors import InvalidArgument

CONNECT_MS = 200
"""If a connection is neither established nor refused within this time, the request tries the next endpoint."""
RETRY_MIN_MS = 20
RETRY_MAX_MS = 200
"""Pause before a request tries an unreachable endpoint again. It doubles each time."""

QUIET_MS = 20
"""If a write takes longer, the cluster is busy. Then the followers take their share of the clients, as they do of all reads."""
FRESH_MS = 20
"""For this long after a write at the leader, the other nodes may lack it."""

QUOTES = " \t\r\n'\""
"""What may stand around a value in a variable: `docker --env-file` passes quotes on."""
MEMBERS_MS = 10_000
"""How often a store that is in use looks for new members."""


class Endpoints:
    """Addresses `host:port` in the order of preference, and which of them are down.

    All requests of a store share this. An endpoint without a connection is *down*. After a pause, one request tries it
    again; the others use it only when it has answered. Otherwise hundreds of requests would connect to a dead cluster
    all the time.
    """

    def __init__(self, names: tuple[str, ...]) -> None:
        if not names:
            raise InvalidArgument("no endpoint given: expected host:port,host:port")
        for name in names:
            if not isinstance(name, str) or not _is_address(name):
                raise InvalidArgument(f"endpoint {name!r}: expected host:port with a port from 1 to 65535")
        self.names = names
        """Those that the store was given, and behind them those of other members."""
        self.given = len(names)
        self.place = 0
        """The place of the endpoint that answered last."""
        self.leader: int | None = None
        """The place of the leader, when the store last asked for it. Without other load a write is fastest there."""
        self.nodes: dict[int, int] = {}
        """By node id: the place of an endpoint that has answered."""
        self._write_ms = 0.0
        """How long the last write took."""
        self._fresh_until = 0.0
        self.answered = False
        """Whether any endpoint has ever answered."""
        self.checked = len(names) == 1
        """Whether the store knows which cluster to use (`cluster.py`). A single endpoint belongs to one cluster only."""
        self.connect_ms: float = CONNECT_MS
        """How long a connection may take before the request tries the next endpoint."""
        self._down: dict[int, tuple[float, int]] = {}
        """By place: when to try it again, and the pause after that."""
        self._look_at = 0.0

    def is_time_to_look(self, now: float) -> bool:
        """Whether to look for new members now. A store that was just opened has time."""
        due = 0 < self._look_at <= now
        if due or not self._look_at:
            self._look_at = now + MEMBERS_MS
        return due

    def add_members(self, names: Sequence[str]) -> None:
        """Use the endpoints of all members beside those that were given. A new one takes the place of one that was removed."""
        known = list(self.names)
        left = [place for place in range(self.given, len(known)) if known[place] not in names]
        for name in names:
            if name in known or not _is_address(name):
                continue
            if left:
                known[left[0]] = name
                self._down.pop(left.pop(0), None)
            else:
                known.append(name)
        self.names = tuple(known)

    @staticmethod
    def parse(given: str | Sequence[str]) -> Endpoints:
        """Parse `host:port,host:port` or a sequence of `host:port`. Raises InvalidArgument."""
        if isinstance(given, str):
            parts = [part.strip(QUOTES) for part in given.split(",")]
            return Endpoints(tuple(part for part in parts if part))
        if not isinstance(given, Sequence) or isinstance(given, bytes | bytearray | memoryview):
            raise InvalidArgument(
                f"endpoints must be host:port,host:port or a sequence of host:port, not {type(given).__name__}"
            )
        return Endpoints(tuple(given))

    def first(self, is_write: bool, is_quiet: bool, now: float) -> int:
        """The place that a request tries first. `is_quiet`: the store has no other request under way, and no watch.

        A watch shows a write sooner if both are at the same node.
        """
        if self.leader is not None and (
            (is_quiet and self._write_ms < QUIET_MS) if is_write else now < self._fresh_until
        ):
            return self.leader
        return self.place

    def served(self, place: int, at_leader: bool, is_write: bool, took_ms: float, now: float) -> None:
        """Record that a request was served at `place`. `at_leader`: it went there only because that is the leader."""
        if is_write:
            self._write_ms = took_ms
        if not at_leader:
            self.place = place
        elif is_write:
            self._fresh_until = now + FRESH_MS

    def choose(self, place: int, now: float) -> int | None:
        """The first endpoint from `place` on that is not down. None: wait until `retry_at`."""
        for step in range(len(self.names)):
            candidate = (place + step) % len(self.names)
            retry_at, pause_ms = self._down.get(candidate, (0.0, 0))
            if now >= retry_at:
                if pause_ms:
                    self._down[candidate] = (now + pause_ms, min(2 * pause_ms, RETRY_MAX_MS))
                return candidate
        return None

    @property
    def retry_at(self) -> float:
        """When an endpoint that is down may be tried again."""
        return min((retry_at for retry_at, _ in self._down.copy().values()), default=0.0)

    def unreachable(self, place: int, now: float) -> None:
        """Record that there is no connection to that endpoint: new requests begin with the next one."""
        self._down.setdefault(place, (now + RETRY_MIN_MS, 2 * RETRY_MIN_MS))
        self.silent(place)

    def silent(self, place: int) -> None:
        """Record that the endpoint has not answered in time, or cannot serve now: new requests begin with the next one."""
        if place == self.leader:
            self.leader = None
        if place == self.place:
            self.place = (place + 1) % len(self.names)

    def reached(self, place: int) -> None:
        """Record that the endpoint has answered."""
        self.answered = True
        self._down.pop(place, None)


def _is_address(name: str) -> bool:
    host, _, port = name.rpartition(":")
    if not host or not name.isascii() or any(mark in host for mark in ",/ "):
        return False
    return port.isdecimal() and len(port) <= 5 and 1 <= int(port) <= 65535
