"""Text is preserved in every locale: in input, and in output to pipes, terminals and other programs."""

import io
import os
import subprocess
import sys

import pytest

from danube_raft import MetadataStore
from danube_raft_cli.options import key_to_env_value, parse_text_argument
from danube_raft_cli.output import configure_stdout_encoding, print_line

ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
"""A locale without UTF-8, which every system has."""
TEXT = "5 €, é, 😀"


class Terminal(io.TextIOWrapper):
    """A text stream that claims to be a terminal."""

    def isatty(self):
        return True


def run_process(node, settings, *arguments):
    """Run the command line in a subprocess, and return its stdout, stderr and exit code."""
    command = [sys.executable, "-m", "danube_raft_cli", *arguments]
    environment = {**os.environ, "DANUBE_RAFT_ENDPOINTS": node.endpoint, **settings}
    result = subprocess.run(command, capture_output=True, env=environment, timeout=30, check=False)
    return result.stdout, result.stderr, result.returncode


@pytest.mark.slow
def test_piped_output_is_utf_8_in_every_locale(node):
    output = f'"{TEXT}"\n'.encode()
    assert run_process(node, ASCII_LOCALE, "put", "/é", TEXT) == (b"OK\n", b"", 0)
    assert list(node.records) == ["/é"]
    assert run_process(node, ASCII_LOCALE, "get", "/é") == (output, b"", 0)
    assert run_process(node, {"PYTHONIOENCODING": "latin-1"}, "get", "/é") == (output, b"", 0)
    assert run_process(node, ASCII_LOCALE, "cas", "/é", output.decode().strip(), "new") == (b"swapped\n", b"", 0)
    _, error, code = run_process(node, ASCII_LOCALE, "get", "/€")
    assert (error, code) == (b"error: key '/\\u20ac' does not exist\n", 3)


@pytest.mark.slow
def test_help_prints_in_every_locale(node):
    for settings in (ASCII_LOCALE, {"PYTHONIOENCODING": "latin-1"}):
        output, error, code = run_process(node, settings, "cluster", "start", "--help")
        assert (error, code) == (b"", 0)
        assert "ready endpoints=" in output.decode()


@pytest.mark.parametrize(
    ("encoding", "output"),
    [
        ("utf-8", TEXT),
        ("latin-1", r"5 \u20ac, é, \ud83d\ude00"),
        ("ascii", r"5 \u20ac, \u00e9, \ud83d\ude00"),
    ],
)
def test_terminal_gets_json_escapes_for_unencodable_characters(encoding, output, monkeypatch):
    buffer = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", Terminal(buffer, encoding=encoding))
    configure_stdout_encoding()
    print_line(TEXT)
    assert buffer.getvalue() == f"{output}\n".encode(encoding)


def test_keys_in_environment_variables_are_utf_8():
    assert os.fsencode(key_to_env_value("/é€")) == "/é€".encode()
    assert parse_text_argument(key_to_env_value("/é€")) == "/é€"
    assert parse_text_argument("no \udcff text") == "no \udcff text"


def test_ls_accepts_non_utf_8_path(run_live, live_node):
    with MetadataStore(live_node.endpoint) as store:
        store.put(b"/listed\xff/a", 1)
        assert len(run_live("ls", os.fsdecode(b"/listed\xff")).out.splitlines()) == 1
        store.delete(b"/listed\xff/a")
