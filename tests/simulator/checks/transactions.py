"""A transaction is atomic, and is applied at most once.

Its conditions are evaluated at the preceding revision and select the branch. The events of the next revision are
exactly the changes of that branch. Its results are those of executing the steps in order: each step sees the changes of
earlier steps and none of later steps. A branch without changes consumes no revision. No client can observe a partial
transaction, because watches deliver whole revisions (watches.py) and each read returns one revision (replay.py).

- An acknowledged transaction satisfies this at the revision of its response.
- A transaction with an unknown outcome either satisfies this at the revision that contains its values, or wrote none of
  them. once.py checks that no value appears twice, or after a rejection.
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

_FIELDS = {
    "value": VALUE,
    "version": VERSION,
    "mod_revision": MOD_REVISION,
    "create_revision": CREATE_REVISION,
    "lease": LEASE,
}


_GONE = (None, 0)
_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


def check_transactions(operations, archive):
    """Return the revisions of all transactions. Every branch that changes anything must contain a put.

    `archive` is the history of the whole committed log.
    """
    transactions = [each for each in operations if each.kind == "txn" and each.outcome != REJECTED]
    if not transactions:
        return set()
    _check_order(operations)
    written = {(event[KEY], event[VALUE]): event[MOD_REVISION] for event in archive.events}
    found = set()
    for each in transactions:
        if each.outcome == OK:
            if _Branch(each, bool(each.result[0]), each.revision, archive).check(each.result[1]):
                found.add(each.revision)
            continue
        for held in (True, False):
            revisions = {written.get(step[1:3]) for step in each.args[1 if held else 2] if step[0] == "put"}
            if len(revisions) > 1:
                raise Violation(f"a partial transaction: its values are in {revisions}: {each}")
            for revision in revisions - {None}:
                assert revision is not None
                _Branch(each, held, revision, archive).check(None)
                found.add(revision)
    return found


def _check_order(operations):
    done = [each for each in operations if each.outcome == OK]
    shown = deque(sorted((each.returned, each.revision) for each in done))
    highest = 0
    for each in sorted(done, key=lambda operation: operation.invoked):
        while shown[0][0] < each.invoked:
            highest = max(highest, shown.popleft()[1])
        if each.kind == "txn" and each.revision < highest:
            raise Violation(f"revision {highest} was returned before this transaction began: {each}")


class _Branch:
    """A model of one branch, which executes its steps in order on the state before the transaction."""

    def __init__(self, operation, held, revision, archive):
        self._operation = operation
        self._steps = operation.args[1 if held else 2]
        self._held = held
        self._revision = revision
        self._archive = archive
        self._before = revision - any(step[0] == "put" for step in self._steps)
        self._changes = {}
        """By key: the new value and lease."""

    def check(self, results):
        """Compare the branch with the log, and with `results` if known. Returns whether it changed anything."""
        if all(map(self._holds, self._operation.args[0])) is not self._held:
            raise Violation(f"the wrong branch was taken at revision {self._before}: {self._operation}")
        expected = self._take(self._steps)
        if results not in (None, expected):
            raise Violation(f"the results must be {expected}: {self._operation}")
        if not self._changes:
            return False
        events = self._archive.of(self._revision)
        found = {
            event[KEY]: (event[VALUE], event[LEASE])
            for event in events
            if not has_prefix(event[KEY], RESERVED_PREFIXES)
        }
        if found != self._changes:
            raise Violation(f"revision {self._revision} is {found} instead of {self._changes}: {self._operation}")
        return True

    def _take(self, steps):
        return tuple([getattr(self, f"_{name}")(*arguments) for name, *arguments in steps])

    def _txn(self, conditions, then, otherwise=()):
        held = all(map(self._holds, conditions))
        return held, self._take(then if held else otherwise)

    def _holds(self, condition):
        if len(condition) > 3:
            return self._relates(*condition)
        field, key, expected = condition
        if field == "empty":
            return (not self._archive.keys(key, self._before)) is expected
        record = self._archive.at(key, self._before)
        if field == "exists":
            return (record is not None) is expected
        return bool((0 if record is None else record[_FIELDS[field]]) == expected)

    def _relates(self, field, relation, key, end, expected):
        """Whether the comparison holds for the key or, if `end` is given, for every key in [key, end)."""
        keys = [key] if end is None else self._within(self._archive.keys("", self._before), key, end or None)
        records = [self._archive.at(each, self._before) for each in keys] or [None]
        return all(self._fulfils(record, field, relation, expected) for record in records)

    @staticmethod
    def _fulfils(record, field, relation, expected):
        """A key that does not exist has no value, and zeros for the rest."""
        if record is None:
            return field != "value" and _RELATIONS[relation](0, expected)
        return _RELATIONS[relation](record[_FIELDS[field]], expected)

    @staticmethod
    def _within(keys, start, end):
        """The keys in [start, end)."""
        return [
            key
            for key in keys
            if key_bytes(start) <= key_bytes(key) and (end is None or key_bytes(key) < key_bytes(end))
        ]

    def _present(self, key):
        return self._archive.at(key, self._revision if key in self._changes else self._before)

    def _put(self, key, value, _prev=False, lease=0, keep_value=False, keep_lease=False):
        old = self._present(key)
        if keep_value:
            value = old[VALUE]
        self._changes[key] = (value, old[LEASE] if keep_lease else lease)
        return self._revision, 1 if old is None else old[VERSION] + 1, None

    def _delete(self, key):
        if self._present(key) is None:
            return 0, None
        self._changes[key] = _GONE
        return 1, None

    def _delete_range(self, start, end, prev):
        keys = self._within(self._archive.keys("", self._before), start, end)
        self._changes.update(dict.fromkeys(keys, _GONE))
        return len(keys), tuple([self._archive.at(key, self._before) for key in keys]) if prev else None

    def _allocate_id(self, counter, count):
        old = self._present(COUNTERS_PREFIX + counter)
        last = 0 if old is None else int(old[VALUE] or 0)
        self._changes[COUNTERS_PREFIX + counter] = (b"%d" % (last + count), 0)
        return (last + 1,)

    def _get(self, key):
        return (self._present(key),)

    def _range(
        self, prefix, limit=None, keys_only=False, start="", end=None, _revision=None, order="key", descending=False, *rest,
    ):  # fmt: skip
        keys = {*self._archive.keys(prefix, self._before), *self._changes}
        keys = self._within([key for key in keys if has_prefix(key, prefix)], start, end)
        found = [record for record in map(self._present, sorted(keys, key=key_bytes)) if record is not None]
        place = {**_FIELDS, "key": KEY}[order]
        found.sort(key=lambda record: key_bytes(record[KEY]) if place == KEY else record[place], reverse=descending)
        shown = tuple([without_value(record) if keys_only else record for record in found[:limit]])
        more = len(shown) < len(found)
        return (shown, more, len(found)) if rest else (shown, more)
