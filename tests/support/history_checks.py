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

from history import OK, PUT, READ, REJECTED, SESSION_READ, TAKE_ID, UNCERTAIN, WRITES

from tests.simulator import linearizability

COUNTERS = "/counters/"
ERRORS = {"NoConnection", "NoLeader", "Overloaded", "Timeout", "Uncertain"}
"""The errors that a short timeout may cause. All requests are valid, and no node is broken."""
SEARCHED_MAX = 1_000
"""The maximum number of operations on one key in a single linearizability search."""


class Fault(NamedTuple):
    """When the fault started, when its repair started, and when the repair finished."""

    begun: float
    lifted: float
    over: float


class Applied:
    """The applied changes in order, from one watcher's events. `of` has (revision, version, value) by key, and `ids`
    has the IDs of each counter, which were allocated one at a time.
    """

    def __init__(self, changes):
        self.of = defaultdict(list)
        self.ids = defaultdict(list)
        for event in (event for events in changes for event in events):
            if event.key.startswith(COUNTERS):
                self.ids[event.key.removeprefix(COUNTERS)].append(int(event.value))
            else:
                client, number = event.value
                self.of[event.key].append((event.revision, event.record.version, (client, number)))

    def at(self, key, revision):
        """Revision and value of the key's newest change up to a revision of the store."""
        changes = self.of[key]
        place = bisect_right(changes, revision, key=lambda change: change[0])
        return (changes[place - 1][0], changes[place - 1][2]) if place else (0, None)


def check_events(watched, first, last, alone=True):
    """All watchers saw the same revisions, once and in order. There are no gaps unless other clients also wrote."""
    for changes in watched:
        told = [events[0].revision for events in changes]
        assert told == sorted(set(told)), "a watcher saw revisions twice or out of order"
        missing = set(range(first, last + 1)) - set(told) if alone else set()
        assert not missing, f"a watcher missed revisions {sorted(missing)[:10]}"
        assert told[-1] == last, f"a watcher saw revision {told[-1]} after the end"
        assert all(event.revision == events[0].revision for events in changes for event in events)
    assert all(changes == watched[0] for changes in watched), "watchers of two nodes saw different changes"


def check_writes(operations, applied):
    """No write is duplicated, lost or invented, and a key's version counts its changes."""
    asked = {one.wrote: one for one in operations if one.kind in WRITES}
    found = {}
    for key, changes in applied.of.items():
        versions = [version for _, version, _ in changes]
        assert versions == list(range(1, len(versions) + 1)), f"the versions of {key} do not count its changes"
        for revision, _, value in changes:
            assert value not in found, f"{value} was written twice, at {found[value]} and {revision}"
            found[value] = revision
            one = asked.get(value)
            if one is None:
                assert value[0] in {"begin", "end"}, f"nobody wrote {value}, which is in {key} at {revision}"
            else:
                assert one.key == key, f"{one} went to {key}"
                assert one.outcome != REJECTED, f"{one} was refused and is there at {revision}"
                assert one.outcome != OK or one.changed, f"{one} lost its swap and is there at {revision}"
    for one in operations:
        if one.changed:
            assert one.wrote in found, f"lost: {one}"
            assert found[one.wrote] == one.revision, f"{one} is there at {found[one.wrote]}"
            assert applied.of[one.key][one.version - 1][0] == one.revision, f"not that version: {one}"


def check_real_time(operations, applied):
    """The history is linearizable across all keys. A failed swap returns the current record, so it counts as a read. A
    session read may be stale, but its value must have existed before it completed.
    """
    revisions = {value: revision for changes in applied.of.values() for revision, _, value in changes}
    by_end = sorted((one for one in operations if one.outcome == OK), key=lambda one: one.ended)
    newest = _highest(by_end)
    ends = [one.ended for one in by_end]
    for one in operations:
        place = bisect_right(ends, one.begun)
        if not place or one.kind in {SESSION_READ, TAKE_ID}:
            continue
        before = newest[place - 1]
        if one.changed or one.outcome == UNCERTAIN:
            # An operation without a response took effect after it was sent, or not at all.
            revision = revisions.get(one.wrote) if one.wrote is not None else None
            assert revision is None or revision > before.revision, f"{one} is there at {revision}, {before} before"
        elif one.outcome == OK:
            at_least, _ = applied.at(one.key, before.revision)
            assert one.revision >= at_least, f"stale: {one} after {before}"


def _highest(operations):
    """For each position, the operation with the highest revision so far."""
    highest = []
    for one in operations:
        highest.append(one if not highest or one.revision > highest[-1].revision else highest[-1])
    return highest


def check_registers(operations, applied, faults=()):
    """Each key is a linearizable register, judged by values alone and without revisions. The search takes quadratic
    time, so it covers only the start of the history and the period of each fault.
    """
    values = {revision: value for changes in applied.of.values() for revision, _, value in changes}
    for key in sorted({one.key for one in operations if one.kind in WRITES}):
        asked = (one for one in operations if one.key == key and one.kind in {*WRITES, READ})
        own = sorted((one for one in asked if one.outcome != REJECTED), key=lambda one: one.begun)
        for moment in (-inf, *(fault.begun for fault in faults)):
            events, initial = _window(own, values, _quiet(own, moment))
            assert linearizability.is_linearizable(events, initial), f"no order explains {key} from {moment} on"


def _quiet(own, moment):
    """The latest time up to `moment` with no operation in flight, ignoring those that never got a response. The search
    starts there.
    """
    quiet = ended = -inf
    for one in own:
        if one.begun > moment:
            break
        if one.outcome == OK:
            quiet = one.begun if one.begun > ended else quiet
            ended = max(ended, one.ended)
    return moment if ended < moment else quiet


def _window(own, values, quiet):
    """The operations that started after `quiet`, with the newest value returned before then as the initial value.

    Operations that are unfinished at the end of the window count as uncertain. So do operations without a response,
    even earlier ones, unless they are known to precede the initial value or never to have been applied.
    """
    revisions = {value: revision for revision, value in values.items()}
    there = max((one.revision for one in own if one.outcome == OK and one.begun < quiet), default=0)
    chosen = [one for one in own if one.begun >= quiet and one.outcome == OK]
    ends = inf if len(chosen) <= SEARCHED_MAX else chosen[SEARCHED_MAX - 1].begun
    chosen = chosen[:SEARCHED_MAX]
    unanswered = (one for one in own if one.outcome == UNCERTAIN and one.begun <= ends and one.wrote)
    chosen += [one for one in unanswered if one.wrote and revisions.get(one.wrote, 0) > there]
    return [_event(one, values, one.outcome == OK and one.ended <= ends) for one in chosen], values.get(there)


def _event(one, values, known):
    kind: str
    argument = one.wrote
    result = None
    if one.kind == PUT:
        kind = linearizability.PUT
    elif one.kind == READ:
        kind, result = linearizability.GET, one.found
    else:
        kind, argument = linearizability.CAS, (values.get(one.expected), one.wrote)
        result = linearizability.SWAPPED if one.changed else one.found
    invoked, returned = floor(one.begun * 1e6), ceil(one.ended * 1e6) if known else linearizability.FOREVER
    return linearizability.Event(invoked, returned, kind, argument, result, known)


def check_ids(operations):
    """Unique, and increasing in real time."""
    taken = sorted((one for one in operations if one.kind == TAKE_ID and one.outcome == OK), key=lambda one: one.ended)
    numbers = [one.id for one in taken]
    assert len(set(numbers)) == len(numbers), "an id was handed out twice"
    highest = []
    for one in taken:
        highest.append(max(one.id, highest[-1] if highest else 0))
    ends = [one.ended for one in taken]
    for one in taken:
        place = bisect_right(ends, one.begun)
        assert not place or one.id > highest[place - 1], f"{one} after id {highest[place - 1]}"


def check_allocations(operations, applied):
    """A counter advances once per returned ID, at most once per uncertain allocation, and never for a rejected one."""
    asked = [one for one in operations if one.kind == TAKE_ID]
    for counter in {one.key for one in asked} | applied.ids.keys():
        own = [one for one in asked if one.key == counter]
        moved = Counter(applied.ids[counter])
        told = [one.id for one in own if one.outcome == OK]
        most = sum(one.outcome != REJECTED for one in own)
        assert moved.total() <= most, f"{counter} moved {moved.total()} times for {len(told)} to {most} ids"
        for number in told:
            assert moved[number] == 1, f"id {number} of {counter} was told, and allocated {moved[number]} times"


def check_reads(operations, applied):
    """Every read, at any consistency level, returned the value at the revision that it reports."""
    for one in operations:
        if one.outcome == OK and one.kind != TAKE_ID:
            was = applied.at(one.key, one.revision)
            assert was == (one.revision, one.found), f"never was: {one}, but {was}"


def check_sessions(operations, applied):
    """A client never reads a state older than one that it has seen or written, across all keys."""
    clients = defaultdict(list)
    for one in operations:
        if one.outcome == OK:
            clients[one.client].append(one)
    for own in clients.values():
        seen = 0
        for one in sorted(own, key=lambda one: one.begun):
            if one.kind == SESSION_READ:
                at_least, _ = applied.at(one.key, seen)
                assert one.revision >= at_least, f"back in time, from {at_least}: {one}"
            seen = max(seen, one.revision)


def check_errors(operations):
    """Only unavoidable errors occur. An operation has an error if and only if it failed."""
    for one in operations:
        assert (one.outcome == OK) is (one.error == ""), f"outcome and error disagree: {one}"
        if one.error:
            name = one.error.partition(":")[0]
            assert name in ERRORS, f"nobody should have been told that: {one}"
            assert (name == "Uncertain") is (one.outcome == UNCERTAIN), f"outcome and error disagree: {one}"
            assert one.outcome == REJECTED or one.kind in {*WRITES, TAKE_ID}, f"a read has no effect: {one}"


def check_all(operations, watched, first, last, faults=(), alone=True):
    """Run all checks. `alone` means that no other client wrote during the history."""
    check_errors(operations)
    check_events(watched, first, last, alone)
    applied = Applied(watched[0])
    check_writes(operations, applied)
    check_reads(operations, applied)
    check_real_time(operations, applied)
    check_registers(operations, applied, faults)
    check_ids(operations)
    check_allocations(operations, applied)
    check_sessions(operations, applied)


def check_history(history, faults=()):
    """Check a finished history, given the faults that were injected during it."""
    watched = [watcher.changes for watcher in history.watchers]
    check_all(history.operations(), watched, history.first_revision, history.end_revision, faults)
