"""A mirror shows only whole revisions, and its revision never decreases. Its change notifications lead from each state
to the next.

In addition, the fencing tokens written to a lock-protected key never decrease, so no former holder writes after its
successor.
"""

from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE
from tests.simulator.async_store_workload import FENCED_PREFIX
from tests.simulator.checks.facts import Violation


def check_mirrors(applications, event_archive):
    """`event_archive` is the history of the whole committed log."""
    for application in applications:
        last_revision = 0
        for mirror_history in application.mirror_histories:
            # An application's mirrors are consecutive, and a store never lists a revision older than one it has seen.
            last_revision = _check_mirror_samples(mirror_history, event_archive, last_revision)
    last_fencing_tokens = {}
    for event in event_archive.events:
        if has_prefix(event[KEY], FENCED_PREFIX):
            fencing_token = int(event[VALUE] or b"0")
            if fencing_token < last_fencing_tokens.get(event[KEY], 0):
                raise Violation(f"a former holder has written: {event}, after token {last_fencing_tokens[event[KEY]]}")
            last_fencing_tokens[event[KEY]] = fencing_token


def _check_mirror_samples(mirror_history, archive, last_revision):
    """Compare each state with the log.

    `last_revision` is the revision before the first state. Returns the final revision.
    """
    for revision, mod_revisions in mirror_history.samples:
        if revision < last_revision:
            raise Violation(
                f"the mirror of {mirror_history.prefix} went back from revision {last_revision} to {revision}"
            )
        last_revision = revision
        records = {key: archive.record_at(key, revision) for key in archive.keys_at(mirror_history.prefix, revision)}
        expected_mod_revisions = {key: record[MOD_REVISION] for key, record in records.items() if record is not None}
        if mod_revisions != expected_mod_revisions:
            differing_keys = sorted(set(mod_revisions.items()) ^ set(expected_mod_revisions.items()))
            raise Violation(f"the mirror of {mirror_history.prefix} is wrong at revision {revision}: {differing_keys}")
    return last_revision
