"""Selects the events that `danube-raft watch` reports, and decides when it stops waiting for them.

Events are reported in revision order, also with --initial and --latest, so a script can resume at the revision of the
event that it failed to handle. For a slow command, --latest therefore works in rounds: catch up with the store, then
report each changed key once. Replacing events within a round would either break that order or starve a busy key.

--timeout limits only the first connection. A watch that has started survives any outage.
"""

from __future__ import annotations

import math
import select
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain

from danube_raft.client.record import PUT, Event
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.sync.watch import Watch
from danube_raft.errors import DanubeRaftError, NoConnection, NoLeader, Timeout

from ..options import Settings
from ..output import format_key, warn

POLL_INTERVAL_MS = 100
"""How often an idle watch checks its deadlines and stdout."""


@dataclass(frozen=True, kw_only=True)
class WatchQuery:
    """The options of `watch` that select events."""

    key: str
    prefix: bool
    from_revision: int | None
    initial: bool
    prev: bool
    keys_only: bool
    latest: bool
    wait_ms: int | None
    has_command: bool


class WatchEvents:
    """The events of one `watch` command. The watch closes with the store."""

    def __init__(self, store: MetadataStore, settings: Settings, query: WatchQuery) -> None:
        self._store = store
        self._settings = settings
        self._query = query
        now = time.monotonic()
        self._wait_deadline = now + (query.wait_ms or math.inf) / 1_000
        # Without a start revision, opening the watch reads the current revision, and that request has the timeout.
        self._connect_deadline = now + settings.timeout_ms / 1_000 if query.from_revision else math.inf

    def __iter__(self) -> Iterator[Event]:
        """Yield events until stdout closes. Raises Timeout after --wait, and the errors of the client."""
        watch, initial_events = self._start_watch()
        for event in chain(initial_events, self._follow(watch)):
            self._check_wait_deadline()
            if self._query.prefix or event.key == self._query.key:
                yield event

    def _start_watch(self) -> tuple[Watch, list[Event]]:
        """Open the watch and read its initial events. Without --timeout, the cluster has all of --wait to respond."""
        query = self._query
        watch = None
        while True:
            try:
                if watch is None:
                    watch = self._open_watch()
                if not query.initial or not watch.revision:
                    return watch, []
                return watch, self._read_initial_events(watch.revision)
            except (NoConnection, NoLeader, Timeout):
                left_ms = (self._wait_deadline - time.monotonic()) * 1_000
                if self._settings.is_timeout_specified or not 1 <= left_ms < math.inf:
                    raise

            if left_ms < self._settings.timeout_ms:
                # A whole further timeout would exceed --wait.
                try:
                    with replace(self._settings, timeout_ms=int(left_ms)).store() as store:
                        store.revision()
                except (NoConnection, NoLeader, Timeout) as error:
                    text = f"cannot start the watch within the {query.wait_ms} ms of --wait; last attempt: {error}"
                    raise type(error)(text) from error

    def _open_watch(self) -> Watch:
        query = self._query
        return self._store.watch(
            query.key,
            from_revision=query.from_revision,
            prev=query.prev,
            keys_only=query.keys_only,
            latest=query.latest,
            exact=bool(query.key) and not query.prefix,
        )

    def _read_initial_events(self, revision: int) -> list[Event]:
        """Read the state that the watch starts from. `list_and_watch` would need permission for a whole prefix."""
        query = self._query
        if query.prefix:
            records = [*chain.from_iterable(self._store.pages(query.key, revision=revision, keys_only=query.keys_only))]
        elif record := self._store.get(query.key, revision=revision):
            records = [replace(record, raw=None) if query.keys_only else record]
        else:
            records = []
        return sorted((Event(PUT, record) for record in records), key=lambda event: event.revision)

    def _follow(self, watch: Watch) -> Iterator[Event]:
        while True:
            events = watch.changes(POLL_INTERVAL_MS)
            if events or watch.connected:
                self._connect_deadline = math.inf
            if events and self._query.latest and self._query.has_command:
                yield from self._catch_up(watch, events)
            elif events:
                yield from events
            # A command may do its work without stdout.
            elif not self._query.has_command and is_stdout_closed():
                return
            else:
                self._check_connect_deadline()
                self._check_wait_deadline()

    def _catch_up(self, watch: Watch, events: list[Event]) -> list[Event]:
        """Read on to the current revision, and return the last event of each key."""
        latest_events = {event.key: event for event in events}
        current_revision = watch.revision
        # What has arrived is reported even after an error. A failed watch raises its error again at the next read.
        with suppress(DanubeRaftError):
            current_revision = self._store.revision(consistency="stale")
        with suppress(DanubeRaftError):
            while events := watch.changes(self._settings.timeout_ms, up_to=current_revision):
                latest_events.update((event.key, event) for event in events)
        return sorted(latest_events.values(), key=lambda event: event.revision)

    def _check_connect_deadline(self) -> None:
        if time.monotonic() >= self._connect_deadline:
            text = f"no node at {self._settings.endpoints} accepted the watch within {self._settings.timeout_ms} ms"
            if self._settings.is_timeout_specified:
                raise NoConnection(text)
            # A script that resumes a watch may start before the cluster does.
            warn(f"{text}; still retrying (to exit instead, set --timeout)")
            self._connect_deadline = math.inf

    def _check_wait_deadline(self) -> None:
        if time.monotonic() >= self._wait_deadline:
            raise Timeout(f"stopped watching {format_key(self._query.key)}, because the time of --wait has passed")


def is_stdout_closed() -> bool:
    """Whether stdout is a pipe, socket or terminal that has lost its reader."""
    if not hasattr(select, "poll"):
        return False  # on Windows, only the next write detects it
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR | select.POLLHUP)
    return any(flags & (select.POLLERR | select.POLLHUP) for _, flags in poller.poll(0))
