"""The directory for the Unix sockets between a node's processes: `run/` in the data directory, or a temporary one.

Some file systems do not support Unix sockets, such as exFAT and Windows folders in WSL. The supervisor then creates a
private directory elsewhere.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import shutil
import socket
import tempfile
from pathlib import Path

from danube_raft.config.addresses import LOCAL_SOCKET_NAME
from danube_raft.errors import ConfigInvalid
from danube_raft.node.transport.local_edge import INTERNAL_SOCKET_NAME
from danube_raft.storage.files import convert_os_errors, disk_error, open_own_file


def clear_run_dir(run_dir: Path) -> None:
    """Delete the socket files of the last boot epoch, whose processes have all exited. Raises DiskFailed."""
    try:
        run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in run_dir.iterdir():
            if path.name in (LOCAL_SOCKET_NAME, INTERNAL_SOCKET_NAME) or path.is_socket():
                path.unlink()
    except OSError as error:
        raise disk_error(error, f"cannot clear {run_dir}: {error.strerror or error}; check the disk") from None


def choose_socket_dir(run_dir: Path) -> str:
    """Return the socket directory for the node with this `run/`. Raises ConfigInvalid if there is no usable location.

    `run_dir` is a relative path, which keeps it within the ipc length limit. Only the node's user can access the files.
    """
    if _supports_sockets(run_dir):
        return str(run_dir)
    try:
        return _create_private_temp_dir()
    except OSError as error:
        raise ConfigInvalid(
            f"the file system of {run_dir.absolute().parent} does not support Unix sockets, "
            f"and no temporary directory can be created for them: {error.strerror or error}. "
            "Set TMPDIR to a writable directory, or move data_dir to another file system"
        ) from None


def redirect_local_socket(run_dir: Path, socket_dir: str) -> None:
    """Record for clients that the socket of `client_listen = local` is in `socket_dir` (`ipc_url`).

    Raises DiskFailed.
    """
    path = run_dir / LOCAL_SOCKET_NAME
    with convert_os_errors(path, "write"), os.fdopen(open_own_file(path), "wb") as file:
        file.write(os.fsencode(Path(socket_dir, LOCAL_SOCKET_NAME)))


def _supports_sockets(directory: Path) -> bool:
    """Whether the directory supports Unix sockets. Also true if no file can be created, which is a disk fault."""
    trial_path = directory / f"trial.{os.getpid()}"
    try:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(trial_path))
    except OSError:
        with contextlib.suppress(OSError):
            # The failed bind may have left a file of another type.
            trial_path.unlink(missing_ok=True)
            with trial_path.open("xb") as file:
                file.write(b"a file")
            return False
    finally:
        with contextlib.suppress(OSError):
            trial_path.unlink()
    return True


@functools.cache
def _create_private_temp_dir() -> str:
    """Create a private directory that is deleted when this process exits."""
    path = tempfile.mkdtemp(prefix="danube-raft-")
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    return path
