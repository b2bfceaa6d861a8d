"""The messages on the pipe from a child process."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from danube_raft import Node
from danube_raft.errors import DiskFull, Fatal
from danube_raft.node.system import child_process
from danube_raft.node.system.child_process import ERROR, PROGRESS, MessageReader, format_message, start_child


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


def run_child(module):
    with start_child(module, responds=True, stderr=subprocess.DEVNULL) as child:
        return child.communicate(timeout=60)[0].decode().strip()


def test_child_finds_modules_that_only_sys_path_lists(tmp_path, monkeypatch):
    (tmp_path / "only_here.py").write_text("import json, zmq; print('found')")
    for shadowed_name in ("json", "zmq"):
        (tmp_path / f"{shadowed_name}.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    assert run_child("only_here") == "found"


@pytest.mark.parametrize("is_absolute", [False, True])
def test_child_does_not_import_from_working_directory(tmp_path, monkeypatch, is_absolute):
    (tmp_path / "only_here.py").write_text("print('found')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path if is_absolute else "")
    assert run_child("only_here") == ""


def test_child_starts_with_a_very_long_sys_path(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, *(f"/{number:0200}" for number in range(1_000))])
    assert "Beautiful" in run_child("this")


def test_executable_that_is_not_python_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(child_process, "child_command", lambda *_: ["false"])
    with pytest.raises(Fatal, match=r"exited with code 1.* cannot run Python modules, use threads=True"):
        Node(data_dir=str(tmp_path)).start()


@pytest.mark.parametrize(
    ("is_frozen", "executable"), [(True, "/bin/true"), (False, None), (False, ""), (False, "/missing/python")]
)
def test_program_without_interpreter_starts_no_child(tmp_path, monkeypatch, is_frozen, executable):
    monkeypatch.setattr(sys, "frozen", is_frozen, raising=False)
    monkeypatch.setattr(sys, "executable", executable)
    with pytest.raises(OSError, match="interpreter"):
        start_child("json")
    with pytest.raises(Fatal, match="use threads=True"):
        Node(data_dir=str(tmp_path)).start()
