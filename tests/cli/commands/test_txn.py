"""`txn` and `lease` against a real node: effects, output, and errors that name the invalid item."""

import io
import json
import sys

import pytest

from danube_raft import MetadataStore


@pytest.fixture
def txn(run_live, live_node, monkeypatch):
    """Runs a transaction."""

    def call(transaction, *options):
        text = transaction if isinstance(transaction, str) else json.dumps(transaction)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return run_live("txn", *options)

    return call


def test_txn_runs_one_branch_and_prints_every_result(txn):
    transaction = {
        "compare": [{"key": "/txn/a", "exists": False}, {"prefix": "/txn/b/", "empty": True}],
        "then": [
            {"put": "/txn/a", "value": {"n": 1}},
            {"get": "/txn/a"},
            {"range": "/txn/", "keys_only": True},
            {"allocate_id": "txn", "count": 5},
            {"delete": "/txn/c"},
            {"delete_prefix": "/txn/b/"},
        ],
        "else": [{"get": "/txn/a"}, {"get": "/txn/c"}],
    }
    result = txn(transaction)
    assert (result.code, result.out.splitlines()) == (
        0,
        [
            "the conditions held",
            "put\t/txn/a\tversion 1",
            'get\t/txn/a\t{"n":1}',
            "range\t/txn/a",
            "allocate_id\ttxn\t1",
            "delete\t/txn/c\t0 removed",
            "delete_prefix\t/txn/b/\t0 removed",
        ],
    )
    result = txn(transaction, "--output", "json")
    assert (result.code, result.json["held"]) == (1, False)
    first, second = result.json["results"]
    assert (first["get"], first["record"]["value"], second["record"]) == ("/txn/a", {"n": 1}, None)
    swap = {"compare": [{"key": "/txn/a", "value": {"n": 1}, "version": 1}], "then": [{"delete": "/txn/a"}]}
    assert txn(swap, "-o", "table").out.splitlines()[1].split() == ["delete", "/txn/a", "1", "removed"]


def test_txn_compares_json_values_and_preserves_digits(txn, live_node):
    with MetadataStore(live_node.endpoint, raw=True) as store:
        store.put("/txn-json/json", b'{ "n": 1.0 }')
        swap = """{"compare": [{"key": "/txn-json/json", "value": {"n": 1}}],
                   "then": [{"put": "/txn-json/json", "value": 1.10}, {"get": "/txn-json/json"}],
                   "else": [{"put": "/txn-json/else", "value": 1}]}"""
        assert txn(swap).out.splitlines()[2] == "get\t/txn-json/json\t1.10"
        assert store.get("/txn-json/else") is None


@pytest.mark.parametrize(
    ("transaction", "message"),
    [
        ("[", "not valid JSON"),
        ('{"compare": [{"key": "/a", "exists": true}], "compare": []}', 'repeats the name "compare"'),
        ('{"then": [{"put": "/a", "value": {"n": 1, "\\u006e": 2}}]}', 'repeats the name "n"'),
        ({"compare": [{"key": "/a", "value": {"!=": 99}}]}, 'write "value": 99, "relation": "!="'),
        ({"compare": [{"key": "/a", "value": {">=": 1, "<": 5}}]}, "where R is one of = != < >"),
        ({"compare": [{"prefix": "/a", "value": {"$ne": 1}}]}, '"value" takes no operator'),
        ({"compare": [{"key": "/a", "value": {"relation": ">", "value": 1}}]}, '"value": 1, "relation": ">"'),
        ({"them": []}, 'with "compare", "then" and "else"'),
        ({"then": {}}, "then must be a list"),
        ({"then": [{"get": "/a"}, 3]}, "then[1] must be an object"),
        ({"then": [{"get": "/a"}, {"put": "/a"}]}, "then[1]: put needs a value"),
        ({"else": [{"fetch": "/a"}]}, "else[0]: expected a step: one of put,"),
        ({"then": [{"get": "/a", "prev": True}]}, "then[0]: get does not accept prev"),
        ({"then": [{"delete": 7}]}, "then[0]: key of delete in this step must be a string"),
        (
            {"then": [{"txn": {"than": []}}]},
            'then[0]: expected one object with "compare", "then" and "else" in txn',
        ),
        (
            {"compare": [{"key": "/a", "version": {"~": 1}}]},
            "compare[0]: this condition has a relation other than",
        ),
        ({"compare": [{"key": "/a"}]}, 'compare[0]: expected {"prefix": P, "empty": true}'),
        ({"compare": [{"key": "/a", "version": "1"}]}, "compare[0]: the expected version must be an integer"),
    ],
)
def test_txn_error_names_the_invalid_condition_or_step(txn, transaction, message):
    result = txn(transaction)
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)
    assert message in result.err


def test_forms_that_the_operator_error_shows_work(txn):
    assert txn({"then": [{"put": "/operator/a", "value": 5}, {"put": "/operator/b", "value": {"!=": 99}}]}).code == 0
    for value, code in ((99, 0), (5, 1)):
        condition = {"key": "/operator/a", "value": value, "relation": "!="}
        assert txn({"compare": [condition]}, "--compare-bytes").code == code
    assert txn({"compare": [{"key": "/operator/b", "value": {"!=": 99}, "relation": "="}]}).code == 0
    assert txn({"compare": [{"key": "/operator/b", "value": {"!=": 99, "n": 1}}]}).code == 1


def test_lease_revoke_deletes_attached_keys(run_live):
    lease = run_live("lease", "grant", "50s").out.strip()
    assert run_live("put", "/leased", "1", "--lease", lease).out == "OK\n"
    assert run_live("cas", "/leased", "1", "1", "--lease", lease).out == "swapped\n"
    assert run_live("lease", "keep-alive", lease, "--once", "-o", "json").json == [
        {"lease": int(lease), "ttl_ms": 50_000}
    ]
    info = run_live("lease", "show", lease, "-o", "json").json
    assert (info["ttl_ms"], info["keys"]) == (50_000, 1)
    assert info["lease"] in [each["lease"] for each in run_live("lease", "list", "-o", "json").json]
    assert run_live("lease", "revoke", lease).out == "1\n"
    assert run_live("get", "/leased").code == 3
    result = run_live("lease", "keep-alive", lease)
    assert (result.code, result.err[:22]) == (1, "error: LeaseNotFound: ")
    assert run_live("put", "/leased", "1", "--lease", lease, "--ttl", "3s").code == 2
    assert run_live("cas", "/leased", "1", "1", "--lease", lease, "--ttl", "3s").code == 2


def test_txn_accepts_binary_keys_as_base64(txn):
    key, prefix = {"base64": "/ng="}, {"base64": "/g=="}
    transaction = {
        "compare": [{"key": key, "exists": False}, {"prefix": prefix, "version": 0, "empty": True}],
        "then": [{"put": key, "value": 1}, {"range": "", "start": prefix}],
        "else": [{"delete": key}],
    }
    put, range_result = json.loads(txn(transaction, "--output", "json").out)["results"]
    assert put["put"] == range_result["records"][0]["key"] == key
    assert txn(transaction).out.splitlines()[1:] == ["delete\t\\xfex\t1 removed"]
    assert txn({"then": [{"get": {"base64": "?"}}]}).code == 2


def test_range_condition_with_null_end_is_unbounded(txn):
    assert txn({"then": [{"put": "/unbounded/b", "value": 1}]}).code == 0
    assert txn({"compare": [{"start": "/unbounded/a", "end": None, "version": 0}]}).code == 1


def test_greater_than_condition_on_value_requires_compare_bytes_option(txn):
    assert txn({"then": [{"put": "/compared/a", "value": "b"}]}).code == 0
    nested = {"compare": [{"prefix": "/compared/", "value": "b"}]}
    transaction = {"compare": [{"key": "/compared/a", "value": "a", "relation": ">"}], "then": [{"txn": nested}]}
    assert "--compare-bytes" in txn(transaction).err
    assert txn(transaction, "--compare-bytes").out.splitlines() == ["the conditions held", "txn\theld"]
