"""Where a node's sockets are created if the data directory's file system does not support Unix sockets."""

import errno
import os
import socket
import tempfile
from pathlib import Path

import pytest

from danube_raft.errors import ConfigInvalid
from danube_raft.node.transport import socket_dir
from danube_raft.node.transport.local_edge import LocalEdge, open_context


class UnsupportedSocket(socket.socket):
    """A socket on exFAT, which leaves an ordinary file behind."""

    def bind(self, address):
        Path(address).touch()
        raise OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    """On a file system without sockets. Temporary directories are elsewhere."""
    (tmp_path / "run").mkdir()
    (tmp_path / "tmp").mkdir()
    socket_dir._create_private_temp_dir.cache_clear()
    with monkeypatch.context() as patch:
        patch.setattr("danube_raft.node.transport.socket_dir.socket.socket", UnsupportedSocket)
        patch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
        yield tmp_path / "run"
    socket_dir._create_private_temp_dir.cache_clear()


def test_sockets_are_in_the_data_directory(tmp_path):
    assert socket_dir.choose_socket_dir(tmp_path) == str(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_unsupported_file_system_uses_private_temp_dir(run_dir):
    directory = Path(socket_dir.choose_socket_dir(run_dir))
    assert directory.parent == run_dir.parent / "tmp"
    assert directory.stat().st_mode & 0o777 == 0o700
    context = open_context()
    edges = [LocalEdge(context, f"ipc://{directory}/a-b", bind, 1) for bind in (True, False)]
    for edge in edges:
        edge.close()
    context.term()
    assert list(run_dir.iterdir()) == []


def test_failing_disk_does_not_move_sockets_to_temp_dir(run_dir, monkeypatch):
    monkeypatch.setattr(UnsupportedSocket, "bind", lambda *_: (_ for _ in ()).throw(OSError(errno.ENOSPC, "")))
    run_dir.rmdir()
    assert socket_dir.choose_socket_dir(run_dir) == str(run_dir)


def test_missing_temp_dir_raises_error_with_remedy(run_dir, monkeypatch):
    (run_dir.parent / "tmp").rmdir()
    with pytest.raises(ConfigInvalid, match=r"does not support Unix sockets.* Set TMPDIR"):
        socket_dir.choose_socket_dir(run_dir)
