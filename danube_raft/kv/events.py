"""Selects events for a reader, converts them to wire format, and splits them into messages.

Watches and long polls share this module. A `Selection` is a set of prefixes with options. A wire event is an event as
defined in `wire/records.py`. `scan` and `poll` read the history's event list in revision order from a given position,
and use `event_index.py` to skip the events of other keys. They stop where the reader can resume without a gap:

- A watch frame may end inside a revision. A flag in the frame then indicates that the revision continues.
- A poll returns only whole revisions. A revision for which the node lacks the memory counts as compacted.

The cursor and credit of each watch belong in `kv/watches.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from danube_raft.errors import Compacted
from danube_raft.kv.event_index import EventIndex
from danube_raft.kv.history import PROGRESS_INTERVAL_KEYS, History
from danube_raft.kv.record import Record, wire_bytes, without_value
from danube_raft.kv.reserved import client_view
from danube_raft.kv.spans import Span, contains, intersect
from danube_raft.wire import codec, records
from danube_raft.wire.byte_key import AnyKey, has_prefix, next_key, prefix_range
from danube_raft.wire.client import DELETE_EVENT, FRAME_EVENTS, PUT_EVENT
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.records import EVENT_RECORD, KEY, MOD_REVISION, VALUE

MAX_SCANNED_EVENTS = 50_000
"""Maximum number of past events that one call visits. The next call resumes after them."""
MAX_LINEAR_SCAN_EVENTS = 128
"""A reader that lags by at most this many events visits them all, which is cheaper than sorting the newest run."""
MEMORY_PER_POLL_BYTE = 5
"""A response exists as events, in the packer's growing buffer, packed, and in the socket."""

WireEvent: TypeAlias = tuple[int, Record, Record | None]
"""(kind, record, previous record or None)"""


class EventOptions(NamedTuple):
    """Which kinds of events a reader gets, and what each event contains."""

    prev: bool = False
    """Include the previous record of the key."""
    keys_only: bool = False
    """Omit values."""
    puts: bool = True
    deletes: bool = True
    latest: bool = False
    """Deliver only the latest change of each key. How many changes are skipped depends on how far the reader lags."""
    exact: bool = False
    """The selection has one prefix, and only the key that equals it matches."""
    span: Span | None = None
    """Only the keys in this span match."""


DEFAULT_OPTIONS = EventOptions()
"""Puts and deletes, with values and without previous records."""


class ScanResult(NamedTuple):
    """The result of `scan`."""

    events: list[WireEvent]
    next_position: int
    """Position in the history's event list at which to resume."""
    is_revision_split: bool
    """Whether the revision of the last event continues at that position."""
    work_units: int
    """The number of events that were visited."""


class Selection:
    """Selects events by key prefix and options. `prefixes` are sorted, and no key matches two of them."""

    __slots__ = ("has_only_text_prefixes", "options", "prefixes")

    def __init__(self, prefixes: AnyKey | tuple[AnyKey, ...], options: EventOptions = DEFAULT_OPTIONS) -> None:
        self.options = options
        if isinstance(prefixes, str):
            # A long poll builds a selection for every event.
            self.prefixes: tuple[AnyKey, ...] = (prefixes,)
            self.has_only_text_prefixes = True
            return

        disjoint_prefixes: list[AnyKey] = []
        for prefix in sorted(prefixes) if isinstance(prefixes, tuple) else (prefixes,):
            if not disjoint_prefixes or not has_prefix(prefix, disjoint_prefixes[-1]):
                disjoint_prefixes.append(prefix)
        self.prefixes = tuple(disjoint_prefixes)
        self.has_only_text_prefixes = all(isinstance(prefix, str) for prefix in disjoint_prefixes)

    def passes_filters(self, history: History, event: Record) -> bool:
        """Whether the options include this event."""
        if self.options.exact and event[KEY] not in self.prefixes:
            return False
        if self.options.span is not None and not contains(self.options.span, event[KEY]):
            return False
        if self.options.latest and not history.is_latest_event_of_key(event):
            return False
        return self.options.deletes if event[VALUE] is None else self.options.puts

    def matches(self, history: History, event: Record) -> bool:
        """Whether the selection includes the event, by its key and the options."""
        return self.covers(event[KEY]) and self.passes_filters(history, event)

    def covers(self, key: AnyKey) -> bool:
        """Whether the key starts with one of the prefixes."""
        if self.has_only_text_prefixes and isinstance(key, str):
            return key.startswith(self.prefixes)  # type: ignore[arg-type]  # all of them are strings
        return has_prefix(key, self.prefixes)

    def spans(self) -> list[Span]:
        """Disjoint spans that contain exactly the selected keys."""
        exact = self.options.exact
        span = self.options.span
        spans = [(prefix, next_key(prefix)) if exact else prefix_range(prefix) for prefix in self.prefixes]
        return spans if span is None else intersect(spans, span)

    def to_wire_event(self, history: History, event: Record) -> WireEvent:
        """Convert an event to a wire event, before compaction can drop its previous version."""
        kind = DELETE_EVENT if event[VALUE] is None else PUT_EVENT
        previous_record = history.previous_version(event) if self.options.prev else None
        if self.options.keys_only:
            event = without_value(event)
            previous_record = None if previous_record is None else without_value(previous_record)
        elif not event[VALUE]:
            event = client_view(history, event)
        return kind, event, previous_record


def event_bytes(event: records.WireEvent) -> int:
    """Upper bound of the size of the event in a message."""
    _, record, previous_record = event
    return wire_bytes(record) if previous_record is None else wire_bytes(record) + wire_bytes(previous_record)


def event_revision(event: records.WireEvent) -> int:
    """The revision of a wire event."""
    return event[EVENT_RECORD][MOD_REVISION]


def count_events_fitting_frame(events: list[WireEvent], max_bytes: int) -> tuple[int, bool]:
    """Return how many of `events` fit in one frame (at least one), and whether the frame ends inside a revision."""
    event_count = 0
    for event in events:
        max_bytes -= event_bytes(event)
        if event_count and max_bytes < 0:
            return event_count, event_revision(event) == event_revision(events[event_count - 1])
        event_count += 1
    return event_count, False


def pack_frame(events: list[WireEvent], has_more: bool) -> bytes:
    """Encode the result fields of a watch response, concatenated without an array header."""
    # The server adds its own array header, so this array's one-byte header is stripped.
    return codec.pack((FRAME_EVENTS, events, event_revision(events[-1]), has_more))[1:]


def scan(event_index: EventIndex, selection: Selection, position: int, work_budget: int, max_bytes: int) -> ScanResult:
    """Return the selected events from position `position` in the history's event list, up to the size of one frame.

    Visits about `work_budget` events, and then the rest of the revision that it has reached.
    """
    history = event_index.history
    is_selected = selection.matches
    events = history.events
    selected_events: list[WireEvent] = []
    stop_position = len(events)
    work_units = 0
    spans = selection.spans() if stop_position - position > MAX_LINEAR_SCAN_EVENTS else []
    options = selection.options
    selects_only_by_key = options.puts and options.deletes and not options.latest

    candidate_positions: Sequence[int]
    while position < stop_position:
        if stop_position - position > MAX_LINEAR_SCAN_EVENTS:
            candidate_positions, position, step_work_units = event_index.find(spans, position, stop_position)
            are_all_selected = selects_only_by_key
        else:
            step_work_units = min(stop_position - position, max(work_budget, 1))
            candidate_positions = range(position, position + step_work_units)
            position = position + step_work_units
            are_all_selected = False
        work_units += step_work_units

        for candidate_position in candidate_positions:
            event = events[candidate_position]
            if are_all_selected or is_selected(history, event):
                wire_event = selection.to_wire_event(history, event)
                max_bytes -= event_bytes(wire_event)
                if selected_events and max_bytes < 0:
                    is_revision_split = event_revision(selected_events[-1]) == event[MOD_REVISION]
                    return ScanResult(selected_events, candidate_position, is_revision_split, work_units)
                selected_events.append(wire_event)

        if work_units >= work_budget:
            stop_position = history.event_position(events[position - 1][MOD_REVISION] + 1)
    return ScanResult(selected_events, position, False, work_units)


def poll(
    event_index: EventIndex,
    selection: Selection,
    after_revision: int,
    max_bytes: int,
    spare_bytes: Callable[[], int] = lambda: MAX_INTEGER,
) -> tuple[list[WireEvent], int, bool, int]:
    """Return the events after a revision, in whole revisions.

    The result is (events, `after_revision` for the next poll, whether more events are available, events visited).
    A revision is never split, however large it is. If the store has nothing after `after_revision` yet, there are no
    events, and the next poll uses the same revision. Raises Compacted, also if the response for one revision would
    need more memory than `spare_bytes` returns.
    """
    history = event_index.history
    check_events_retained(history, selection.options, after_revision)
    if after_revision >= history.revision:
        return [], after_revision, False, 0

    start_position = history.event_position(after_revision + 1)
    selected_events, position, is_revision_split, work_units = scan(
        event_index, selection, start_position, MAX_SCANNED_EVENTS, max_bytes
    )
    if is_revision_split:
        position = _align_to_revision_boundary(history, selection, selected_events, position, spare_bytes)

    if position == len(history.events):
        return selected_events, history.revision, False, work_units
    return selected_events, history.events[position][MOD_REVISION] - 1, True, work_units


def _align_to_revision_boundary(
    history: History,
    selection: Selection,
    selected_events: list[WireEvent],
    position: int,
    spare_bytes: Callable[[], int],
) -> int:
    """Make `selected_events`, which was cut at `position`, end on a revision boundary, and return its position.

    The incomplete revision is dropped. If it is the only one, it is completed instead.
    """
    revision = event_revision(selected_events[-1])
    if event_revision(selected_events[0]) != revision:
        while event_revision(selected_events[-1]) == revision:
            selected_events.pop()
        return history.event_position(revision)

    end_position = history.event_position(revision + 1)
    remaining_bytes = spare_bytes() // MEMORY_PER_POLL_BYTE
    for event_position in range(position, end_position):
        if not event_position % PROGRESS_INTERVAL_KEYS:
            history.report_progress()
        event = history.events[event_position]
        if selection.matches(history, event):
            selected_events.append(selection.to_wire_event(history, event))
            remaining_bytes -= event_bytes(selected_events[-1])
            if remaining_bytes < 0:
                raise Compacted(
                    f"this node lacks the memory to return revision {revision} in one poll: read the keys again, or "
                    "use a streaming watch",
                    revision,
                )
    return end_position


def check_events_retained(history: History, options: EventOptions, after_revision: int) -> None:
    """Raise Compacted if events after this revision are missing, or previous records that `options` requests."""
    oldest_revision = history.oldest_revision if options.prev else history.events_complete_after
    if after_revision < oldest_revision:
        raise Compacted(f"events up to revision {oldest_revision} are compacted", oldest_revision)


def compacted_error(history: History) -> Compacted:
    """Return the error for a reader that needs compacted events."""
    return Compacted(f"events up to revision {history.compaction_revision} are compacted", history.compaction_revision)
