"""Sessions: the cached results of each client's recent writes, which deduplicate retries.

A client's first write creates its session. The session expires after ten minutes of cluster time without a write. It is
also evicted if a new client needs its slot and none of its writes can still be retried. Clients that share an access
key may hold at most a quarter of all sessions. Beyond that, a new session is rejected until an existing one is dropped.
A dropped session loses its results, but its duplicates are still recognized (`expired_sessions.py`).

A user with four keys can fill the table. From `features.SESSION_RESERVE` on, a reserve then serves the users who hold
few sessions (`fair_share.py`). All sessions without an access key count as those of one user, the admin. Invariants:

    sessions ≤ MAX_SESSIONS + reserve
    a session is dropped only MAX_WRITE_LIFETIME_MS or more after its last write, even if its user was removed

With `low_water`, a client declares that it has received the responses for all lower serials. nil means all serials
below this write, which suits a client that sends one request at a time. Results below the low-water mark are discarded,
and a late duplicate of such a write gets StaleSerial. While the session exists, no result at or above it is discarded.

A serial too far above the low-water mark gets Overloaded. The limit is a distance, not a number of results, because
only the completion of the oldest outstanding write raises the mark. A full table would reject the retry of that very
write, and thereby block all other writes of the client.

          low water                  low water + SESSION_SERIAL_WINDOW
    discarded │ always accepted: new, or result cached │ rejected
    ──────────┴────────────────────────────────────────┴─────────► serial

Most clients have one write in flight. Their session is one small tuple, which the next write replaces.

The result of a rejected command is cached too. If the records and other tuples in a result exceed 64 KiB, each is
replaced with nil. A retry still gets the revision and version of the write.
"""

from __future__ import annotations

import gc
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator
from itertools import repeat
from typing import Final, final

from danube_raft.errors import Overloaded, StaleSerial
from danube_raft.kv import limits
from danube_raft.kv.expired_sessions import ExpiredSessions
from danube_raft.kv.fair_share import has_room
from danube_raft.kv.results import RESULT_FIELDS_INDEX, Result, tuple_fields_size_bytes, without_records
from danube_raft.kv.users import Users
from danube_raft.wire import codec
from danube_raft.wire import limits as shared
from danube_raft.wire.commands import SESSION_PUBLIC_KEY, SessionId

SESSION_LIMIT_ERROR_DETAILS = "share"
"""Rejection details for an access key that has reached its session limit. Must never change."""

CompactSession = tuple[int, int, Result]
"""The compact form of a session with one write in flight: (used_ms, serial, result). Its low-water mark is that
serial, and the result contains no records.

Between commands, a session is a tuple if and only if `_to_compact_session` converts it to one. Its form therefore
depends only on its content, and is the same on a replica that has loaded a snapshot. This matters because the two forms
free the previous result at different points, which can determine whether a put still fits into a full store."""
_LAST_USED_MS_INDEX: Final = 0
_REQUEST_SERIAL_INDEX: Final = 1
_CACHED_RESULT_INDEX: Final = 2


@final
class SessionState:
    """The cached results of one client."""

    __slots__ = ("last_used_ms", "low_water", "nested_bytes_by_serial", "results")

    def __init__(self, last_used_ms: int, low_water: int = 0) -> None:
        self.last_used_ms = last_used_ms
        """Cluster time of the last write."""
        self.low_water = low_water
        """The highest low-water mark so far. Results of lower serials have been discarded."""
        self.results: dict[int, Result] = {}
        self.nested_bytes_by_serial: dict[int, int] = {}
        """The size that each result's nested tuples add to the state, by serial. Other results have no entry."""


class Sessions:
    """All sessions, least recently used first. A write moves its session to the end."""

    __slots__ = (
        "_by_id",
        "_earliest_eviction_ms",
        "_expiry_revision",
        "_next_idle_expiry_ms",
        "_session_count_by_access_key",
        "cached_bytes",
        "expired",
    )

    def __init__(self) -> None:
        self._by_id: OrderedDict[SessionId, CompactSession | SessionState] = OrderedDict()
        """A plain dict would scan the slots of all moved and dropped sessions to find the oldest."""
        self.expired = ExpiredSessions()
        self._expiry_revision: int | None = None
        """The revision before the current entry, or None if a dropped session leaves no trace."""
        self.cached_bytes = 0
        """The size that all cached results add to the state."""
        self._next_idle_expiry_ms = 0
        """No session is idle before this cluster time."""
        self._earliest_eviction_ms = 0
        """No session can be evicted before this cluster time."""
        self._session_count_by_access_key: Counter[str] = Counter()
        """Number of sessions per user public key."""

    @classmethod
    def restore(cls, sessions: Iterable[tuple[SessionId, int, int, dict[int, Result]]]) -> Sessions:
        """Build the sessions from a snapshot, in the form that `export` yields. Their sizes are recomputed."""
        session_table = cls()
        session_table._insert(sessions)
        return session_table

    def _insert(self, sessions: Iterable[tuple[SessionId, int, int, dict[int, Result]]]) -> None:
        for session_id, last_used_ms, low_water, results in sessions:
            session = SessionState(last_used_ms, low_water)
            for serial, result in results.items():
                self._add_result(session, serial, result)
            self._by_id[session_id] = _to_compact_session(session)
            if type(session_id) is tuple:
                self._session_count_by_access_key[session_id[SESSION_PUBLIC_KEY]] += 1

    def __len__(self) -> int:
        return len(self._by_id)

    def export(self) -> Iterator[tuple[SessionId, int, int, dict[int, Result]]]:
        """Yield (session ID, used_ms, low-water mark, copy of the results by serial) of each session, oldest first."""
        for session_id, session in self._by_id.items():
            if isinstance(session, tuple):
                last_used_ms, serial, result = session
                yield session_id, last_used_ms, serial, {serial: result}
            else:
                yield session_id, session.last_used_ms, session.low_water, session.results.copy()

    def reallocate(self) -> None:
        """Replace every session by an equal copy, so that the memory of deleted records can be released.

        Python frees a 1 MiB arena only when no object is left in it. Results that were cached while a large state was
        being deleted are scattered over its arenas. The copies are allocated after the originals are freed, so they
        fill arenas that are in use anyway.
        """
        packed_sessions = [
            codec.pack((*session_fields, *results.items())) for *session_fields, results in self.export()
        ]
        self._by_id.clear()
        self._session_count_by_access_key.clear()
        self.cached_bytes = 0
        # Only a full collection empties the interpreter's free lists, from which the copies would get the same
        # addresses again.
        gc.collect()
        self._insert(
            (session_id, last_used_ms, low_water, dict(results))
            for session_id, last_used_ms, low_water, *results in map(codec.unpack, packed_sessions)
        )

    def drop_idle(self, now_ms: int, revision: int | None) -> None:
        """Drop the sessions without a write for `SESSION_IDLE_TIMEOUT_MS` of cluster time. Call this before each entry.

        `revision` is the store revision, or None below `features.EXPIRED_SESSIONS`.
        """
        self._expiry_revision = revision
        if now_ms < self._next_idle_expiry_ms:
            return

        idle_ids = []
        for session_id, session in self._by_id.items():
            self._next_idle_expiry_ms = _last_used_ms(session) + limits.SESSION_IDLE_TIMEOUT_MS
            if now_ms < self._next_idle_expiry_ms:
                break
            idle_ids.append(session_id)
        for session_id in idle_ids:
            self._drop(session_id)

    def deduplicate(
        self,
        session_id: SessionId,
        serial: int,
        low_water: int,
        now_ms: int,
        seen_revision: int = 0,
        users: Users | None = None,
    ) -> Result | None:
        """Return the cached result of a write. On None, the caller must apply the write and call `cache_result`.

        `users` is None below `features.SESSION_RESERVE`. Raises StaleSerial if the result was discarded, and Overloaded
        if a session or serial limit is reached.
        """
        existing_session = self._by_id.get(session_id)
        if type(existing_session) is tuple and existing_session[_REQUEST_SERIAL_INDEX] < serial == low_water:
            # The next write of a compact session. `cache_result` updates the session.
            return None

        if existing_session is None:
            session = self._create(session_id, serial, seen_revision, now_ms, users)
        else:
            session = _to_full_session(existing_session)
            self._by_id.move_to_end(session_id)
        session.last_used_ms = now_ms
        if low_water > session.low_water:
            self._discard_acknowledged_results(session, low_water)

        cached_result = session.results.get(serial)
        offset_in_serial_window = serial - session.low_water
        if cached_result is None and 0 <= offset_in_serial_window < shared.SESSION_SERIAL_WINDOW:
            self._by_id[session_id] = session
            return None

        self._by_id[session_id] = _to_compact_session(session)
        if offset_in_serial_window < 0:
            raise StaleSerial(details=session.low_water)
        if offset_in_serial_window >= shared.SESSION_SERIAL_WINDOW:
            raise Overloaded(details=session.low_water)
        return cached_result

    def cached_result(self, session_id: SessionId, serial: int) -> Result | None:
        """Return the cached result of a write, if there is one. Unlike `deduplicate`, this changes nothing."""
        session = self._by_id.get(session_id)
        if isinstance(session, tuple):
            return session[_CACHED_RESULT_INDEX] if session[_REQUEST_SERIAL_INDEX] == serial else None
        return None if session is None else session.results.get(serial)

    def low_water(self, session_id: SessionId) -> int:
        """Return the low-water mark of a live session, or 0."""
        session = self._by_id.get(session_id)
        return 0 if session is None else _to_full_session(session).low_water

    def may_have_applied_request(self, session_id: SessionId, serial: int) -> bool:
        """Whether the write with this serial was or may have been applied: its result is cached or below the mark."""
        session = self._by_id.get(session_id)
        if isinstance(session, tuple):
            return serial <= session[_REQUEST_SERIAL_INDEX]
        if session is None:
            return serial < self.expired.next_serial(session_id)
        return serial < session.low_water or serial in session.results

    def cache_result(self, session_id: SessionId, serial: int, result: Result, now_ms: int) -> None:
        """Cache the result of a write for which `deduplicate` returned None."""
        session = self._by_id[session_id]
        self._by_id.move_to_end(session_id)
        if type(session) is not SessionState:
            if tuple not in map(type, result[RESULT_FIELDS_INDEX]):
                self._by_id[session_id] = (now_ms, serial, result)
                return
            session = _to_full_session(session)
            session.last_used_ms = now_ms
            self._discard_acknowledged_results(session, serial)
        self._add_result(session, serial, result)
        self._by_id[session_id] = _to_compact_session(session)

    def _add_result(self, session: SessionState, serial: int, result: Result) -> None:
        self.cached_bytes += limits.CACHED_RESULT_OVERHEAD_BYTES
        size = tuple_fields_size_bytes(result[RESULT_FIELDS_INDEX], limits.MAX_CACHED_RESULT_BYTES)
        if size > limits.MAX_CACHED_RESULT_BYTES:
            result = without_records(result)
        elif size:
            session.nested_bytes_by_serial[serial] = size
            self.cached_bytes += size
        session.results[serial] = result

    def _create(
        self, session_id: SessionId, serial: int, seen_revision: int, now_ms: int, users: Users | None
    ) -> SessionState:
        """Create a session for a write. An expired session continues after the serials that it has used."""
        is_reused_id = self.expired.is_reused_id(session_id, serial, seen_revision)
        low_water = 0 if is_reused_id else self.expired.next_serial(session_id)
        if serial < low_water:
            raise StaleSerial(details=low_water)

        if (
            type(session_id) is tuple
            and self._session_count_by_access_key[session_id[SESSION_PUBLIC_KEY]] >= limits.MAX_SESSIONS_PER_ACCESS_KEY
        ):
            raise Overloaded(details=SESSION_LIMIT_ERROR_DETAILS)

        # With one eviction for each new session, the user who has filled the table would inherit the reserve's slots.
        while len(self._by_id) >= limits.MAX_SESSIONS:
            if self._try_evict_oldest(now_ms):
                continue
            if users is None or not self._fits_reserve(session_id, users):
                raise Overloaded
            break

        if type(session_id) is tuple:
            self._session_count_by_access_key[session_id[SESSION_PUBLIC_KEY]] += 1
        if is_reused_id:
            self.expired.remove(session_id)
        return SessionState(now_ms, low_water)

    def _try_evict_oldest(self, now_ms: int) -> bool:
        if now_ms < self._earliest_eviction_ms:
            return False
        oldest_session_id = next(iter(self._by_id))
        self._earliest_eviction_ms = _last_used_ms(self._by_id[oldest_session_id]) + shared.MAX_WRITE_LIFETIME_MS
        if now_ms < self._earliest_eviction_ms:
            return False
        self._drop(oldest_session_id)
        return True

    def _fits_reserve(self, session_id: SessionId, users: Users) -> bool:
        count_by_key = self._session_count_by_access_key
        if isinstance(session_id, int):
            held_count = len(self._by_id) - count_by_key.total()
        elif keys := users.find_keys_of_same_user(session_id[SESSION_PUBLIC_KEY]):
            held_count = sum(map(count_by_key.get, keys, repeat(0)))
        else:
            # The writes that a removed user still has in flight must not take the reserve.
            return False
        return has_room(limits.MAX_SESSIONS, len(self._by_id), held_count)

    def count_recent_by_key(self, now_ms: int) -> Counter[str]:
        """Count the sessions that cannot be evicted yet, by access key. Those without one count under ""."""
        counts: Counter[str] = Counter()
        for session_id, session in reversed(self._by_id.items()):
            if now_ms >= _last_used_ms(session) + shared.MAX_WRITE_LIFETIME_MS:
                break
            counts["" if isinstance(session_id, int) else session_id[SESSION_PUBLIC_KEY]] += 1
        return counts

    def _discard_acknowledged_results(self, session: SessionState, low_water: int) -> None:
        results = session.results
        nested_bytes_by_serial = session.nested_bytes_by_serial
        stale_serials: Collection[int] = range(session.low_water, low_water)
        if len(stale_serials) > len(results):
            stale_serials = [serial for serial in results if serial < low_water]
        for serial in stale_serials:
            if results.pop(serial, None) is not None:
                self.cached_bytes -= limits.CACHED_RESULT_OVERHEAD_BYTES + nested_bytes_by_serial.pop(serial, 0)
        session.low_water = low_water

    def _drop(self, session_id: SessionId) -> None:
        session = _to_full_session(self._by_id.pop(session_id))
        if self._expiry_revision is not None:
            next_serial = max(session.results) + 1 if session.results else session.low_water
            self.expired.add(session_id, session.low_water, next_serial, self._expiry_revision)

        nested_bytes = sum(session.nested_bytes_by_serial.values())
        self.cached_bytes -= len(session.results) * limits.CACHED_RESULT_OVERHEAD_BYTES + nested_bytes

        if type(session_id) is tuple:
            public_key = session_id[SESSION_PUBLIC_KEY]
            self._session_count_by_access_key[public_key] -= 1
            if not self._session_count_by_access_key[public_key]:
                del self._session_count_by_access_key[public_key]


def _last_used_ms(session: CompactSession | SessionState) -> int:
    return session[_LAST_USED_MS_INDEX] if isinstance(session, tuple) else session.last_used_ms


def _to_compact_session(session: SessionState) -> CompactSession | SessionState:
    """Return the compact form of a session whose only result is at its low-water mark and has no nested tuples."""
    result = session.results.get(session.low_water)
    if result is None or len(session.results) > 1 or session.nested_bytes_by_serial:
        return session
    return session.last_used_ms, session.low_water, result


def _to_full_session(session: CompactSession | SessionState) -> SessionState:
    if isinstance(session, SessionState):
        return session
    last_used_ms, serial, result = session
    full_session = SessionState(last_used_ms, serial)
    full_session.results[serial] = result
    return full_session
