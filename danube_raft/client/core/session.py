"""Session state shared by all requests of a client: its ID, write serials and newest seen revision. No I/O."""

from __future__ import annotations

import itertools
import random
import threading

from danube_raft.wire import limits


class Seen:
    """The cluster that a client uses, and the newest revision that it has seen there.

    Thread-safe and signal-safe. The lock is reentrant, so a signal handler can interrupt the thread that holds it.
    Python runs handlers only at a call or a loop, so none runs between reading the token and replacing it.
    """

    def __init__(self) -> None:
        self.token: tuple[int, int] | None = None
        """(cluster id, newest revision)"""
        self._lock = threading.RLock()

    def observe(self, cluster_id: int, revision: int) -> None:
        """Remember the newest revision. Revisions of another cluster have no meaning here."""
        token = self.token
        if token is not None and (token[0] != cluster_id or token[1] >= revision):
            return
        newer = (cluster_id, revision)
        with self._lock:
            token = self.token
            if token is None or (token[0] == cluster_id and token[1] < revision):
                self.token = newer

    def use(self, cluster_id: int) -> None:
        """Select a cluster. Switching to a different cluster resets the revision."""
        begun = (cluster_id, 0)
        with self._lock:
            token = self.token
            if token is None or token[0] != cluster_id:
                self.token = begun


class ClientSession:
    """The client ID, write serials and newest seen revision that all requests of a client share.

    Thread-safe and signal-safe, like `Seen`. The *low-water mark* is the lowest serial in flight. Nodes discard the
    results of serials below it, and reject serials far above it, so a client has `limits.SESSION_SERIALS` write
    permits. Each new write takes one permit. `end_write` frees no permit while an older write is in flight, and
    otherwise frees the permits of all writes that the low-water mark passes.
    """

    def __init__(
        self, client_id: int | None = None, source: random.Random | None = None, seen: Seen | None = None
    ) -> None:
        self.seen = Seen() if seen is None else seen
        self.random = random.SystemRandom() if source is None else source
        """Source of the client id and of the jitter of pauses."""
        self.client_id = self.random.randrange(1, limits.MAX_INTEGER) if client_id is None else client_id
        self.low_water = 1
        """The lowest serial in flight; if there is none, the next serial."""
        self._request_ids = itertools.count(1)
        self._next_serial = 1
        self._ended: set[int] = set()
        """The completed serials above the low-water mark."""
        self._lock = threading.RLock()

    @property
    def token(self) -> tuple[int, int] | None:
        """(cluster id, newest revision seen)"""
        return self.seen.token

    @property
    def cluster_id(self) -> int:
        """The cluster that the client uses, or 0 before the first reply."""
        token = self.token
        return 0 if token is None else token[0]

    def observe(self, cluster_id: int, revision: int) -> None:
        """See `Seen`."""
        self.seen.observe(cluster_id, revision)

    def use(self, cluster_id: int) -> None:
        """See `Seen`."""
        self.seen.use(cluster_id)

    def successor(self) -> ClientSession:
        """A session with a new client id. It continues the request ids, because late replies may still arrive on the same connections."""
        session = ClientSession(source=self.random, seen=self.seen)
        session._request_ids = self._request_ids
        return session

    def request_id(self) -> int:
        """A number that no other attempt of this session has."""
        return next(self._request_ids)

    @property
    def may_write(self) -> bool:
        """Whether the session has a free serial for another write."""
        return self._next_serial - self.low_water < limits.SESSION_SERIALS

    def begin_write(self) -> int:
        """Allocate a serial, which is in flight until `end_write`. Requires `may_write`."""
        assert self.may_write
        with self._lock:
            serial, self._next_serial = self._next_serial, self._next_serial + 1
            return serial

    def end_write(self, serial: int) -> int:
        """Record that the serial will not be sent again. Returns how many permits are free again.

        This takes no lock, because a signal handler may interrupt it and wait for a writing thread. Among concurrent
        callers, only the thread that removes the lowest serial advances the low-water mark.
        """
        freed = 0
        self._ended.add(serial)
        while (lowest := self.low_water) in self._ended:
            try:
                self._ended.remove(lowest)
            except KeyError:
                # Another thread has removed it.
                break
            self.low_water = lowest + 1
            freed += 1
        return freed
