"""A directory that is locked by one node at a time, with small files that are replaced atomically.

The content of the `lock` file describes the lock holder. The lock itself (flock(2)) belongs to the open file, not to
the process. Child processes inherit it, so the directory stays locked until the last of them exits.

Small files are JSON with a CRC32 over the other fields. After a crash, each has either its old or its new content.

`data_dir.py` defines what the files mean.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from danube_raft.errors import ConfigInvalid, Corrupt, DataDirInUse, DiskFull, Fatal
from danube_raft.process_stat import read_process_stat
from danube_raft.storage.files import (
    DISK,
    DISK_ERROR_REMEDY,
    NOT_FOUND_ERRNOS,
    OWNER_REMEDY,
    PERMISSION_ERRNOS,
    disk_error,
    exists,
)
from danube_raft.storage.ownership import (
    describe_wrong_owner,
    find_path_denying_access,
    is_system_or_home_dir,
    user_name,
)

MAX_JSON_FILE_BYTES = 16384
"""Maximum size of a small file. Large enough for a configuration in base64."""
LOCK_POLL_MS = 20
PROCESS_START_TOLERANCE_S = 2.0
"""If a process's start time differs from the time in the lock file by more than this, the PID has been reused."""

_OTHER_DIRECTORY_REMEDY = "choose a directory that this user can write to"
_MISCONFIGURATION_ERRNOS = frozenset(
    (*PERMISSION_ERRNOS, *NOT_FOUND_ERRNOS, errno.EROFS, errno.EEXIST, errno.EISDIR, errno.ENAMETOOLONG)
)
"""Errors caused by the operator's choice of directory. All other errors are treated as disk failures."""


class LockedDir:
    """One directory. Its files can be read and written while it is locked."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path).absolute()
        self._lock_fd: int | None = None
        self._node_addresses = ("", "")

    @property
    def is_locked(self) -> bool:
        """Whether this object holds the lock."""
        return self._lock_fd is not None

    @property
    def lock_fd(self) -> int:
        """File descriptor of the held lock, for child processes to inherit."""
        assert self._lock_fd is not None, "the data directory is not locked"
        return self._lock_fd

    def release(self) -> None:
        """Release the lock, unless child processes still hold it. Idempotent."""
        descriptor = self._lock_fd
        self._lock_fd = None
        if descriptor is not None:
            os.close(descriptor)

    def check_is_unused(self, wait_ms: int) -> None:
        """Raise DataDirInUse if the directory is locked. Changes nothing. Also raises OSError."""
        if exists(self.path / "lock"):
            with self._locked(os.open(self.path / "lock", os.O_RDWR | os.O_CLOEXEC), wait_ms):
                self.release()

    @contextmanager
    def _locked(self, descriptor: int, wait_ms: int = 0) -> Iterator[None]:
        """Lock the directory through its open lock file. The lock outlasts the `with` block unless the block raises."""
        try:
            self._wait_for_lock(descriptor, wait_ms)
            self._lock_fd = descriptor
            yield
        except Exception:
            self._lock_fd = None
            os.close(descriptor)
            raise

    def _wait_for_lock(self, descriptor: int, wait_ms: int) -> None:
        """Take the lock. If its holder is dead, wait for the holder's children to exit. Raises DataDirInUse."""
        deadline = time.monotonic() + wait_ms / 1000
        while True:
            try:
                with self._convert_errors("lock it"):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                holder = _read_lock_holder(descriptor)
                if time.monotonic() >= deadline or _is_holder_alive(holder):
                    raise self._in_use_error(holder) from None
                time.sleep(LOCK_POLL_MS / 1000)
            else:
                return

    def read_stopped_boot_epoch(self) -> int:
        """Return the boot epoch of the last `record_planned_stop`, or 0 if it is unknown."""
        with suppress(OSError):
            boot_epoch = _read_lock_holder(self.lock_fd).get("stopped_boot_epoch")
            if type(boot_epoch) is int:
                return boot_epoch
        return 0

    def record_planned_stop(self, node_id: int, boot_epoch: int) -> None:
        """Record that this boot epoch ended on request. Only a metric depends on it, so it is not made durable."""
        with suppress(Fatal):
            self._write_lock_holder(node_id, boot_epoch)

    def _write_lock_holder(self, node_id: int, stopped_boot_epoch: int = 0) -> None:
        """Record this process as the holder in the lock file, and keep the record of the last planned stop."""
        raft_address, client_address = self._node_addresses
        pid = os.getpid()
        holder = {
            "pid": pid,
            "started": read_process_stat(pid).started_at_s,
            "node_id": node_id,
            "raft_address": raft_address,
            "client_address": client_address,
        }
        stopped_boot_epoch = stopped_boot_epoch or self.read_stopped_boot_epoch()
        if stopped_boot_epoch:
            holder["stopped_boot_epoch"] = stopped_boot_epoch

        text = json.dumps(holder).encode() + b"\n"
        # The lock works without the description. Writing it needs free space on a copy-on-write file system.
        with suppress(DiskFull), self._convert_errors("write its lock"):
            os.pwrite(self.lock_fd, text, 0)
            os.ftruncate(self.lock_fd, len(text))

    def _in_use_error(self, holder: dict[str, Any]) -> DataDirInUse:
        pid = holder.get("pid", "unknown")
        holder_text = f"process {pid} (node {holder.get('node_id', 0)}, {holder.get('raft_address') or 'no address'})"
        if not _is_holder_alive(holder):
            holder_text += ", which has exited while its child processes are still running"
        message = f"data directory {self.path} is in use by {holder_text}; stop it or choose another data_dir"
        return DataDirInUse(message, holder)

    def _read_json(self, name: str) -> dict[str, Any] | None:
        """Read the fields of a small file; None if the file does not exist. Raises Corrupt.

        This needs no lock, because the files are replaced atomically.
        """
        with self._convert_errors(f"read {name}"):
            try:
                with (self.path / name).open("rb") as file:
                    data = file.read(MAX_JSON_FILE_BYTES)
            except FileNotFoundError:
                return None

        try:
            fields = json.loads(data)
        except (ValueError, RecursionError):
            raise self._corrupt_error(name, "is not valid JSON") from None
        if not isinstance(fields, dict) or fields.pop("crc32", None) != _checksum(fields):
            raise self._corrupt_error(name, "does not match its checksum")
        return _JsonFields(self.path / name, fields)

    def _write_json(self, name: str, fields: dict[str, Any]) -> None:
        """Replace a small file; durable on return."""
        assert self._lock_fd is not None, "the data directory is not locked"
        data = json.dumps({**fields, "crc32": _checksum(fields)}).encode() + b"\n"
        with self._convert_errors(f"write {name}"):
            DISK.write_atomically(self.path / name, (0, data))

    def _corrupt_error(self, name: str, problem: str) -> Corrupt:
        return Corrupt(f"{self.path / name} {problem}")

    @contextmanager
    def _convert_errors(self, operation: str) -> Iterator[None]:
        """Convert OSError to ConfigInvalid or DiskFailed, with the operation and the remedy in the message."""
        try:
            yield
        except BlockingIOError:
            raise
        except OSError as error:
            message = f"data_dir = {str(self.path)!r}: cannot {operation}: {error.strerror or error}"
            has_data = os.path.lexists(self.path / "identity.json")
            # If a node has run here, the directory was writable, so an error has made the file system read-only.
            is_remounted_read_only = error.errno == errno.EROFS and has_data
            if error.errno in _MISCONFIGURATION_ERRNOS and not is_remounted_read_only:
                remedy = self._ownership_advice(error) or (OWNER_REMEDY if has_data else _OTHER_DIRECTORY_REMEDY)
                raise ConfigInvalid(f"{message}; {remedy}") from None
            raise disk_error(error, f"{message}; {DISK_ERROR_REMEDY}") from None

    def _ownership_advice(self, error: OSError) -> str:
        """The wrong owner that has caused `error`, and the remedy; empty if the error has another cause."""
        path = Path(error.filename) if isinstance(error.filename, str | Path) else self.path
        access_denying_path = find_path_denying_access(path) if error.errno in PERMISSION_ERRNOS else None
        if access_denying_path is None:
            return ""
        cause = describe_wrong_owner(path)
        user = user_name(os.geteuid())
        quoted_path = shlex.quote(str(self.path))

        if access_denying_path.is_relative_to(self.path) and not is_system_or_home_dir(self.path):
            return (
                f"{cause}; if the node runs as user {user}, run `chown -R {user} {quoted_path}` as root; otherwise run "
                "this as the node's user"
            )
        if access_denying_path in self.path.parents and os.access(access_denying_path, os.X_OK, effective_ids=True):
            return (
                f"{cause}; create the directory as root with `install -d -o {user} -m 0700 {quoted_path}`, or "
                f"{_OTHER_DIRECTORY_REMEDY}"
            )
        return f"{cause}; {_OTHER_DIRECTORY_REMEDY}"


class _JsonFields(dict[str, Any]):
    """The fields of a small file.

    The checksum does not cover the file name, and an operator or a file system repair can put a valid file under the
    wrong name. A missing field therefore raises Corrupt.
    """

    def __init__(self, path: Path, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self._path = path

    def __missing__(self, name: str) -> Any:
        raise Corrupt(f"{self._path} has no field {name}: it holds the content of a different file")


def _checksum(fields: dict[str, Any]) -> int:
    return crc32(json.dumps(fields, sort_keys=True).encode())


def _read_lock_holder(descriptor: int) -> dict[str, Any]:
    """Read the description of the holder from the lock file; empty while the holder writes it."""
    try:
        holder = json.loads(os.pread(descriptor, MAX_JSON_FILE_BYTES, 0))
    except ValueError:
        return {}
    return holder if isinstance(holder, dict) else {}


def _is_holder_alive(holder: dict[str, Any]) -> bool:
    """Whether the process that took the lock still runs; true if that cannot be determined."""
    pid = holder.get("pid")
    process_start_time = holder.get("started")
    if type(pid) is not int or pid < 0 or not isinstance(process_start_time, int | float):
        return True
    try:
        process = read_process_stat(pid)
    except (FileNotFoundError, ProcessLookupError):
        return False
    except OSError:
        return True
    return abs(process.started_at_s - process_start_time) <= PROCESS_START_TOLERANCE_S and not process.is_zombie
