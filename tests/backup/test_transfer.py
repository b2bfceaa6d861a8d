"""A backup is verified before it is reported, in a directory and in a real S3 server that fails."""

import os
import random
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from danube_raft.backup import s3 as s3_module
from danube_raft.backup.catalog import backup_name, find_backups, find_expired_names
from danube_raft.backup.encryption import read_recipients
from danube_raft.backup.retention import delete_expired_files
from danube_raft.backup.s3 import S3Failed, S3Prefix, describe_failure, parse_url
from danube_raft.backup.transfer import open_location, read_snapshot_chunks, store_verified
from danube_raft.errors import Corrupt, InvalidArgument
from danube_raft.storage.snapshot_file import read_meta
from tests.support.backup.s3_server import ACCESS_KEY_ID, BUCKET, SECRET
from tests.support.credentials.certificates import issue
from tests.support.storage.saved_snapshots import save_snapshot

NAME, TEMPORARY_NAME = backup_name(7, 0), "danube-raft-7-node-1.tmp"
CHUNKS = [random.Random(number).randbytes(1 << 20) for number in range(11)]


@pytest.fixture
def _no_retries(monkeypatch):
    monkeypatch.setattr(s3_module, "MAX_RETRIES", 0)


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.slow)])
def location(request, tmp_path):
    if request.param == "directory":
        (tmp_path / "backups").mkdir()
        return open_location(str(tmp_path / "backups"))
    request.getfixturevalue("s3")
    return open_location(f"s3://{BUCKET}/{tmp_path.name}/ü 100%/")


def list_names(location):
    return sorted(file.name for file in location.list_files())


@pytest.mark.slow
@pytest.mark.parametrize("has_previous", [False, True])
def test_stored_backup_has_final_name_and_same_content(location, has_previous):
    if has_previous:
        location.write(NAME, CHUNKS[:6])
    checksum = store_verified(location, CHUNKS, NAME, TEMPORARY_NAME)
    assert location.list_names() == [NAME]
    assert [file[:2] for file in location.list_files()] == [(NAME, checksum.size_bytes)]
    assert b"".join(location.read(NAME)) == b"".join(CHUNKS)


@pytest.mark.parametrize("stored", [b"ne", b"NEW"])
def test_truncated_or_altered_upload_keeps_previous_file(location, monkeypatch, stored):
    write = location.write
    write(NAME, [b"old"])
    monkeypatch.setattr(location, "write", lambda name, chunks: (list(chunks), write(name, [stored])))
    with pytest.raises(Corrupt, match="checksum mismatch"):
        store_verified(location, [b"new"], NAME, TEMPORARY_NAME)
    assert list_names(location) == [NAME]
    assert b"".join(location.read(NAME)) == b"old"


@pytest.mark.slow
def test_truncated_upload_does_not_remain_as_a_backup(s3, monkeypatch):
    location = S3Prefix(f"s3://{BUCKET}/short-upload")
    write = location.write
    monkeypatch.setattr(location, "write", lambda name, chunks: (list(chunks), write(name, [b"ne"])))
    with pytest.raises(Corrupt, match="2 bytes read back, 3 written"):
        store_verified(location, [b"new"], NAME, TEMPORARY_NAME)
    assert s3.names("short-upload") == []


@pytest.mark.slow
def test_real_server_with_foreign_keys_lists_and_deletes(s3):
    for key in ("/notes.txt", "bell%07", "a%2Bb%20c", "folder/", "danube-raft-%01"):
        assert "<Error>" not in s3.request("PUT", f"/foreign/{key}")
    location = S3Prefix(f"s3://{BUCKET}/foreign")
    foreign_names = set(location.list_names())
    assert {"bell\a", "a+b c", "folder/"} < foreign_names
    for name in (NAME, backup_name(7, 1)):
        store_verified(location, [b"new"], name, TEMPORARY_NAME)
    delete_expired_files(location, 7, name, 1)
    assert set(location.list_names()) == foreign_names | {name}


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_corrupt_source_snapshot_leaves_no_file(location, tmp_path, key_files, is_encrypted):
    path = save_snapshot(tmp_path)
    sha256, data = read_meta(path).sha256, path.read_bytes()
    path.write_bytes(data[:99] + bytes([data[99] ^ 1]) + data[100:])
    chunks = read_snapshot_chunks(path, sha256, read_recipients(Path(key_files[0])) if is_encrypted else [])
    with pytest.raises(Corrupt, match="does not match its SHA-256"):
        store_verified(location, chunks, NAME, TEMPORARY_NAME)
    assert list_names(location) == []


@pytest.mark.slow
def test_interrupted_multipart_upload_is_aborted(s3):
    def interrupted_chunks():
        yield from CHUNKS * 2
        assert "interrupted/" in s3.request("GET", "?uploads=")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        store_verified(S3Prefix(f"s3://{BUCKET}/interrupted"), interrupted_chunks(), NAME, TEMPORARY_NAME)
    assert "interrupted/" not in s3.request("GET", "?uploads=")
    assert s3.names("interrupted") == []


@pytest.mark.slow
@pytest.mark.usefixtures("_no_retries")
def test_server_killed_during_upload_leaves_no_object(s3):
    def chunks_with_kill():
        yield from CHUNKS * 2
        s3.kill_gateway()
        yield from CHUNKS

    location = S3Prefix(f"s3://{BUCKET}/killed")
    with pytest.raises(S3Failed, match=f"cannot write s3://{BUCKET}/killed/"):
        store_verified(location, chunks_with_kill(), NAME, TEMPORARY_NAME)
    s3.ensure_gateway()
    assert s3.names("killed") == []
    store_verified(location, [b"retry"], NAME, TEMPORARY_NAME)
    assert s3.names("killed") == [NAME]


@pytest.mark.slow
def test_listing_has_all_pages_and_only_its_own_prefix(s3):
    names, client = [backup_name(7, number) for number in range(1_005)], s3.client()
    keys = [f"pages/{name}" for name in names] + [f"{prefix}/{NAME}" for prefix in ("pages/below", "pages2")]
    with ThreadPoolExecutor(4) as executor:
        list(executor.map(lambda key: client.put(key, b""), keys))
    assert "<IsTruncated>true<" in s3.request("GET", "?list-type=2&prefix=pages%2F")
    files = S3Prefix(f"s3://{BUCKET}/pages").list_files()
    assert [backup.name for backup in find_backups(files, 2_000)] == names
    assert find_expired_names(files, 2_000, 7, names[-1], 2) == names[:-2]


@pytest.mark.slow
def test_object_replaced_during_download_is_detected(s3):
    location = S3Prefix(f"s3://{BUCKET}/replaced")
    location.write(NAME, CHUNKS[:6])
    chunks = location.read(NAME)
    next(chunks)
    location.write(NAME, CHUNKS[1:7])
    with pytest.raises(S3Failed, match="cannot read"):
        next(chunks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "bucket", "cause"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, BUCKET, "SignatureDoesNotMatch.*check AWS_ACCESS_KEY_ID"),
        ({"AWS_ACCESS_KEY_ID": "wrong-id"}, BUCKET, "InvalidAccessKeyId"),
        ({}, "missing", "NoSuchBucket.*check the bucket name"),
    ],
)
def test_rejected_request_names_cause_but_no_secret(s3, monkeypatch, variables, bucket, cause):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(S3Failed, match=f"cannot list s3://{bucket}/a: {cause}") as failure:
        S3Prefix(f"s3://{bucket}/a").list_files()
    assert not [secret for secret in (SECRET, ACCESS_KEY_ID, *variables.values()) if secret in failure.value.message]


@pytest.mark.slow
def test_credentials_with_line_ends_and_quotes_work(s3, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", f"{ACCESS_KEY_ID}\r\n")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f'"{SECRET}"\n')
    monkeypatch.setenv("AWS_SESSION_TOKEN", "")
    assert S3Prefix(f"s3://{BUCKET}/empty").list_files() == []


@pytest.mark.slow
@pytest.mark.usefixtures("_no_retries")
def test_missing_credentials_name_the_variables(s3, monkeypatch):
    requested_paths = []

    class EmptyMetadataService(BaseHTTPRequestHandler):
        def do_PUT(self):
            requested_paths.append(self.path)
            self.send_error(404)

    with HTTPServer(("127.0.0.1", 0), EmptyMetadataService) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        with pytest.raises(S3Failed, match=r"found no credentials.*set AWS_ACCESS_KEY_ID"):
            S3Prefix(f"s3://{BUCKET}").list_files()
    assert requested_paths == ["/latest/api/token"]


def hide_system_cas(monkeypatch, empty_directory):
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", str(empty_directory))


@pytest.mark.slow
def test_http_endpoint_works_on_a_host_without_cas(s3, monkeypatch, tmp_path):
    hide_system_cas(monkeypatch, tmp_path)
    location = S3Prefix(f"s3://{BUCKET}/no-cas")
    store_verified(location, [b"content"], NAME, TEMPORARY_NAME)
    assert location.list_names() == [NAME]


@pytest.mark.slow
@pytest.mark.usefixtures("_no_retries")
@pytest.mark.parametrize("has_system_cas", [True, False])
def test_https_endpoint_is_trusted_only_with_its_ca(s3, monkeypatch, tmp_path, tmp_path_factory, has_system_cas):
    if not has_system_cas:
        hide_system_cas(monkeypatch, tmp_path_factory.mktemp("empty"))

    class EmptyBucket(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 19\r\n\r\n<ListBucketResult/>")

        def do_HEAD(self):
            self.send_error(404)

    issue(tmp_path, "ca", is_ca=True)
    issue(tmp_path, "s3", "ca")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "s3.pem", tmp_path / "s3-key.pem")
    with HTTPServer(("127.0.0.1", 0), EmptyBucket) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=lambda: [server.handle_request() for _ in range(5)], daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://localhost:{server.server_port}")
        with pytest.raises(S3Failed, match=r"InvalidCertificate: UnknownIssuer; .*ca-certificates.*AWS_CA_BUNDLE"):
            S3Prefix(f"s3://{BUCKET}").list_files()
        with pytest.raises(S3Failed, match="InvalidCertificate: UnknownIssuer"):
            S3Prefix(f"s3://{BUCKET}").has_file(NAME)
        issue(tmp_path, "other-ca", is_ca=True)
        certificates = [(tmp_path / f"{name}.pem").read_text() for name in ("other-ca", "ca")]
        (tmp_path / "bundle.pem").write_text("".join(certificates).replace("\n", "\n\n"))
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "bundle.pem"))
        assert S3Prefix(f"s3://{BUCKET}").list_files() == []
        assert not S3Prefix(f"s3://{BUCKET}").has_file(NAME)


@pytest.mark.slow
def test_endpoint_with_password_is_rejected_unquoted(s3, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.endpoint.replace("//", "//user:hunter2@"))
    with pytest.raises(InvalidArgument, match=r"^AWS_ENDPOINT_URL must have the form [^@]*$"):
        S3Prefix(f"s3://{BUCKET}")


def test_error_response_that_repeats_request_is_reduced(monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "t0ken")
    body = "<Code>Bad</Code><Message>Token t0ken\nexpired.</Message><CanonicalRequest>role-token</CanonicalRequest>"
    assert describe_failure(f"status code: 400: {body}") == "Bad: Token <AWS_SESSION_TOKEN> expired"


@pytest.mark.parametrize("url", ["s3://id:hunter2@b/p", "s3://id/hunter2@b", "s3://b/p?key=hunter2", "gs://b", "s3://"])
def test_unsupported_url_is_rejected_unquoted(url):
    with pytest.raises(InvalidArgument, match="s3://BUCKET/PREFIX") as failure:
        parse_url(url)
    assert "hunter2" not in failure.value.message


@pytest.mark.parametrize("seed", range(3))
def test_random_urls_are_rejected_or_parsed_losslessly(seed):
    rng = random.Random(seed)
    for _ in range(1_000):
        url = "s3://" + "".join(rng.choices("ab//..:@? %\n\0ü\udcff", k=rng.randrange(8)))
        try:
            bucket, key = parse_url(url)
        except InvalidArgument:
            continue
        assert [bucket, *filter(None, key.split("/"))] == list(filter(None, url[5:].split("/")))
