"""The integrity check that runs when a log is opened, and the summary that it produces.

A log is intact if it has every index after the purge point, every CRC matches, each entry carries the chain of its
predecessor, and terms never decrease or exceed the hard state's term.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from danube_raft.errors import Corrupt
from danube_raft.storage import entry_format
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH, EntryHeader
from danube_raft.wire.entry import KIND_CONFIGURATION, HardState
from danube_raft.wire.term_starts import TermStart


class LogPosition(NamedTuple):
    """A position in the log: index, term, and the chain up to and including the entry at that index."""

    index: int = 0  # type: ignore[assignment]  # a field, not tuple.index
    term: int = 0
    chain: bytes = ZERO_CHAIN_HASH


class LogBase(NamedTuple):
    """The information from purged entries that a node needs before it has loaded its snapshot.

    `stamp_ms` is a cluster time that had been reached at the purge point. `configuration` is the payload of the
    configuration in effect at that point, or empty if there is none.
    """

    stamp_ms: int = 0
    configuration: bytes = b""


class LogSummary(NamedTuple):
    """Summary of a log at the time that it is opened.

    `runs` and `configurations` are as in `local.Recovered`. `snapshot` is the position of the last installed snapshot,
    (0, 0) if there was none. `term_starts` has the terms that start after the purge point.
    """

    hard_state: HardState
    purged: LogPosition
    snapshot: LogPosition
    last: LogPosition
    last_stamp_ms: int
    runs: tuple[tuple[int, int], ...]
    configurations: tuple[tuple[int, bytes], ...]
    term_starts: tuple[TermStart, ...] = ()


def is_hard_state_older(log_state: HardState, mark_state: HardState) -> bool:
    """Whether the log has lost a term, or a vote in the same term, that the mark holds."""
    return mark_state.term > log_state.term or (
        mark_state.term == log_state.term and mark_state.vote not in (0, log_state.vote)
    )


def scan_log(
    hard_state: HardState,
    purged: LogPosition,
    snapshot: LogPosition,
    log_base: LogBase,
    stored_entries: Iterable[tuple[int, bytes]],
    cached_chain: Callable[[int, bytes], bytes | None] = lambda _index, _data: None,
) -> tuple[LogSummary, Corrupt | None]:
    """Check the whole log, given as (index, bytes) from the first key on.

    `cached_chain` returns the hash of an entry with a verified CRC, or None if it must be computed (`chain_cache.py`).
    Returns a summary of the intact prefix, and the first corruption if there is any. Raises NewerFormat.
    """
    last_position = purged
    last_stamp_ms = log_base.stamp_ms
    term_runs: list[tuple[int, int]] = []
    term_starts: list[TermStart] = []
    configurations: list[tuple[int, bytes]] = []
    if log_base.configuration:
        configurations.append((purged.index, log_base.configuration))

    corruption = None
    try:
        for index, data in stored_entries:
            header = check_next_entry(last_position, index, data)
            term = header.term
            last_stamp_ms = max(last_stamp_ms, header.stamp_ms)
            if term != last_position.term or not term_runs:
                term_runs.append((index, term))
            if header.kind == KIND_CONFIGURATION:
                configurations.append((index, entry_format.extract_payload(data)))
            chain = cached_chain(index, data) or entry_format.chain_hash(data)
            if term != last_position.term:
                term_starts.append(TermStart(index, term, chain))
            last_position = LogPosition(index, term, chain)
        if term_runs and last_position.term > hard_state.term:
            corruption = Corrupt(
                f"log entry {last_position.index} has term {last_position.term}, but the stored term is only "
                f"{hard_state.term}: the hard state was lost"
            )
    except Corrupt as error:
        corruption = error

    summary = LogSummary(
        hard_state,
        purged,
        snapshot,
        last_position,
        last_stamp_ms,
        tuple(term_runs),
        tuple(configurations),
        tuple(term_starts),
    )
    return summary, corruption


def check_next_entry(last_position: LogPosition, stored_index: int, data: bytes) -> EntryHeader:
    """Check the entry that follows `last_position`, and return its header. Raises Corrupt or NewerFormat."""
    index = last_position.index + 1
    if stored_index != index:
        raise Corrupt(f"log entry {index} is missing: the next entry is {stored_index}")
    header = entry_format.verify(index, data)
    if header.previous_chain != last_position.chain:
        raise Corrupt(f"log entry {index} does not follow entry {last_position.index} (hash chain broken)")
    if header.term < last_position.term:
        raise Corrupt(f"log entry {index} has term {header.term} after term {last_position.term}")
    return header
