"""`get`, `put`, `delete`, `cas` and `next-id`: stored values, output and exit codes."""

import io
import sys
from unittest.mock import Mock

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import PermissionDenied
from danube_raft.wire import client as wire


def set_stdin(monkeypatch, data):
    """Replace standard input with `data`."""
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def assert_usage_error(result, text):
    """Assert exit code 2 and a one-line error that contains `text`."""
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith("error: ")
    assert result.err.count("\n") == 1
    assert text in result.err


@pytest.mark.parametrize(
    ("text", "stored_bytes"),
    [
        ("5", b"5"),
        ("hello", b'"hello"'),
        ('"5"', b'"5"'),
        ('{"b": 1, "a": [2]}', b'{"a":[2],"b":1}'),
        ("null", b"null"),
        ("NaN", b'"NaN"'),
        ("5 apples", b'"5 apples"'),
        ("it's {so}", b'"it\'s {so}"'),
        ("", b'""'),
        (" a  b ", b'" a  b "'),
        ("zwölf", '"zwölf"'.encode()),
        ("\ufeff5", b"5"),
    ],
)
def test_put_stores_valid_json_as_is_and_other_text_as_json_string(run_fake, node, text, stored_bytes):
    assert run_fake("put", "/k", text) == (0, "OK\n", "")
    assert node.records["/k"][1] == stored_bytes


@pytest.mark.parametrize("value", ["{bad", '{"a": 1} x', "[1, 2", "[NaN]", '"open', '\n {"a": }'])
def test_malformed_json_value_is_rejected(run_fake, node, monkeypatch, value):
    """If the value were stored as a string, only its readers would notice the missing quote."""
    for command in (["put", "/k"], ["cas", "/k", "--absent"], ["cas", "/k", "old"]):
        assert_usage_error(run_fake(*command, value), "--raw")
    assert_usage_error(run_fake("cas", "/k", value, "new"), "--raw")
    set_stdin(monkeypatch, value.encode())
    assert_usage_error(run_fake("put", "/k", "-"), "--raw")
    assert not node.requests


def test_cas_accepts_get_output_as_expected_value(run_fake, node):
    """This also holds for a value that another client formatted. Only --raw compares bytes."""
    foreign_json = '{ "b": 1.0,\n\t"a": "5 €" }'
    node.records["/k"] = ("/k", foreign_json.encode(), 1, 1, 1, 0, 0)
    output = run_fake("get", "/k").out.removesuffix("\n")
    assert run_fake("cas", "/k", "--raw", output, "new").code == 1
    assert run_fake("cas", "/k", output, "[1.10]") == (0, "swapped\n", "")
    assert run_fake("get", "/k").out == "[1.10]\n"
    assert run_fake("cas", "/k", "[1.1]", "new").code == 0


@pytest.mark.parametrize(
    "command", ["put /k VALUE", "cas /k VALUE new", "cas /k old VALUE", "elect /e --value VALUE -- true"]
)
def test_accidental_number_and_empty_stdin_send_nothing(run_fake, node, monkeypatch, command):
    if command != "cas /k VALUE new":  # EXPECTED is not stored
        assert_usage_error(run_fake(*command.replace("VALUE", "1.10").split()), "for the number, write 1.1")
    set_stdin(monkeypatch, b"")
    assert_usage_error(run_fake(*command.replace("VALUE", "-").split()), "stdin is empty")
    assert not node.requests


@pytest.mark.parametrize(
    ("data", "options"), [(b"\n", []), (b"\xef\xbb\xbf\r\n", []), (b"", ["--text"]), (b"", ["--raw"])]
)
def test_empty_value_must_be_an_argument(run_fake, node, monkeypatch, data, options):
    set_stdin(monkeypatch, data)
    assert_usage_error(run_fake("put", "/k", "-", *options), "pass '' instead of -")
    assert not node.requests
    assert run_fake("put", "/k", "", *options).code == 0
    assert node.records["/k"][1] == (b"" if "--raw" in options else b'""')


def test_cas_raw_compares_and_stores_bytes(run_fake, node):
    run_fake("put", "/k", "--raw", "{bad")
    assert run_fake("cas", "/k", "--raw", "{bad", "{worse").code == 0
    assert node.records["/k"][1] == b"{worse"


def test_dash_reads_the_value_from_stdin(run_fake, node, monkeypatch):
    set_stdin(monkeypatch, b'{"a": 1}\n')
    assert run_fake("put", "/k", "-").code == 0
    assert node.records["/k"][1] == b'{"a":1}'
    set_stdin(monkeypatch, b"\xff")
    assert_usage_error(run_fake("put", "/k", "-"), "not UTF-8")
    monkeypatch.setattr(sys, "stdin", None)
    assert_usage_error(run_fake("put", "/k", "-"), "standard input is closed")


def test_put_raw_stores_bytes_unchanged(run_fake, node, monkeypatch):
    assert run_fake("put", "/k", "--raw", "bad\udcff") == (0, "OK\n", "")
    assert node.records["/k"][1] == b"bad\xff"
    set_stdin(monkeypatch, b"\x00\xff\n")
    assert run_fake("put", "/k", "--raw", "-").code == 0
    assert node.records["/k"][1] == b"\x00\xff\n"
    run_fake("put", "/k", "--raw", "5 ")
    assert run_fake("get", "/k", "--raw").out == "5 "


@pytest.mark.parametrize("value", ["1e999", '{"a": [-1e999]}', "9" * 5000, "[" * 100_000, "bad\udcff", '"\\ud800"'])
def test_unencodable_value_is_usage_error(run_fake, node, value):
    assert_usage_error(run_fake("put", "/k", "--", value), "")
    assert not node.requests


def test_out_of_range_number_error_suggests_quoting(run_fake):
    result = run_fake("put", "/k", "1e999")
    assert result.err.startswith("error: the number 1e999 is out of range: quote it to store a string")


def test_non_unicode_key_is_sent_as_bytes(run_fake, node):
    """The shell passes arbitrary bytes, which Python decodes to surrogate escapes."""
    run_fake("get", "bad\udcff")
    assert b"bad\xff" in node.requests[-1]


def test_negative_value_requires_double_dash(run_fake, node):
    assert_usage_error(run_fake("put", "/k", "-5"), "`--`")
    assert run_fake("put", "--", "/k", "-5").code == 0
    assert node.records["/k"][1] == b"-5"


def test_control_characters_are_escaped_except_in_json_and_raw(run_fake, node):
    key, value = "/k\n\t\x1b[2J", "a\r\nb\tc\x1b\x9b\u2028"
    node.records[key] = (key, value.encode(), 1, 1, 1, 0, 0)
    escaped_key, escaped_value = r"/k\n\t\x1b[2J", r"a\r\nb\tc\x1b\x9b\u2028"
    assert run_fake("get", key).out == f"{escaped_value}\n"
    assert run_fake("get", key, "--keys-only").out == f"{escaped_key}\n"
    assert run_fake("get", "/", "--prefix").out == f"{escaped_key}\t{escaped_value}\n"
    assert run_fake("get", key, "-o", "table").out.splitlines()[1].split("  ")[:2] == [escaped_key, escaped_value]
    assert run_fake("get", key, "-o", "json").json["value"] == value
    assert run_fake("get", key, "--raw").out == value


def test_get_prints_lone_surrogate_as_json(run_fake, node):
    node.records["/k"] = ("/k", b'"\\ud800"', 1, 1, 1, 0, 0)
    assert run_fake("get", "/k", "-o", "json").json["value"] == "\ud800"


def test_limit_without_prefix_is_usage_error(run_fake):
    assert_usage_error(run_fake("get", "/k", "--limit", "3"), "--prefix")


def test_write_commands_support_table_output(run_fake):
    def table(*arguments):
        return [row.split() for row in run_fake(*arguments, "-o", "table").out.splitlines()]

    run_fake("put", "/k", "1")
    assert table("put", "/k", "2", "--prev") == [
        ["KEY", "REVISION", "VERSION", "PREVIOUS"],
        ["/k", "3", "2", "1"],
    ]
    header = ["KEY", "SWAPPED", "REVISION", "VERSION", "CURRENT"]
    assert table("cas", "/k", "2", "3") == [header, ["/k", "true", "4", "3"]]
    assert table("cas", "/k", "2", "3") == [header, ["/k", "false", "3"]]
    assert table("delete", "/k") == [["REMOVED"], ["1"]]
    assert table("next-id", "ids", "--count", "5") == [["COUNTER", "FIRST", "COUNT"], ["ids", "1", "5"]]


@pytest.mark.parametrize(("text", "ms"), [("500ms", 500), ("32s", 32_000), ("5m", 300_000), ("1.5", 1_500)])
def test_ttl_accepts_duration_units(run_fake, node, text, ms):
    assert run_fake("put", "/k", "1", "--ttl", text).code == 0
    assert node.requests_for("put_with_ttl")[0][wire.ARGS + 2] == ms


def test_put_json_output_has_revision_version_and_previous_record(run_fake):
    assert run_fake("put", "/k", "1", "-o", "json").json == {"key": "/k", "revision": 2, "version": 1}
    fields = run_fake("put", "/k", "2", "--prev", "-o", "json").json
    assert (fields["version"], fields["previous"]["value"]) == (2, 1)


def test_get_prints_stored_value_in_every_format(run_fake):
    run_fake("put", "/k", '{"a": 1}')
    assert run_fake("get", "/k") == (0, '{"a":1}\n', "")
    assert run_fake("get", "/k", "--raw").out == '{"a":1}'
    assert run_fake("get", "/k", "--keys-only").out == "/k\n"
    assert run_fake("get", "/k", "--output", "json").json == {
        "key": "/k",
        "value": {"a": 1},
        "create_revision": 2,
        "mod_revision": 2,
        "version": 1,
        "lease": 0,
        "created_at_ms": 1_700_000_000_000,
    }
    assert run_fake("get", "/k", "--output", "table").out.splitlines()[0].split() == [
        "KEY",
        "VALUE",
        "VERSION",
        "REVISION",
        "LEASE",
    ]


def test_missing_key_exits_with_code_3(run_fake):
    assert run_fake("get", "/k") == (3, "", "error: key '/k' does not exist\n")
    assert (
        run_fake("get", "/k/").err == "error: key '/k/' does not exist; for all keys that start with it, use --prefix\n"
    )


@pytest.mark.parametrize("words", ["/jobs/*", "/jobs/", "/jobs/* --prefix", "/jobs/* --dry-run", "/jobs/\udcff*"])
def test_delete_of_a_pattern_suggests_prefix(run_live, words):
    run_live("put", "/jobs/1", "1")
    result = run_live("delete", *words.split(), "-o", "json")
    assert (result.code, result.json["removed"], result.err.endswith("use --prefix\n")) == (0, 0, True)
    assert ("* is not a wildcard" in result.err) == ("*" in words)


def test_delete_of_what_was_meant_prints_no_hint(run_live):
    run_live("put", "/stars/*", "1")
    assert run_live("delete", "/stars/*") == (0, "1\n", "")
    assert run_live("delete", "/stars/", "--prefix") == run_live("delete", "/stars/1") == (0, "0\n", "")


def test_get_prefix_lists_all_pages_in_order(run_fake):
    for number in range(7):
        run_fake("put", f"/t/{number}", str(number))
    assert run_fake("get", "/t/", "--prefix").out == "".join(f"/t/{n}\t{n}\n" for n in range(7))
    assert [record["value"] for record in run_fake("get", "/t/", "--prefix", "-o", "json").json] == list(range(7))
    assert run_fake("get", "/t/", "--prefix", "--keys-only", "--limit", "2").out == "/t/0\n/t/1\n"
    assert run_fake("get", "/none/", "--prefix", "-o", "json") == (0, "[]\n", "")


def test_get_count_prints_only_the_number(run_fake):
    for number in range(7):
        run_fake("put", f"/t/{number}", str(number))
    assert run_fake("get", "/t/", "--prefix", "--count").out == "7\n"
    assert_usage_error(run_fake("get", "/t/", "--count"), "--prefix")


def test_ls_lists_only_direct_children_of_prefix(run_fake, node, monkeypatch):
    nested_keys = [f"/t/a/{number}" for number in range(50)]
    for key in ("/t", "/t/a", "/t/a-b", *nested_keys, "/t/b", "/t0", "plain", "x/y"):
        node.records[key] = (key, b"1", 1, 1, 1, 0, 0)
    monkeypatch.setattr("danube_raft_cli.commands.kv.LS_PAGE_KEYS", 3)
    for path in ("/t", "/t/"):
        assert run_fake("ls", path).out == "/t/a/\n/t/a-b\n/t/b\n"
    assert len(node.requests_for("range")) == 4
    assert run_fake("ls", "-o", "json").json == ["/t/", "/t0", "plain", "x/"]
    assert run_fake("ls", "/").out == "/t/\n/t0\n"
    assert run_fake("ls", "/none") == (0, "", "")


def test_get_sends_consistency_and_revision_to_the_node(run_fake, node):
    run_fake("get", "/k", "--consistency", "linearizable")
    run_fake("get", "/k", "--consistency", "stale", "--revision", "7")
    first, second = node.requests_for("get")
    assert first[wire.CONSISTENCY] == "linearizable"
    assert (second[wire.CONSISTENCY], second[wire.ARGS + 1]) == ("stale", 7)


def test_get_prints_non_json_values_as_text_or_base64(run_fake, node):
    node.records["/text"] = ("/text", b"hi\nthere", 1, 1, 1, 0, 0)
    node.records["/bytes"] = ("/bytes", b"\xff\x00", 1, 1, 1, 0, 0)
    assert run_fake("get", "/text").out == "hi\\nthere\n"
    assert run_fake("get", "/text", "-o", "json").json["value"] == "hi\nthere"
    assert run_fake("get", "/bytes").out == "base64:/wA=\n"
    assert run_fake("get", "/bytes", "-o", "json").json["value"] == {"base64": "/wA="}


def test_delete_prints_count_and_accepts_missing_key(run_fake):
    for key in ("/t/1", "/t/2", "/k"):
        run_fake("put", key, "1")
    assert run_fake("delete", "/k") == (0, "1\n", "")
    assert run_fake("delete", "/k") == (0, "0\n", "")
    assert run_fake("delete", "/t/", "--prefix", "-o", "json").json == {"removed": 2}


def test_cas_compares_value_absence_or_revision(run_fake):
    assert run_fake("cas", "/k", "--absent", "1") == (0, "swapped\n", "")
    assert run_fake("cas", "/k", "1", "2").code == 0
    assert run_fake("cas", "/k", "--revision", "3", "3", "-o", "json").json == {
        "key": "/k", "swapped": True, "revision": 4, "version": 3
    }  # fmt: skip
    mismatch = run_fake("cas", "/k", "1", "9", "-o", "json")
    assert (mismatch.code, mismatch.json["swapped"], mismatch.json["current"]["value"]) == (1, False, 3)
    assert run_fake("cas", "/k", "--absent", "9") == (1, "not swapped: 3\n", "")
    assert run_fake("cas", "/none", "1", "2") == (1, "not swapped: absent\n", "")


@pytest.mark.parametrize(
    "arguments",
    [("1",), ("1", "2", "3"), ("--absent", "1", "2"), ("--absent", "--revision", "3", "1"), ("-", "-")],
)
def test_cas_with_wrong_argument_count_is_usage_error(run_fake, node, arguments):
    result = run_fake("cas", "/k", *arguments)
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)
    assert not node.requests


def test_next_id_prints_the_first_of_the_allocated_ids(run_fake):
    assert run_fake("next-id", "topics").out == "1\n"
    assert run_fake("next-id", "topics", "--count", "10", "-o", "json").json == {
        "counter": "topics",
        "first": 2,
        "count": 10,
    }
    assert run_fake("next-id", "topics").out == "12\n"


@pytest.mark.parametrize("old_value", ["db1.example", "", "\udcff"])
@pytest.mark.parametrize(
    "command", [["put"], ["put", "--text"], ["put", "--ttl", "60"], ["cas", "--revision", "2"]], ids=" ".join
)
def test_quoted_text_does_not_replace_a_value_that_is_not_json(run_fake, old_value, command):
    run_fake("put", "/k", "--raw", old_value)
    assert_usage_error(run_fake(*command, "/k", "db2.example"), "use --raw")
    assert run_fake("get", "/k", "-o", "json").json["version"] == 1


@pytest.mark.parametrize("arguments", [["db2", "--raw"], ['"db2"'], ["5"]])
def test_value_that_is_stored_as_typed_replaces_plain_text(run_fake, arguments):
    run_fake("put", "/k", "--raw", "db1")
    assert run_fake("put", "/k", *arguments) == (0, "OK\n", "")
    assert run_fake("get", "/k").out == f"{arguments[0]}\n"


def test_put_of_text_needs_no_read_permission(run_fake, monkeypatch):
    monkeypatch.setattr(MetadataStore, "get", Mock(side_effect=PermissionDenied))
    assert run_fake("put", "/k", "text") == (0, "OK\n", "")


def test_cas_on_plain_text_names_raw(run_fake):
    run_fake("put", "/k", "--raw", "db1")
    result = run_fake("cas", "/k", "db1", "db2")
    assert (result.code, result.out) == (1, "not swapped: db1\n")
    assert "--raw" in result.err
    assert run_fake("cas", "/k", "--absent", "db2") == (1, "not swapped: db1\n", "")
    assert run_fake("cas", "/k", "--raw", "db0", "db2") == (1, "not swapped: db1\n", "")
    assert run_fake("cas", "/k", "--raw", "db1", "db2") == (0, "swapped\n", "")
