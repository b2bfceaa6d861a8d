"""The invariants of a client history, which must hold under any kills, pauses and partitions.

The store exposes the order of its operations: each record has the revision of its last change, and watches report every
change with its revision. The checks therefore need not search for an order. The history is linearizable if revision
order is consistent with real time (Herlihy and Wing 1990: an operation that completed before another started precedes
it).

    events          all watchers saw the same changes, with every revision once and in order
    writes          each acknowledged write appears once, at its reported revision; no other value is invented
    allocations     each returned ID advanced its counter once, and only requests advanced it
    reads           each read returned the value at the revision that it reports
    real time       writes, failed swaps, linearizable reads and IDs are ordered consistently with real time
    registers       each key's operations around each fault are linearizable, by a search that ignores revisions
    sessions        a client never reads a state older than one that it has seen or written
    errors          only the few kinds that are unavoidable for a client with a short timeout

An operation with an unknown outcome may appear once or not at all.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from math import ceil, floor, inf
from typing import NamedTuple

from tests.simulator import linearizability
from tests.support.histories.history import ALLOCATE_ID, OK, PUT, READ, REJECTED, SESSION_READ, UNCERTAIN, WRITES

COUNTERS = "/counters/"
ERRORS = {"NoConnection", "NoLeader", "Overloaded", "Timeout", "Uncertain"}
"""The errors that a short timeout may cause. All requests are valid, and no node is broken."""
MAX_SEARCH_OPERATIONS = 1_000
"""The maximum number of operations on one key in a single linearizability search."""


class Fault(NamedTuple):
    """When the fault started, when its repair started, and when the repair finished."""

    started_at: float
    repair_started_at: float
    repaired_at: float


class AppliedChanges:
    """The applied changes in order, from one watcher's events.

    `by_key` has the (revision, version, value) of each change. `ids` has the IDs of each counter, which were allocated
    one at a time.
    """

    def __init__(self, changes):
        self.by_key = defaultdict(list)
        self.ids = defaultdict(list)
        for event in (event for events in changes for event in events):
            if event.key.startswith(COUNTERS):
                self.ids[event.key.removeprefix(COUNTERS)].append(int(event.value))
            else:
                client, number = event.value
                self.by_key[event.key].append((event.revision, event.record.version, (client, number)))

    def state_at(self, key, revision):
        """Revision and value of the key's newest change up to a revision of the store."""
        changes = self.by_key[key]
        position = bisect_right(changes, revision, key=lambda change: change[0])
        return (changes[position - 1][0], changes[position - 1][2]) if position else (0, None)


def check_events(watcher_changes, first, last, is_only_writer=True):
    """All watchers saw the same revisions, once and in order. There are no gaps unless other clients also wrote."""
    for changes in watcher_changes:
        revisions = [events[0].revision for events in changes]
        assert revisions == sorted(set(revisions)), "a watcher saw revisions twice or out of order"
        missing = set(range(first, last + 1)) - set(revisions) if is_only_writer else set()
        assert not missing, f"a watcher missed revisions {sorted(missing)[:10]}"
        assert revisions[-1] == last, f"a watcher saw revision {revisions[-1]} after the end"
        assert all(event.revision == events[0].revision for events in changes for event in events)
    assert all(changes == watcher_changes[0] for changes in watcher_changes), (
        "watchers of two nodes saw different changes"
    )


def check_writes(operations, applied):
    """No write is duplicated, lost or invented, and a key's version counts its changes."""
    requests = {operation.written: operation for operation in operations if operation.kind in WRITES}
    revision_by_value = {}
    for key, changes in applied.by_key.items():
        versions = [version for _, version, _ in changes]
        assert versions == list(range(1, len(versions) + 1)), f"the versions of {key} do not count its changes"
        for revision, _, value in changes:
            assert value not in revision_by_value, (
                f"{value} was written twice, at {revision_by_value[value]} and {revision}"
            )
            revision_by_value[value] = revision
            operation = requests.get(value)
            if operation is None:
                assert value[0] in {"begin", "end"}, f"no client wrote {value}, which is in {key} at {revision}"
            else:
                assert operation.key == key, f"{operation} went to {key}"
                assert operation.outcome != REJECTED, f"{operation} was rejected but applied at {revision}"
                assert operation.outcome != OK or operation.is_acknowledged_write, (
                    f"{operation} failed its comparison but was applied at {revision}"
                )
    for operation in operations:
        if operation.is_acknowledged_write:
            assert operation.written in revision_by_value, f"lost: {operation}"
            assert revision_by_value[operation.written] == operation.revision, (
                f"{operation} was applied at {revision_by_value[operation.written]}"
            )
            assert applied.by_key[operation.key][operation.version - 1][0] == operation.revision, (
                f"wrong version: {operation}"
            )


def check_real_time(operations, applied):
    """The history is linearizable across all keys. A failed swap returns the current record, so it counts as a read. A
    session read may be stale, but its value must have existed before it completed.
    """
    revisions = {value: revision for changes in applied.by_key.values() for revision, _, value in changes}
    by_end = sorted(
        (operation for operation in operations if operation.outcome == OK), key=lambda operation: operation.ended_at
    )
    newest = _running_maximum(by_end)
    end_times = [operation.ended_at for operation in by_end]
    for operation in operations:
        position = bisect_right(end_times, operation.started_at)
        if not position or operation.kind in {SESSION_READ, ALLOCATE_ID}:
            continue
        before = newest[position - 1]
        if operation.is_acknowledged_write or operation.outcome == UNCERTAIN:
            # An operation without a response took effect after it was sent, or not at all.
            revision = revisions.get(operation.written) if operation.written is not None else None
            assert revision is None or revision > before.revision, (
                f"{operation} was applied at {revision}, {before} before"
            )
        elif operation.outcome == OK:
            at_least, _ = applied.state_at(operation.key, before.revision)
            assert operation.revision >= at_least, f"stale: {operation} after {before}"


def _running_maximum(operations):
    """For each position, the operation with the highest revision so far."""
    highest = []
    for operation in operations:
        highest.append(operation if not highest or operation.revision > highest[-1].revision else highest[-1])
    return highest


def check_registers(operations, applied, faults=()):
    """Each key is a linearizable register, checked by values alone and without revisions. The search takes quadratic
    time, so it covers only the start of the history and the period of each fault.
    """
    values = {revision: value for changes in applied.by_key.values() for revision, _, value in changes}
    for key in sorted({operation.key for operation in operations if operation.kind in WRITES}):
        on_key = (operation for operation in operations if operation.key == key and operation.kind in {*WRITES, READ})
        selected = sorted(
            (operation for operation in on_key if operation.outcome != REJECTED),
            key=lambda operation: operation.started_at,
        )
        for moment in (-inf, *(fault.started_at for fault in faults)):
            events, initial = _window(selected, values, _last_idle_time(selected, moment))
            assert linearizability.is_linearizable(events, initial), (
                f"no linearization exists for {key} from {moment} on"
            )


def _last_idle_time(selected, moment):
    """The latest time up to `moment` with no operation in flight, ignoring those that never got a response. The search
    starts there.
    """
    idle_at = last_end = -inf
    for operation in selected:
        if operation.started_at > moment:
            break
        if operation.outcome == OK:
            idle_at = operation.started_at if operation.started_at > last_end else idle_at
            last_end = max(last_end, operation.ended_at)
    return moment if last_end < moment else idle_at


def _window(selected, values, idle_at):
    """The operations that started after `idle_at`, with the newest value returned before then as the initial value.

    Operations that are unfinished at the end of the window count as uncertain. So do operations without a response,
    even earlier ones, unless they are known to precede the initial value or never to have been applied.
    """
    revisions = {value: revision for revision, value in values.items()}
    initial_revision = max(
        (operation.revision for operation in selected if operation.outcome == OK and operation.started_at < idle_at),
        default=0,
    )
    window = [operation for operation in selected if operation.started_at >= idle_at and operation.outcome == OK]
    window_end = inf if len(window) <= MAX_SEARCH_OPERATIONS else window[MAX_SEARCH_OPERATIONS - 1].started_at
    window = window[:MAX_SEARCH_OPERATIONS]
    uncertain = (
        operation
        for operation in selected
        if operation.outcome == UNCERTAIN and operation.started_at <= window_end and operation.written
    )
    window += [
        operation
        for operation in uncertain
        if operation.written and revisions.get(operation.written, 0) > initial_revision
    ]
    return [
        _event(operation, values, operation.outcome == OK and operation.ended_at <= window_end) for operation in window
    ], values.get(initial_revision)


def _event(operation, values, is_outcome_known):
    kind: str
    argument = operation.written
    result = None
    if operation.kind == PUT:
        kind = linearizability.PUT
    elif operation.kind == READ:
        kind, result = linearizability.GET, operation.observed
    else:
        kind, argument = linearizability.CAS, (values.get(operation.expected), operation.written)
        result = linearizability.SWAPPED if operation.is_acknowledged_write else operation.observed
    invoked, returned = (
        floor(operation.started_at * 1e6),
        ceil(operation.ended_at * 1e6) if is_outcome_known else linearizability.FOREVER,
    )
    return linearizability.RegisterOperation(invoked, returned, kind, argument, result, is_outcome_known)


def check_ids(operations):
    """Unique, and increasing in real time."""
    allocations = sorted(
        (operation for operation in operations if operation.kind == ALLOCATE_ID and operation.outcome == OK),
        key=lambda operation: operation.ended_at,
    )
    numbers = [operation.id for operation in allocations]
    assert len(set(numbers)) == len(numbers), "an id was allocated twice"
    highest = []
    for operation in allocations:
        highest.append(max(operation.id, highest[-1] if highest else 0))
    end_times = [operation.ended_at for operation in allocations]
    for operation in allocations:
        position = bisect_right(end_times, operation.started_at)
        assert not position or operation.id > highest[position - 1], f"{operation} after id {highest[position - 1]}"


def check_allocations(operations, applied):
    """A counter advances once per returned ID, at most once per uncertain allocation, and never for a rejected one."""
    allocations = [operation for operation in operations if operation.kind == ALLOCATE_ID]
    for counter in {operation.key for operation in allocations} | applied.ids.keys():
        selected = [operation for operation in allocations if operation.key == counter]
        increments = Counter(applied.ids[counter])
        returned_ids = [operation.id for operation in selected if operation.outcome == OK]
        max_increments = sum(operation.outcome != REJECTED for operation in selected)
        assert increments.total() <= max_increments, (
            f"{counter} moved {increments.total()} times for {len(returned_ids)} to {max_increments} ids"
        )
        for number in returned_ids:
            assert increments[number] == 1, (
                f"id {number} of {counter} was returned, and allocated {increments[number]} times"
            )


def check_reads(operations, applied):
    """Every read, at any consistency level, returned the value at the revision that it reports."""
    for operation in operations:
        if operation.outcome == OK and operation.kind != ALLOCATE_ID:
            stored = applied.state_at(operation.key, operation.revision)
            assert stored == (operation.revision, operation.observed), (
                f"read a value that never existed: {operation}, but {stored}"
            )


def check_sessions(operations, applied):
    """A client never reads a state older than one that it has seen or written, across all keys."""
    clients = defaultdict(list)
    for operation in operations:
        if operation.outcome == OK:
            clients[operation.client].append(operation)
    for selected in clients.values():
        newest_seen = 0
        for operation in sorted(selected, key=lambda operation: operation.started_at):
            if operation.kind == SESSION_READ:
                at_least, _ = applied.state_at(operation.key, newest_seen)
                assert operation.revision >= at_least, f"session read regressed, from {at_least}: {operation}"
            newest_seen = max(newest_seen, operation.revision)


def check_errors(operations):
    """Only unavoidable errors occur. An operation has an error if and only if it failed."""
    for operation in operations:
        assert (operation.outcome == OK) is (operation.error == ""), f"outcome and error disagree: {operation}"
        if operation.error:
            name = operation.error.partition(":")[0]
            assert name in ERRORS, f"unexpected error: {operation}"
            assert (name == "Uncertain") is (operation.outcome == UNCERTAIN), f"outcome and error disagree: {operation}"
            assert operation.outcome == REJECTED or operation.kind in {*WRITES, ALLOCATE_ID}, (
                f"a read cannot be uncertain: {operation}"
            )


def check_all(operations, watcher_changes, first, last, faults=(), is_only_writer=True):
    """Run all checks. `is_only_writer` means that no other client wrote during the history."""
    check_errors(operations)
    check_events(watcher_changes, first, last, is_only_writer)
    applied = AppliedChanges(watcher_changes[0])
    check_writes(operations, applied)
    check_reads(operations, applied)
    check_real_time(operations, applied)
    check_registers(operations, applied, faults)
    check_ids(operations)
    check_allocations(operations, applied)
    check_sessions(operations, applied)


def check_history(history, faults=()):
    """Check a finished history, given the faults that were injected during it."""
    watcher_changes = [watcher.changes for watcher in history.watchers]
    check_all(history.operations(), watcher_changes, history.first_revision, history.end_revision, faults)
