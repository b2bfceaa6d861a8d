"""A directory that one node uses at a time, with small files that a crash cannot tear.

The text of the file `lock` describes the holder. The lock itself (flock(2)) belongs to the open file, not to the process. Child
processes inherit it, so the directory stays locked until the last of them has ended.

Small files are JSON with a CRC32 over the other fields. After a crash, each has either its old or its new content.

`data_dir.py` knows what the files mean.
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

import psutil

from danube_raft.errors import ConfigInvalid, Corrupt, DataDirInUse, DiskFull
from danube_raft.storage.files import CHECK_DISK, CHECK_OWNER, DISK, FORBIDDEN, disk_failed
from danube_raft.storage.ownership import foreign_obstacle, is_shared, user_name, wrong_owner

SMALL_FILE_MAX_BYTES = 16384
"""Maximum size of a small file; the configuration fits in as base64."""
LOCK_POLL_MS = 20
START_TOLERANCE_S = 2.0
"""If the start time of a process differs by more from the one in the lock, the system has reused the holder's pid."""

_CHOOSE_ANOTHER = "choose a directory that this user can write to"
_MISUSE = frozenset(
    (
        errno.EACCES,
        errno.EPERM,
        errno.EROFS,
        errno.ENOTDIR,
        errno.EEXIST,
        errno.EISDIR,
        errno.ELOOP,
        errno.ENAMETOOLONG,
        errno.ENOENT,
    )
)
"""Errors that the operator's choice of directory explains. All others are errors of the disk."""


class HeldDir:
    """One directory. Its files can be read and written while it is locked."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path).absolute()
        self._lock: int | None = None
        self._addresses = ("", "")

    @property
    def lock_fd(self) -> int:
        """File descriptor of the held lock, for child processes to inherit."""
        assert self._lock is not None, "the data directory is not held"
        return self._lock

    def release(self) -> None:
        """Release the lock, unless child processes still hold it. May be called again."""
        descriptor, self._lock = self._lock, None
        if descriptor is not None:
            os.close(descriptor)

    @contextmanager
    def _locked(self, descriptor: int, wait_ms: int = 0) -> Iterator[None]:
        """Lock the directory by its open lock file. It stays locked after the `with` block, unless that raises an error."""
        try:
            self._wait_for_lock(descriptor, wait_ms)
            self._lock = descriptor
            yield
        except Exception:
            self._lock = None
            os.close(descriptor)
            raise

    def _wait_for_lock(self, descriptor: int, wait_ms: int) -> None:
        """If the holder is dead, its children are about to end: wait for them. Raises DataDirInUse."""
        deadline = time.monotonic() + wait_ms / 1000
        while True:
            try:
                with self._disk("lock it"):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                holder = _holder(descriptor)
                if time.monotonic() >= deadline or _alive(holder):
                    raise self._in_use(holder) from None
                time.sleep(LOCK_POLL_MS / 1000)
            else:
                return

    def _describe_holder(self, node_id: int) -> None:
        """Write into the lock file who holds it."""
        raft_address, client_address = self._addresses
        pid = os.getpid()
        holder = {
            "pid": pid,
            "started": psutil.Process(pid).create_time(),
            "node_id": node_id,
            "raft_address": raft_address,
            "client_address": client_address,
        }
        text = json.dumps(holder).encode() + b"\n"
        # The lock holds without its text, which needs room on a file system that writes every change to a new place.
        with suppress(DiskFull), self._disk("write its lock"):
            os.pwrite(self.lock_fd, text, 0)
            os.ftruncate(self.lock_fd, len(text))

    def _in_use(self, holder: dict[str, Any]) -> DataDirInUse:
        pid = holder.get("pid", "unknown")
        who = f"process {pid} (node {holder.get('node_id', 0)}, {holder.get('raft_address') or 'no address'})"
        ended = "" if _alive(holder) else ", which has ended while its child processes still run"
        return DataDirInUse(
            f"data directory {self.path} is in use by {who}{ended}; stop it or choose another data_dir",
            holder,
        )

    def _read(self, name: str) -> dict[str, Any] | None:
        """Read the fields of a small file; None if the file does not exist. Raises Corrupt."""
        assert self._lock is not None, "the data directory is not held"
        with self._disk(f"read {name}"):
            try:
                with (self.path / name).open("rb") as file:
                    data = file.read(SMALL_FILE_MAX_BYTES)
            except FileNotFoundError:
                return None
        try:
            fields = json.loads(data)
        except (ValueError, RecursionError):
            raise self._damaged(name, "is not valid JSON") from None
        if not isinstance(fields, dict) or fields.pop("crc32", None) != _checksum(fields):
            raise self._damaged(name, "does not match its checksum")
        return _Fields(self.path / name, fields)

    def _write(self, name: str, fields: dict[str, Any]) -> None:
        """Replace a small file; durable on return."""
        assert self._lock is not None, "the data directory is not held"
        data = json.dumps({**fields, "crc32": _checksum(fields)}).encode() + b"\n"
        with self._disk(f"write {name}"):
            DISK.write_whole(self.path / name, (0, data))

    def _damaged(self, name: str, what: str) -> Corrupt:
        return Corrupt(f"{self.path / name} {what}")

    @contextmanager
    def _disk(self, doing: str) -> Iterator[None]:
        """Turn OSError into ConfigInvalid or DiskFailed, with what was being done and the way out."""
        try:
            yield
        except BlockingIOError:
            raise
        except OSError as error:
            said = f"data_dir = {str(self.path)!r}: cannot {doing}: {error.strerror or error}"
            used = os.path.lexists(self.path / "identity.json")
            # If a node has run here, the directory was writable: the file system has turned read-only after an error.
            turned = error.errno == errno.EROFS and used
            if error.errno in _MISUSE and not turned:
                way_out = self._ownership_advice(error) or (CHECK_OWNER if used else _CHOOSE_ANOTHER)
                raise ConfigInvalid(f"{said}; {way_out}") from None
            raise disk_failed(error, f"{said}; {CHECK_DISK}") from None

    def _ownership_advice(self, error: OSError) -> str:
        """The wrong owner that has caused `error`, and the remedy; empty if the error has another cause."""
        path = Path(error.filename) if isinstance(error.filename, str | Path) else self.path
        obstacle = foreign_obstacle(path) if error.errno in FORBIDDEN else None
        if obstacle is None:
            return ""
        cause, user, quoted = wrong_owner(path), user_name(os.geteuid()), shlex.quote(str(self.path))
        if obstacle.is_relative_to(self.path) and not is_shared(self.path):
            return f"{cause}; if the node runs as user {user}, run `chown -R {user} {quoted}` as root; otherwise run this as the node's user"
        if obstacle in self.path.parents and os.access(obstacle, os.X_OK, effective_ids=True):
            return f"{cause}; create the directory as root with `install -d -o {user} -m 0700 {quoted}`, or {_CHOOSE_ANOTHER}"
        return f"{cause}; {_CHOOSE_ANOTHER}"


class _Fields(dict[str, Any]):
    """The fields of a small file. Its checksum does not prove its name: people and repairs of file systems put files in wrong places."""

    def __init__(self, path: Path, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self._path = path

    def __missing__(self, name: str) -> Any:
        raise Corrupt(f"{self._path} has no {name}: this is another file")


def _checksum(fields: dict[str, Any]) -> int:
    return crc32(json.dumps(fields, sort_keys=True).encode())


def _holder(descriptor: int) -> dict[str, Any]:
    """Read the description of the holder from the lock file; empty while the holder writes it."""
    try:
        found = json.loads(os.pread(descriptor, SMALL_FILE_MAX_BYTES, 0))
    except ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def _alive(holder: dict[str, Any]) -> bool:
    """Whether the process that took the lock still runs; true if that cannot be determined."""
    pid, started = holder.get("pid"), holder.get("started")
    if type(pid) is not int or not isinstance(started, int | float):
        return True
    try:
        process = psutil.Process(pid)
        same = abs(process.create_time() - started) <= START_TOLERANCE_S
        return same and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
    except (psutil.Error, ValueError):
        return True
