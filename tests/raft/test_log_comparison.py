"""`find_conflict` against a model in which each entry is a (term, author) pair and the chain is the whole prefix."""

import random
from hashlib import blake2b

import pytest

from danube_raft.raft.log_comparison import LogOutline, find_conflict, last_shared_index
from danube_raft.wire.term_starts import TermStart


def chain(log, index):
    return blake2b(repr(log[:index]).encode(), digest_size=16).digest()


def outline(log, index, purged_index=0, known_from=0):
    """`known_from`: the term starts up to this index were purged by a release that did not store them."""
    starts = [TermStart(known_from, log[known_from - 1][0] if known_from else 0)]
    for entry_index, (term, _) in enumerate(log, 1):
        if entry_index > known_from and term != starts[-1].term:
            starts.append(TermStart(entry_index, term, chain(log, entry_index)))
    return LogOutline(starts, len(log), chain(log, index) if purged_index <= index <= len(log) else b"")


def compare(follower, leader, commit_index, follower_purge=(), leader_purge=()):
    """Both rounds of the history check."""
    index = len(follower)
    for _ in range(2):
        outlines = outline(follower, index, *follower_purge), outline(leader, index, *leader_purge)
        if conflict_index := find_conflict(*outlines, commit_index, index):
            return conflict_index
        index = last_shared_index(*outlines) or index
    return 0


def parse_log(text):
    """`1a 2a 2b` is three entries: term 1 by author a, then term 2 by authors a and b."""
    return [(int(word[:-1]), word[-1]) for word in text.split()]


@pytest.mark.parametrize(
    ("follower", "leader", "commit_index", "expected"),
    [
        pytest.param("1a 2a 2a", "1a 2b 2b", 1, 2, id="second leader, same length"),
        pytest.param("1a 2a 2a 2a", "1a 2b", 1, 2, id="second leader, longer follower"),
        pytest.param("1a 2a", "1a 2b 2b 3b", 1, 2, id="second leader, shorter follower"),
        pytest.param("1a 1a 2a", "1a 2b 3b", 1, 3, id="term starts at another index"),
        pytest.param("1a 2a 2a", "1a 3b 3b 3b", 3, 3, id="committed entry of another term"),
        pytest.param("1a 2a 2a 2a", "1a 2a 3b", 4, 4, id="committed entry beyond the leader's log"),
        pytest.param("1a 2a 2a 2a", "1a 2a", 2, 4, id="leader lacks an entry of its own term"),
        pytest.param("1a 2a 2a 2a", "1a 2a 2b 2b 2b", 2, 4, id="leader reverted with its memory"),
        pytest.param("1a 2a 2a 3a 3a", "1a 2a 2b 4b 4b", 2, 3, id="conflict below an uncommitted term"),
        pytest.param("1a 2a 2a 3a", "1a 2a 4b 4b 4b", 2, 0, id="uncommitted tail"),
        pytest.param("", "1a 2b", 0, 0, id="empty follower"),
    ],
)
def test_log_comparison_returns_the_conflicting_index(follower, leader, commit_index, expected):
    assert compare(parse_log(follower), parse_log(leader), commit_index) == expected


def extend(log, terms, author, rng):
    return log + [(term, author) for term in terms for _ in range(rng.randint(1, 4))]


def random_purge(rng, up_to, *, keeps_term_starts):
    purged_index = rng.randint(0, up_to)
    return purged_index, 0 if keeps_term_starts else rng.randint(0, purged_index)


@pytest.mark.slow
def test_logs_with_same_committed_entries_report_no_conflict():
    for seed in range(2_000):
        rng = random.Random(seed)
        terms = rng.sample(range(1, 12), 8)
        follower_terms = set(terms[: rng.randint(0, 3)])
        leader = extend([], [*sorted(set(terms) - follower_terms), 12], "a", rng)
        shared = leader[: rng.randint(0, len(leader))]
        later_terms = sorted(term for term in follower_terms if term > max(shared, default=(0,))[0])
        # The follower may have more entries of the last shared term, unless the leader has too or still leads it.
        is_term_end = shared and len(shared) < len(leader) and leader[len(shared)] != shared[-1]
        same_term = [shared[-1][0]] if is_term_end and rng.random() < 0.5 else []
        follower = extend(shared, same_term + later_terms, "a", rng)
        commit_index = rng.randint(0, len(shared))
        purges = [random_purge(rng, end, keeps_term_starts=False) for end in (commit_index, len(leader))]
        assert compare(follower, leader, commit_index, *purges) == 0, seed


def test_divergent_committed_entry_is_detected_despite_log_purges():
    for seed in range(2_000):
        rng = random.Random(seed)
        shared = extend([], [1, 2], "a", rng)
        follower = extend(shared, sorted(rng.sample(range(3, 7), rng.randint(1, 3))), "a", rng)
        leader = extend(shared, sorted(rng.sample(range(3, 8), rng.randint(1, 3))), "b", rng)
        commit_index = rng.randint(len(shared) + 1, len(follower))
        purges = [random_purge(rng, end, keeps_term_starts=True) for end in (commit_index, len(leader))]
        assert compare(follower, leader, commit_index, *purges) > len(shared), seed
