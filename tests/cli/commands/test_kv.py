"""`get`, `put`, `delete`, `cas` and `next-id`: stored values, output and exit codes."""

import io
import sys

import pytest

from danube_raft.wire import client as wire


def feed(monkeypatch, data):
    """What stands on standard input."""
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def assert_wrong_usage(done, text):
    """Exit code 2, and one line that says so."""
    assert (done.code, done.out) == (2, "")
    assert done.err.startswith("error: ")
    assert done.err.count("\n") == 1
    assert text in done.err


@pytest.mark.parametrize(
    ("text", "stored"),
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
def test_a_value_is_json_or_else_a_json_string(ask, node, text, stored):
    assert ask("put", "/k", text) == (0, "OK\n", "")
    assert node.records["/k"][1] == stored


@pytest.mark.parametrize("value", ["{bad", '{"a": 1} x', "[1, 2", "[NaN]", '"open', '\n {"a": }'])
def test_a_value_that_begins_like_json_must_be_json(ask, node, monkeypatch, value):
    """Stored as a string, a forgotten quote would be found by whoever reads the key."""
    for command in (["put", "/k"], ["cas", "/k", "--absent"], ["cas", "/k", "old"]):
        assert_wrong_usage(ask(*command, value), "--raw")
    assert_wrong_usage(ask("cas", "/k", value, "new"), "--raw")
    feed(monkeypatch, value.encode())
    assert_wrong_usage(ask("put", "/k", "-"), "--raw")
    assert not node.requests


def test_cas_takes_what_get_has_printed(ask, node):
    """Also if another program wrote it. Only --raw compares the bytes."""
    theirs = '{ "b": 1.0,\n\t"a": "5 €" }'
    node.records["/k"] = ("/k", theirs.encode(), 1, 1, 1, 0, 0)
    printed = ask("get", "/k").out.removesuffix("\n")
    assert ask("cas", "/k", "--raw", printed, "new").code == 1
    assert ask("cas", "/k", printed, "1.10") == (0, "swapped\n", "")
    assert ask("get", "/k").out == "1.10\n"
    assert ask("cas", "/k", "1.1", "new").code == 0


def test_cas_compares_and_stores_raw_bytes_too(ask, node):
    ask("put", "/k", "--raw", "{bad")
    assert ask("cas", "/k", "--raw", "{bad", "{worse").code == 0
    assert node.records["/k"][1] == b"{worse"


def test_a_dash_reads_the_value_from_stdin(ask, node, monkeypatch):
    feed(monkeypatch, b'{"a": 1}\n')
    assert ask("put", "/k", "-").code == 0
    assert node.records["/k"][1] == b'{"a":1}'
    feed(monkeypatch, b"\xff")
    assert_wrong_usage(ask("put", "/k", "-"), "not UTF-8")
    monkeypatch.setattr(sys, "stdin", None)
    assert_wrong_usage(ask("put", "/k", "-"), "standard input is closed")


def test_raw_stores_bytes_as_they_are(ask, node, monkeypatch):
    assert ask("put", "/k", "--raw", "bad\udcff") == (0, "OK\n", "")
    assert node.records["/k"][1] == b"bad\xff"
    feed(monkeypatch, b"\x00\xff\n")
    assert ask("put", "/k", "--raw", "-").code == 0
    assert node.records["/k"][1] == b"\x00\xff\n"
    ask("put", "/k", "--raw", "5 ")
    assert ask("get", "/k", "--raw").out == "5 "


@pytest.mark.parametrize("value", ["1e999", '{"a": [-1e999]}', "9" * 5000, "[" * 100_000, "bad\udcff", '"\\ud800"'])
def test_a_value_that_cannot_be_written_as_json_is_wrong_usage(ask, node, value):
    assert_wrong_usage(ask("put", "/k", "--", value), "")
    assert not node.requests


def test_a_number_out_of_range_is_refused_with_the_way_out(ask):
    done = ask("put", "/k", "1e999")
    assert done.err.startswith("error: the number 1e999 is out of range: quote it to store a string")


def test_a_key_that_is_not_unicode_is_its_bytes(ask, node):
    """The shell passes any bytes, and Python makes such characters of them."""
    ask("get", "bad\udcff")
    assert node.requests[-1][-3] == b"bad\xff"


def test_a_value_with_a_dash_needs_two_more(ask, node):
    assert_wrong_usage(ask("put", "/k", "-5"), "`--`")
    assert ask("put", "--", "/k", "-5").code == 0
    assert node.records["/k"][1] == b"-5"


def test_control_characters_are_escaped_for_people_alone(ask, node):
    key, value = "/k\n\t\x1b[2J", "a\r\nb\tc\x1b\x9b\u2028"
    node.records[key] = (key, value.encode(), 1, 1, 1, 0, 0)
    shown_key, shown_value = r"/k\n\t\x1b[2J", r"a\r\nb\tc\x1b\x9b\u2028"
    assert ask("get", key).out == f"{shown_value}\n"
    assert ask("get", key, "--keys-only").out == f"{shown_key}\n"
    assert ask("get", "/", "--prefix").out == f"{shown_key}\t{shown_value}\n"
    assert ask("get", key, "-o", "table").out.splitlines()[1].split("  ")[:2] == [shown_key, shown_value]
    assert ask("get", key, "-o", "json").json["value"] == value
    assert ask("get", key, "--raw").out == value


def test_half_a_surrogate_pair_that_somebody_stored_can_be_shown(ask, node):
    node.records["/k"] = ("/k", b'"\\ud800"', 1, 1, 1, 0, 0)
    assert ask("get", "/k", "-o", "json").json["value"] == "\ud800"


def test_a_limit_without_a_prefix_is_wrong_usage(ask):
    assert_wrong_usage(ask("get", "/k", "--limit", "3"), "--prefix")


def test_every_answer_has_a_table(ask):
    def table(*arguments):
        return [row.split() for row in ask(*arguments, "-o", "table").out.splitlines()]

    ask("put", "/k", "1")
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
def test_a_ttl_names_its_unit(ask, node, text, ms):
    assert ask("put", "/k", "1", "--ttl", text).code == 0
    assert node.of("put_with_ttl")[0][wire.ARGS + 2] == ms


def test_put_in_json_tells_revision_version_and_what_was_there(ask):
    assert ask("put", "/k", "1", "-o", "json").json == {"key": "/k", "revision": 2, "version": 1}
    shown = ask("put", "/k", "2", "--prev", "-o", "json").json
    assert (shown["version"], shown["previous"]["value"]) == (2, 1)


def test_get_prints_what_is_stored(ask):
    ask("put", "/k", '{"a": 1}')
    assert ask("get", "/k") == (0, '{"a":1}\n', "")
    assert ask("get", "/k", "--raw").out == '{"a":1}'
    assert ask("get", "/k", "--keys-only").out == "/k\n"
    assert ask("get", "/k", "--output", "json").json == {
        "key": "/k",
        "value": {"a": 1},
        "create_revision": 2,
        "mod_revision": 2,
        "version": 1,
        "lease": 0,
        "created_at_ms": 1_700_000_000_000,
    }
    assert ask("get", "/k", "--output", "table").out.splitlines()[0].split() == [
        "KEY",
        "VALUE",
        "VERSION",
        "REVISION",
        "LEASE",
    ]


def test_a_missing_key_is_exit_code_3(ask):
    assert ask("get", "/k") == (3, "", "error: key '/k' does not exist\n")
    assert ask("get", "/k/").err == "error: key '/k/' does not exist; for all keys that start with it, use --prefix\n"


def test_a_prefix_lists_in_order_over_all_pages(ask):
    for number in range(7):
        ask("put", f"/t/{number}", str(number))
    assert ask("get", "/t/", "--prefix").out == "".join(f"/t/{n}\t{n}\n" for n in range(7))
    assert [record["value"] for record in ask("get", "/t/", "--prefix", "-o", "json").json] == list(range(7))
    assert ask("get", "/t/", "--prefix", "--keys-only", "--limit", "2").out == "/t/0\n/t/1\n"
    assert ask("get", "/none/", "--prefix", "-o", "json") == (0, "[]\n", "")


def test_count_prints_the_number_alone(ask):
    for number in range(7):
        ask("put", f"/t/{number}", str(number))
    assert ask("get", "/t/", "--prefix", "--count").out == "7\n"
    assert_wrong_usage(ask("get", "/t/", "--count"), "--prefix")


def test_ls_lists_children_and_skips_what_is_below_them(ask, node, monkeypatch):
    below = [f"/t/a/{number}" for number in range(50)]
    for key in ("/t", "/t/a", "/t/a-b", *below, "/t/b", "/t0", "plain", "x/y"):
        node.records[key] = (key, b"1", 1, 1, 1, 0, 0)
    monkeypatch.setattr("danube_raft_cli.commands.kv.LS_PAGE_KEYS", 3)
    for path in ("/t", "/t/"):
        assert ask("ls", path).out == "/t/a/\n/t/a-b\n/t/b\n"
    assert len(node.of("range")) == 4
    assert ask("ls", "-o", "json").json == ["/t/", "/t0", "plain", "x/"]
    assert ask("ls", "/").out == "/t/\n/t0\n"
    assert ask("ls", "/none") == (0, "", "")


def test_level_and_revision_go_to_the_node(ask, node):
    ask("get", "/k", "--consistency", "linearizable")
    ask("get", "/k", "--consistency", "stale", "--revision", "7")
    first, second = node.of("get")
    assert first[wire.CONSISTENCY] == "linearizable"
    assert (second[wire.CONSISTENCY], second[wire.ARGS + 1]) == ("stale", 7)


def test_bytes_that_are_no_json_are_shown_all_the_same(ask, node):
    node.records["/text"] = ("/text", b"hi\nthere", 1, 1, 1, 0, 0)
    node.records["/bytes"] = ("/bytes", b"\xff\x00", 1, 1, 1, 0, 0)
    assert ask("get", "/text").out == "hi\\nthere\n"
    assert ask("get", "/text", "-o", "json").json["value"] == "hi\nthere"
    assert ask("get", "/bytes").out == "base64:/wA=\n"
    assert ask("get", "/bytes", "-o", "json").json["value"] == {"base64": "/wA="}


def test_delete_prints_how_many_and_a_missing_key_is_fine(ask):
    for key in ("/t/1", "/t/2", "/k"):
        ask("put", key, "1")
    assert ask("delete", "/k") == (0, "1\n", "")
    assert ask("delete", "/k") == (0, "0\n", "")
    assert ask("delete", "/t/", "--prefix", "-o", "json").json == {"removed": 2}


def test_cas_swaps_on_a_value_on_absence_and_on_a_revision(ask):
    assert ask("cas", "/k", "--absent", "1") == (0, "swapped\n", "")
    assert ask("cas", "/k", "1", "2").code == 0
    assert ask("cas", "/k", "--revision", "3", "3", "-o", "json").json == {
        "key": "/k", "swapped": True, "revision": 4, "version": 3
    }  # fmt: skip
    failed = ask("cas", "/k", "1", "9", "-o", "json")
    assert (failed.code, failed.json["swapped"], failed.json["current"]["value"]) == (1, False, 3)
    assert ask("cas", "/k", "--absent", "9") == (1, "not swapped: 3\n", "")
    assert ask("cas", "/none", "1", "2") == (1, "not swapped: absent\n", "")


@pytest.mark.parametrize(
    "arguments",
    [("1",), ("1", "2", "3"), ("--absent", "1", "2"), ("--absent", "--revision", "3", "1"), ("-", "-")],
)
def test_cas_with_the_wrong_number_of_values_is_wrong_usage(ask, node, arguments):
    done = ask("cas", "/k", *arguments)
    assert (done.code, done.out, done.err.count("\n")) == (2, "", 1)
    assert not node.requests


def test_next_id_prints_the_first_of_its_block(ask):
    assert ask("next-id", "topics").out == "1\n"
    assert ask("next-id", "topics", "--count", "10", "-o", "json").json == {
        "counter": "topics",
        "first": 2,
        "count": 10,
    }
    assert ask("next-id", "topics").out == "12\n"
