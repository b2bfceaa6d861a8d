"""The interface of the load programs, and the check that a program's history is linearizable.

    PROGRAM ENDPOINTS KEY RATE WORKERS

The first endpoint is the sick node. A program has these separate clients, with a timeout of 5 s and default settings:

- For each endpoint I, a client that starts there, and only holds the lock `KEY-lockI` with a TTL of 5 s.
- A client that only watches KEY.
- A client that sends requests n = 0, 1, 2…: a put of n to KEY if n is even, and otherwise a linearizable get. They
  start at RATE per second whether or not earlier ones have completed or, if WORKERS is not 0, in as many closed loops.

When its standard input closes, a program completes its requests, waits up to 20 s for the watch, and exits. It prints
these lines, with Unix times in seconds:

    ready
    put|get START END ok|rejected|uncertain VALUE REVISION [ERROR]
    event TIME VALUE REVISION
    lost TIME I
"""

from __future__ import annotations

from typing import NamedTuple

from tests.benchmarks.guarantees import GuaranteeViolation
from tests.support.histories.history import OK, PUT, READ, Operation
from tests.support.histories.history_checks import AppliedChanges, check_reads, check_real_time, check_writes

WATCH_WAIT_S = 20
"""After a link is repaired, TCP may wait for as long again as the link was cut before it retransmits."""
CLIENT, KEY = "load", "key"
"""Placeholders for the history checks. A log has one writer and one key."""


class WatchEvent(NamedTuple):
    received_at: float
    value: tuple[str, int]
    revision: int


class ClientLog(NamedTuple):
    operations: list[Operation]
    events: list[WatchEvent]
    lost_lease_count: int


def parse_log(text: str) -> ClientLog:
    operations, events, lost_lease_count = [], [], 0
    for line in text.splitlines():
        match line.split():
            case ["put" | "get" as verb, started_at, ended_at, outcome, number, revision, *error]:
                value = CLIENT, int(number)
                kind, written = (PUT, value) if verb == "put" else (READ, None)
                result = {"observed": value, "revision": int(revision)} if outcome == OK else {"error": " ".join(error)}
                operations.append(
                    Operation(CLIENT, kind, KEY, float(started_at), float(ended_at), outcome, written, **result)
                )
            case ["event", received_at, number, revision]:
                events.append(WatchEvent(float(received_at), (CLIENT, int(number)), int(revision)))
            case ["lost", _, _]:
                lost_lease_count += 1
            case _:
                assert line == "ready", f"a load program printed {line!r}"
    return ClientLog(sorted(operations, key=lambda operation: operation.started_at), events, lost_lease_count)


def check_log(log: ClientLog) -> None:
    """The history is linearizable, and the watch saw a prefix of it. Raises GuaranteeViolation."""
    # The watch may still lag at the end, so the changes also come from the responses.
    watched = [(event.revision, event.value) for event in log.events]
    changes = sorted({*watched, *((each.revision, each.observed) for each in log.operations if each.outcome == OK)})
    if watched != changes[: len(watched)]:
        raise GuaranteeViolation("the watch skipped, repeated or reordered a change")
    versions = {revision: version for version, (revision, _) in enumerate(changes, 1)}
    applied = AppliedChanges([])
    applied.by_key[KEY] = [(revision, versions[revision], value) for revision, value in changes]
    operations = [each._replace(version=versions.get(each.revision, 0)) for each in log.operations]
    try:
        for check in (check_writes, check_reads, check_real_time):
            check(operations, applied)
    except AssertionError as error:
        raise GuaranteeViolation(str(error)) from error
