"""A transaction is atomic, and is applied at most once.

Its conditions are evaluated at the preceding revision and select the branch. The events of the next revision are
exactly the changes of that branch. Its results are those of executing the steps in order: each step sees the changes of
earlier steps and none of later steps. A branch without changes consumes no revision. No client can observe a partial
transaction, because watches deliver whole revisions (watches.py) and each read returns one revision (replay.py).

- An acknowledged transaction satisfies this at the revision of its response.
- A transaction with an unknown outcome either satisfies this at the revision that contains its values, or wrote none of
  them. exactly_once.py checks that no value appears twice, or after a rejection.
- Transactions are linearizable: the revision of each is at least the highest revision returned to any client before the
  transaction was invoked.
"""

import operator
from collections import deque

from danube_raft.kv.record import without_value
from danube_raft.wire.arguments import COUNTERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix, key_bytes
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE, MOD_REVISION, VALUE, VERSION
from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK, REJECTED

_RECORD_FIELD_INDEXES = {
    "value": VALUE,
    "version": VERSION,
    "mod_revision": MOD_REVISION,
    "create_revision": CREATE_REVISION,
    "lease": LEASE,
}


_DELETED_VALUE_AND_LEASE = (None, 0)
_COMPARISON_OPERATORS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


def check_transactions(operations, event_archive):
    """Return the revisions of all transactions. Every branch that changes anything must contain a put.

    `event_archive` is the history of the whole committed log.
    """
    transactions = [
        transaction for transaction in operations if transaction.kind == "txn" and transaction.outcome != REJECTED
    ]
    if not transactions:
        return set()
    _check_real_time_order(operations)
    write_revisions = {(event[KEY], event[VALUE]): event[MOD_REVISION] for event in event_archive.events}
    txn_revisions = set()
    for transaction in transactions:
        if transaction.outcome == OK:
            if _BranchModel(transaction, bool(transaction.result[0]), transaction.revision, event_archive).check(
                transaction.result[1]
            ):
                txn_revisions.add(transaction.revision)
            continue
        for succeeded in (True, False):
            put_revisions = {
                write_revisions.get(step[1:3]) for step in transaction.args[1 if succeeded else 2] if step[0] == "put"
            }
            if len(put_revisions) > 1:
                raise Violation(f"a partial transaction: its values are in {put_revisions}: {transaction}")
            for revision in put_revisions - {None}:
                assert revision is not None
                _BranchModel(transaction, succeeded, revision, event_archive).check(None)
                txn_revisions.add(revision)
    return txn_revisions


def _check_real_time_order(operations):
    successful_operations = [
        successful_operation for successful_operation in operations if successful_operation.outcome == OK
    ]
    responses = deque(
        sorted(
            (successful_operation.returned_at, successful_operation.revision)
            for successful_operation in successful_operations
        )
    )
    highest_revision = 0
    for successful_operation in sorted(successful_operations, key=lambda operation: operation.invoked_at):
        while responses[0][0] < successful_operation.invoked_at:
            highest_revision = max(highest_revision, responses.popleft()[1])
        if successful_operation.kind == "txn" and successful_operation.revision < highest_revision:
            raise Violation(
                f"revision {highest_revision} was returned before this transaction began: {successful_operation}"
            )


class _BranchModel:
    """A model of one branch, which executes its steps in order on the state before the transaction."""

    def __init__(self, operation, succeeded, revision, archive):
        self._operation = operation
        self._steps = operation.args[1 if succeeded else 2]
        self._succeeded = succeeded
        self._revision = revision
        self._archive = archive
        self._previous_revision = revision - any(step[0] == "put" for step in self._steps)
        self._changes = {}
        """By key: the new value and lease."""

    def check(self, results):
        """Compare the branch with the log, and with `results` if known. Returns whether it changed anything."""
        if all(map(self._is_condition_met, self._operation.args[0])) is not self._succeeded:
            raise Violation(f"the wrong branch was taken at revision {self._previous_revision}: {self._operation}")
        expected_results = self._execute(self._steps)
        if results not in (None, expected_results):
            raise Violation(f"the results must be {expected_results}: {self._operation}")
        if not self._changes:
            return False
        events = self._archive.events_at(self._revision)
        actual_changes = {
            event[KEY]: (event[VALUE], event[LEASE])
            for event in events
            if not has_prefix(event[KEY], RESERVED_PREFIXES)
        }
        if actual_changes != self._changes:
            raise Violation(
                f"revision {self._revision} is {actual_changes} instead of {self._changes}: {self._operation}"
            )
        return True

    def _execute(self, steps):
        return tuple([getattr(self, f"_{name}")(*arguments) for name, *arguments in steps])

    def _txn(self, conditions, then_steps, else_steps=()):
        succeeded = all(map(self._is_condition_met, conditions))
        return succeeded, self._execute(then_steps if succeeded else else_steps)

    def _is_condition_met(self, condition):
        if len(condition) > 3:
            return self._is_comparison_met(*condition)
        field, key, expected = condition
        if field == "empty":
            return (not self._archive.keys_at(key, self._previous_revision)) is expected
        record = self._archive.record_at(key, self._previous_revision)
        if field == "exists":
            return (record is not None) is expected
        return bool((0 if record is None else record[_RECORD_FIELD_INDEXES[field]]) == expected)

    def _is_comparison_met(self, field, relation, key, end_key, expected):
        """Whether the comparison holds for the key or, if `end_key` is given, for every key in [key, end)."""
        keys = (
            [key]
            if end_key is None
            else self._keys_in_range(self._archive.keys_at("", self._previous_revision), key, end_key or None)
        )
        records = [self._archive.record_at(range_key, self._previous_revision) for range_key in keys] or [None]
        return all(self._does_record_match(record, field, relation, expected) for record in records)

    @staticmethod
    def _does_record_match(record, field, relation, expected):
        """Whether the comparison holds for a record. An absent key has no value, and all its other fields are 0."""
        if record is None:
            return field != "value" and _COMPARISON_OPERATORS[relation](0, expected)
        return _COMPARISON_OPERATORS[relation](record[_RECORD_FIELD_INDEXES[field]], expected)

    @staticmethod
    def _keys_in_range(keys, start_key, end_key):
        """The keys in [start, end)."""
        return [
            key
            for key in keys
            if key_bytes(start_key) <= key_bytes(key) and (end_key is None or key_bytes(key) < key_bytes(end_key))
        ]

    def _current_record(self, key):
        return self._archive.record_at(key, self._revision if key in self._changes else self._previous_revision)

    def _put(self, key, value, _return_previous=False, lease=0, keep_value=False, keep_lease=False):
        old_record = self._current_record(key)
        if keep_value:
            value = old_record[VALUE]
        self._changes[key] = (value, old_record[LEASE] if keep_lease else lease)
        return self._revision, 1 if old_record is None else old_record[VERSION] + 1, None

    def _delete(self, key):
        if self._current_record(key) is None:
            return 0, None
        self._changes[key] = _DELETED_VALUE_AND_LEASE
        return 1, None

    def _delete_range(self, start_key, end_key, return_previous):
        keys = self._keys_in_range(self._archive.keys_at("", self._previous_revision), start_key, end_key)
        self._changes.update(dict.fromkeys(keys, _DELETED_VALUE_AND_LEASE))
        return len(keys), tuple(
            [self._archive.record_at(key, self._previous_revision) for key in keys]
        ) if return_previous else None

    def _allocate_id(self, counter, count):
        old_record = self._current_record(COUNTERS_PREFIX + counter)
        last_id = 0 if old_record is None else int(old_record[VALUE] or 0)
        self._changes[COUNTERS_PREFIX + counter] = (b"%d" % (last_id + count), 0)
        return (last_id + 1,)

    def _get(self, key):
        return (self._current_record(key),)

    def _range(
        self,
        prefix,
        limit=None,
        keys_only=False,
        start_key="",
        end_key=None,
        _revision=None,
        order="key",
        descending=False,
        *extra_arguments,
    ):
        keys = {*self._archive.keys_at(prefix, self._previous_revision), *self._changes}
        keys = self._keys_in_range([key for key in keys if has_prefix(key, prefix)], start_key, end_key)
        records = [record for record in map(self._current_record, sorted(keys, key=key_bytes)) if record is not None]
        sort_field = {**_RECORD_FIELD_INDEXES, "key": KEY}[order]
        records.sort(
            key=lambda record: key_bytes(record[KEY]) if sort_field == KEY else record[sort_field], reverse=descending
        )
        page = tuple([without_value(record) if keys_only else record for record in records[:limit]])
        has_more = len(page) < len(records)
        return (page, has_more, len(records)) if extra_arguments else (page, has_more)
