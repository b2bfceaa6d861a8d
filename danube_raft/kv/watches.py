"""Watches, implemented as cursors into the shared history instead of per-watch buffers.

A watch is a cursor and a flow-control credit in bytes. It receives every event under its prefixes from its cursor on,
in revision order, exactly once and without gaps. If events that it still needs are compacted, it fails with Compacted.
Events are never skipped silently.

- Watches with equal prefixes and options form a group. Watches of a group at the same position share a frame, which is
  encoded once.
- Most watches are *in front* (caught up): they have received everything up to `_frontier`, except their group's
  `pending` events. New events are distributed to groups by a prefix lookup of each key, so a group without a match
  costs nothing. A very large revision is distributed over several calls of `collect`. Until that is complete, nothing
  is sent to the watches in front, and no watch joins them.
- All other watches are *behind*. Their group indexes them by cursor: (next revision, events of that revision already
  passed). Groups that can advance are served round-robin. The others are *stalled*, and cost nothing until they get
  credit, the store reaches a cursor, or the history is compacted.
- A watch gets a frame if its credit is positive. The frame's size is subtracted even if the credit becomes negative, so
  an event that is larger than the whole credit is still delivered.
- One call of `collect` sends a bounded number of bytes and scans a bounded number of past events. Watches that exceed
  the budget fall behind, and the next call continues with them.
- Watches are local to a node and are not replicated. Nothing here modifies the history.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import NamedTuple, TypeAlias

from danube_raft.errors import InvalidArgument
from danube_raft.kv.event_index import EventIndex
from danube_raft.kv.events import (
    ALL,
    MAX_SCANNED_EVENTS,
    EventOptions,
    Selection,
    WireEvent,
    compacted,
    fill,
    pack_frame,
    revision_of,
    scan,
)
from danube_raft.kv.history import PROGRESS_KEYS, History
from danube_raft.kv.prefixes import PrefixTable
from danube_raft.kv.record import KEY, MOD_REVISION
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.limits import MAX_INTEGER

AT_ONCE = 10_000
"""Maximum number of new events that one call of `collect` distributes, because other clients wait while it runs."""
ADVANCE_WORK = 200
"""The minimum cost of advancing the watches at one cursor, in events."""

Cursor: TypeAlias = tuple[int, int]
"""(next revision, number of events of that revision that the watch has passed)"""


class Collected(NamedTuple):
    """The result of `collect`."""

    frames: list[tuple[tuple[Hashable, ...], bytes]]
    """(watch keys, result fields of a watch response, concatenated without an array header)"""
    compacted: list[Hashable]
    """Watches that were removed, because events that they still needed are compacted."""
    more: bool
    """Whether more can be sent immediately, by calling `collect` again."""


class _Watch:
    """One watch: its group, its credit, and its cursor (None: in front)."""

    __slots__ = ("credit", "cursor", "group")

    def __init__(self, group: _Group, credit: int) -> None:
        self.group = group
        self.credit = credit
        self.cursor: Cursor | None = None


class _Group:
    """The watches of one selection. `pending`: events that the watches in front have not been sent yet."""

    __slots__ = ("behind", "front", "pending", "selection")

    def __init__(self, selection: Selection) -> None:
        self.selection = selection
        self.front: dict[Hashable, _Watch] = {}
        self.behind: dict[Cursor, dict[Hashable, _Watch]] = {}
        self.pending: list[WireEvent] = []


class Watches:
    """All watches of a node. The caller chooses the key of each watch."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._frontier = history.revision
        self._passed = 0
        """Number of events of the revision after `_frontier` that are already distributed."""
        self._watches: dict[Hashable, _Watch] = {}
        self._groups: dict[tuple[tuple[AnyKey, ...], EventOptions], _Group] = {}
        self._by_prefix: PrefixTable[_Group] = PrefixTable()
        self._touched: dict[_Group, None] = {}
        self._lagging: OrderedDict[_Group, None] = OrderedDict()
        """Round-robin queue of the groups whose lagging watches may be able to advance."""
        self._stalled: dict[_Group, None] = {}
        self._stalled_until = MAX_INTEGER
        """The revision at which the stalled groups are queued again."""
        self.index = EventIndex(history)
        self.advanced: list[Hashable] = []
        """The watches that were behind and have advanced in the last call of `collect`."""
        self._room = 0
        """Bytes that this call of `collect` may still send."""
        history.before_compaction = self._before_compaction

    def __len__(self) -> int:
        return len(self._watches)

    def attach(self, history: History) -> None:
        """Switch to the history of an installed snapshot, which must not be older. Cursors are preserved."""
        self._distribute()
        self._history.before_compaction = None
        assert history.revision >= self._frontier
        self._history, self.index = history, EventIndex(history)
        self._stalled_until = 0
        history.before_compaction = self._before_compaction

    # ---------------------------------------------------------------- watches

    def add(
        self,
        key: Hashable,
        prefixes: AnyKey | tuple[AnyKey, ...],
        from_revision: int | None = None,
        credit: int = 0,
        options: EventOptions = ALL,
    ) -> int:
        """Open a watch at `from_revision`, or at the next revision if None. Returns the first revision it may receive.

        If this node has not reached `from_revision` yet, the watch waits for it. Raises Compacted if events from
        `from_revision` on are compacted, InvalidArgument if `key` is in use.
        """
        if key in self._watches:
            raise InvalidArgument("a watch with this ID is already open")
        history = self._history
        start = history.revision + 1 if from_revision is None else from_revision
        if start <= history.compaction_revision:
            raise compacted(history)
        selection = Selection(prefixes, options)
        group = self._groups.get((selection.prefixes, options))
        if group is None:
            group = self._groups[selection.prefixes, options] = _Group(selection)
            self._by_prefix.add(group, selection.prefixes)
        watch = self._watches[key] = _Watch(group, credit)
        is_in_front = start == history.revision + 1 and self._is_distributed() and not group.pending
        self._place(key, watch, None if is_in_front else (start, 0))
        return start

    def remove(self, key: Hashable) -> bool:
        """Close a watch. Returns False if there is no watch with this key."""
        watch = self._watches.pop(key, None)
        if watch is None:
            return False
        group = watch.group
        self._detach(key, watch)
        if not group.front and not group.behind:
            prefixes, options = group.selection.prefixes, group.selection.options
            del self._groups[prefixes, options]
            self._touched.pop(group, None)
            self._lagging.pop(group, None)
            self._stalled.pop(group, None)
            self._by_prefix.remove(group, prefixes)
        return True

    def credit(self, key: Hashable, added_bytes: int, max_bytes: int) -> None:
        """Add credit to a watch, up to a total of `max_bytes`. An unknown key (a closed watch) is ignored."""
        watch = self._watches.get(key)
        if watch is not None:
            watch.credit = min(watch.credit + added_bytes, max_bytes)
            if watch.cursor is not None:
                self._lagging[watch.group] = None

    def progress(self, key: Hashable) -> int | None:
        """Return the revision up to which all of a watch's events have been sent, or None if the key is unknown."""
        watch = self._watches.get(key)
        if watch is None:
            return None
        if watch.cursor is not None:
            return min(watch.cursor[0] - 1, self._history.revision)
        pending = watch.group.pending
        return revision_of(pending[0]) - 1 if pending else self._frontier

    def _detach(self, key: Hashable, watch: _Watch) -> None:
        """Remove a watch from its position in its group."""
        group = watch.group
        if watch.cursor is None:
            del group.front[key]
            return
        together = group.behind[watch.cursor]
        del together[key]
        if not together:
            del group.behind[watch.cursor]

    def _place(self, key: Hashable, watch: _Watch, cursor: Cursor | None) -> None:
        """Add a detached watch to its group at `cursor`, or in front if `cursor` is None."""
        group = watch.group
        watch.cursor = cursor
        if cursor is None:
            group.front[key] = watch
        else:
            group.behind.setdefault(cursor, {})[key] = watch
            self._lagging[group] = None

    def _move(self, keys: Iterable[Hashable], cursor: Cursor | None) -> None:
        for key in keys:
            watch = self._watches[key]
            self._detach(key, watch)
            self._place(key, watch, cursor)

    # ---------------------------------------------------------------- sending

    def collect(
        self, max_frame_bytes: int, max_bytes: int = 8 << 20, max_events: int = MAX_SCANNED_EVENTS
    ) -> Collected:
        """Return the frames that can be sent now, about one per watch. The frames of each watch are in order.

        `max_bytes` limits their total size, counted once per receiver. `max_events` limits the past events scanned.
        Call this after entries were applied, after credit was added, and after a watch was added.
        """
        # Reserve half for lagging watches, so that a steady stream of events for those in front cannot starve them.
        self._room = max_bytes // 2
        self._distribute(min(max_events, AT_ONCE))
        collected = Collected([], [], False)
        if not self._passed:
            for group in self._touched:
                self._send_front(group, max_frame_bytes, collected)
            self._touched = {}
        self._room += max_bytes - max_bytes // 2
        more = self._catch_up(max_frame_bytes, max_events, collected) or not self._is_distributed()
        for key in collected.compacted:
            self.remove(key)
        return collected._replace(more=more)

    def _before_compaction(self, revision: int) -> None:
        """Distribute the events up to `revision`, which are about to be dropped."""
        history = self._history
        dropped = history.position(revision + 1)
        if revision > self._frontier:
            self._distribute(dropped - history.position(self._frontier + 1) - self._passed)
        self.index.drop(dropped)
        self._stalled_until = 0

    def _is_distributed(self) -> bool:
        return self._frontier == self._history.revision

    def _distribute(self, max_events: int = MAX_INTEGER) -> None:
        """Distribute the events since the frontier, or the next `max_events` of them, to the matching groups that have watches in front."""
        history, frontier, passed = self._history, self._frontier, self._passed
        self._frontier, self._passed = history.revision, 0
        if frontier == history.revision or not self._groups:
            return
        if frontier < history.compaction_revision:
            # This happens only after a snapshot was installed: its history lacks events that the watches in front
            # have not been sent. Their new cursors are compacted, and `_catch_up` reports that.
            for group in self._groups.values():
                start = revision_of(group.pending[0]) if group.pending else frontier + 1
                self._move(list(group.front), (start, 0))
            return
        start = history.position(frontier + 1) + passed
        end = start + max_events
        if end < len(history.events):
            revision = history.events[end][MOD_REVISION]
            self._frontier, self._passed = revision - 1, end - history.position(revision)
        groups_of, touched = self._by_prefix.find, self._touched
        for done, event in enumerate(history.events[start:end], 1):
            if not done % PROGRESS_KEYS:
                history.progress()
            for group in groups_of(event[KEY]):
                if group.front and group.selection.includes(history, event):
                    group.pending.append(group.selection.wire_event(history, event))
                    touched[group] = None

    def _send_front(self, group: _Group, max_bytes: int, collected: Collected) -> None:
        events = group.pending
        group.pending = []
        if not group.front:
            return
        taken, more = fill(events, max_bytes)
        sent = [key for key, watch in group.front.items() if watch.credit > 0 and self._room > 0]
        if sent:
            sent = self._send(sent, pack_frame(events[:taken], more), collected)
        if len(sent) < len(group.front):
            served = set(sent)
            late = [key for key in group.front if key not in served]
            self._move(late, (revision_of(events[0]), 0))
        if taken < len(events):
            self._move(sent, self._cursor_of(events[taken]))

    def _send(self, keys: list[Hashable], frame: bytes, collected: Collected) -> list[Hashable]:
        """Send a frame to as many of these watches as the byte budget allows (at least one), and return them."""
        size = len(frame)
        keys = keys[: max(1, self._room // size)]
        self._room -= size * len(keys)
        collected.frames.append((tuple(keys), frame))
        for key in keys:
            self._watches[key].credit -= size
        return keys

    def _cursor_of(self, event: WireEvent) -> Cursor:
        """The cursor of a watch whose next event is `event`."""
        history = self._history
        revision, key = revision_of(event), event[1][KEY]
        start = history.position(revision)
        for place in range(start, history.position(revision + 1)):
            if history.events[place][KEY] == key:
                return revision, place - start
        return revision, 0  # the event is compacted: this cursor leads to Compacted

    def _catch_up(self, max_bytes: int, budget: int, collected: Collected) -> bool:
        """Serve each queued group at most once. Returns whether any can continue immediately."""
        lagging = self._lagging
        self.advanced = []
        if self._history.revision >= self._stalled_until:
            lagging.update(self._stalled)
            self._stalled, self._stalled_until = {}, MAX_INTEGER
        for _ in range(len(lagging)):
            if budget <= 0 or self._room <= 0:
                break
            group = next(iter(lagging))
            budget, again = self._serve_behind(group, max_bytes, budget, collected)
            if again:
                # Watches that are far behind must not starve the others.
                lagging.move_to_end(group)
            else:
                del lagging[group]
                if group.behind:
                    self._stalled[group] = None
        return bool(lagging)

    def _serve_behind(self, group: _Group, max_bytes: int, budget: int, collected: Collected) -> tuple[int, bool]:
        """Serve a group's lagging watches. Returns (remaining budget, whether any can continue immediately)."""
        history = self._history
        more = False
        for cursor in list(group.behind):
            if cursor[0] <= history.compaction_revision:
                collected.compacted.extend(group.behind[cursor])
            elif cursor[0] == history.revision + 1 and self._is_distributed():
                self._move(list(group.behind[cursor]), None)
            elif cursor[0] > history.revision:
                self._stalled_until = min(self._stalled_until, cursor[0] - 1)
            elif budget <= 0 or self._room <= 0:
                more = True
            else:
                work, again = self._advance(group, cursor, budget, max_bytes, collected)
                budget -= work
                more = more or again
        return budget, more

    def _advance(
        self, group: _Group, cursor: Cursor, budget: int, max_bytes: int, collected: Collected
    ) -> tuple[int, bool]:
        """Advance the watches at `cursor`. Returns (work done, whether they can continue immediately)."""
        history, watches = self._history, group.behind[cursor]
        ready = [key for key, watch in watches.items() if watch.credit > 0]
        if not ready:
            return 0, False
        late = False
        start = history.position(cursor[0]) + cursor[1]
        events, place, more, work = scan(self.index, group.selection, start, budget, max_bytes)
        work = max(work, ADVANCE_WORK)
        if events:
            sent = self._send(ready, pack_frame(events, more), collected)
            late = len(sent) < len(ready)
            ready = sent
        else:
            ready = list(watches)
        self.advanced += ready
        if place == len(history.events):
            self._move(ready, None if self._is_distributed() else (history.revision + 1, 0))
            return work, late or not self._is_distributed()
        revision = history.events[place][MOD_REVISION]
        self._move(ready, (revision, place - history.position(revision)))
        return work, late or any(self._watches[key].credit > 0 for key in ready)
