"""Output never blocks, whatever kind of stream has stalled, and every line is either delivered or counted."""

import os
import pty
import re
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.nodes.real_node import WAIT_S

PREAMBLE = """
import os, sys
from danube_raft.node.system.output import relay_standard_streams
relay = relay_standard_streams(lambda count: f"dropped {count}\\n")
"""
LINE_COUNT = 3_000
FLOOD = f"""
for number in range({LINE_COUNT}):
    print(f"line {{number}}", "x" * (number % 7 * 900), "end", file=sys.stderr)
print(relay.read_drops()["log_lines_dropped"])
"""


def open_stream(kind):
    """The descriptors for reading and for writing."""
    if kind == "socket":
        return [end.detach() for end in socket.socketpair()]
    return pty.openpty() if kind == "terminal" else os.pipe()


@contextmanager
def program(source, stderr):
    command = [sys.executable, "-c", PREAMBLE + source]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pipe", "socket", "terminal"])
def test_stalled_reader_blocks_neither_writes_nor_exit(kind):
    read_fd, write_fd = open_stream(kind)
    with os.fdopen(read_fd, "rb"), os.fdopen(write_fd, "wb"), program(FLOOD + "sys.stdin.read()", write_fd) as process:
        assert int(process.stdout.readline()) > 0
        assert os.get_blocking(write_fd), "other programs share this flag"
        process.stdin.close()
        assert process.wait(WAIT_S) == 0


@pytest.mark.parametrize("is_blocking", [True, False])
def test_each_line_is_delivered_whole_or_reported_as_dropped(is_blocking):
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, is_blocking)
    with os.fdopen(read_fd) as reader, program(FLOOD + "sys.stdin.read()", write_fd) as process:
        os.close(write_fd)
        drop_count = int(process.stdout.readline())
        numbers, reported_count = [], 0
        while len(numbers) + reported_count < LINE_COUNT:
            line = reader.readline()
            if line.startswith("dropped"):
                reported_count += int(line.split()[1])
            else:
                numbers.append(int(re.fullmatch(r"line (\d+) x* end\n", line)[1]))
    assert reported_count == drop_count > 0
    assert numbers == sorted(set(numbers))


def test_traceback_of_uncaught_error_is_delivered_before_exit():
    with program("raise ValueError('last words')", subprocess.PIPE) as process:
        assert process.stderr.read().endswith(b"ValueError: last words\n")


@pytest.mark.parametrize("kind", ["closed pipe", "read-only file"])
def test_failed_writes_are_counted_as_dropped(kind):
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    source = "print('a\\nb', file=sys.stderr)\nwhile relay.read_drops()['log_lines_dropped'] != 2: os.sched_yield()"
    with (
        os.fdopen(write_fd, "wb") as pipe,
        Path(__file__).open("rb") as file,
        program(source, pipe if kind == "closed pipe" else file) as process,
    ):
        assert process.wait(WAIT_S) == 0
