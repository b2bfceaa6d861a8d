"""Every acknowledged delete takes effect exactly once, and no key disappears without a cause.

- If an acknowledged delete reports that it removed its key, that removal is the only change in the revision of its
  response, and no other delete claims that revision. If it reports that the key was absent, the key was absent at that
  revision. prefixes.py checks delete_prefix, and transactions.py checks deletes in transactions.
- A key without a lease is removed only by a client. Each removal that no acknowledged delete explains must therefore be
  due to a delete with an unknown outcome. Such a delete removes each key that it covers at most once, and only after it
  was invoked.
- A key with a lease may also expire; expiries.py checks that it was due. async_store_workload.py checks its own
  deletes.
"""

from danube_raft.wire.arguments import LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.records import KEY, LEASE, MOD_REVISION, VALUE
from tests.simulator.async_store_workload import ASYNC_STORE_PREFIX
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED
from tests.simulator.login_workload import USERS as LOGIN_USERS
from tests.simulator.revocation_workload import REVOKED_USER

USER_RECORD_KEYS = {
    prefix + name for prefix in (USERS_PREFIX, LEGACY_USERS_PREFIX) for name in (REVOKED_USER, *LOGIN_USERS)
}
"""The user records and their copies, which the operator of `login_workload.py` deletes."""


def check_removals(operations, event_archive):
    """`event_archive` is the history of the whole committed log."""
    acknowledged_deletes = {}
    indeterminate_deletes = []
    for operation in operations:
        if operation.kind not in ("delete", "delete_prefix", "txn"):
            continue
        if operation.outcome != OK:
            if operation.outcome != REJECTED:
                indeterminate_deletes.append(operation)
            continue
        if operation.kind == "delete":
            _check_delete(operation, event_archive)
        if operation.result[0] and (operation.kind != "txn" or _delete_steps(operation)):
            delete_at_revision = acknowledged_deletes.setdefault(operation.revision, operation)
            if delete_at_revision is not operation:
                raise Violation(f"two deletes claim the same removal:\n{delete_at_revision}\n{operation}")
    unexplained_removal_counts = {}
    for event in event_archive.events:
        if event[VALUE] is None and not _does_delete_cover_key(
            acknowledged_deletes.get(event[MOD_REVISION]), event[KEY]
        ):
            _check_removal_has_cause(event, indeterminate_deletes, event_archive, unexplained_removal_counts)


def _check_delete(delete_operation, archive):
    key, revision = delete_operation.key, delete_operation.revision
    if revision > archive.revision:
        raise Violation(f"a delete of a revision that is not committed: {delete_operation}")
    if not delete_operation.result[0]:
        record = archive.record_at(key, revision)
        if record is not None:
            raise Violation(f"there was {record} at revision {revision}: {delete_operation}")
        return
    revision_events = archive.events_at(revision)
    if [(event[KEY], event[VALUE]) for event in revision_events] != [(key, None)]:
        raise Violation(f"acknowledged but not applied: revision {revision} is {revision_events}: {delete_operation}")


def _delete_steps(transaction):
    return [step for step in transaction.steps if step[0] in ("delete", "delete_range")]


def _does_delete_cover_key(delete, key):
    if delete is None:
        return False
    if delete.kind == "txn":
        return any(_step_covers_key(key, *step) for step in _delete_steps(delete))
    return delete.key == key or (delete.kind == "delete_prefix" and has_prefix(key, delete.key))


def _step_covers_key(key, name, start_key, *arguments):
    """Whether this step of a transaction deletes the key."""
    if name == "delete":
        return key == start_key
    return key_bytes(start_key) <= key_bytes(key) < key_bytes(arguments[0])


def _check_removal_has_cause(event, indeterminate_deletes, archive, unexplained_removal_counts):
    """Events arrive in revision order. `unexplained_removal_counts` covers the earlier events, by key."""
    previous_record = archive.previous_record(event)
    if (
        previous_record is None
        or previous_record[LEASE]
        or has_prefix(event[KEY], ASYNC_STORE_PREFIX)
        or event[KEY] in USER_RECORD_KEYS
    ):
        return
    key, revision = event[KEY], event[MOD_REVISION]
    removal_count = unexplained_removal_counts[key] = unexplained_removal_counts.get(key, 0) + 1
    max_removals = sum(
        _does_delete_cover_key(delete, key) and delete.seen_revision < revision for delete in indeterminate_deletes
    )
    if removal_count > max_removals:
        raise Violation(
            f"unexplained removal of {key}: {removal_count} times up to revision {revision}, for {max_removals} "
            "deletes of unknown outcome"
        )
