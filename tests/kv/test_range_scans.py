"""Compares the batched scans of transactions and lease permissions with plain ones that take one record at a time.

Replicas of earlier releases scan that way, and must get the same results, rejections and sessions.
"""

import random
from operator import itemgetter

import pytest

from danube_raft.kv import machine, transaction
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.record import wire_bytes, without_value
from danube_raft.kv.results import VALUE_OVERHEAD_BYTES, tuple_fields_size_bytes
from danube_raft.kv.spans import contains, prefix_span
from danube_raft.wire import features, permissions
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.records import CREATE_REVISION, KEY, MOD_REVISION, RECORD_FIELDS
from danube_raft.wire.transactions import RELATIONS, SORT_TARGETS, RangeStepResult
from tests.support.kv.kv_driver import Driver, dump

KEYS = [f"/{group}/{number}" for group in "abe" for number in range(8)] + ["/b/é", b"/b/\xff"]
BOUNDS = ["/", "/a/", "/a/4", "/b/", "/b/3", "/b0", "/danube-raft/", "/e/", "/e/5", "/f"]
VALUES = [b"", b"", b"1", b"{", b"{}", bytes(150), bytes(400)]


class PlainDraft(transaction.TxnDraft):
    """Checks the read limit after each record, and finds records without an index."""

    def _evaluate_range_condition(self, span, field, relation, expected):
        records = [self._records[key] for key in self._history.keys(*span)]
        for record in records:
            self._consume_read_budget(0)
            comparable_record = self._to_comparable_record(record)
            if not transaction.record_satisfies_condition(comparable_record, field, relation, expected):
                return False
        return bool(records) or transaction.record_satisfies_condition(None, field, relation, expected)

    def _iter_records(self, span, revision=None, reverse=False):
        history = self._history
        if revision is None:
            keys = sorted({*history.keys(*span), *self._created_keys.keys(span)}, reverse=reverse)
            records = map(self._current_record, keys)
        else:
            records = (history.record_at(key, revision) for key in history.retained_keys(*span, reverse))
        for record in records:
            if record is None:
                self._consume_read_budget(0)
            else:
                yield record

    def _is_in_deleted_span(self, key):
        return any(contains(span, key) for span in self._deleted_spans)

    def _deletable_records(self, span):
        for record in self._iter_records(span):
            if self._is_reserved(record[KEY]):
                self._consume_read_budget(0)
            else:
                yield self._prepare_record_for_result(record)

    def _count(self, span, revision):
        if revision is None:
            return super()._count(span, revision)
        count = len(list(self._iter_records(span, revision)))
        self._consume_read_budget(0, count)
        return count

    def _range(self, step):
        if step.revision is not None:
            self._history.check_revision(step.revision)
        self._add_read_cost_of_prior_writes()
        span = prefix_span(step.prefix, step.start, step.end)

        records = []
        has_more = False
        for record in self._iter_records(span, step.revision, step.descending and step.order == "key"):
            if not passes_filters(step, record):
                self._consume_read_budget(0)
            elif step.order != "key":
                self._consume_read_budget(0)
                records.append(self._to_comparable_record(record))
            elif len(records) == step.limit:
                has_more = True
                break
            else:
                records.append(self._prepare_record_for_result(without_value(record) if step.keys_only else record))

        if step.order != "key":
            records.sort(key=itemgetter(RECORD_FIELDS[step.order]), reverse=step.descending)
            has_more = len(records[: step.limit]) < len(records)
            convert = without_value if step.keys_only else self._to_client_visible_record
            records = list(map(convert, records[: step.limit]))
            for record in records:
                self._consume_read_budget(wire_bytes(record), 0)
        return RangeStepResult(tuple(records), has_more, self._count(span, step.revision) if step.total else None)

    _handlers = transaction.TxnDraft._handlers | {"range": _range}


def passes_filters(step, record):
    limits = (
        (step.min_mod_revision, record[MOD_REVISION], step.max_mod_revision),
        (step.min_create_revision, record[CREATE_REVISION], step.max_create_revision),
    )
    return all(low <= revision <= (high or revision) for low, revision, high in limits)


def draw_range(rng, revision):
    def sometimes(value, otherwise=None):
        return value if rng.random() < 0.2 else otherwise

    return (
        "range",
        rng.choice(["", "", "/a/", "/b/", "/danube-raft/"]),
        rng.choice([None, None, 1, 2, 5, 2**53]),
        rng.random() < 0.3,
        sometimes(rng.choice(BOUNDS)),
        sometimes(rng.choice(BOUNDS)),
        sometimes(rng.randint(1, revision)),
        rng.choice(["key", "key", *SORT_TARGETS]),
        rng.random() < 0.5,
        sometimes(rng.randint(1, revision), 0),
        sometimes(rng.randint(1, revision)),
        sometimes(rng.randint(1, revision), 0),
        sometimes(rng.randint(1, revision)),
        rng.random() < 0.3,
    )


def draw_condition(rng, revision):
    field = rng.choice(["value", "version", "mod_revision", "create_revision", "lease"])
    expected = rng.choice(VALUES if field == "value" else [0, 1, revision])
    if field == "lease":
        expected = rng.choice([0, 1, 2**63 + 1])
    return field, rng.choice(list(RELATIONS)), rng.choice(BOUNDS), rng.choice([*BOUNDS, ""]), expected


def draw_txn(rng, revision):
    """Puts and deletes are in different groups of keys, because a transaction may write a key only once."""
    deleted_group = rng.choice(["/a/", "/e/"])
    put_keys = rng.sample([key for key in KEYS if key[:3] != deleted_group], rng.choice([0, 1, 6]))
    steps = [("put", key, rng.choice(VALUES), False, rng.choice([0, 1])) for key in put_keys]
    steps += [draw_range(rng, revision) for _ in range(rng.randint(1, 2))]
    rare_steps = [
        ("delete", f"{deleted_group}{rng.randrange(8)}"),
        ("delete_range", f"{deleted_group}2", f"{deleted_group}5", True),
        ("delete_range", "/c", "/e", True),
        ("delete_prefix", f"{deleted_group}6"),
        ("allocate_id", f"counter{rng.randrange(4)}", 1),
    ]
    steps += [step for step in rare_steps if rng.random() < 0.2]
    rng.shuffle(steps)
    conditions = [draw_condition(rng, revision) for _ in range(rng.randint(0, 2))]
    return conditions, steps, steps[::-1]


def run_transactions(seed, level, monkeypatch):
    """Return all results, and the final state. The limits vary, so that many transactions are close to them."""
    rng = random.Random(seed)
    store = Driver(level)
    store.execute("lease_grant", 60_000)
    results = []
    for serial in range(1, 150):
        read_limits = rng.randint(5, 100), rng.randint(500, 8_000)
        monkeypatch.setattr(transaction, "read_limits", lambda _, read_limits=read_limits: read_limits)
        results.append(store.result("txn", *draw_txn(rng, store.machine.revision), client_id=1, serial=serial))
    return results, dump(store.machine)


@pytest.mark.parametrize("level", range(features.RESERVED_KEYS, FEATURE_LEVEL + 1))
@pytest.mark.slow
def test_transactions_match_plain_scans(level, monkeypatch):
    monkeypatch.setattr(transaction, "_BATCH_RECORDS", 3)
    monkeypatch.setattr(transaction, "PROGRESS_INTERVAL_KEYS", 7)
    monkeypatch.setattr(transaction, "DEFAULT_MAX_REQUEST_BYTES", 300)
    results, state = run_transactions(level, level, monkeypatch)
    assert len({status for status, _, _ in results}) > 1

    monkeypatch.setattr(machine, "TxnDraft", PlainDraft)
    assert run_transactions(level, level, monkeypatch) == (results, state)


def plain_size(value):
    if isinstance(value, tuple):
        return VALUE_OVERHEAD_BYTES + sum(map(plain_size, value))
    return VALUE_OVERHEAD_BYTES + (len(value) if isinstance(value, (str, bytes)) else 0)


def test_result_size_is_exact_up_to_its_limit(monkeypatch):
    results, _ = run_transactions(0, FEATURE_LEVEL, monkeypatch)
    for _, _, fields in results:
        size = sum(plain_size(field) for field in fields if isinstance(field, tuple))
        assert tuple_fields_size_bytes(fields) == tuple_fields_size_bytes(fields, size) == size
        for limit in range(0, size, 97):
            assert limit < tuple_fields_size_bytes(fields, limit) <= size


@pytest.mark.parametrize("roles", [None, {}])
@pytest.mark.parametrize("permission", [permissions.READ, permissions.WRITE])
def test_denied_key_matches_check_of_each_key(roles, permission):
    rng = random.Random(0)
    paths = ["/a", "/a/", "/a/1", "/a*", "/b/", "/b/é", "/e/3*", "/e", "*"]
    keys = [to_key(key) if isinstance(key, bytes) else key for key in [*KEYS, "/a", "/a0", "/e", "\0"]]
    for _ in range(100):
        granted = EffectivePermissions(False, tuple(rng.sample(paths, 2)), tuple(rng.sample(paths, 2)), roles)
        sample = rng.sample(keys, 3)
        missing = granted.find_missing(permissions.RequiredPermission(permission, key) for key in sample)
        assert granted.find_denied_key(permission, sample) == (missing and missing.key)
