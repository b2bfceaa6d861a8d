"""A mirror shows only whole revisions, and its revision never decreases. Its change notifications lead from each state
to the next.

In addition, the fencing tokens written to a lock-protected key never decrease, so no former holder writes after its
successor.
"""

from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.checks.facts import Violation
from tests.simulator.keepers import FENCED


def check_mirrors(keepers, archive):
    """`archive` is the history of the whole committed log."""
    for keeper in keepers:
        last = 0
        for seen in keeper.seen:
            # A keeper's mirrors are consecutive, and a store never lists a revision older than one it has seen.
            last = _check_states(seen, archive, last)
    tokens = {}
    for event in archive.events:
        if has_prefix(event[KEY], FENCED):
            token = int(event[VALUE] or b"0")
            if token < tokens.get(event[KEY], 0):
                raise Violation(f"a former holder has written: {event}, after token {tokens[event[KEY]]}")
            tokens[event[KEY]] = token


def _check_states(seen, archive, last):
    """Compare each state with the log. `last` is the revision before the first state. Returns the final revision."""
    for revision, shown in seen.contents:
        if revision < last:
            raise Violation(f"the mirror of {seen.prefix} went back from revision {last} to {revision}")
        last = revision
        records = {key: archive.at(key, revision) for key in archive.keys(seen.prefix, revision)}
        expected = {key: record[MOD_REVISION] for key, record in records.items() if record is not None}
        if shown != expected:
            differing = sorted(set(shown.items()) ^ set(expected.items()))
            raise Violation(f"the mirror of {seen.prefix} is wrong at revision {revision}: {differing}")
    return last
