"""Whether stored backups are still intact, so that retention does not count a corrupt file as a backup.

- A plain backup is intact if it matches the SHA-256 at its end.
- A node cannot decrypt a backup. An encrypted backup is intact if it has a header and a payload, and still has the
  content that this node wrote or first read.
- A file is corrupt only if two reads return the same bad content, because a read can fail silently.
- A file that cannot be read, or that a newer release wrote, is neither intact nor corrupt.

A verdict holds while the file keeps its size and modification time, so a running node reads each backup only once.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import NamedTuple

from danube_raft.backup.encryption import SIGNATURES
from danube_raft.backup.location import Location, StoredFile
from danube_raft.errors import DanubeRaftError
from danube_raft.storage.snapshot_file import FORMAT, MAGIC, MIN_FILE_BYTES, SHA_BYTES

MAX_AGE_HEADER_BYTES = 4 << 20
_AGE_HEADER_END_PATTERN = re.compile(rb"\n--- [A-Za-z0-9+/]{43}\n")


class Verdict(NamedTuple):
    """Whether one version of a file is intact."""

    is_intact: bool | None
    """None if the file could not be verified."""
    size_bytes: int
    modified_at: float | None
    """None for a backup that has just been written and verified, until a listing shows its time."""
    sha256: str
    """The SHA-256 of the intact content, as `sha256sum` prints it; empty if the file was never intact."""

    def holds_for(self, file: StoredFile) -> bool:
        is_unchanged = self.size_bytes == file.size_bytes and self.modified_at in (None, file.modified_at)
        return is_unchanged and self.is_intact is not None


class _Content(NamedTuple):
    """What one read shows of a file."""

    head: bytes
    sha256: str
    ends_with_own_sha256: bool


def judge_file(location: Location, file: StoredFile, previous: Verdict | None) -> Verdict:
    """Return the verdict on a backup, reading it unless `previous` still holds. Raises DanubeRaftError."""
    if previous and previous.holds_for(file):
        return previous._replace(modified_at=file.modified_at)

    known_sha256 = previous.sha256 if previous else ""
    content = _hash_content(location.read(file.name))
    if _is_intact(content, known_sha256):
        return Verdict(True, file.size_bytes, file.modified_at, content.sha256)
    if content.head.startswith(MAGIC) and content.head[len(MAGIC) :][:1] > bytes([FORMAT]):
        raise DanubeRaftError(f"{location.address(file.name)} has the format of a newer release")
    if content != _hash_content(location.read(file.name)):
        raise DanubeRaftError(f"two reads of {location.address(file.name)} returned different content")
    return Verdict(False, file.size_bytes, file.modified_at, known_sha256)


def _hash_content(chunks: Iterable[bytes]) -> _Content:
    hasher = hashlib.sha256()
    head = b""
    tail = b""
    for chunk in chunks:
        head += chunk[: MAX_AGE_HEADER_BYTES - len(head)]
        unhashed_bytes = tail + chunk
        hasher.update(memoryview(unhashed_bytes)[:-SHA_BYTES])
        tail = unhashed_bytes[-SHA_BYTES:]

    ends_with_own_sha256 = hasher.digest() == tail
    hasher.update(tail)
    return _Content(head, hasher.hexdigest(), ends_with_own_sha256)


def _is_intact(content: _Content, known_sha256: str) -> bool:
    if not content.head.startswith(SIGNATURES):
        return content.ends_with_own_sha256
    if known_sha256:
        return content.sha256 == known_sha256
    header_end = _AGE_HEADER_END_PATTERN.search(content.head)
    return header_end is not None and len(content.head) > header_end.end() + MIN_FILE_BYTES
