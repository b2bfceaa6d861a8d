"""The messages on the pipe from a child process."""

import os
from types import SimpleNamespace

import pytest

from danube_raft.errors import DiskFull
from danube_raft.node.system.child_process import ERROR, PROGRESS, MessageReader, format_message


def test_reader_returns_complete_messages_then_raises_error_and_end():
    lines = f"{format_message(PROGRESS, 'half')}\n{format_message(ERROR, (DiskFull.code, 'no space'))}\n".encode()
    read_fd, write_fd = os.pipe()
    with os.fdopen(read_fd, "rb", 0) as output:
        reader = MessageReader(SimpleNamespace(stdout=output))
        with os.fdopen(write_fd, "wb", 0) as child:
            assert list(reader.read()) == []
            child.write(lines[:5])
            assert list(reader.read()) == []
            child.write(lines[5:])
        messages = reader.read()
        assert next(messages) == (PROGRESS, "half")
        with pytest.raises(DiskFull, match="no space"):
            next(messages)
        with pytest.raises(EOFError):
            reader.read()
