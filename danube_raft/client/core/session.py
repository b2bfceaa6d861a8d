"""Session state shared by all requests of a client: its ID, write serials and newest seen revision. No I/O."""

from __future__ import annotations

import itertools
import random
from typing import NamedTuple

from danube_raft.client.runtime.claim import Claim, new_atomic_section
from danube_raft.wire import limits
from danube_raft.wire.codec import new_tuple


class SessionToken(NamedTuple):
    """The `min_revision` of a request: the client's cluster, and the newest revision that it has seen there."""

    cluster_id: int
    revision: int


class RevisionTracker:
    """The cluster that a client uses, and the newest revision that it has seen there.

    Thread-safe and signal-safe.
    """

    def __init__(self) -> None:
        self.token: SessionToken | None = None
        self._atomic_section = new_atomic_section()

    def observe(self, cluster_id: int, revision: int) -> None:
        """Remember the newest revision. Revisions of another cluster have no meaning here."""
        token = self.token
        if token is not None and (token.cluster_id != cluster_id or token.revision >= revision):
            return
        new_token = new_tuple(SessionToken, (cluster_id, revision))
        with self._atomic_section:
            token = self.token
            if token is None or (token.cluster_id == cluster_id and token.revision < revision):
                self.token = new_token

    def select_cluster(self, cluster_id: int) -> None:
        """Select a cluster. Switching to a different cluster resets the revision."""
        initial_token = SessionToken(cluster_id, 0)
        with self._atomic_section:
            token = self.token
            if token is None or token.cluster_id != cluster_id:
                self.token = initial_token


class ClientSession:
    """The client ID, write serials and newest seen revision that all requests of a client share.

    Thread-safe and signal-safe, like `RevisionTracker`. The *low-water mark* is the lowest serial in flight. Nodes
    discard the results of serials below it, and reject serials far above it, so a client has
    `limits.SESSION_SERIAL_WINDOW` write permits. Each new write takes one permit. `end_write` frees no permit while an
    older write is in flight, and otherwise frees the permits of all writes that the low-water mark passes.

    A serial is in flight until `end_write`, or until its claim is inactive (`claim.py`). Each update is one atomic
    statement, so these invariants hold wherever an interrupt lands: no serial is allocated twice, and
    low_water ≤ every serial in flight < the next serial.
    """

    def __init__(
        self,
        client_id: int | None = None,
        rng: random.Random | None = None,
        revisions: RevisionTracker | None = None,
        first_request_id: int = 1,
    ) -> None:
        self.revisions = RevisionTracker() if revisions is None else revisions
        self.random = random.SystemRandom() if rng is None else rng
        """Source of the client id and of the jitter of pauses."""
        self.client_id = self.random.randrange(1, limits.MAX_INTEGER) if client_id is None else client_id
        self.low_water = 1
        """The lowest serial in flight; if there is none, the next serial."""
        self.first_request_id = first_request_id
        self.next_request_id = itertools.count(first_request_id).__next__
        """Returns a number that no other attempt of this session has."""
        self._next_serial = 1
        self._in_flight_serials: dict[int, Claim | None] = {}
        """The claim of each serial in flight.

        Tasks have no claims, because a cancellation cannot skip their cleanup.
        """
        self._atomic_section = new_atomic_section()

    @property
    def token(self) -> SessionToken | None:
        """The cluster and its newest seen revision, or None before the first reply."""
        return self.revisions.token

    @property
    def cluster_id(self) -> int:
        """The cluster that the client uses, or 0 before the first reply."""
        token = self.token
        return 0 if token is None else token.cluster_id

    def observe(self, cluster_id: int, revision: int) -> None:
        """See `RevisionTracker`."""
        self.revisions.observe(cluster_id, revision)

    def select_cluster(self, cluster_id: int) -> None:
        """See `RevisionTracker`."""
        self.revisions.select_cluster(cluster_id)

    @property
    def has_free_serial(self) -> bool:
        """Whether the session has a free serial for another write."""
        return self._next_serial - self.low_water < limits.SESSION_SERIAL_WINDOW

    def is_in_serial_window(self, serial: int) -> bool:
        """Whether nodes accept the serial, given the oldest write that is still in flight."""
        if self.low_water < serial:
            self.advance_low_water()
        return serial - self.low_water < limits.SESSION_SERIAL_WINDOW

    def allocate_serial(self, claim: Claim | None) -> int:
        """Put the next serial in flight. It must not be sent before `is_in_serial_window` returns True."""
        with self._atomic_section:
            # This must remain one statement without a call, so that no interrupt or thread separates the updates.
            self._in_flight_serials[serial := self._next_serial], self._next_serial = claim, self._next_serial + 1
        return serial

    def begin_write(self, claim: Claim | None = None) -> int:
        """Return the claim's reserved serial for a write, or else a new serial, which requires `has_free_serial`."""
        if claim is None:
            assert self.has_free_serial
            return self.allocate_serial(None)
        serial = claim.serial
        claim.serial = 0
        assert serial
        return serial

    def end_write(self, serial: int) -> int:
        """Record that the serial will not be sent again. Idempotent. Returns how many permits are free again."""
        self._in_flight_serials.pop(serial, None)
        return self.advance_low_water()

    def advance_low_water(self) -> int:
        """Move the low-water mark past the serials that are not in flight, and return the distance."""
        old_low_water = self.low_water
        while (lowest_serial := self.low_water) < self._next_serial:
            claim = self._in_flight_serials.get(lowest_serial)
            is_in_flight = (lowest_serial in self._in_flight_serials) if claim is None else claim.is_active
            if is_in_flight:
                break
            self._in_flight_serials.pop(lowest_serial, None)
            with self._atomic_section:
                # Another thread may have advanced the mark since it was read.
                self.low_water = lowest_serial + 1 if self.low_water == lowest_serial else self.low_water
        return lowest_serial - old_low_water
