"""A terminal receives no control or bidirectional formatting character from the store. Pipes receive the text as is."""

import io
import json
import os
import subprocess
import sys
import tty
import unicodedata
from contextlib import suppress

import pytest

from danube_raft import MetadataStore
from danube_raft.node.system.terminal import Terminal, escape_for_terminal
from danube_raft_cli.output import shell_quote
from danube_raft_cli.progress import CLEAR_LINE, redraw_line

BIDI_CLASSES = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")
UNSAFE = "".join(
    character
    for character in map(chr, range(0x2100))
    if character not in "\t\n"
    and (unicodedata.category(character) in ("Cc", "Zl", "Zp") or unicodedata.bidirectional(character) in BIDI_CLASSES)
)
ORDINARY = "é e\u0301 漢字 👩\u200d💻 ❤\ufe0f سلام می\u200cروم שלום"
KEY = "/terminal/a\u202e\x9bb"
VALUE = f"{UNSAFE}\\\x9b {ORDINARY}"


class Screen(io.StringIO):
    """A text stream that claims to be a terminal."""

    def isatty(self):
        return True


@pytest.fixture
def run_on_terminal(run_live, live_node):
    """Runs a command with stdout and stderr on one terminal, and returns what that displays."""
    with MetadataStore(live_node.endpoint) as store:
        store.put(KEY, VALUE)

    def call(*arguments):
        with pytest.MonkeyPatch.context() as patch:
            screen = Screen()
            patch.setattr(sys, "stdout", screen)
            patch.setattr(sys, "stderr", screen)
            run_live(*arguments)
        return screen.getvalue()

    return call


@pytest.mark.parametrize("output_format", ["simple", "table", "json"])
@pytest.mark.parametrize(
    "command",
    [
        f"get {KEY}",
        "get /terminal/ --prefix",
        "ls /terminal",
        "history /terminal/ --prefix",
        f"watch {KEY} --initial --count 1",
        f"cas {KEY} 1 2",
        f"user remove {KEY}",
        f"snapshot status {KEY}",
    ],
)
def test_terminal_receives_only_escapes(run_on_terminal, command, output_format):
    text = run_on_terminal("--output", output_format, *command.split(" "))
    assert "\\u202e" in text
    assert set(text).isdisjoint(UNSAFE)


def test_json_on_terminal_has_the_value_that_a_pipe_gets(run_on_terminal, run_live):
    for arguments in (("get", KEY), ("get", KEY, "-o", "json")):
        displayed = run_on_terminal(*arguments)
        piped = run_live(*arguments)
        assert json.loads(displayed) == piped.json
        assert ORDINARY in displayed
        assert "\u202e" in piped.out
    assert run_live("get", KEY, "--text").out == VALUE + "\n"


@pytest.mark.parametrize("flag", ["--raw", "--text"])
def test_unescaped_value_is_the_same_on_a_terminal(run_on_terminal, run_live, monkeypatch, flag):
    monkeypatch.setattr(Screen, "buffer", io.BytesIO(), raising=False)
    run_on_terminal("get", KEY, flag)
    assert Screen.buffer.getvalue().decode() == run_live("get", KEY, flag).out


def test_escapes_keep_table_columns_aligned(run_on_terminal):
    header, row = run_on_terminal("get", "/terminal/", "--prefix", "-o", "table").splitlines()
    assert header.index("VALUE") == row.index('"')


def test_line_endings_and_tabs_are_kept():
    assert escape_for_terminal("a\tb\r\nc\rd\n") == "a\tb\r\nc\\u000dd\n"


def test_displayed_shell_argument_names_the_same_key():
    assert shell_quote("/a\u202e", Terminal(Screen())) == r"$'/a\xe2\x80\xae'"
    assert shell_quote("/a\u202e", io.StringIO()) == "'/a\u202e'"


def test_progress_line_keeps_only_its_own_control_sequence(monkeypatch):
    screen = Screen()
    monkeypatch.setattr(sys, "stderr", Terminal(screen))
    redraw_line("\x1b[2J")
    assert screen.getvalue() == CLEAR_LINE + "\\u001b[2J"


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("danube_raft_cli", "node", "start", "--config", KEY),
        ("danube_raft_cli", "node", "start", "--data-dir", f"/dev/null{KEY}"),
        ("danube_raft_cli.etcd_command", "--config-file", KEY),
        ("danube_raft_cli.etcd_command", "--check", "--config-file", KEY),
    ],
)
def test_errors_of_node_are_escaped_on_real_terminal(arguments):
    controller, terminal = os.openpty()
    with os.fdopen(controller, "rb", buffering=0) as reader:
        with os.fdopen(terminal, "wb") as writer:
            tty.setraw(writer)
            subprocess.run([sys.executable, "-m", *arguments], stdout=writer, stderr=writer, timeout=30, check=False)
        output = b""
        with suppress(OSError):  # the end of a terminal's output
            while chunk := reader.read(4_096):
                output += chunk
    assert b"\\u202e" in output
    assert set(output.decode()).isdisjoint(UNSAFE)
