"""Sessions: the cached results of each client's recent writes, which deduplicate retries.

A client's first write creates its session. The session expires after ten minutes of cluster time without a write. It is
also evicted if a new client needs its slot and none of its writes can still be retried. Clients that share an access
key may hold at most a quarter of all sessions. Beyond that, a new session is rejected until an existing one is dropped.

With `low_water`, a client declares that it has received the responses for all lower serials. nil means all serials
below this write, which suits a client that sends one request at a time. Results below the low-water mark are discarded,
and a late duplicate of such a write gets StaleSerial. While the session exists, no result at or above it is discarded.

A serial too far above the low-water mark gets Overloaded. The limit is a distance, not a number of results, because
only the completion of the oldest outstanding write raises the mark. A full table would reject the retry of that very
write, and thereby block all other writes of the client.

          low water                     low water + SESSION_SERIALS
    discarded │ always accepted: new, or result cached │ rejected
    ──────────┴────────────────────────────────────────┴─────────► serial

Most clients have one write in flight. Their session is one small tuple, which the next write replaces.

The result of a rejected command is cached too. If the records and other tuples in a result exceed 64 KiB, each is
replaced with nil. A retry still gets the revision and version of the write.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import final

from danube_raft.errors import Overloaded, StaleSerial
from danube_raft.kv import limits
from danube_raft.kv.results import Result, nested_bytes, without_records
from danube_raft.wire import codec
from danube_raft.wire import limits as shared

Owner = int | tuple[str, int]
"""The identity of a session: a client ID, or the pair (user's public key, client ID)."""

SHARE = "share"
"""Rejection details for an access key that has reached its session limit. Must never change."""

Lone = tuple[int, int, Result]
"""The compact form of a session with one write in flight: (used_ms, serial, result). Its floor is that serial, and the
result contains no records.

Between commands, a session is a tuple if and only if `_slim` converts it to one. Its form therefore depends only on its
content, and is the same on a replica that has loaded a snapshot. This matters because the two forms free the previous
result at different points, which can determine whether a put still fits into a full store."""


@final
class SessionState:
    """The cached results of one client."""

    __slots__ = ("floor", "results", "sizes", "used_ms")

    def __init__(self, used_ms: int, floor: int = 0) -> None:
        self.used_ms = used_ms
        """Cluster time of the last write."""
        self.floor = floor
        """The highest low-water mark so far. Results of lower serials have been discarded."""
        self.results: dict[int, Result] = {}
        self.sizes: dict[int, int] = {}
        """The size that each result's nested tuples add to the state, by serial. Other results have no entry."""


class Sessions:
    """All sessions, least recently used first. A write removes its session and reinserts it at the end."""

    __slots__ = ("_by_owner", "_idle_at_ms", "_settled_at_ms", "_shares", "kept_bytes")

    def __init__(self) -> None:
        self._by_owner: dict[Owner, Lone | SessionState] = {}
        self.kept_bytes = 0
        """The size that all cached results add to the state."""
        self._idle_at_ms = 0
        """No session is idle before this cluster time."""
        self._settled_at_ms = 0
        """No session can be evicted before this cluster time."""
        self._shares: Counter[str] = Counter()
        """Number of sessions per user public key."""

    @classmethod
    def restore(cls, sessions: Iterable[tuple[Owner, int, int, dict[int, Result]]]) -> Sessions:
        """Build the sessions from a snapshot, in the form that `each` yields. Their sizes are recomputed."""
        restored = cls()
        restored._insert(sessions)
        return restored

    def _insert(self, sessions: Iterable[tuple[Owner, int, int, dict[int, Result]]]) -> None:
        for owner, used_ms, floor, results in sessions:
            session = SessionState(used_ms, floor)
            for serial, result in results.items():
                self._add(session, serial, result)
            self._by_owner[owner] = _slim(session)
            if type(owner) is tuple:
                self._shares[owner[0]] += 1

    def __len__(self) -> int:
        return len(self._by_owner)

    def each(self) -> Iterator[tuple[Owner, int, int, dict[int, Result]]]:
        """(owner, used_ms, floor, results by serial) of each session, in their order."""
        for owner, session in self._by_owner.items():
            if isinstance(session, tuple):
                used_ms, serial, result = session
                yield owner, used_ms, serial, {serial: result}
            else:
                yield owner, session.used_ms, session.floor, session.results

    def reallocate(self) -> None:
        """Replace every session by an equal copy, so that the memory of deleted records can be released.

        Python frees a 1 MiB arena only when no object is left in it. Results that were cached while a large state was
        being deleted are scattered over its arenas. The copies are allocated after the originals are freed, so they
        fill arenas that are in use anyway.
        """
        packed = [codec.pack((*head, *results.items())) for *head, results in self.each()]
        self._by_owner.clear()
        self._shares.clear()
        self.kept_bytes = 0
        # Only a full collection empties the interpreter's free lists, from which the copies would get the same
        # addresses again.
        gc.collect()
        self._insert(
            (owner, used_ms, floor, dict(results)) for owner, used_ms, floor, *results in map(codec.unpack, packed)
        )

    def drop_idle(self, now_ms: int) -> None:
        """Drop the sessions without a write for `SESSION_IDLE_MS` of cluster time."""
        if now_ms < self._idle_at_ms:
            return
        idle = []
        for owner, session in self._by_owner.items():
            self._idle_at_ms = _used_ms(session) + limits.SESSION_IDLE_MS
            if now_ms < self._idle_at_ms:
                break
            idle.append(owner)
        for owner in idle:
            self._drop(owner)

    def recall(self, owner: Owner, serial: int, low_water: int, now_ms: int) -> Result | None:
        """Return the cached result of a write. If it returns None, the caller must apply the write and call `keep`.

        Raises StaleSerial if the result was discarded, and Overloaded if a session or serial limit is reached.
        """
        found = self._by_owner.get(owner)
        if type(found) is tuple and found[1] < serial == low_water:
            return None
        session = self._begin(owner, now_ms) if found is None else _wide(self._by_owner.pop(owner))
        session.used_ms = now_ms
        if low_water > session.floor:
            self._trim(session, low_water)
        kept, ahead = session.results.get(serial), serial - session.floor
        if kept is None and 0 <= ahead < shared.SESSION_SERIALS:
            self._by_owner[owner] = session
            return None
        self._by_owner[owner] = _slim(session)
        if ahead < 0:
            raise StaleSerial(details=session.floor)
        if ahead >= shared.SESSION_SERIALS:
            raise Overloaded(details=session.floor)
        return kept

    def kept(self, owner: Owner, serial: int) -> Result | None:
        """Return the cached result of a write, if there is one. Unlike `recall`, this changes nothing."""
        session = self._by_owner.get(owner)
        if isinstance(session, tuple):
            return session[2] if session[1] == serial else None
        return None if session is None else session.results.get(serial)

    def has_seen(self, owner: Owner, serial: int) -> bool:
        """Whether the write with this serial was or may have been applied: its result is cached or below the floor."""
        session = self._by_owner.get(owner)
        if isinstance(session, tuple):
            return serial <= session[1]
        return session is not None and (serial < session.floor or serial in session.results)

    def keep(self, owner: Owner, serial: int, result: Result, now_ms: int) -> None:
        """Cache the result of a write for which `recall` returned None."""
        session = self._by_owner.pop(owner)
        if type(session) is not SessionState:
            if tuple not in map(type, result[2]):
                self._by_owner[owner] = (now_ms, serial, result)
                return
            session = _wide(session)
            session.used_ms = now_ms
            self._trim(session, serial)
        self._add(session, serial, result)
        self._by_owner[owner] = _slim(session)

    def _add(self, session: SessionState, serial: int, result: Result) -> None:
        self.kept_bytes += limits.KEPT_RESULT_BYTES
        size = nested_bytes(result[2])
        if size > limits.MAX_KEPT_RESULT_BYTES:
            result = without_records(result)
        elif size:
            session.sizes[serial] = size
            self.kept_bytes += size
        session.results[serial] = result

    def _begin(self, owner: Owner, now_ms: int) -> SessionState:
        if type(owner) is tuple and self._shares[owner[0]] >= limits.MAX_KEY_SESSIONS:
            raise Overloaded(details=SHARE)
        if len(self._by_owner) >= limits.MAX_SESSIONS:
            if now_ms < self._settled_at_ms:
                raise Overloaded
            oldest = next(iter(self._by_owner))
            self._settled_at_ms = _used_ms(self._by_owner[oldest]) + shared.WRITE_SETTLED_MS
            if now_ms < self._settled_at_ms:
                raise Overloaded
            self._drop(oldest)
        if type(owner) is tuple:
            self._shares[owner[0]] += 1
        return SessionState(now_ms)

    def _trim(self, session: SessionState, low_water: int) -> None:
        results, sizes = session.results, session.sizes
        forgotten: Collection[int] = range(session.floor, low_water)
        if len(forgotten) > len(results):
            forgotten = [serial for serial in results if serial < low_water]
        for serial in forgotten:
            if results.pop(serial, None) is not None:
                self.kept_bytes -= limits.KEPT_RESULT_BYTES + sizes.pop(serial, 0)
        session.floor = low_water

    def _drop(self, owner: Owner) -> None:
        session = _wide(self._by_owner.pop(owner))
        self.kept_bytes -= len(session.results) * limits.KEPT_RESULT_BYTES + sum(session.sizes.values())
        if type(owner) is tuple:
            self._shares[owner[0]] -= 1
            if not self._shares[owner[0]]:
                del self._shares[owner[0]]


def _used_ms(session: Lone | SessionState) -> int:
    return session[0] if isinstance(session, tuple) else session.used_ms


def _slim(session: SessionState) -> Lone | SessionState:
    """Return the compact form of a session whose only result is at its floor and has no nested tuples."""
    result = session.results.get(session.floor)
    if result is None or len(session.results) > 1 or session.sizes:
        return session
    return session.used_ms, session.floor, result


def _wide(session: Lone | SessionState) -> SessionState:
    if isinstance(session, SessionState):
        return session
    used_ms, serial, result = session
    wide = SessionState(used_ms, serial)
    wide.results[serial] = result
    return wide
