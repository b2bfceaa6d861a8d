"""Reads a snapshot or a dump from a gzip file, or from a zip file with one entry, as k3s writes it.

- The format is detected from the content, never from the file name.
- Decompression is streamed. Unexpected content is rejected after its first chunk.
- A snapshot has no fixed size limit. It must end where its own structure declares, and fit the free space in $TMPDIR.
  The compression ratio is no sign of a bomb, because a store of repetitive values compresses just as well.
- A truncated or corrupt archive raises Corrupt. A format that is recognized but not supported raises InvalidArgument,
  because the file may well be intact.

The caller stores the content and verifies it.
"""

from __future__ import annotations

import errno
import gzip
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Final, NamedTuple, cast

from danube_raft.errors import Corrupt, InvalidArgument
from danube_raft.etcd.files.bolt_reader import declared_file_bytes, is_bolt_file
from danube_raft.storage.snapshot_file import MAGIC, read_until_footer
from danube_raft.text_encoding import decode_text

CHUNK_BYTES: Final = 1 << 20
MAX_DUMP_BYTES: Final = 1 << 30
"""A dump is held in memory."""
MAX_BOLT_PREALLOCATION_BYTES: Final = 32 << 20
"""bbolt extends its file ahead of the pages in use. It either doubles the size, or adds 16 MiB."""
RESERVED_SPACE_DIVISOR: Final = 10
"""A tenth of the free space stays free, because a node may be on the same disk."""
GZIP: Final = "gzip"
ZIP: Final = "zip"
AGE: Final = "age encryption"
_SIGNATURES: Final = (
    (GZIP, 0, b"\x1f\x8b"),
    (ZIP, 0, b"PK\x03\x04"),
    (ZIP, 0, b"PK\x05\x06"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("lzma", 0, b"\x5d\0\0"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("bzip2", 0, b"BZh"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("lzip", 0, b"LZIP"),
    ("Snappy", 0, b"\xff\x06\0\0sNaPpY"),
    ("Unix compress", 0, b"\x1f\x9d"),
    ("7z", 0, b"7z\xbc\xaf\x27\x1c"),
    ("RAR", 0, b"Rar!\x1a\x07"),
    ("tar", 257, b"ustar"),
    (AGE, 0, b"age-encryption.org/"),
    (AGE, 0, b"-----BEGIN AGE ENCRYPTED FILE-----"),
    ("OpenSSL encryption", 0, b"Salted__"),
    ("PGP encryption", 0, b"-----BEGIN PGP MESSAGE"),
)
"""(format, offset, magic number)"""
_ZIP_ENCRYPTED_FLAG: Final = 0x1
"""A flag of a zip entry."""


class ContentType(NamedTuple):
    """A kind of file that a command reads."""

    name: str
    matches_leading_bytes: Callable[[bytes], bool]
    """Whether a file that starts with these bytes is of this kind."""
    load_command: str
    """The command that loads such a file."""


def _is_snapshot(file_head: bytes) -> bool:
    """In a tar file, the first page of an etcd snapshot can lie where bbolt has its second meta page."""
    return file_head.startswith(MAGIC) or (is_bolt_file(file_head) and not _detect_format(file_head))


SNAPSHOT_CONTENT: Final = ContentType(
    "a snapshot",
    _is_snapshot,
    "`danube-raft restore --from` or `danube-raft node recover --from`",
)
DUMP_CONTENT: Final = ContentType(
    "JSON",
    lambda file_head: decode_text(file_head, "replace").lstrip().startswith("{"),
    "`danube-raft import`",
)


def extract(source: IO[bytes], name: str, expected_type: ContentType) -> Iterator[bytes] | None:
    """Return the decompressed chunks of the seekable file `source`, or None if the file is no archive.

    `name` is the file's name in messages. The call and the iteration raise Corrupt, InvalidArgument or OSError.
    """
    file_head = source.read(CHUNK_BYTES)
    source.seek(0)
    # The keys and values in an uncompressed file could imitate the signature of tar.
    if expected_type.matches_leading_bytes(file_head):
        return None

    file_format = _detect_format(file_head)
    if file_format in (GZIP, ZIP):
        return _decompress(source, name, file_format, expected_type)
    if file_format == AGE:
        raise InvalidArgument(
            f"cannot read {name}: it is encrypted with age; pass its private key with --identity FILE"
        )
    if file_format:
        raise InvalidArgument(
            f"cannot read {name}: its format is {file_format}, but only gzip and zip are supported; unpack the file "
            "first"
        )
    if expected_type is DUMP_CONTENT and SNAPSHOT_CONTENT.matches_leading_bytes(file_head):
        raise InvalidArgument(f"{name} is a snapshot, not JSON: load it with {SNAPSHOT_CONTENT.load_command}")
    return None


def _detect_format(file_head: bytes) -> str:
    return next((name for name, offset, magic in _SIGNATURES if file_head.startswith(magic, offset)), "")


def _decompress(source: IO[bytes], name: str, file_format: str, expected_type: ContentType) -> Iterator[bytes]:
    archive_label = f"the {file_format} file {name}"
    open_content = _open_gzip_content if file_format == GZIP else _open_only_zip_entry
    with _report_corruption(archive_label), open_content(source, archive_label) as (stream, declared_bytes):
        file_head = stream.read(CHUNK_BYTES)
        _check_content(file_head, archive_label, expected_type)
        stream.seek(0)

        chunks: Iterator[bytes] = iter(partial(stream.read, CHUNK_BYTES), b"")
        if expected_type is DUMP_CONTENT:
            chunks = _limit_size(chunks, declared_bytes, MAX_DUMP_BYTES, archive_label)
        elif file_head.startswith(MAGIC):
            chunks = _limit_to_free_space(read_until_footer(stream, name), declared_bytes)
        else:
            used_bytes = declared_file_bytes(file_head)
            chunks = _limit_size(chunks, declared_bytes, 2 * used_bytes + MAX_BOLT_PREALLOCATION_BYTES, archive_label)
            chunks = _limit_to_free_space(chunks, max(declared_bytes, used_bytes))

        yield from chunks
        # This read also verifies the archive's checksum.
        if stream.read(1):
            raise Corrupt(f"{archive_label} has data after the end of its snapshot, or a corrupt frame")


def _limit_size(chunks: Iterator[bytes], declared_bytes: int, max_bytes: int, archive_label: str) -> Iterator[bytes]:
    error = InvalidArgument(f"{archive_label} expands to more than {max_bytes} bytes; if you trust it, unpack it first")
    return _raise_above(chunks, declared_bytes, max_bytes, error)


def _limit_to_free_space(chunks: Iterator[bytes], declared_bytes: int) -> Iterator[bytes]:
    usage = shutil.disk_usage(tempfile.gettempdir())
    # Some file systems report no size.
    if not usage.total:
        return chunks
    max_bytes = usage.free - usage.free // RESERVED_SPACE_DIVISOR
    error = OSError(errno.ENOSPC, f"it expands to more than {max_bytes} bytes, which is most of the free space")
    return _raise_above(chunks, declared_bytes, max_bytes, error)


def _raise_above(chunks: Iterator[bytes], declared_bytes: int, max_bytes: int, error: Exception) -> Iterator[bytes]:
    """Yield at most `max_bytes`, and nothing if the content is declared to be larger."""
    total_bytes = 0
    for chunk in chunks:
        total_bytes += len(chunk)
        if max(total_bytes, declared_bytes) > max_bytes:
            raise error
        yield chunk


def _check_content(file_head: bytes, archive_label: str, expected_type: ContentType) -> None:
    """Raise an error unless `file_head` is the start of the expected content."""
    if expected_type.matches_leading_bytes(file_head):
        return
    if inner_format := _detect_format(file_head):
        raise InvalidArgument(f"{archive_label} contains a file in the format {inner_format}; unpack both layers first")
    for candidate_content_type in (SNAPSHOT_CONTENT, DUMP_CONTENT):
        if candidate_content_type.matches_leading_bytes(file_head):
            raise InvalidArgument(
                f"{archive_label} contains {candidate_content_type.name}, not {expected_type.name}: load it with "
                f"{candidate_content_type.load_command}"
            )
    if not file_head:
        raise Corrupt(f"{archive_label} has no content")
    raise Corrupt(f"{archive_label} does not contain {expected_type.name}")


@contextmanager
def _open_gzip_content(source: IO[bytes], _archive_label: str) -> Iterator[tuple[IO[bytes], int]]:
    """Yield the content of a gzip file, and 0 for its size, which the format stores only modulo 4 GiB."""
    with gzip.GzipFile(fileobj=source, mode="rb") as content_stream:
        yield cast("IO[bytes]", content_stream), 0


@contextmanager
def _open_only_zip_entry(source: IO[bytes], archive_label: str) -> Iterator[tuple[IO[bytes], int]]:
    """Yield the only file in a zip file, and its size. Directories and the metadata that macOS adds do not count."""
    with zipfile.ZipFile(source) as zip_file:
        entries = [
            entry
            for entry in zip_file.infolist()
            if not entry.filename.endswith("/") and not entry.filename.startswith("__MACOSX/")
        ]
        if len(entries) != 1:
            raise InvalidArgument(
                f"{archive_label} contains {len(entries)} files, but exactly one is supported; unpack the file to "
                "read first"
            )
        (entry,) = entries

        if entry.flag_bits & _ZIP_ENCRYPTED_FLAG:
            raise InvalidArgument(f"{archive_label} is encrypted; unpack it first")
        # Python decompresses the other methods without a bound on the output of one call.
        if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise InvalidArgument(
                f"{archive_label} uses compression method {entry.compress_type}, but only deflate is supported; "
                "unpack it first"
            )
        with zip_file.open(entry) as content_stream:
            yield content_stream, entry.file_size


@contextmanager
def _report_corruption(archive_label: str) -> Iterator[None]:
    """Convert the errors of the decompressors to Corrupt."""
    try:
        yield
    except EOFError:
        raise Corrupt(f"{archive_label} is truncated") from None
    except zipfile.BadZipFile as error:
        # The directory of a zip file is at its end, so truncation cannot be distinguished from corruption.
        raise Corrupt(f"{archive_label} is truncated or corrupt: {error}") from None
    except (gzip.BadGzipFile, zlib.error, ValueError, RuntimeError, OverflowError) as error:
        raise Corrupt(f"{archive_label} is corrupt: {error}") from None
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        raise Corrupt(f"{archive_label} is corrupt: it has an invalid offset") from None
