"""A local copy of the revision that is being restored, so that an interrupted restore can be run again.

The writes of a restore push old revisions out of the history, possibly including the revision that it restores. The
keys are therefore saved before the first write, and the file is deleted when the restore is complete. The file is read
only if the revision is compacted. The times of revisions are compacted too, so for `--before`, the name of the file
records which revision the time has selected.

Format: a MessagePack stream of `KeyVersion` tuples, then the SHA-256 of `_CHECKSUM_PREFIX` and that stream. Only the
owner can read the file.
"""

from __future__ import annotations

import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import NamedTemporaryFile

import msgpack

from ..copying.plan import KeyVersion
from ..output import warn

_FORMAT_VERSION = 1
_CHECKSUM_BYTES = 32
_CHECKSUM_PREFIX = b"complete"


def _path_stem(cluster_id: int, prefix: bytes, exact: bool, before_ms: int | None) -> Path:
    # `Path.home` raises for a user without a home directory.
    state_dir = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111
    scope_hash = sha256(msgpack.packb((_FORMAT_VERSION, cluster_id, prefix, exact))).hexdigest()[:16]
    time_suffix = "" if before_ms is None else f"-before-{before_ms}"
    return Path(state_dir, "danube-raft", f"restore-{scope_hash}{time_suffix}")


def find_checkpoint_revision(cluster_id: int, prefix: bytes, exact: bool, before_ms: int) -> int | None:
    """The revision that an interrupted restore has selected for this time, if any."""
    stem = _path_stem(cluster_id, prefix, exact, before_ms)
    with suppress(OSError):
        for path in stem.parent.glob(f"{stem.name}-*"):
            revision = path.name.removeprefix(f"{stem.name}-")
            if revision.isdecimal():
                return int(revision)
    return None


class Checkpoint:
    """The file for one restore, in `$XDG_STATE_HOME/danube-raft`."""

    def __init__(
        self, cluster_id: int, prefix: bytes, exact: bool, revision: int, before_ms: int | None = None
    ) -> None:
        self.path = Path(f"{_path_stem(cluster_id, prefix, exact, before_ms)}-{revision}")

    def load(self) -> list[KeyVersion] | None:
        """Return the saved keys, or None if the file is missing or fails its checksum."""
        try:
            data = self.path.read_bytes()
        except OSError:
            return None

        content = memoryview(data)[:-_CHECKSUM_BYTES]
        checksum = sha256(_CHECKSUM_PREFIX)
        checksum.update(content)
        if checksum.digest() != data[-_CHECKSUM_BYTES:]:
            warn(f"ignoring the checkpoint {self.path}: checksum mismatch; it is damaged, or from release 0.3.0")
            return None

        unpacker = msgpack.Unpacker(max_buffer_size=len(data))
        unpacker.feed(content)
        return [KeyVersion(*fields) for fields in unpacker]

    def save(self, versions: list[KeyVersion]) -> None:
        """Write the checkpoint. A failure is only a warning, because the restore works without it."""
        pack = msgpack.Packer().pack
        checksum = sha256(_CHECKSUM_PREFIX)
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with NamedTemporaryFile(dir=self.path.parent, prefix=".restore-") as file:
                for packed_version in map(pack, versions):
                    checksum.update(packed_version)
                    file.write(packed_version)
                file.write(checksum.digest())
                file.flush()
                os.fsync(file.fileno())
                self.delete()
                os.link(file.name, self.path)
        except OSError as error:
            warn(
                f"cannot write the checkpoint {self.path}: {error.strerror}. If this restore is interrupted, its "
                "revision may be compacted before you run it again. Set XDG_STATE_HOME to a writable directory"
            )

    def delete(self) -> None:
        """Remove the checkpoint, if it exists."""
        with suppress(OSError):
            self.path.unlink()
