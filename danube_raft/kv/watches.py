"""Watches, implemented as cursors into the shared history instead of per-watch buffers.

A watch is a cursor and a flow-control credit in bytes. It receives every event under its prefixes from its cursor on,
in revision order, exactly once and without gaps. If events that it still needs are compacted, it fails with Compacted.
Events are never skipped silently.

- Watches with equal prefixes and options form a group. Watches of a group at the same position share a frame, which is
  encoded once.
- Most watches are *synced*: they have received everything up to `_last_fanned_out_revision`, except their group's
  `pending_events` events. New events are distributed to groups by a prefix lookup of each key, so a group without a
  match costs nothing. A very large revision is distributed over several calls of `collect`. Until that is complete,
  nothing is sent to the synced watches, and no watch joins them.
- All other watches are *unsynced*. Their group indexes them by cursor: (next revision, events of that revision already
  passed). Groups that can advance are served round-robin. The others are *stalled*, and cost nothing until they get
  credit, the store reaches a cursor, or the history is compacted.
- A watch gets a frame if its credit is positive. The frame's size is subtracted even if the credit becomes negative, so
  an event that is larger than the whole credit is still delivered.
- Credit cannot bound the memory for such *large events*, because every watch gets a copy. So watches take turns: only
  `MAX_LARGE_EVENT_BYTES_IN_FLIGHT` are sent until watches return their credit, or until `expire_large_events`.
- One call of `collect` sends a bounded number of bytes and scans a bounded number of past events. Watches that exceed
  the budget become unsynced, and the next call continues with them. It also visits a bounded number of groups, so the
  synced watches may lag. If they lag far when the history is compacted, those whose keys it affects fail.
- The caller can *save* the frames that a compaction would overtake. A watch gets no new frame and no progress until its
  saved frames are sent, and loses them if it fails. They have a byte budget of their own, so no other watch waits.
- Watches are local to a node and are not replicated. Nothing here modifies the history.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

from danube_raft.errors import InvalidArgument
from danube_raft.kv.event_index import EventIndex
from danube_raft.kv.events import (
    DEFAULT_OPTIONS,
    MAX_SCANNED_EVENTS,
    EventOptions,
    Selection,
    WireEvent,
    compacted_error,
    count_events_fitting_frame,
    event_bytes,
    event_revision,
    pack_frame,
    scan,
)
from danube_raft.kv.history import PROGRESS_INTERVAL_KEYS, History
from danube_raft.kv.prefixes import PrefixTable
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.records import EVENT_RECORD, KEY, MOD_REVISION

MAX_EVENTS_PER_FANOUT = 10_000
"""Maximum number of new events that one call of `collect` distributes, because other clients wait while it runs."""
MAX_EXTRA_EVENTS_PER_FANOUT = 200_000
"""While a backlog exists, a call also distributes twice as many events as were just applied, up to this number."""
MAX_MATCHES_PER_FANOUT = 100_000
"""One call of `collect` stops distributing after it has looked at this many groups, counted once per event."""
MAX_MATCHES_BEFORE_COMPACTION = 1_000_000
"""The same limit for the events that a compaction is about to drop, and for the pending events of a large revision."""
MAX_GROUPS_PER_COLLECT = 5_000
"""Maximum number of groups whose pending events one call of `collect` sends."""
MAX_COMPACTED_PER_COLLECT = 5_000
MIN_FRAME_COST_BYTES = 200
"""A smaller frame counts as this size in the byte budget, because each receiver costs a response."""
WORK_UNITS_PER_GROUP = 10
"""The cost of visiting a group with unsynced watches, in events."""
MAX_TABLE_BYTES_PER_WATCH = 1_024
"""A dict keeps the slots of removed watches, and every event would scan them. It is copied once it is this sparse."""
MAX_PENDING_EVENTS = 22_000
"""Maximum pending events of a group: more than a frame of the default size holds. Its watches read the rest from the
history, so a large revision is never copied for each group."""
MIN_WORK_UNITS_PER_CURSOR = 200
"""The minimum cost of advancing the watches at one cursor, in events."""
LARGE_EVENT_BYTES = 4 << 20
"""An event is large above this size, which no event reaches under the default request limit."""
MAX_LARGE_EVENT_BYTES_IN_FLIGHT = 64 << 20
MAX_SAVED_BYTES = 32 << 20
"""A saved frame counts once, because its receivers share it."""
SAVED_BYTES_PER_RECEIVER = 64
MAX_SAVING_ROUNDS = 8
"""Each round is about the work of one call of `collect`, and other clients wait for all of them."""

Cursor: TypeAlias = tuple[int, int]
"""(next revision, number of events of that revision that the watch has passed)"""
_CURSOR_NEXT_REVISION: Final = 0
_CURSOR_EVENT_OFFSET: Final = 1


class WatchOutput(NamedTuple):
    """The result of `collect`."""

    frames: list[tuple[tuple[Hashable, ...], bytes]]
    """(watch keys, result fields of a watch response, concatenated without an array header)"""
    compacted: list[Hashable]
    """Watches that were removed, because events that they still needed are compacted."""
    has_more: bool
    """Whether more can be sent immediately, by calling `collect` again."""


class _Watch:
    """One watch: its group, its credit, and its cursor (None: synced)."""

    __slots__ = ("credit", "cursor", "group")

    def __init__(self, group: _WatchGroup, credit: int) -> None:
        self.group = group
        self.credit = credit
        self.cursor: Cursor | None = None


class _WatchGroup:
    """The watches of one selection. `pending_events`: events that the synced watches have not been sent yet."""

    __slots__ = ("pending_events", "selection", "synced_watches", "unsynced_by_cursor")

    def __init__(self, selection: Selection) -> None:
        self.selection = selection
        self.synced_watches: dict[Hashable, _Watch] = {}
        self.unsynced_by_cursor: dict[Cursor, dict[Hashable, _Watch]] = {}
        self.pending_events: list[WireEvent] = []


@dataclass(eq=False, slots=True)
class _SavedFrame:
    """A frame that was packed before a compaction."""

    sequence_number: int
    frame: bytes
    event_count: int
    """The mean of its round."""
    receiver_count: int
    """The receivers that have yet to get it."""


class Watches:
    """All watches of a node. The caller chooses the key of each watch."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._last_fanned_out_revision = history.revision
        self._distributed_event_offset = 0
        """Number of events of the revision after `_last_fanned_out_revision` that are already distributed."""
        self._revision_at_last_fanout = history.revision

        self._pending_match_count = 0
        """An upper bound of the number of pending events in all groups."""
        self._is_sending_pending_events = False
        """Whether the last call of `collect` has left pending groups, which the next serves before it distributes."""

        self._watches: dict[Hashable, _Watch] = {}
        self._groups: dict[tuple[tuple[AnyKey, ...], EventOptions], _WatchGroup] = {}
        self._groups_by_prefix: PrefixTable[_WatchGroup] = PrefixTable()
        self._pending_groups: dict[_WatchGroup, None] = {}

        self._catch_up_queue: OrderedDict[_WatchGroup, None] = OrderedDict()
        """Round-robin queue of the groups whose unsynced watches may be able to advance."""
        self._stalled_groups: dict[_WatchGroup, None] = {}
        self._stalled_until_revision = MAX_INTEGER
        """The revision at which the stalled groups are queued again."""

        self.index = EventIndex(history)
        self.progressed_watch_ids: list[Hashable] = []
        """The watches that were unsynced and have advanced in the last call of `collect`."""
        self.packed_event_count = 0
        """The events in the frames of the last call of `collect`. A shared frame counts once."""
        self._byte_budget = 0
        """Bytes that this call of `collect` may still send."""
        self.large_event_bytes_in_flight: dict[Hashable, int] = {}
        """By watch: the size of the large event for which it has not returned the credit yet."""

        self._saved_frames: OrderedDict[Hashable, list[_SavedFrame]] = OrderedDict()
        """By watch, in the order in which the watches are served. No list is empty."""
        self._next_sequence_number = 0
        self._saved_bytes = 0
        self._saving_revision = 0
        """While frames are being saved: the revision of the compaction. Otherwise 0."""
        self._saved_progressed_ids: dict[Hashable, None] = {}
        """The watches that have advanced while frames were saved, possibly without a frame."""

        history.before_compaction = self.distribute_before_compaction

    def __len__(self) -> int:
        return len(self._watches)

    def list_keys(self) -> list[Hashable]:
        """Return the keys of all watches, the oldest first."""
        return list(self._watches)

    def detach(self) -> None:
        """Drop all references into the history, which may then be released. `attach` must follow."""
        self._distribute_events()
        # Pending events would keep the old values in memory, so the watches read them from the next history.
        self._drop_pending_events()
        self.index = EventIndex(self._history)

    def _drop_pending_events(self) -> None:
        """Let the watches with pending events read them from the history."""
        self._pending_match_count = 0
        for group in self._pending_groups:
            self._move_to_cursor(list(group.synced_watches), (event_revision(group.pending_events[0]), 0))
            group.pending_events = []
        self._pending_groups = {}

    def attach(self, history: History) -> None:
        """Switch to the history of an installed snapshot, which must not be older. Cursors are preserved."""
        self._distribute_events()
        self._history.before_compaction = None
        assert history.revision >= self._last_fanned_out_revision
        self._history = history
        self.index = EventIndex(history)
        self._stalled_until_revision = 0
        history.before_compaction = self.distribute_before_compaction

    # ---------------------------------------------------------------- watches

    def add(
        self,
        key: Hashable,
        prefixes: AnyKey | tuple[AnyKey, ...],
        from_revision: int | None = None,
        credit: int = 0,
        options: EventOptions = DEFAULT_OPTIONS,
    ) -> int:
        """Open a watch at `from_revision`, or at the next revision if None. Returns the first revision it may receive.

        If this node has not reached `from_revision` yet, the watch waits for it. Raises Compacted if events from
        `from_revision` on are compacted, InvalidArgument if `key` is in use.
        """
        if key in self._watches:
            raise InvalidArgument("a watch with this ID is already open")
        history = self._history
        first_revision = history.revision + 1 if from_revision is None else from_revision
        if first_revision <= history.compaction_revision:
            raise compacted_error(history)

        if not self._groups:
            self._distribute_events()
        selection = Selection(prefixes, options)
        group = self._groups.get((selection.prefixes, options))
        if group is None:
            group = _WatchGroup(selection)
            self._groups[selection.prefixes, options] = group
            self._groups_by_prefix.add(group, selection.prefixes)

        watch = _Watch(group, credit)
        self._watches[key] = watch
        is_synced = first_revision == history.revision + 1 and self._is_fanout_complete()
        self._add_to_group(key, watch, None if is_synced else (first_revision, 0))
        return first_revision

    def remove(self, key: Hashable) -> bool:
        """Close a watch. Returns False if there is no watch with this key."""
        watch = self._watches.pop(key, None)
        if watch is None:
            return False
        self._end_large_event_turn(key)
        self._saved_progressed_ids.pop(key, None)
        for saved_frame in self._saved_frames.pop(key, ()):
            self._release_saved_frame(saved_frame)

        group = watch.group
        self._remove_from_group(key, watch)
        if not group.synced_watches and not group.unsynced_by_cursor:
            prefixes = group.selection.prefixes
            options = group.selection.options
            del self._groups[prefixes, options]
            self._pending_groups.pop(group, None)
            self._catch_up_queue.pop(group, None)
            self._stalled_groups.pop(group, None)
            self._groups_by_prefix.remove(group, prefixes)
        return True

    def is_synced(self, key: Hashable) -> bool:
        """Whether a watch gets new events as they are distributed, and needs none from the history."""
        return self._watches[key].cursor is None

    def add_credit(self, key: Hashable, added_bytes: int, max_bytes: int) -> None:
        """Add credit to a watch, up to a total of `max_bytes`. An unknown key (a closed watch) is ignored."""
        watch = self._watches.get(key)
        if watch is not None:
            watch.credit = min(watch.credit + added_bytes, max_bytes)
            if watch.credit > 0:
                self._end_large_event_turn(key)
            self._queue_if_unsynced(watch)

    def _queue_if_unsynced(self, watch: _Watch) -> None:
        if watch.cursor is not None:
            self._catch_up_queue[watch.group] = None

    def expire_large_events(self) -> None:
        """Stop waiting for the credit of large events, so that a client that does not read cannot block the others."""
        for key in list(self.large_event_bytes_in_flight):
            self._end_large_event_turn(key)

    def _end_large_event_turn(self, key: Hashable) -> None:
        if self.large_event_bytes_in_flight.pop(key, 0):
            self._stalled_until_revision = 0

    def progress_revision(self, key: Hashable) -> int | None:
        """Return the revision up to which all of a watch's events have been sent, or None if the key is unknown."""
        watch = self._watches.get(key)
        if watch is None:
            return None
        if key in self._saved_frames:
            return 0
        if watch.cursor is not None:
            return min(watch.cursor[_CURSOR_NEXT_REVISION] - 1, self._history.revision)
        pending_events = watch.group.pending_events
        return event_revision(pending_events[0]) - 1 if pending_events else self._last_fanned_out_revision

    def _remove_from_group(self, key: Hashable, watch: _Watch) -> None:
        """Remove a watch from its position in its group."""
        group = watch.group
        if watch.cursor is None:
            del group.synced_watches[key]
        else:
            del group.unsynced_by_cursor[watch.cursor][key]
        self._tidy_position(group, watch.cursor)

    @staticmethod
    def _tidy_position(group: _WatchGroup, cursor: Cursor | None) -> None:
        """Release the table of a position that watches have left, if it is empty or sparse."""
        if cursor is None:
            if group.synced_watches.__sizeof__() > MAX_TABLE_BYTES_PER_WATCH * (len(group.synced_watches) + 1):
                group.synced_watches = dict(group.synced_watches.items())
        elif not group.unsynced_by_cursor[cursor]:
            del group.unsynced_by_cursor[cursor]

    def _add_to_group(self, key: Hashable, watch: _Watch, cursor: Cursor | None) -> None:
        """Add a detached watch to its group at `cursor`, or as synced if `cursor` is None."""
        group = watch.group
        watch.cursor = cursor
        if cursor is None:
            group.synced_watches[key] = watch
        else:
            group.unsynced_by_cursor.setdefault(cursor, {})[key] = watch
            self._catch_up_queue[group] = None

    def _move_to_cursor(self, keys: Sequence[Hashable], cursor: Cursor | None) -> None:
        """Move watches that have the same group and position. There may be so many that a call for each is too slow."""
        if not keys:
            return
        first_watch = self._watches[keys[0]]
        group = first_watch.group
        old_cursor = first_watch.cursor
        source = group.synced_watches if old_cursor is None else group.unsynced_by_cursor[old_cursor]
        watches = {key: source.pop(key) for key in keys}
        self._tidy_position(group, old_cursor)

        for watch in watches.values():
            watch.cursor = cursor
        if cursor is None:
            group.synced_watches.update(watches)
        else:
            group.unsynced_by_cursor.setdefault(cursor, {}).update(watches)
            self._catch_up_queue[group] = None

    # ---------------------------------------------------------------- sending

    def collect(
        self, max_frame_bytes: int, max_bytes: int = 8 << 20, max_events: int = MAX_SCANNED_EVENTS
    ) -> WatchOutput:
        """Return the frames that can be sent now, about one per watch. The frames of each watch are in order.

        `max_bytes` limits their total size, counted once per receiver. Saved frames have a second budget of
        `max_bytes`. `max_events` limits the past events scanned.
        Call this after entries were applied, after credit was added, and after a watch was added that is not synced.
        """
        output = WatchOutput(frames=[], compacted=[], has_more=False)
        self.progressed_watch_ids = []
        self.packed_event_count = 0
        if self._saved_frames and not self._saving_revision:
            self._send_saved_frames(max_bytes, output)

        # Reserve half for unsynced watches, so that a steady stream of events for synced watches cannot starve them.
        self._byte_budget = max_bytes // 2
        if not self._is_sending_pending_events:
            event_budget = min(max_events, MAX_EVENTS_PER_FANOUT)
            history = self._history
            if self._last_fanned_out_revision < self._revision_at_last_fanout:
                new_event_count = len(history.events) - history.event_position(self._revision_at_last_fanout + 1)
                event_budget += min(2 * new_event_count, MAX_EXTRA_EVENTS_PER_FANOUT)
            self._revision_at_last_fanout = history.revision
            self._distribute_events(event_budget, MAX_MATCHES_PER_FANOUT)

        self._is_sending_pending_events = False
        if not self._distributed_event_offset:
            for group in list(islice(self._pending_groups, MAX_GROUPS_PER_COLLECT)):
                del self._pending_groups[group]
                self._send_to_synced_watches(group, max_frame_bytes, output)
            if self._pending_groups:
                self._is_sending_pending_events = True
            else:
                self._pending_groups = {}
                self._pending_match_count = 0
        elif self._pending_match_count > MAX_MATCHES_BEFORE_COMPACTION:
            self._drop_pending_events()

        self._byte_budget += max_bytes - max_bytes // 2
        has_more = (
            self._catch_up_unsynced_watches(max_frame_bytes, max_events, output) or not self._is_fanout_complete()
        )

        if not self._saving_revision:
            self.progressed_watch_ids += self._saved_progressed_ids
            self._saved_progressed_ids.clear()
            for key in output.compacted:
                self.remove(key)
        return output._replace(has_more=has_more or bool(self._saved_frames))

    def save_before_compaction(self, revision: int, max_frame_bytes: int, max_events: int) -> None:
        """Pack the frames that have credit, until no watch needs the events up to `revision` or a limit is reached."""
        # A group stalls while its watches wait for their saved frames.
        for key in self._saved_frames:
            self._queue_if_unsynced(self._watches[key])
        first_sequence_number = self._next_sequence_number

        self._saving_revision = revision
        for _ in range(MAX_SAVING_ROUNDS):
            if self._saved_bytes >= MAX_SAVED_BYTES or not self._has_unsent_events_up_to(revision):
                break
            output = self.collect(max_frame_bytes, MAX_SAVED_BYTES - self._saved_bytes, max_events)
            for keys, frame in output.frames:
                self._save_frame(keys, frame, self.packed_event_count // len(output.frames))
            self._saved_progressed_ids.update(dict.fromkeys(self.progressed_watch_ids))
            # The caller has yet to learn of these, so a later call of `collect` must find them again.
            self._catch_up_queue.update({self._watches[key].group: None for key in output.compacted})
        self._saving_revision = 0

        if self._next_sequence_number > first_sequence_number:
            # The smallest backlog goes first. Under overload, equal shares would let all watches lag until all fail.
            self._saved_frames = OrderedDict(
                sorted(self._saved_frames.items(), key=lambda item: sum([len(saved.frame) for saved in item[1]]))
            )

    def _save_frame(self, keys: Sequence[Hashable], frame: bytes, event_count: int) -> None:
        saved_frame = _SavedFrame(self._next_sequence_number, frame, event_count, len(keys))
        self._next_sequence_number += 1
        self._saved_bytes += len(frame) + SAVED_BYTES_PER_RECEIVER * len(keys)
        for key in keys:
            self._saved_frames.setdefault(key, []).append(saved_frame)

    def _release_saved_frame(self, saved_frame: _SavedFrame) -> None:
        """Free the memory that one receiver holds."""
        saved_frame.receiver_count -= 1
        self._saved_bytes -= SAVED_BYTES_PER_RECEIVER
        if not saved_frame.receiver_count:
            self._saved_bytes -= len(saved_frame.frame)

    def _has_unsent_events_up_to(self, revision: int) -> bool:
        """Whether a compaction would drop events that `collect` could send now."""
        compaction_revision = self._history.compaction_revision
        cursors = (cursor for group in self._catch_up_queue for cursor in group.unsynced_by_cursor)
        return (
            self._last_fanned_out_revision < revision
            or any(event_revision(group.pending_events[0]) <= revision for group in self._pending_groups)
            or any(compaction_revision < cursor[_CURSOR_NEXT_REVISION] <= revision for cursor in cursors)
        )

    def _send_saved_frames(self, max_bytes: int, output: WatchOutput) -> None:
        receivers: dict[_SavedFrame, list[Hashable]] = {}
        while self._saved_frames and max_bytes > 0:
            key, saved_frames = next(iter(self._saved_frames.items()))
            saved_frame = saved_frames.pop(0)
            receivers.setdefault(saved_frame, []).append(key)
            max_bytes -= max(len(saved_frame.frame), MIN_FRAME_COST_BYTES)
            self._release_saved_frame(saved_frame)
            if not saved_frames:
                del self._saved_frames[key]
                self.progressed_watch_ids.append(key)
                self._queue_if_unsynced(self._watches[key])

        for saved_frame in sorted(receivers, key=lambda saved: saved.sequence_number):
            output.frames.append((tuple(receivers[saved_frame]), saved_frame.frame))
            self.packed_event_count += saved_frame.event_count

    def _list_ready_keys(self, watches: dict[Hashable, _Watch]) -> list[Hashable]:
        """Return the watches for which a new frame may be packed. It must not overtake their saved frames."""
        keys = [key for key, watch in watches.items() if watch.credit > 0]
        if self._saved_frames and not self._saving_revision:
            return [key for key in keys if key not in self._saved_frames]
        return keys

    def distribute_before_compaction(self, revision: int) -> None:
        """Distribute the events up to `revision`, which are about to be dropped."""
        history = self._history
        dropped_count = history.event_position(revision + 1)
        if revision > self._last_fanned_out_revision:
            start = history.event_position(self._last_fanned_out_revision + 1) + self._distributed_event_offset
            self._distribute_events(dropped_count - start, MAX_MATCHES_BEFORE_COMPACTION)
            if self._last_fanned_out_revision < revision:
                self._skip_events(revision)
        self.index.drop_oldest(dropped_count)
        self._stalled_until_revision = 0

    def _skip_events(self, revision: int) -> None:
        """Move the frontier to `revision`. The groups that match a skipped event get a cursor before it instead."""
        history = self._history
        start = history.event_position(self._last_fanned_out_revision + 1) + self._distributed_event_offset
        matched_groups = []
        for event_count, event in enumerate(history.events[start : history.event_position(revision + 1)], 1):
            if not event_count % PROGRESS_INTERVAL_KEYS:
                history.report_progress()
            for group in dict.fromkeys(self._groups_by_prefix.find(event[KEY])):
                # Without it in the table, each group is visited only once.
                self._groups_by_prefix.remove(group, group.selection.prefixes)
                matched_groups.append(group)
                pending_events = group.pending_events
                first_revision = event_revision(pending_events[0]) if pending_events else event[MOD_REVISION]
                self._move_to_cursor(list(group.synced_watches), (first_revision, 0))

        for group in matched_groups:
            self._groups_by_prefix.add(group, group.selection.prefixes)
        self._last_fanned_out_revision = revision
        self._distributed_event_offset = 0

    def _is_fanout_complete(self) -> bool:
        """Whether the synced watches have been sent all events. Otherwise no watch may join them."""
        return self._last_fanned_out_revision == self._history.revision and not self._pending_groups

    def _distribute_events(self, max_events: int = MAX_INTEGER, max_matches: int = MAX_INTEGER) -> None:
        """Distribute up to `max_events` events after the frontier to the matching groups with synced watches."""
        history = self._history
        distributed_revision = self._last_fanned_out_revision
        event_offset = self._distributed_event_offset
        self._last_fanned_out_revision = history.revision
        self._distributed_event_offset = 0
        if distributed_revision == history.revision or not self._groups:
            return
        if distributed_revision < history.compaction_revision:
            # After an installed snapshot or a long lag, the history lacks events that the synced watches have not
            # been sent. Their new cursors are compacted, and `_catch_up_unsynced_watches` reports that.
            for group in self._groups.values():
                start = event_revision(group.pending_events[0]) if group.pending_events else distributed_revision + 1
                self._move_to_cursor(list(group.synced_watches), (start, 0))
            return

        start = history.event_position(distributed_revision + 1) + event_offset
        end = start + max_events
        if end < len(history.events):
            # Nothing is sent while the frontier is inside a revision, so prefer to stop between two.
            boundary = history.event_position(history.events[end][MOD_REVISION])
            if boundary > start:
                end = boundary

        match_count = 0
        find_groups_for_key = self._groups_by_prefix.find
        pending_groups = self._pending_groups
        for event_count, event in enumerate(history.events[start:end], 1):
            if not event_count % PROGRESS_INTERVAL_KEYS:
                history.report_progress()
            groups = find_groups_for_key(event[KEY])
            if not groups:
                continue
            for group in groups:
                has_room = group.synced_watches and len(group.pending_events) < MAX_PENDING_EVENTS
                if has_room and group.selection.passes_filters(history, event):
                    group.pending_events.append(group.selection.to_wire_event(history, event))
                    pending_groups[group] = None
            match_count += len(groups)
            if match_count >= max_matches:
                end = start + event_count
                break

        self._pending_match_count += match_count
        if end < len(history.events):
            revision = history.events[end][MOD_REVISION]
            self._last_fanned_out_revision = revision - 1
            self._distributed_event_offset = end - history.event_position(revision)

    def _send_to_synced_watches(self, group: _WatchGroup, max_bytes: int, output: WatchOutput) -> None:
        events = group.pending_events
        group.pending_events = []
        if not group.synced_watches:
            return

        event_count, has_more = count_events_fitting_frame(events, max_bytes)
        if event_count == MAX_PENDING_EVENTS:
            # Later events may be missing, so the last one serves as the cursor.
            event_count -= 1
            has_more = event_revision(events[-1]) == event_revision(events[-2])

        receivers = self._list_ready_keys(group.synced_watches) if self._byte_budget > 0 else []
        if receivers:
            receivers = self._send_frame(receivers, events[:event_count], has_more, output)

        if len(receivers) < len(group.synced_watches):
            receiver_set = set(receivers)
            skipped_watch_keys = [key for key in group.synced_watches if key not in receiver_set]
            self._move_to_cursor(skipped_watch_keys, (event_revision(events[0]), 0))
        if event_count < len(events):
            self._move_to_cursor(receivers, self._cursor_at(events[event_count]))

    def _send_frame(
        self, keys: list[Hashable], events: list[WireEvent], has_more: bool, output: WatchOutput
    ) -> list[Hashable]:
        """Send a frame to as many of these watches as the byte budget allows, and return them.

        That is at least one watch, unless the frame starts with a large event that must wait for its turn.
        """
        is_large = event_bytes(events[0]) > LARGE_EVENT_BYTES
        if is_large and sum(self.large_event_bytes_in_flight.values()) >= MAX_LARGE_EVENT_BYTES_IN_FLIGHT:
            return []

        frame = pack_frame(events, has_more)
        self.packed_event_count += len(events)
        size = len(frame)
        if self._saving_revision and not is_large:
            self._byte_budget -= size
            cost_bytes = SAVED_BYTES_PER_RECEIVER
        else:
            cost_bytes = size if size > MIN_FRAME_COST_BYTES else MIN_FRAME_COST_BYTES
        keys = keys[: max(1, self._byte_budget // cost_bytes)]
        if is_large:
            self.large_event_bytes_in_flight.update(dict.fromkeys(keys, size))
        self._byte_budget -= cost_bytes * len(keys)
        output.frames.append((tuple(keys), frame))
        for key in keys:
            self._watches[key].credit -= size
        return keys

    def _cursor_at(self, event: WireEvent) -> Cursor:
        """The cursor of a watch whose next event is `event`."""
        history = self._history
        revision = event_revision(event)
        key = event[EVENT_RECORD][KEY]
        revision_start_position = history.event_position(revision)
        for position in range(revision_start_position, history.event_position(revision + 1)):
            if history.events[position][KEY] == key:
                return revision, position - revision_start_position
        return revision, 0  # the event is compacted: this cursor leads to Compacted

    def _catch_up_unsynced_watches(self, max_bytes: int, work_budget: int, output: WatchOutput) -> bool:
        """Serve each queued group at most once. Returns whether any can continue immediately."""
        queue = self._catch_up_queue
        if self._history.revision >= self._stalled_until_revision:
            queue.update(self._stalled_groups)
            self._stalled_groups = {}
            self._stalled_until_revision = MAX_INTEGER

        for _ in range(len(queue)):
            if work_budget <= 0 or self._byte_budget <= 0 or len(output.compacted) >= MAX_COMPACTED_PER_COLLECT:
                break
            group = next(iter(queue))
            work_budget, can_continue = self._serve_unsynced_watches(group, max_bytes, work_budget, output)
            work_budget -= WORK_UNITS_PER_GROUP
            if can_continue:
                # Watches that are far behind must not starve the others.
                queue.move_to_end(group)
            else:
                del queue[group]
                if group.unsynced_by_cursor:
                    self._stalled_groups[group] = None
        return bool(queue)

    def _serve_unsynced_watches(
        self, group: _WatchGroup, max_bytes: int, work_budget: int, output: WatchOutput
    ) -> tuple[int, bool]:
        """Serve a group's unsynced watches. Returns (remaining budget, whether any can continue immediately)."""
        history = self._history
        has_more = False
        for cursor in list(group.unsynced_by_cursor):
            next_revision = cursor[_CURSOR_NEXT_REVISION]
            if next_revision <= history.compaction_revision:
                free_count = MAX_COMPACTED_PER_COLLECT - len(output.compacted)
                output.compacted.extend(islice(group.unsynced_by_cursor[cursor], free_count))
                has_more = has_more or len(group.unsynced_by_cursor[cursor]) > free_count
            elif next_revision == history.revision + 1 and self._is_fanout_complete():
                self._move_to_cursor(list(group.unsynced_by_cursor[cursor]), None)
            elif next_revision > history.revision:
                self._stalled_until_revision = min(self._stalled_until_revision, next_revision - 1)
            elif work_budget <= 0 or self._byte_budget <= 0 or 0 < self._saving_revision < next_revision:
                has_more = True
            else:
                work_units, can_continue = self._advance_cursor(group, cursor, work_budget, max_bytes, output)
                work_budget -= work_units
                has_more = has_more or can_continue
        return work_budget, has_more

    def _advance_cursor(
        self, group: _WatchGroup, cursor: Cursor, work_budget: int, max_bytes: int, output: WatchOutput
    ) -> tuple[int, bool]:
        """Advance the watches at `cursor`. Returns (work done, whether they can continue immediately)."""
        history = self._history
        watches = group.unsynced_by_cursor[cursor]
        advancing_watch_keys = self._list_ready_keys(watches)
        if not advancing_watch_keys:
            return 0, False

        start_position = history.event_position(cursor[_CURSOR_NEXT_REVISION]) + cursor[_CURSOR_EVENT_OFFSET]
        events, position, has_more, work_units = scan(
            self.index, group.selection, start_position, work_budget, max_bytes
        )
        work_units = max(work_units, MIN_WORK_UNITS_PER_CURSOR)

        has_skipped_watches = False
        if events:
            receivers = self._send_frame(advancing_watch_keys, events, has_more, output)
            if not receivers:
                return work_units, False
            has_skipped_watches = len(receivers) < len(advancing_watch_keys)
            advancing_watch_keys = receivers
        else:
            # Nothing matched, so the watches without credit advance too.
            advancing_watch_keys = list(watches)

        self.progressed_watch_ids += advancing_watch_keys
        if position == len(history.events):
            next_cursor = None if self._is_fanout_complete() else (history.revision + 1, 0)
            self._move_to_cursor(advancing_watch_keys, next_cursor)
            return work_units, has_skipped_watches or not self._is_fanout_complete()
        revision = history.events[position][MOD_REVISION]
        self._move_to_cursor(advancing_watch_keys, (revision, position - history.event_position(revision)))
        return work_units, has_skipped_watches or any(self._watches[key].credit > 0 for key in advancing_watch_keys)
