"""`danube-raft import --from-etcd`: all keys of a running etcd, and with `--follow` also what changes there.

Pages of keys are read one after the other while programs go on writing, so they show different moments. Then come all changes since the first
page, in their order, and the last one of each key decides. This makes the copy right after any interruption, too. If etcd no longer has those
changes, everything is read again, and what was copied and is gone there is deleted.

Leases keep their ids and their time. They are kept alive here as long as they live there, so that their owners can go on with them.
"""

from __future__ import annotations

import queue
import signal
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from threading import Thread
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Key, when
from danube_raft.errors import (
    DanubeRaftError,
    InvalidArgument,
    LeaseExists,
    LeaseNotFound,
    NoConnection,
    NoLeader,
    Overloaded,
    PermissionDenied,
    RequestTooLarge,
    Timeout,
    Uncertain,
)
from danube_raft.wire.byte_key import key_of

from .etcd_source import COMPACTED, FIRST, EtcdEvents, EtcdFailed, EtcdSource
from .exit_codes import FAILED
from .listing import refusal
from .output import Format, line, show_json, shown_key, warn
from .progress import ProgressBar
from .revision_order import Change, batches, rank, replay

if TYPE_CHECKING:
    from danube_raft.client.store import MetadataStore
    from danube_raft.client.transaction import Step

    from .options import Settings

RENEWED_TOGETHER = 1_000
LOOK_S = 1.0
"""Pause between two looks at how far etcd is."""
LEASES_MS = 30_000
"""If there are no leases, look for new ones as if there was one with this time."""
RENEWALS = 3
"""Renewals in the time of the shortest lease."""
TELL_S = 10.0
"""Pause between two lines about the state, as long as there are changes."""
STALLED_S = 10.0
"""If changes are missing and none has come for so long, the watch begins again."""
WAITING = 100
"""Answers of a watch that wait to be written."""
_PASSES = (NoConnection, NoLeader, Overloaded, Timeout, Uncertain)
"""Errors of this cluster after which a copy goes on."""


class Copy:
    """The keys of an etcd in this cluster."""

    def __init__(self, source: EtcdSource, store: MetadataStore) -> None:
        self._source = source
        self._store = store
        self.is_whole = False
        """Whether everything up to `revision` is here. If not, all keys have to be read again."""
        self.revision = 0
        """The revision of etcd up to which its changes were taken."""
        self.keys: set[bytes] = set()
        """What was copied."""
        self.leases: dict[int, int] = {}
        """By id: the time that the lease was granted for, in ms."""
        self.refused: dict[str, str] = {}
        """By key: why it cannot be written here."""
        self.told: set[str] = set()
        """Those that the user knows about."""
        self._renewed_at = time.monotonic()

    def read_all(self) -> None:
        """Copy all keys as they are now, and delete what was copied and is gone."""
        self.is_whole = True
        try:
            self._read_all()
        except (EtcdFailed, DanubeRaftError):
            self.is_whole = False
            raise

    def _read_all(self) -> None:
        found: set[bytes] = set()
        ranked: list[Change] = []
        start, first, more = FIRST, 0, True
        self.renew(now=True)
        while more:
            revision, changes, more = self._source.page(start)
            first = first or revision
            # The watch creates newer keys, in order.
            older = [change for change in changes if change.create_revision <= first]
            ranked += filter(rank, older)
            self.write(change for change in older if not rank(change))
            found.update(change.key for change in older)
            if changes:
                start = changes[-1].key + b"\0"
        self.write([Change(key, None, 0) for key in self.keys - found])
        self.keys.update(change.key for change in ranked)
        self.write(replay(ranked))
        self.revision = first

    def write(self, changes: Iterable[Change]) -> None:
        """Write changes in order."""
        for batch in batches(changes):
            self._write(batch)
            self.renew()

    def _write(self, batch: list[Change]) -> None:
        new = {change.key for change in batch} - self.keys
        try:
            if steps := [step for change in batch if (step := self._step(change))]:
                self._store.txn(when().then(*steps))
        except LeaseNotFound:
            # It has ended here, because this program or the cluster stood still, and its keys are gone.
            self.leases.clear()
            self.is_whole = False
        except (InvalidArgument, PermissionDenied, RequestTooLarge) as error:
            self.keys -= new
            if len(batch) > 1:
                for change in batch:
                    self._write([change])
            else:
                self._refuse(batch[0], error.message or type(error).__name__)
        else:
            self.keys.difference_update(change.key for change in batch if change.value is None)

    def _refuse(self, change: Change, reason: str) -> None:
        """Note a change that cannot be written. Delete the older value of its key, which programs would take for the present one."""
        if change.value is not None and change.key in self.keys:
            self._write([change._replace(value=None)])
        self.refused[shown_key(change.key)] = reason

    def _step(self, change: Change) -> Step[Any] | None:
        """What to do for this change; None: nothing, because the key cannot be written, or its lease has just ended."""
        raw, value, lease, *_ = change
        key = key_of(raw)
        self.refused.pop(shown_key(raw), None)
        if value is None:
            return Key(key).delete() if raw in self.keys else None
        if reason := refusal(key, len(raw) + len(value)):
            self._refuse(change, reason)
            return None
        if lease and not self._has_lease(lease):
            return None
        self.keys.add(raw)
        return Key(key).put(value, lease=lease)

    def _has_lease(self, lease: int) -> bool:
        """Grant a lease as etcd has it; False: it has ended there."""
        if lease not in self.leases:
            ttl_ms = 1_000 * self._source.lease_ttl_s(lease)
            if not ttl_ms:
                return False
            try:
                self._store.lease_grant(ttl_ms, lease=lease)
            except LeaseExists:
                self._store.lease_keep_alive(lease)
            self.leases[lease] = ttl_ms
        return True

    def renew(self, now: bool = False) -> None:
        """Keep the leases alive that etcd has, also those without a key, if it is time for that, or `now`."""
        since_ms = 1_000 * (time.monotonic() - self._renewed_at)
        if not now and since_ms < min(self.leases.values(), default=LEASES_MS) / RENEWALS:
            return
        self._renewed_at = time.monotonic()
        present = self._source.leases()
        for ended in self.leases.keys() - present:
            del self.leases[ended]
        for new in present - self.leases.keys():
            self._has_lease(new)
        leases = list(self.leases)
        for at in range(0, len(leases), RENEWED_TOGETHER):
            try:
                self._store.lease_keep_alive(*leases[at : at + RENEWED_TOGETHER])
            except LeaseNotFound:
                self.leases.clear()
                self.is_whole = False
                return


class WatchThread:
    """A thread that waits for the changes in etcd from a revision on."""

    def __init__(self, source: EtcdSource, first: int) -> None:
        self.changes: queue.Queue[EtcdEvents | EtcdFailed] = queue.Queue(WAITING)
        self._socket: socket.socket | None = None
        self._is_closed = False
        Thread(target=self._receive, args=(source, first), daemon=True).start()

    def _receive(self, source: EtcdSource, first: int) -> None:
        try:
            for each in source.watch(first, self._opened):
                if self._is_closed:
                    return
                self.changes.put(each)
        except EtcdFailed as error:
            self.changes.put(error)

    def _opened(self, opened: socket.socket) -> None:
        self._socket = opened
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """End the thread, whether it waits for etcd or for room in the queue. It closes its connection."""
        self._is_closed = True
        if self._socket is not None:
            with suppress(OSError):
                # The method of a TLS socket would also drop the state with which the thread is reading.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        with suppress(queue.Empty):
            while True:
                self.changes.get_nowait()


class Follower:
    """Takes what changes in etcd."""

    def __init__(self, source: EtcdSource, copy: Copy) -> None:
        self._source = source
        self._copy = copy
        self._watch: WatchThread | None = None

    def catch_up(self, at_least_s: float) -> bool:
        """Write all that has changed in etcd until now, and what changes in the time to come. Returns whether everything is here."""
        copy = self._copy
        if not copy.is_whole:
            self._end_watch()
            copy.read_all()
        target, now = self._source.revision(), time.monotonic()
        end, stalled = now + at_least_s, now + STALLED_S
        while copy.is_whole and (copy.revision < target or time.monotonic() < end):
            self._watch = self._watch or WatchThread(self._source, copy.revision + 1)
            copy.renew()
            try:
                got = self._watch.changes.get(timeout=LOOK_S)
            except queue.Empty:
                if copy.revision < target and time.monotonic() > stalled:
                    self._end_watch()
                    raise EtcdFailed("no changes come, though there are some") from None
                continue
            if isinstance(got, EtcdFailed):
                self._end_watch()
                copy.is_whole = got.code != COMPACTED
                raise got
            try:
                copy.write(got.changes)
            except EtcdFailed:
                # They are lost here. The next watch brings them again.
                self._end_watch()
                raise
            copy.revision = max(copy.revision, got.revision)
            stalled = time.monotonic() + STALLED_S
        return copy.is_whole

    def _end_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch = None


def import_from(settings: Settings, addresses: str, follow: bool) -> int:
    """Copy the etcd at these addresses, and `follow` it until Ctrl-C. Returns the exit code."""
    source = EtcdSource(addresses, settings.timeout_ms)
    how = settings.format()
    with settings.store(raw=True) as store:
        if source.cluster_id() == store.status()["cluster_id"]:
            raise EtcdFailed("it is this cluster itself, or a copy of it")
        copy = Copy(source, store)
        follower = Follower(source, copy)
        with ProgressBar("copying", unit="keys", count=lambda: len(copy.keys)):
            while not follower.catch_up(0):
                pass
        if follow:
            _tell(copy, how, "in step with etcd", "Ctrl-C ends this as soon as the last change is here")
            _follow(follower, copy, how)
        copy.renew(now=True)
        only_here = store.count("") - len(copy.keys)
    missing = len(copy.refused)
    state = f"everything is here but {missing} refused keys" if missing else "everything is here"
    _tell(copy, how, state, "programs can go on with this cluster")
    if how is not Format.JSON and only_here:
        line(f"keys that etcd does not have: {only_here}; they stay")
    return FAILED if copy.refused else 0


def _follow(follower: Follower, copy: Copy, how: Format) -> None:
    """Take changes until Ctrl-C, and then those that are missing."""
    told, told_at, complaint = copy.revision, time.monotonic(), ""
    with _interrupts() as pressed:
        while True:
            is_last = bool(pressed)
            try:
                is_here = follower.catch_up(0 if is_last else LOOK_S)
            except (EtcdFailed, *_PASSES) as error:
                if is_last:
                    raise
                if isinstance(error, DanubeRaftError):
                    copy.is_whole = False
                if str(error) != complaint:
                    complaint = str(error)
                    warn(f"{complaint}; trying again")
                time.sleep(LOOK_S)
                continue
            if is_here and is_last:
                return
            if is_here and copy.revision > told and time.monotonic() > told_at + TELL_S:
                told, told_at, complaint = copy.revision, time.monotonic(), ""
                _tell(copy, how, "in step with etcd")


@contextmanager
def _interrupts() -> Iterator[list[int]]:
    """A list that is empty until Ctrl-C. The second one ends the program as usual."""
    pressed: list[int] = []

    def press(number: int, _: object) -> None:
        if pressed:
            raise KeyboardInterrupt
        pressed.append(number)

    before = signal.signal(signal.SIGINT, press)
    try:
        yield pressed
    finally:
        signal.signal(signal.SIGINT, before)


def _tell(copy: Copy, how: Format, state: str, advice: str = "") -> None:
    """Print how far the copy is."""
    counts = {"revision": copy.revision, "keys": len(copy.keys), "leases": len(copy.leases)}
    if how is Format.JSON:
        show_json({"state": state, **counts, "refused": copy.refused})
    else:
        numbers = ", ".join(f"{name} {count}" for name, count in counts.items())
        for key, reason in copy.refused.items():
            if key not in copy.told:
                line(f"refused {key}: {reason}")
        copy.told.update(copy.refused)
        line(f"{state}: {numbers}" + (f"; {advice}" if advice else ""))
