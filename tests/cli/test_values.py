"""Values that are typed or piped in round-trip unchanged between the shell and the store."""

import io
import json
import random
import sys
from decimal import Decimal

import pytest
import typer

from danube_raft.client.value import JSON, are_equal
from danube_raft_cli.commands.kv import encode_value_argument
from danube_raft_cli.output import compact_json, format_value, value_to_json


@pytest.mark.parametrize(
    ("argument", "number"),
    [
        ("1.10", "1.1"),
        ("77950e8", "7795000000000.0"),
        ("1234e56", "1.234e+59"),
        ("0.000010", "1e-05"),
        ("1E5", "100000.0"),
        ("1e-400", "0.0"),
        ("-0", "0"),
        ("0.1000000000000000055", "0.1"),
    ],
)
def test_accidental_number_is_rejected_with_both_forms(argument, number, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(f"{argument}\n".encode())))
    for source in (argument, "-"):
        with pytest.raises(typer.BadParameter) as raised:
            encode_value_argument(source)
        assert f"write '\"{argument}\"'" in raised.value.message
        assert raised.value.message.endswith(f"write {number}")
    assert JSON.decode(encode_value_argument(f'"{argument}"')) == argument
    assert JSON.decode(encode_value_argument(number)) == json.loads(argument)


@pytest.mark.parametrize("argument", ["3", "2.5", "2.0", "-0.0", "1e+16", "9" * 50, "[1.0,2.50,-0]", '{"a":[1E1]}'])
def test_json_number_text_is_stored_and_printed_unchanged(argument):
    data = encode_value_argument(argument)
    assert data == argument.encode()
    assert format_value(data) == compact_json(value_to_json(data)) == argument
    assert JSON.decode(data) == json.loads(argument)


def test_every_double_is_a_number_in_each_usual_notation():
    rng = random.Random(0)
    for _ in range(2_000):
        number = float(f"{rng.randrange(-(10**17), 10**17) // 10 ** rng.randrange(17)}e{rng.randrange(-40, 40)}")
        go_notation = repr(number).replace("e-0", "e-")
        for text in (repr(number), f"{Decimal(repr(number)):f}", go_notation, go_notation.replace("+", "")):
            assert encode_value_argument(text) == text.encode()


@pytest.mark.parametrize("stored", ["0.00001", "1e-7", "1.10", "1.0E10", "0.1000000000000000055"])
def test_cas_accepts_the_number_that_get_prints(run_live, stored):
    run_live("put", "/number", stored, "--raw")
    printed = run_live("get", "/number").out.strip()
    assert run_live("cas", "/number", printed, "1.10").code == 2
    assert run_live("cas", "/number", printed, "0.00002") == (0, "swapped\n", "")
    assert run_live("get", "/number").out == "0.00002\n"


@pytest.mark.parametrize(
    "argument", ["007", "1_000", "+5", ".5", "5.", "0x10", "NaN", "Infinity", "1,5", "True", "nul", " a b "]
)
def test_non_json_text_is_stored_as_string(argument):
    assert format_value(encode_value_argument(argument)) == f'"{argument}"'
    assert JSON.decode(encode_value_argument(argument)) == argument


@pytest.mark.parametrize(
    "data",
    [
        b'{ "b": 1.0,\r\n\t"a": [true, "\\u20ac"] }', '"a\x7fb\x85c\u2028d"'.encode(), b'"\\u0007\\n"', b"null",
        b'"5"', b'""', '"5 €"'.encode(), b" 7 ", b'{"v":1.10,"n":-0}', b"[1e999]",
    ],
    ids=repr,
)  # fmt: skip
def test_get_output_is_one_line_and_round_trips(data):
    output = format_value(data)
    assert output.isprintable()
    if data != b"[1e999]":  # out of range, so `put` rejects it
        reencoded_value = encode_value_argument(output)
        assert are_equal(JSON, reencoded_value, data)
        assert encode_value_argument(format_value(reencoded_value)) == reencoded_value


def test_repeated_name_is_printed_as_stored_but_rejected_as_input():
    assert format_value(b'{"a":1,"a":2}') == '{"a":1,"a":2}'
    with pytest.raises(typer.BadParameter, match=r'repeats the name "a".*--raw'):
        encode_value_argument('[{"a":1,"b":1,"a":2}]')


def test_digits_are_preserved_in_deeply_nested_json():
    """One value that cannot be printed would abort a whole listing."""
    nested_json = "[" * 700 + "1.10" + "]" * 700
    assert compact_json(value_to_json(encode_value_argument(nested_json))) == nested_json


def test_trailing_newline_of_json_value_is_not_printed():
    """Scripts compare the output of `get`, and `echo 5 | danube-raft put k - --raw` stores a newline."""
    assert format_value(b"5\n") == "5"
    assert format_value(b'{\n  "a": 1\n}\n') == '{   "a": 1 }'


def test_json_output_is_valid_for_any_stored_value():
    for data, expected in ((b"NaN", '"NaN"'), (b"[1e999]", "[1e999]"), (b'"\\ud800"', r'"\ud800"')):
        assert compact_json(value_to_json(data)) == expected
        json.loads(expected, parse_constant=pytest.fail)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32", "utf-16-le", "utf-16-be"])
def test_stdin_accepts_windows_encodings_and_line_endings(encoding, monkeypatch):
    for text, data in (
        ('{\r\n  "a": "5 €"\r\n}\r\n', '{"a":"5 €"}'),
        ("hello\r\n", '"hello"'),
        ("two\nlines\n\n", r'"two\nlines\n"'),
        ("5", "5"),
    ):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode(encoding))))
        assert encode_value_argument("-") == data.encode()
