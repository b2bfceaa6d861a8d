"""What remains of expired sessions, so that a duplicate of a write is not applied however long it was delayed.

Invariant, from `features.EXPIRED_SESSIONS` on: at most one command with a given session and serial is applied. A clock
only decides when a session enters its next stage, and each stage recognizes a duplicate:

    live        its results are cached (`sessions.py`)     the duplicate gets the result
    expired     only its serials are kept                  a serial that it has used gets StaleSerial
    forgotten   it has raised the horizon                  a write that has not seen the horizon gets Timeout

Only the `MAX_EXPIRED_SESSIONS` newest expired sessions are kept. The last stage needs commands that carry the revision
which their client had seen (`wire/commands.py`). For every attempt of a write that a forgotten session has applied:

    seen revision ≤ the revision at which the session expired < horizon

The first inequality holds because a client repeats the revision of an attempt that may have been applied.

A client that was merely idle has seen an old revision too. It learns the current one from the rejection, and retries.
A write that has seen the current revision always passes, or a store whose keys never change could reject all writes.

A program may reuse its client ID, and start its serials again. No client builds an attempt of a serial below its own
low-water mark, so such a serial with a revision from after the expiry is no duplicate, and starts a new session.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from danube_raft.kv import limits
from danube_raft.wire.commands import SessionId

ExpiredSession = tuple[SessionId, int, int, int]
"""(session ID, its low-water mark, the serial after its highest, the revision at which it expired)"""


class ExpiredSessions:
    """The newest expired sessions, oldest first, and the horizon of all others."""

    __slots__ = ("_by_id", "horizon")

    def __init__(self, sessions: Iterable[ExpiredSession] = (), horizon: int = 0) -> None:
        self._by_id = OrderedDict((session[0], session) for session in sessions)
        """A plain dict would scan the slots of all forgotten sessions to find the oldest."""
        self.horizon = horizon

    def __len__(self) -> int:
        return len(self._by_id)

    def export(self) -> list[ExpiredSession]:
        """Return the sessions in the form that the constructor takes."""
        return list(self._by_id.values())

    def add(self, session_id: SessionId, low_water: int, next_serial: int, revision: int) -> None:
        """Record a session that expires at `revision`, and forget the oldest one if there are too many."""
        _, previous_low_water, resumed_at_serial, _ = self._by_id.pop(session_id, (session_id, 0, 0, 0))
        if low_water <= resumed_at_serial:
            # The session got this mark when it resumed, so the client may still retry a lower serial.
            low_water = previous_low_water
        self._by_id[session_id] = session_id, low_water, next_serial, revision

        if len(self._by_id) > limits.MAX_EXPIRED_SESSIONS:
            _, (_, _, _, expiry_revision) = self._by_id.popitem(last=False)
            self.horizon = max(self.horizon, expiry_revision + 1)

    def remove(self, session_id: SessionId) -> None:
        """Remove a session whose ID another client has reused. A session that merely resumes stays here."""
        self._by_id.pop(session_id, None)

    def next_serial(self, session_id: SessionId) -> int:
        """Return the serial after the highest that the session has used, or 0 if the session is not here."""
        _, _, next_serial, _ = self._by_id.get(session_id, (session_id, 0, 0, 0))
        return next_serial

    def is_reused_id(self, session_id: SessionId, serial: int, seen_revision: int) -> bool:
        """Whether a write with the ID of an expired session must come from another client."""
        _, low_water, _, expiry_revision = self._by_id.get(session_id, (session_id, 0, 0, 0))
        return serial < low_water and seen_revision > expiry_revision
