"""What all requests of one store share: who it is, the serials of its writes, and what it has seen. No I/O."""

from __future__ import annotations

import itertools
import random
import threading

from danube_raft.wire import limits


class Seen:
    """The cluster that a program uses, and the newest revision that it has seen there.

    Thread-safe, and safe in a signal handler. The lock lets a handler pass if it has interrupted the thread that holds it.
    Python calls handlers only at a call or a loop: not between the lines that read the token and change it.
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
        """Use this cluster from now on. If it is another one, forget the revision."""
        begun = (cluster_id, 0)
        with self._lock:
            token = self.token
            if token is None or token[0] != cluster_id:
                self.token = begun


class ClientSession:
    """What all requests of one store share: its client id, its serials, and what it has seen.

    Thread-safe, and safe in a signal handler, as `Seen` is. The *low water* is the lowest serial in flight. Nodes forget the
    results of all serials below it, and refuse serials far above it. So a store has `limits.SESSION_SERIALS` permits. A new
    write takes one place, and `end_write` returns how many are free again: none while an older write is in flight, then the
    permits of all writes that have ended since.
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
        """The serials above the low water that are not in flight any more."""
        self._lock = threading.RLock()

    @property
    def token(self) -> tuple[int, int] | None:
        """(cluster id, newest revision seen)"""
        return self.seen.token

    @property
    def cluster_id(self) -> int:
        """The cluster that the store uses; 0: none has replied yet."""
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
        """Whether the session has a place for another write."""
        return self._next_serial - self.low_water < limits.SESSION_SERIALS

    def begin_write(self) -> int:
        """Allocate a serial, which is in flight until `end_write`. There must be a place for it."""
        assert self.may_write
        with self._lock:
            serial, self._next_serial = self._next_serial, self._next_serial + 1
            return serial

    def end_write(self, serial: int) -> int:
        """Record that the serial will not be sent again. Returns how many permits are free again.

        This takes no lock: a signal handler may interrupt it, and wait for a thread that writes. Of all threads here, one removes the
        lowest serial, and only that one changes the low water.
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
