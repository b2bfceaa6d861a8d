"""Endpoint selection: which node a request tries first, and which nodes are down. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from danube_raft.errors import InvalidArgument

CONNECT_MS = 200
"""If a connection is neither established nor refused within this time, the request tries the next endpoint."""
RETRY_MIN_MS = 20
RETRY_MAX_MS = 200
"""Bounds of the exponential backoff before an unreachable endpoint is retried."""

QUIET_MS = 20
"""A slower write indicates a busy cluster. Writes then use the preferred endpoint, like reads, to spread the load."""
FRESH_MS = 20
"""For this long after a write at the leader, the other nodes may not have applied it."""

QUOTES = " \t\r\n'\""
"""Characters to strip from an environment variable's value, because `docker --env-file` keeps quotes."""
MEMBERS_MS = 10_000
"""Interval at which an active client discovers new members."""


class Endpoints:
    """Addresses `host:port` in the order of preference, and which of them are down.

    All requests of a client share this object. An unreachable endpoint is marked *down*. After a backoff, a single
    request retries it, and other requests use it only after it has responded. This prevents hundreds of requests from
    constantly reconnecting to a dead cluster.
    """

    def __init__(self, names: tuple[str, ...]) -> None:
        if not names:
            raise InvalidArgument("no endpoint given: expected host:port,host:port")
        for name in names:
            if not isinstance(name, str) or not _is_address(name):
                scheme = ", without a URL scheme" if "://" in str(name) else ""
                raise InvalidArgument(f"endpoint {name!r}: expected host:port with a port from 1 to 65535{scheme}")
        self.names = names
        """The configured endpoints, followed by those of discovered members."""
        self.given = len(names)
        self.place = 0
        """Index of the preferred endpoint, which is the one that responded last."""
        self.leader: int | None = None
        """Index of the leader's endpoint at the last discovery. In an idle cluster, writes are fastest there."""
        self.nodes: dict[int, int] = {}
        """The index of an endpoint that has responded, by node ID."""
        self._write_ms = 0.0
        """How long the last write took."""
        self._fresh_until = 0.0
        self.answered = False
        """Whether any endpoint has ever responded."""
        self.checked = len(names) == 1
        """Whether the cluster has been selected (`cluster.py`). With a single endpoint, there is nothing to select."""
        self.connect_ms: float = CONNECT_MS
        """How long a connection may take before the request tries the next endpoint."""
        self._down: dict[int, tuple[float, int]] = {}
        """By endpoint index: the time of the next retry, and the backoff after it."""
        self._look_at = 0.0

    def is_time_to_look(self, now: float) -> bool:
        """Whether member discovery is due. A new client first waits for a full interval."""
        due = 0 < self._look_at <= now
        if due or not self._look_at:
            self._look_at = now + MEMBERS_MS
        return due

    def add_members(self, names: Sequence[str]) -> None:
        """Add the endpoints of discovered members. A new member reuses the index of a removed member."""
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
        """Return the index of the endpoint to try first. `is_quiet` means no other request in flight, and no watch.

        A watch sees a write sooner if both use the same node.
        """
        if self.leader is not None and (
            (is_quiet and self._write_ms < QUIET_MS) if is_write else now < self._fresh_until
        ):
            return self.leader
        return self.place

    def served(self, place: int, at_leader: bool, is_write: bool, took_ms: float, now: float) -> None:
        """Record that `place` served a request. `at_leader` means that it was chosen only because it is the leader."""
        if is_write:
            self._write_ms = took_ms
        if not at_leader:
            self.place = place
        elif is_write:
            self._fresh_until = now + FRESH_MS

    def choose(self, place: int, now: float) -> int | None:
        """Return the first endpoint from `place` on that is not down, or None to wait until `retry_at`."""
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
        """Mark an endpoint as down. New requests start at the next endpoint."""
        self._down.setdefault(place, (now + RETRY_MIN_MS, 2 * RETRY_MIN_MS))
        self.silent(place)

    def silent(self, place: int) -> None:
        """Record that an endpoint timed out or cannot serve now. New requests start at the next endpoint."""
        if place == self.leader:
            self.leader = None
        if place == self.place:
            self.place = (place + 1) % len(self.names)

    def reached(self, place: int) -> None:
        """Record that an endpoint has responded."""
        self.answered = True
        self._down.pop(place, None)


def _is_address(name: str) -> bool:
    host, _, port = name.rpartition(":")
    if not host or not name.isascii() or any(mark in host for mark in ",/ "):
        return False
    return port.isdecimal() and len(port) <= 5 and 1 <= int(port) <= 65535
