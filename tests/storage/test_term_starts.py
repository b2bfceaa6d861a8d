"""The term starts of a log, compared with a model across appends, truncations, purges, installations and restarts."""

import random

import pytest

from danube_raft.storage import entry_format
from danube_raft.storage.recovery import LogBase
from danube_raft.wire.codec import Malformed
from danube_raft.wire.entry import KIND_BATCH, NO_ORIGIN, Entry, HardState
from danube_raft.wire.local import Write
from danube_raft.wire.term_starts import MAX_TERM_STARTS, TermStart, pack_term_starts, unpack_term_starts
from tests.simulator.memory_log import MemoryLog


def positions(terms):
    """The (index, term, chain) of every entry of a log with these terms, from index 0 on."""
    result = [TermStart(0, 0)]
    for index, term in enumerate(terms, 1):
        result.append(
            TermStart(index, term, entry_format.chain_hash(entry_format.encode(entry(index, term), result[-1].chain)))
        )
    return result


def expected_starts(terms):
    all_positions = positions(terms)
    return [
        position
        for position in all_positions
        if not position.index or position.term != all_positions[position.index - 1].term
    ]


def entry(index, term):
    return Entry(index, term, KIND_BATCH, 0, 0, NO_ORIGIN, b"")


def build_log(terms):
    log = MemoryLog()
    log.open()
    log.write(
        [Write(1, 0, tuple(entry(*index_and_term) for index_and_term in enumerate(terms, 1)), HardState(terms[-1]))]
    )
    return log


def reopen(log):
    log.close()
    log.open()


@pytest.mark.parametrize("seed", range(10))
def test_term_start_indexes_match_reference_model_after_random_log_operations(seed):
    rng, terms, term, purged_index = random.Random(seed), [1], 1, 0
    log = build_log(terms)
    for _ in range(60):
        action = rng.choice(("append", "append", "replace", "purge", "install", "reopen"))
        term += action != "append" or rng.random() < 0.3
        if action in ("append", "replace"):
            first = rng.randint(purged_index, len(terms)) + 1 if action == "replace" else len(terms) + 1
            truncate_from = first if first <= len(terms) else 0
            terms[first - 1 :] = [term]
            log.write([Write(1, truncate_from, (entry(first, term),), HardState(term))])
        elif action == "purge":
            purged_index = rng.randint(purged_index, len(terms))
            log.purge(purged_index, LogBase())
        elif action == "install":
            terms += [term] * rng.randint(0, 2)
            purged_index = rng.randint(max(purged_index, 1), len(terms))
            if purged_index > log.last.index:
                del terms[purged_index:]
            else:
                del terms[log.last.index :]
            log.write([Write(1, 0, (), HardState(term))])
            log.install_snapshot(*positions(terms)[purged_index], LogBase(), expected_starts([*terms, term + 1]))
        else:
            reopen(log)
        assert list(log.term_starts) == expected_starts(terms)


def test_term_start_indexes_are_unknown_after_log_purge_by_older_release(monkeypatch):
    terms = [1, 2, 2, 3, 3, 4]
    log = build_log(terms)
    log.purge(2, LogBase())
    with monkeypatch.context() as patch:
        patch.setattr(log, "_put_term_starts", lambda *_: [])
        log.purge(5, LogBase())
    reopen(log)
    assert list(log.term_starts) == [TermStart(5, 3), positions(terms)[6]]


def test_term_start_indexes_are_unknown_after_snapshot_from_older_release():
    log = build_log([1, 2])
    log.install_snapshot(9, 2, b"c" * 16, LogBase())
    assert list(log.term_starts) == [TermStart(9, 2)]


def test_log_purge_retains_only_newest_term_start_indexes():
    terms = list(range(1, MAX_TERM_STARTS + 10))
    log = build_log(terms)
    log.purge(len(terms), LogBase())
    reopen(log)
    assert list(log.term_starts) == expected_starts(terms)[-MAX_TERM_STARTS:]


@pytest.mark.parametrize(
    "packed",
    [
        b"",
        bytes(31),
        bytes(64),
        pack_term_starts([TermStart(2, 2), TermStart(3, 1)]),
        bytes(32 * (MAX_TERM_STARTS + 1)),
    ],
    ids=["empty", "partial row", "repeated row", "decreasing term", "too many rows"],
)
def test_invalid_term_start_indexes_are_rejected(packed):
    with pytest.raises(Malformed, match="term starts"):
        unpack_term_starts(packed)
