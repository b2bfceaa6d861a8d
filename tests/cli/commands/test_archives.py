"""Every command that reads a snapshot or a dump also reads it from a gzip or zip file, and names other formats."""

import bz2
import gzip
import io
import lzma
import random
import sys
import tarfile
import tempfile
import zipfile

import pytest
from etcd_files import real
from saved_snapshots import saved

from danube_raft.errors import Corrupt, InvalidArgument
from danube_raft.offline import archive

DUMP = b'{"kvs": [{"key": "L2FyY2hpdmU=", "value": "MQ=="}]}'


def zipped(*contents, method=zipfile.ZIP_DEFLATED, others=()):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as file:
        for name in others:
            file.writestr(name, b"")
        for number, content in enumerate(contents):
            file.writestr(f"backup/{number}", content)
    return buffer.getvalue()


def tarred(content, directories=()):
    buffer, entry = io.BytesIO(), tarfile.TarInfo("backup")
    entry.size = len(content)
    with tarfile.open(fileobj=buffer, mode="w") as file:
        for directory in map(tarfile.TarInfo, directories):
            directory.type = tarfile.DIRTYPE
            file.addfile(directory)
        file.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def flagged_as_encrypted(content):
    data = bytearray(zipped(content))
    data[data.rindex(b"PK\x01\x02") + 8] |= 1
    return data


SUPPORTED = {
    "gzip": gzip.compress,
    "gzip in two members": lambda data: gzip.compress(data[:9]) + gzip.compress(data[9:]),
    "zip": zipped,
    "stored zip": lambda data: zipped(data, method=zipfile.ZIP_STORED),
    "zip of macOS": lambda data: zipped(data, others=("backup/", "__MACOSX/backup/._0")),
}
UNSUPPORTED = {
    "format is xz": lambda data: lzma.compress(data, preset=0),
    "format is bzip2": bz2.compress,
    "format is zstd": lambda data: b"\x28\xb5\x2f\xfd" + data,
    "format is tar": tarred,
    "in the format tar": lambda data: gzip.compress(tarred(data)),
    "in the format gzip": lambda data: zipped(gzip.compress(data)),
    "contains 2 files": lambda data: zipped(data, data),
    "contains 0 files": lambda _: zipped(),
    "only deflate": lambda data: zipped(data, method=zipfile.ZIP_BZIP2),
    "is encrypted": flagged_as_encrypted,
    "contains JSON, not a snapshot": lambda _: gzip.compress(DUMP),
}


@pytest.fixture(autouse=True)
def no_staged_file_remains(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    yield
    assert not list((tmp_path / "tmp").iterdir())


@pytest.fixture(params=[saved, real], ids=["native", "etcd"])
def plain(request, tmp_path):
    return request.param(tmp_path)


@pytest.fixture
def store_file(tmp_path):
    """Writes a file whose name does not reveal its format, and returns the path."""

    def write(data):
        (tmp_path / "file").write_bytes(data)
        return str(tmp_path / "file")

    return write


@pytest.mark.parametrize("kind", SUPPORTED)
def test_compressed_snapshot_reads_like_the_plain_file(run, plain, store_file, tmp_path, kind):
    file = store_file(SUPPORTED[kind](plain.read_bytes()))
    for command in (("snapshot", "status"), ("export", "--from")):
        done = run(*command, file)
        assert (done.code, done) == (0, run(*command, str(plain)))
    assert run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", file).code == 0


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_compressed_snapshot_is_read_from_stdin(run, plain, monkeypatch, kind):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(SUPPORTED[kind](plain.read_bytes()))))
    assert run("snapshot", "status", "-") == run("snapshot", "status", str(plain))


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_restore_and_import_read_archives(tell, store_file, tmp_path, kind):
    file = store_file(SUPPORTED[kind](real(tmp_path).read_bytes()))
    assert tell("restore", "/many/100", "--from", file, "--yes").code == 0
    assert tell("delete", "/many/100").out.strip() != "0"
    assert tell("import", store_file(SUPPORTED[kind](DUMP)), "-o", "json").json["imported"] == 1


@pytest.mark.parametrize("text", UNSUPPORTED)
def test_unsupported_format_is_named_and_not_called_corrupt(run, store_file, tmp_path, text):
    file = store_file(UNSUPPORTED[text](saved(tmp_path).read_bytes()))
    done = run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", file)
    assert (done.code, text in done.err, file in done.err) == (2, True, True)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_tar_with_etcd_snapshot_at_a_page_boundary_is_named(run, store_file, tmp_path, pack):
    done = run("snapshot", "status", store_file(pack(tarred(real(tmp_path).read_bytes(), ["backups"]))))
    assert (done.code, " tar" in done.err) == (2, True), done.err


def test_import_of_a_snapshot_names_the_right_command(run, plain, store_file):
    for file in (str(plain), store_file(gzip.compress(plain.read_bytes()))):
        done = run("import", file)
        assert (done.code, "restore --from" in done.err) == (2, True)


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_error_distinguishes_the_archive_from_its_content(run, plain, store_file, kind):
    pack, data = SUPPORTED[kind], plain.read_bytes()
    for content, text in (
        (pack(data)[:-30], "the {kind} file {file} is truncated"),
        (pack(data[:-50]), "snapshot {file}"),
        (pack(bytes(100)), "the {kind} file {file} does not contain a snapshot"),
    ):
        file = store_file(content)
        done = run("snapshot", "status", file)
        assert (done.code, text.format(kind=kind, file=file) in done.err) == (11, True), done.err


@pytest.mark.parametrize("kind", ["gzip", "zip"])
def test_expansion_stops_at_the_limit(kind):
    source = io.BytesIO(SUPPORTED[kind](b"{" + bytes(8 * archive.CHUNK_BYTES)))
    chunks = archive.extract(source, "file", archive.DUMP._replace(max_bytes=2 * archive.CHUNK_BYTES))
    assert [len(next(chunks)) for _ in range(2)] == [archive.CHUNK_BYTES] * 2
    with pytest.raises(InvalidArgument, match="expands to more than"):
        next(chunks)


def test_value_that_imitates_tar_does_not_hide_a_snapshot():
    data = archive.MAGIC.ljust(257) + b"ustar"
    assert archive.extract(io.BytesIO(data), "file", archive.SNAPSHOT) is None


@pytest.mark.parametrize("kind", ["gzip", "zip", "stored zip"])
def test_corrupt_archive_never_yields_other_content(tmp_path, kind):
    intact, rng, rejected = SUPPORTED[kind](DUMP), random.Random(kind), 0
    variants = [intact[:size] for size in range(4, len(intact))]
    variants += [
        intact[:at] + bytes([byte]) + intact[at + 1 :]
        for at in range(4, len(intact))
        for byte in (0, 0xFF, rng.randrange(256))
    ]
    for data in variants:
        (tmp_path / "file").write_bytes(data)
        try:
            with (tmp_path / "file").open("rb") as source:
                assert b"".join(archive.extract(source, "file", archive.DUMP)) == DUMP
        except (Corrupt, InvalidArgument):
            rejected += 1
    assert rejected > len(intact)
