"""Every command that reads a snapshot or a dump also reads it from a gzip or zip file, and names other formats."""

import bz2
import gzip
import io
import lzma
import random
import shutil
import sys
import tarfile
import tempfile
import zipfile
from types import SimpleNamespace

import pytest

from danube_raft.config import MIB
from danube_raft.errors import Corrupt, DiskFull, InvalidArgument
from danube_raft.etcd.files import bolt_pages
from danube_raft.etcd.files.bolt_pages import BoltMeta
from danube_raft.offline import archive
from danube_raft.storage.snapshot_file import FOOTER_BYTES, HEADER_BYTES, SnapshotMeta, SnapshotWriter
from tests.support.etcd.etcd_files import extract_real_file
from tests.support.storage.saved_snapshots import save_snapshot

DUMP = b'{"kvs": [{"key": "L2FyY2hpdmU=", "value": "MQ=="}]}'


def make_zip(*contents, method=zipfile.ZIP_DEFLATED, extra_names=()):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as file:
        for name in extra_names:
            file.writestr(name, b"")
        for number, content in enumerate(contents):
            file.writestr(f"backup/{number}", content)
    return buffer.getvalue()


def make_tar(content, directories=()):
    buffer, entry = io.BytesIO(), tarfile.TarInfo("backup")
    entry.size = len(content)
    with tarfile.open(fileobj=buffer, mode="w") as file:
        for directory in map(tarfile.TarInfo, directories):
            directory.type = tarfile.DIRTYPE
            file.addfile(directory)
        file.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def make_encrypted_zip(content):
    data = bytearray(make_zip(content))
    data[data.rindex(b"PK\x01\x02") + 8] |= 1
    return data


SUPPORTED = {
    "gzip": gzip.compress,
    "gzip in two members": lambda data: gzip.compress(data[:9]) + gzip.compress(data[9:]),
    "zip": make_zip,
    "stored zip": lambda data: make_zip(data, method=zipfile.ZIP_STORED),
    "zip of macOS": lambda data: make_zip(data, extra_names=("backup/", "__MACOSX/backup/._0")),
}
UNSUPPORTED = {
    "format is xz": lambda data: lzma.compress(data, preset=0),
    "format is bzip2": bz2.compress,
    "format is zstd": lambda data: b"\x28\xb5\x2f\xfd" + data,
    "format is tar": make_tar,
    "in the format tar": lambda data: gzip.compress(make_tar(data)),
    "in the format gzip": lambda data: make_zip(gzip.compress(data)),
    "contains 2 files": lambda data: make_zip(data, data),
    "contains 0 files": lambda _: make_zip(),
    "only deflate": lambda data: make_zip(data, method=zipfile.ZIP_BZIP2),
    "is encrypted": make_encrypted_zip,
    "contains JSON, not a snapshot": lambda _: gzip.compress(DUMP),
}


@pytest.fixture(autouse=True)
def no_staged_file_remains(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    yield
    assert not list((tmp_path / "tmp").iterdir())


@pytest.fixture(params=[save_snapshot, extract_real_file], ids=["native", "etcd"])
def uncompressed_file(request, tmp_path):
    return request.param(tmp_path)


@pytest.fixture
def store_file(tmp_path):
    """Writes a file whose name does not reveal its format, and returns the path."""

    def write(data):
        (tmp_path / "file").write_bytes(data)
        return str(tmp_path / "file")

    return write


@pytest.mark.slow
@pytest.mark.parametrize("kind", SUPPORTED)
def test_compressed_and_uncompressed_snapshots_give_identical_output(
    run, uncompressed_file, store_file, tmp_path, kind
):
    file = store_file(SUPPORTED[kind](uncompressed_file.read_bytes()))
    for command in (("snapshot", "status"), ("export", "--from")):
        result = run(*command, file)
        assert (result.code, result) == (0, run(*command, str(uncompressed_file)))
    assert run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", file).code == 0


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_compressed_snapshot_is_read_from_stdin(run, uncompressed_file, monkeypatch, kind):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(SUPPORTED[kind](uncompressed_file.read_bytes()))))
    assert run("snapshot", "status", "-") == run("snapshot", "status", str(uncompressed_file))


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_restore_and_import_read_compressed_files(run_live, store_file, tmp_path, kind):
    file = store_file(SUPPORTED[kind](extract_real_file(tmp_path).read_bytes()))
    assert run_live("restore", "/many/100", "--from", file, "--yes").code == 0
    assert run_live("delete", "/many/100").out.strip() != "0"
    assert run_live("import", store_file(SUPPORTED[kind](DUMP)), "-o", "json").json["imported"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("text", UNSUPPORTED)
def test_unsupported_archive_format_is_named_and_not_called_corrupt(run, store_file, tmp_path, text):
    file = store_file(UNSUPPORTED[text](save_snapshot(tmp_path).read_bytes()))
    result = run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", file)
    assert (result.code, text in result.err, file in result.err) == (2, True, True)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_tar_containing_etcd_snapshot_is_rejected_as_tar_archive(run, store_file, tmp_path, pack):
    result = run(
        "snapshot", "status", store_file(pack(make_tar(extract_real_file(tmp_path).read_bytes(), ["backups"])))
    )
    assert (result.code, " tar" in result.err) == (2, True), result.err


def test_import_of_snapshot_suggests_restore_command(run, uncompressed_file, store_file):
    for file in (str(uncompressed_file), store_file(gzip.compress(uncompressed_file.read_bytes()))):
        result = run("import", file)
        assert (result.code, "restore --from" in result.err) == (2, True)


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_error_distinguishes_corrupt_archive_from_corrupt_snapshot(run, uncompressed_file, store_file, kind):
    pack, data = SUPPORTED[kind], uncompressed_file.read_bytes()
    for content, text in (
        (pack(data)[:-30], "the {kind} file {file} is truncated"),
        (pack(data[:-50]), "snapshot {file}"),
        (pack(bytes(100)), "the {kind} file {file} does not contain a snapshot"),
    ):
        file = store_file(content)
        result = run("snapshot", "status", file)
        assert (result.code, text.format(kind=kind, file=file) in result.err) == (11, True), result.err


def extract_until_error(data, content_type, error_type, match):
    """Return how many bytes were decompressed before the error."""
    sizes = []
    with pytest.raises(error_type, match=match):
        sizes.extend(map(len, archive.extract(io.BytesIO(data), "file", content_type)))
    return sum(sizes)


def write_native_snapshot(directory, payload_bytes):
    writer = SnapshotWriter(directory, SnapshotMeta(1, 1, 1))
    writer.write(bytes(payload_bytes))
    return (directory / writer.commit().name).read_bytes()


def bolt_head(declared_bytes):
    meta = BoltMeta(bolt_pages.MAGIC, bolt_pages.VERSION, 4_096, 0, 2, 0, 0, declared_bytes // 4_096, 1)
    return (bytes(bolt_pages.PAGE_HEADER.size) + meta.pack()).ljust(MIB, b"\0")


@pytest.fixture
def set_free_space(monkeypatch):
    return lambda free: monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=free, free=free))


@pytest.mark.parametrize(("kind", "expected_bytes"), [("gzip", 2 * MIB), ("zip", 0)])
def test_dump_stops_at_its_size_limit(kind, expected_bytes, monkeypatch):
    monkeypatch.setattr(archive, "MAX_DUMP_BYTES", 2 * MIB)
    data = SUPPORTED[kind](b"{" + bytes(3 * MIB))
    assert extract_until_error(data, archive.DUMP_CONTENT, InvalidArgument, "expands to more than") == expected_bytes


@pytest.mark.parametrize("payload_bytes", [0, 1, MIB - 1, MIB, MIB + 1, 2 * MIB])
def test_snapshot_is_extracted_up_to_its_footer_and_no_further(tmp_path, payload_bytes):
    snapshot = write_native_snapshot(tmp_path, payload_bytes)
    data = gzip.compress(snapshot, 1)
    assert b"".join(archive.extract(io.BytesIO(data), "file", archive.SNAPSHOT_CONTENT)) == snapshot
    bomb = data + gzip.compress(bytes(MIB), 1) * 100
    assert extract_until_error(bomb, archive.SNAPSHOT_CONTENT, Corrupt, "after the end") <= len(snapshot) + 8


def test_etcd_snapshot_stops_soon_after_its_declared_size():
    bomb = gzip.compress(bolt_head(MIB), 1) + gzip.compress(bytes(MIB), 1) * 100
    assert extract_until_error(bomb, archive.SNAPSHOT_CONTENT, InvalidArgument, "expands to more than") == 34 * MIB


def test_snapshot_never_fills_the_temporary_directory(run, tmp_path, store_file, set_free_space):
    snapshot = write_native_snapshot(tmp_path, 2 * MIB)
    set_free_space(len(snapshot))
    for data, max_bytes in (
        (gzip.compress(snapshot, 1), 0.9 * len(snapshot)),
        (make_zip(snapshot), 0),
        (gzip.compress(bolt_head(1 << 40), 1), 0),
    ):
        assert extract_until_error(data, archive.SNAPSHOT_CONTENT, OSError, "free space") <= max_bytes
    result = run("snapshot", "status", store_file(data))
    assert (result.code, "set TMPDIR" in result.err) == (DiskFull.exit_code, True), result.err


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["native", "etcd"])
def test_snapshot_of_17_gib_is_extracted(tmp_path, set_free_space, kind):
    """The members of a gzip file are concatenated, so one compressed frame stands for all of them."""
    set_free_space(1 << 40)
    snapshot = write_native_snapshot(tmp_path, MIB)
    parts = snapshot[:HEADER_BYTES], snapshot[HEADER_BYTES:-FOOTER_BYTES], snapshot[-FOOTER_BYTES:]
    head, body, tail = parts if kind == "native" else (bolt_head(17 << 30), bytes(MIB), b"")
    data = gzip.compress(head) + gzip.compress(body) * (17 << 10) + gzip.compress(tail)
    assert sum(map(len, archive.extract(io.BytesIO(data), "file", archive.SNAPSHOT_CONTENT))) > 17 << 30


def test_snapshot_containing_tar_magic_is_not_detected_as_tar():
    data = archive.MAGIC.ljust(257) + b"ustar"
    assert archive.extract(io.BytesIO(data), "file", archive.SNAPSHOT_CONTENT) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gzip", "zip", "stored zip"])
def test_corrupt_archive_is_rejected_or_extracts_the_original_bytes(tmp_path, kind):
    intact_archive, rng, rejected_count = SUPPORTED[kind](DUMP), random.Random(kind), 0
    variants = [intact_archive[:size] for size in range(4, len(intact_archive))]
    variants += [
        intact_archive[:offset] + bytes([byte]) + intact_archive[offset + 1 :]
        for offset in range(4, len(intact_archive))
        for byte in (0, 0xFF, rng.randrange(256))
    ]
    for data in variants:
        (tmp_path / "file").write_bytes(data)
        try:
            with (tmp_path / "file").open("rb") as source:
                assert b"".join(archive.extract(source, "file", archive.DUMP_CONTENT)) == DUMP
        except (Corrupt, InvalidArgument):
            rejected_count += 1
    assert rejected_count > len(intact_archive)
