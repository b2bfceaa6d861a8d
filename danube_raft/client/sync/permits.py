"""The request and write permits of the synchronous client.

They are owned by claims (`runtime/claim.py`), and derived from the claims that are active. There is no counter that an
interrupt could leave wrong.
"""

from __future__ import annotations

import itertools
from functools import partial

from danube_raft.client.core.session import ClientSession
from danube_raft.client.runtime.claim import Claim, list_first_claims
from danube_raft.client.runtime.claim_lock import WaitQueue

PRUNE_EVERY_N_ACQUIRES = 64
"""A semaphore looks for inactive claims after this many concurrent acquisitions, even if it has free permits."""


class ClaimSemaphore:
    """A fair semaphore: the first `limit` active claims hold its permits."""

    def __init__(self, limit: int) -> None:
        self.claims: dict[Claim, None] = {}
        """The holders, followed by the waiters."""
        self._limit = limit
        self._acquisition_counter = itertools.count(1)
        self._waiters = WaitQueue()

    def acquire(self, claim: Claim, timeout_ms: float) -> bool:
        """Take a permit. Returns False on timeout. Call `release` in both cases."""
        self.claims[claim] = None
        if len(self.claims) > 1 and not next(self._acquisition_counter) % PRUNE_EVERY_N_ACQUIRES:
            self.prune()
        if len(self.claims) <= self._limit:
            return True
        return self._waiters.wait(claim, partial(self._has_permit, claim), timeout_ms)

    def release(self, claim: Claim) -> None:
        """Return the claim's permit, or leave the queue."""
        self.claims.pop(claim, None)
        self._waiters.wake_first()

    def prune(self) -> None:
        """Remove inactive claims until every holder of a permit is active."""
        while True:
            holders = list_first_claims(self.claims, self._limit)
            inactive_claims = [claim for claim in holders if not claim.is_active]
            if not inactive_claims:
                return
            for claim in inactive_claims:
                self.claims.pop(claim, None)

    def _has_permit(self, claim: Claim) -> bool:
        if claim not in list_first_claims(self.claims, self._limit):
            self.prune()
        return claim in list_first_claims(self.claims, self._limit)


class WritePermits:
    """Admits the writes of one request or pipeline to the session's serial window (see `ClientSession`).

    A permit is the serial itself, which is reserved in `Claim.serial` until the write starts.
    """

    __slots__ = ("_session", "_waiters", "claim")

    def __init__(self, session: ClientSession, waiters: WaitQueue, claim: Claim | None = None) -> None:
        self.claim = claim
        """The owner of the serials. Without a claim, they are never reclaimed."""
        self._session = session
        self._waiters = waiters

    def try_acquire(self) -> bool:
        """Reserve a serial if the window has a free one."""
        has_free_serial = self._session.has_free_serial or self._session.advance_low_water() > 0
        return has_free_serial and self.acquire(timeout_ms=0)

    def acquire(self, timeout_ms: float) -> bool:
        """Reserve the next serial, and wait until it is in the window. Returns False on timeout."""
        session = self._session
        claim = self.claim
        serial = session.allocate_serial(claim)

        is_in_window = session.is_in_serial_window(serial)
        if not is_in_window and claim is not None:
            is_in_window = self._waiters.wait(claim, partial(session.is_in_serial_window, serial), timeout_ms)
        if not is_in_window:
            session.end_write(serial)
            return False

        if claim is not None:
            claim.serial = serial
        return True

    def release(self, count: int = 1) -> None:
        """Release a serial that no write has used, and wake a waiting write if `count` permits have become free."""
        claim = self.claim
        if claim is not None and claim.serial:
            serial = claim.serial
            claim.serial = 0
            count = self._session.end_write(serial)
        if count:
            self._waiters.wake_first()
