"""Text is preserved in every locale: in input, and in output to pipes, terminals and other programs."""

import io
import os
import subprocess
import sys

import pytest

from danube_raft import MetadataStore
from danube_raft_cli.options import key_to_env_value, parse_text_argument
from danube_raft_cli.output import configure_stdout_encoding, print_line

ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
"""A locale without UTF-8, which every system has."""
TEXT = "5 €, é, 😀"


class Terminal(io.TextIOWrapper):
    """A stream of this encoding that somebody looks at."""

    def isatty(self):
        return True


def run(node, settings, *arguments):
    """What a process of its own writes."""
    command = [sys.executable, "-m", "danube_raft_cli", *arguments]
    environment = {**os.environ, "DANUBE_RAFT_ENDPOINTS": node.endpoint, **settings}
    done = subprocess.run(command, capture_output=True, env=environment, timeout=30, check=False)
    return done.stdout, done.stderr, done.returncode


def test_programs_and_files_get_utf_8_in_every_locale(node):
    shown = f'"{TEXT}"\n'.encode()
    assert run(node, ASCII, "put", "/é", TEXT) == (b"OK\n", b"", 0)
    assert list(node.records) == ["/é"]
    assert run(node, ASCII, "get", "/é") == (shown, b"", 0)
    assert run(node, {"PYTHONIOENCODING": "latin-1"}, "get", "/é") == (shown, b"", 0)
    assert run(node, ASCII, "cas", "/é", shown.decode().strip(), "new") == (b"swapped\n", b"", 0)
    _, error, code = run(node, ASCII, "get", "/€")
    assert (error, code) == (b"error: key '/\\u20ac' does not exist\n", 3)


def test_the_help_can_be_read_in_every_locale(node):
    for settings in (ASCII, {"PYTHONIOENCODING": "latin-1"}):
        shown, error, code = run(node, settings, "cluster", "start", "--help")
        assert (error, code) == (b"", 0)
        assert "ready endpoints=" in shown.decode()


@pytest.mark.parametrize(
    ("encoding", "shown"),
    [
        ("utf-8", TEXT),
        ("latin-1", r"5 \u20ac, é, \ud83d\ude00"),
        ("ascii", r"5 \u20ac, \u00e9, \ud83d\ude00"),
    ],
)
def test_a_terminal_shows_what_it_lacks_as_json_does(encoding, shown, monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", Terminal(written, encoding=encoding))
    configure_stdout_encoding()
    print_line(TEXT)
    assert written.getvalue() == f"{shown}\n".encode(encoding)


def test_other_programs_get_keys_in_utf_8():
    assert os.fsencode(key_to_env_value("/é€")) == "/é€".encode()
    assert parse_text_argument(key_to_env_value("/é€")) == "/é€"
    assert parse_text_argument("no \udcff text") == "no \udcff text"


def test_ls_takes_a_path_that_is_no_text(tell, live):
    with MetadataStore(live.endpoint) as store:
        store.put(b"/listed\xff/a", 1)
        assert len(tell("ls", os.fsdecode(b"/listed\xff")).out.splitlines()) == 1
        store.delete(b"/listed\xff/a")
