"""Backups and retention against a model, on an S3 server and on a disk that fail and lie at random."""

import hashlib
import os
import random
from datetime import timedelta

import pytest

from danube_raft.backup import s3 as s3_module
from danube_raft.backup.catalog import backup_name
from danube_raft.backup.retention import delete_expired_files
from danube_raft.backup.s3 import S3Failed, S3Prefix
from danube_raft.backup.transfer import open_location, store_verified
from danube_raft.errors import Corrupt, DanubeRaftError
from tests.support.backup.s3_mock import BUCKET, FAULTS, error_response, flip_first_byte
from tests.support.nodes.ports import free_ports
from tests.support.suite.seeds import series

URL, NAME, TEMPORARY_NAME = f"s3://{BUCKET}/p", backup_name(7, 0), "danube-raft-7-node-1.tmp"
FOREIGN_NAMES = ("", "/notes.txt", "./a", "../a", ".", "..", "a//b", "a\x01", "danube-raft-\n", "%41+ &", f"{NAME}/")
FOREIGN_OBJECTS = {f"p/{name}": b"foreign" for name in (*FOREIGN_NAMES, f"/{NAME}", f"{NAME}\x01", backup_name(8, 0))}


@pytest.fixture(autouse=True)
def _small_parts_without_retries(monkeypatch):
    monkeypatch.setattr(s3_module, "PART_BYTES", 64)
    monkeypatch.setattr(s3_module, "MAX_RETRIES", 0)


def store(chunks, name=NAME):
    return store_verified(S3Prefix(URL), chunks, name, TEMPORARY_NAME)


def fail_once(server, operation, fault, skip_count=0):
    faults = iter([None] * skip_count + [fault])
    server.choose_fault = lambda name: next(faults, None) if name == operation else None


def run_model(rng, location, read_files, step_count):
    """Store backups and apply retention. `read_files` returns what the location really holds."""
    outcomes = set()

    def corrupt_source(data):
        yield data
        raise Corrupt("the snapshot is corrupt")

    for step in range(step_count):
        before, name, data = read_files(), backup_name(7, rng.randint(step // 2, step)), rng.randbytes(150)
        try:
            chunks = corrupt_source(data) if (is_corrupt := rng.random() < 0.1) else [data[:70], data[70:]]
            checksum, message = store_verified(location, chunks, name, TEMPORARY_NAME), ""
        except DanubeRaftError as error:
            checksum, message = None, error.message
        after = read_files()
        assert all(after[other] == before[other] for other in before.keys() - {name, TEMPORARY_NAME})
        outcomes.add("stored" if checksum else "failed")
        if checksum is None:
            if after.get(name) != before.get(name):
                assert not is_corrupt
                if name in before and isinstance(location, S3Prefix):
                    assert after[message.rpartition(f"kept as {URL}/")[2]] == before[name]
                else:
                    assert after[name] == data or f"an unverified {URL}/{name} may remain" in message
            continue
        assert not is_corrupt
        assert (after[name], checksum) == (data, (len(data), hashlib.sha256(data).hexdigest()))
        own_names = {backup_name(7, started_at) for started_at in range(step_count)}
        expired_names = set(sorted(other for other in own_names & after.keys() if other <= name)[:-2])
        try:
            delete_expired_files(location, 7, name, 2)
        except DanubeRaftError:
            pass
        else:
            assert not expired_names & read_files().keys()
        assert {other: after[other] for other in after.keys() - expired_names}.items() <= read_files().items()
    assert outcomes == {"stored", "failed"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", series([0, 3], long=20))
def test_backups_match_model_under_random_s3_faults(mock_s3, seed):
    rng, fault_rng = random.Random(seed), random.Random(-seed - 1)
    mock_s3.objects |= FOREIGN_OBJECTS
    mock_s3.encodes_keys, mock_s3.checksums = seed % 2 == 0, ("required", "unsupported")[seed // 2 % 2]
    rates = {"complete_upload": 0.25, "delete": 0.25}
    mock_s3.choose_fault = lambda name: fault_rng.choice(FAULTS) if fault_rng.random() < rates.get(name, 0.03) else None
    run_model(rng, S3Prefix(URL), lambda: {key[2:]: data for key, data in mock_s3.objects.items()}, 25)


@pytest.mark.parametrize("seed", series(2, long=20))
def test_backups_match_model_under_random_disk_faults(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    for name in ("notes\n", "danube-raft-\udcff", backup_name(8, 0)):
        (tmp_path / name).write_bytes(b"foreign")
    (tmp_path / "danube-raft-loop").symlink_to("danube-raft-loop")
    (tmp_path / "danube-raft-directory").mkdir()

    def inject_faults(name, lie):
        function = getattr(os, name)

        def call(*arguments):
            fault = rng.choice(["error", "error_after_effect", "lie"]) if rng.random() < 0.2 else None
            if fault == "lie" and lie:
                return lie(*arguments)
            result = None if fault == "error" else function(*arguments)
            if fault:
                raise OSError(5, "Input/output error")
            return result

        patch.setattr(os, name, call)

    def corrupt_temporary_file(_):
        if (path := tmp_path / TEMPORARY_NAME).exists():
            path.write_bytes(flip_first_byte(path.read_bytes()))

    def read_files():
        return {path.name: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()}

    with monkeypatch.context() as patch:
        inject_faults("fsync", corrupt_temporary_file)
        inject_faults("unlink", lambda _: None)
        inject_faults("replace", None)
        inject_faults("rename", None)
        run_model(rng, open_location(str(tmp_path)), read_files, 40)


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("previous", [{}, {f"p/{NAME}": b"old"}], ids=["create", "replace"])
def test_failed_completion_leaves_the_bucket_unchanged(mock_s3, fault, previous):
    mock_s3.objects |= previous
    fail_once(mock_s3, "complete_upload", fault, skip_count=len(previous))
    with pytest.raises((S3Failed, Corrupt)):
        store([b"new"])
    assert mock_s3.objects == previous


@pytest.mark.needs_tools
def test_previous_object_is_named_if_it_cannot_be_restored(mock_s3):
    mock_s3.objects[f"p/{NAME}"], faults = b"old", iter([None, "corrupt", "corrupt"])
    mock_s3.choose_fault = lambda name: next(faults) if name == "complete_upload" else None
    with pytest.raises(Corrupt, match="the previous object is kept as") as failure:
        store([b"new"])
    assert mock_s3.objects[failure.value.message.rpartition(f"{BUCKET}/")[2]] == b"old"


@pytest.mark.needs_tools
def test_object_that_head_denies_survives_a_corrupt_upload(mock_s3):
    mock_s3.objects[f"p/{NAME}"], faults = b"1", {"head": ["corrupt"], "complete_upload": ["corrupt"]}
    mock_s3.choose_fault = lambda name: faults[name].pop() if faults.get(name) else None
    with pytest.raises(Corrupt):
        store([b"new"])
    assert mock_s3.objects == {f"p/{NAME}": b"1"}


@pytest.mark.needs_tools
@pytest.mark.parametrize(("operation", "fault"), [("head", "error_200"), ("head", "corrupt"), ("get", "error_200")])
def test_wrong_response_to_a_read_raises_clear_error(mock_s3, operation, fault):
    mock_s3.objects[f"p/{NAME}"] = b"old"
    fail_once(mock_s3, operation, fault)
    with pytest.raises(S3Failed, match="cannot read"):
        list(S3Prefix(URL).read(NAME))


@pytest.mark.needs_tools
def test_failed_upload_keeps_object_of_concurrent_writer(mock_s3):
    def chunks():
        mock_s3.objects[f"p/{NAME}"] = b"other"
        yield b"new"

    fail_once(mock_s3, "complete_upload", "no_effect")
    with pytest.raises(Corrupt):
        store(chunks())
    assert mock_s3.objects == {f"p/{NAME}": b"other"}


@pytest.mark.slow
@pytest.mark.parametrize("checksums", ["required", "unsupported"])
def test_backups_need_no_copy_bulk_delete_or_checksum_setting(mock_s3, checksums):
    operations = set()
    mock_s3.checksums, mock_s3.choose_fault = checksums, operations.add
    for name in (NAME, NAME, backup_name(7, 1)):
        store([b"new"], name)
    delete_expired_files(S3Prefix(URL), 7, name, 1)
    assert mock_s3.objects == {f"p/{name}": b"new"}
    assert not operations & {"copy", "bulk_delete"}


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [3, 64, 150, 1_000])
def test_upload_restarts_if_parts_with_checksums_are_rejected(mock_s3, size_bytes):
    mock_s3.checksums, data = "unsupported_in_parts", random.Random(0).randbytes(size_bytes)
    for _ in ("create", "replace"):
        store(data[offset : offset + 13] for offset in range(0, size_bytes, 13))
        assert mock_s3.objects == {f"p/{NAME}": data}


@pytest.mark.needs_tools
@pytest.mark.parametrize("size_bytes", [3, 1_000])
def test_upload_never_restarts_with_a_part_of_its_source(mock_s3, size_bytes):
    def chunks():
        yield bytes(size_bytes)
        raise S3Failed("cannot read: checksum mismatch")

    with pytest.raises(S3Failed, match="cannot read"):
        S3Prefix(URL).write(NAME, chunks())
    assert not mock_s3.objects


@pytest.mark.needs_tools
@pytest.mark.parametrize("encodes_keys", [False, True])
def test_listing_with_foreign_keys_has_every_entry(mock_s3, encodes_keys):
    mock_s3.objects |= FOREIGN_OBJECTS | {f"p/{NAME}": b"new"}
    mock_s3.encodes_keys, mock_s3.page_size = encodes_keys, 4
    names = S3Prefix(URL).list_names()
    assert {NAME, "/", "./", "../", ".", "..", "a/", "%41+ &", f"{NAME}/"} < set(names)
    assert (len(names), names.count(NAME)) == (13, 1)


@pytest.mark.needs_tools
@pytest.mark.parametrize("fault", ["error", "error_200", "disconnect", "corrupt"])
def test_failed_listing_is_retried_and_never_taken_as_empty(mock_s3, monkeypatch, fault):
    mock_s3.objects |= {f"p/{NAME}": b"new", "p//notes.txt": b"foreign"}
    fail_once(mock_s3, "list", fault)
    with pytest.raises(S3Failed, match="cannot list"):
        S3Prefix(URL).list_files()
    monkeypatch.setattr(s3_module, "MAX_RETRIES", 1)
    monkeypatch.setattr(s3_module, "FIRST_RETRY_DELAY", timedelta())
    fail_once(mock_s3, "list", fault)
    assert S3Prefix(URL).list_names() == [NAME, "/"]


def check_backups_and_retention(server):
    server.objects["p/folder/a"] = b"foreign"
    for name in (NAME, NAME, backup_name(7, 1)):
        store([b"new"], name)
    delete_expired_files(S3Prefix(URL), 7, name, 1)
    assert server.objects == {f"p/{name}": b"new", "p/folder/a": b"foreign"}
    assert S3Prefix(URL).list_names() == [name, "folder/"]


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["ALL_PROXY", "HTTP_PROXY"])
def test_backups_work_if_only_a_proxy_reaches_the_server(mock_s3, monkeypatch, variable):
    # The mock accepts absolute URLs, so it serves as the proxy.
    monkeypatch.setenv(variable, mock_s3.endpoint)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)[0]}")
    check_backups_and_retention(mock_s3)


@pytest.mark.slow
@pytest.mark.parametrize("denied", ["presigned_url", "missing_key"])
def test_backups_work_under_a_strict_bucket_policy(mock_s3, monkeypatch, denied):
    def respond(request, respond=mock_s3.respond):
        response = respond(request)
        is_denied = "X-Amz-Signature" in request.query if denied == "presigned_url" else response[0] == 404
        return error_response(403, "AccessDenied") if is_denied else response

    monkeypatch.setattr(mock_s3, "respond", respond)
    check_backups_and_retention(mock_s3)


@pytest.mark.needs_tools
@pytest.mark.parametrize("fault", ["error", "error_200", "no_effect"])
def test_retention_reports_one_failed_delete_and_continues(mock_s3, fault):
    mock_s3.objects |= {f"p/{backup_name(7, started_at)}": b"x" for started_at in range(3)}
    fail_once(mock_s3, "delete", fault)
    with pytest.raises(DanubeRaftError, match=NAME):
        delete_expired_files(S3Prefix(URL), 7, backup_name(7, 2), 1)
    assert sorted(mock_s3.objects) == [f"p/{NAME}", f"p/{backup_name(7, 2)}"]


@pytest.mark.needs_tools
def test_retention_fails_if_listing_lacks_the_new_backup(mock_s3):
    mock_s3.objects[f"p/{NAME}"] = b"old"
    with pytest.raises(DanubeRaftError, match="lacks the new backup"):
        delete_expired_files(S3Prefix(URL), 7, backup_name(7, 1), 1)
    assert mock_s3.objects == {f"p/{NAME}": b"old"}


@pytest.mark.needs_tools
def test_large_backup_stays_within_the_number_of_parts(mock_s3, monkeypatch):
    monkeypatch.setattr(s3_module, "MAX_PARTS", 4)
    for size_bytes, expected_part_count in ((1_000, 4), (250, 4 + 1)):
        operations = []
        mock_s3.choose_fault = operations.append
        store_verified(S3Prefix(URL), [b"x"] * size_bytes, NAME, TEMPORARY_NAME, size_bytes)
        # The second backup replaces the first, which is copied beforehand.
        assert operations.count("upload_part") == expected_part_count
        assert mock_s3.objects == {f"p/{NAME}": b"x" * size_bytes}
