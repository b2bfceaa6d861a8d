"""The commands and a node's scheduled backups, with a real S3 server and encryption."""

import gzip
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import psutil
import pytest
import typer

from danube_raft import MetadataStore
from danube_raft.backup.catalog import backup_name, find_backups
from danube_raft.backup.encryption import encrypt, read_recipients
from danube_raft.backup.location import BackupDirectory
from danube_raft.config import Config
from danube_raft.errors import DanubeRaftError
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.supervisor import backup_worker
from danube_raft.storage.snapshot_file import verify
from danube_raft_cli.commands.snapshot_target import save_to_target
from danube_raft_cli.main import main
from danube_raft_cli.snapshot_source import staged_input
from tests.support.backup.s3_server import ACCESS_KEY_ID, BUCKET, LIMITED_ACCESS_KEY_ID, SECRET
from tests.support.nodes.real_node import RealNode, embedded_node, until
from tests.support.storage.saved_snapshots import OLD_CLUSTER, old_machine, save_snapshot

pytestmark = pytest.mark.slow

VALUE = "a value that must never be stored in the clear"


@pytest.fixture
def run(capfd):
    """Runs a command in this process, checks its exit code, and returns stdout, or stderr if it fails."""

    def call(*arguments, code=0):
        capfd.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main(list(map(str, arguments)))
        out, err = capfd.readouterr()
        assert exit_info.value.code == code, err
        return err if code else out

    return call


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    """The option that selects a node with one key."""
    with embedded_node(tmp_path_factory.mktemp("node") / "data") as node:
        with MetadataStore(node.endpoint) as store:
            store.put("/secret", VALUE)
        yield "--endpoints", node.endpoint


def encrypt_file(path, recipients_file):
    with path.open("rb") as file:
        return b"".join(encrypt(file, read_recipients(Path(recipients_file))))


@pytest.mark.slow
def test_every_command_reads_encrypted_backup_from_s3(s3, run, endpoints, key_files, tmp_path):
    url, identity = f"s3://{BUCKET}/commands", ("--identity", key_files[1])
    saved = json.loads(run("snapshot", "save", url, "--recipients-file", key_files[0], *endpoints, "-o", "json"))
    (name,) = s3.names("commands")
    stored = bytes(s3.client().get(f"commands/{name}").bytes())
    assert (saved["file"], saved["file_sha256"]) == (f"{url}/{name}", sha256(stored).hexdigest())
    assert VALUE.encode() not in stored
    assert run("snapshot", "list", url, "--latest") == f"{url}/{name}\n"
    for source in (url, f"{url}/", saved["file"]):
        assert json.loads(run("snapshot", "status", source, *identity, "-o", "json"))["sha256"] == saved["sha256"]
    assert "pass its private key with --identity" in run("snapshot", "status", url, code=2)
    assert "keys: 1" in run("node", "recover", "--data-dir", tmp_path / "new", "--from", url, *identity)

    run("delete", "/secret", *endpoints)
    run("restore", "/", "--from", url, *identity, "--yes", *endpoints)
    assert VALUE in run("get", "/secret", *endpoints)

    (tmp_path / "dump").write_bytes(gzip.compress(run("export", "--from", url, *identity).encode()))
    s3.client().put("dump.json.gz.age", encrypt_file(tmp_path / "dump", key_files[0]))
    run("delete", "/secret", *endpoints)
    run("import", f"s3://{BUCKET}/dump.json.gz.age", *identity, *endpoints)
    assert VALUE in run("get", "/secret", *endpoints)


def test_save_encrypts_to_file_and_directory(run, endpoints, key_files, tmp_path):
    (directory := tmp_path / "out").mkdir()
    for target in (directory / "named", directory):
        run("snapshot", "save", target, "--recipient", Path(key_files[0]).read_text(), *endpoints)
        run("snapshot", "status", target, "--identity", key_files[1])
    assert [path.read_bytes()[:14] for path in directory.iterdir()] == [b"age-encryption"] * 2
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}


def test_save_replaces_no_other_file(run, endpoints, tmp_path):
    (tmp_path / "a.snap.tmp").write_text("foreign")
    files = [json.loads(run("snapshot", "save", tmp_path, *endpoints, "-o", "json"))["file"] for _ in range(2)]
    run("snapshot", "save", tmp_path / "a.snap", *endpoints)
    assert sorted(tmp_path.iterdir()) == [tmp_path / "a.snap", tmp_path / "a.snap.tmp", *map(Path, files)]
    assert (tmp_path / "a.snap.tmp").read_text() == "foreign"


@pytest.mark.slow
def test_save_checks_target_before_contacting_a_node(s3, run, endpoints):
    assert "NoSuchBucket" in run("snapshot", "save", "s3://missing/a", *endpoints, code=1)
    assert "not encrypted" in run("snapshot", "save", f"s3://{BUCKET}/named/a.age", *endpoints, code=2)
    run("snapshot", "save", f"s3://{BUCKET}/named/a.snap", *endpoints)
    assert s3.names("named") == ["a.snap"]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_truncated_latest_object_is_reported_as_corrupt(s3, run, key_files, tmp_path, is_encrypted):
    path, prefix = save_snapshot(tmp_path), tmp_path.name
    data = encrypt_file(path, key_files[0]) if is_encrypted else path.read_bytes()
    older, newer = (f"{prefix}/{backup_name(OLD_CLUSTER, started_at, is_encrypted)}" for started_at in (0, 1))
    s3.client().put(older, data)
    s3.client().put(newer, data[:-1])
    source = "--from", f"s3://{BUCKET}/{prefix}", "--identity", key_files[1]
    assert f"{newer} is truncated" in run("node", "recover", "--data-dir", tmp_path / "new", *source, code=11)
    assert not (tmp_path / "new").exists()


def test_prefix_is_read_with_permission_only_below_it(s3, run, tmp_path, monkeypatch):
    data = save_snapshot(tmp_path).read_bytes()
    for key in (f"limited/{backup_name(OLD_CLUSTER, 0)}", "forbidden.snap"):
        s3.client().put(key, data)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", LIMITED_ACCESS_KEY_ID)
    assert str(OLD_CLUSTER) in run("snapshot", "status", f"s3://{BUCKET}/limited")
    assert "forbidden.snap: HTTP 403" in run("snapshot", "status", f"s3://{BUCKET}/forbidden.snap", code=1)


def test_identity_for_unencrypted_backup_prints_warning(key_files, tmp_path, capfd):
    with staged_input(str(save_snapshot(tmp_path)), key_files[1]):
        assert "is not encrypted, so --identity was not used" in capfd.readouterr().err


@pytest.mark.parametrize("lead", [-1, 0, 1])
@pytest.mark.parametrize("latest", ["readable", "encrypted", "corrupt"])
def test_stale_snapshot_ranks_below_a_more_recent_backup(tmp_path, capfd, key_files, latest, lead):
    """The snapshot is `lead` entries and seconds ahead of the latest backup."""
    machine, directory = old_machine(), tmp_path / "backups"
    machine.set_feature_level(FEATURE_LEVEL)
    directory.mkdir()
    content = save_snapshot(tmp_path, machine).read_bytes()[: -1 if latest == "corrupt" else None]
    names = [backup_name(OLD_CLUSTER, date, latest == "encrypted") for date in (999, 1_000)]
    for name in names:
        (directory / name).write_bytes(content)
    machine.applied_index += lead
    recipients = read_recipients(Path(key_files[0])) if latest == "encrypted" else []

    def download(path):
        path.write_bytes(save_snapshot(tmp_path, machine).read_bytes())
        return "", verify(path)

    def save(wall_ms):
        machine.wall_ms = wall_ms
        return Path(save_to_target(str(directory), recipients, download, is_stale=True).address)

    saved, is_latest = save((1_000 + lead) * 1_000), lead > 0 or (lead, latest) == (0, "readable")
    assert ("does not become the latest backup" not in capfd.readouterr().err) == is_latest
    ranking = [backup.name for backup in find_backups(BackupDirectory(directory).list_files(), time.time())]
    assert ranking == ([*names, saved.name] if is_latest else [saved.name, *names])
    saved.unlink()
    if latest == "readable":
        save(0).unlink()
    else:
        with pytest.raises(typer.BadParameter, match="may have fewer writes"):
            save(0)
    assert sorted(path.name for path in directory.iterdir()) == names


def test_stale_save_continues_an_encrypted_series(run, endpoints, key_files, tmp_path):
    with MetadataStore(endpoints[-1]) as store:
        (tmp_path / backup_name(store.status()["cluster_id"], 1_000, True)).touch()
    output = run("snapshot", "save", tmp_path, "--consistency", "stale", "--recipients-file", key_files[0], *endpoints)
    assert run("snapshot", "list", tmp_path, "--latest") in output


def test_stale_save_warns_if_it_is_given_a_backup_name(endpoints, tmp_path, capfd):
    for target, is_latest in ((tmp_path / "survivor.snap", False), (tmp_path / backup_name(1, 0), True)):
        with pytest.raises(SystemExit, match=r"^0$"):
            main(["snapshot", "save", str(target), "--consistency", "stale", *endpoints])
        assert ("counts as the latest backup" in capfd.readouterr().err) == is_latest


def test_latest_skips_future_and_never_guesses_the_cluster(run, tmp_path):
    assert "found no backup" in run("snapshot", "list", tmp_path, "--latest", code=2)
    future, latest, other = (tmp_path / backup_name(*item) for item in ((1, time.time() + 9_000), (1, 5), (2, 9)))
    for path in (future, latest, tmp_path / backup_name(1, 0)):
        path.touch()
    assert run("snapshot", "list", tmp_path, "--latest") == f"{latest}\n"
    assert "(future)" in run("snapshot", "list", tmp_path).splitlines()[1]
    other.touch()
    assert f"{other}, {latest}" in run("snapshot", "status", tmp_path, code=2)
    assert run("snapshot", "list", tmp_path, "--latest", "--cluster-id", 1) == f"{latest}\n"


def run_for_stderr(capfd, *arguments):
    """Run a command that must succeed, and return its stderr."""
    capfd.readouterr()
    with pytest.raises(SystemExit, match=r"^0$"):
        main(list(map(str, arguments)))
    return capfd.readouterr().err


@pytest.mark.slow
def test_prefix_without_backup_names_what_exists(s3, run, capfd):
    url, name = f"s3://{BUCKET}/hints", backup_name(1, 0)
    for key in ("manual/before.snap", f"dr/{name}"):
        s3.client().put(f"hints/{key}", b"x")
    for source, hint in (
        (f"{url}/manual", "contains: before.snap. Only files named danube-raft-CLUSTER_ID-TIME.snap[.age]"),
        (url, "contains: dr/, manual/."),
        (f"{url}/d", f"{url} contains: dr/, manual/"),
        (f"{url}/d/e", f"{url} contains: dr/, manual/"),
        (f"{url}/dr/{name}/", f"{url}/dr/{name} is an object, not a prefix"),
        (f"s3://{BUCKET}", f"s3://{BUCKET}/, which contains: "),
        (f"s3://{BUCKET}/absent", f"s3://{BUCKET}/ contains: "),
    ):
        assert hint in run_for_stderr(capfd, "snapshot", "list", source)
        assert hint in run("snapshot", "status", source, code=2)
    assert "is an object" in run_for_stderr(capfd, "snapshot", "list", f"{url}/dr/{name}")
    assert run_for_stderr(capfd, "snapshot", "list", f"{url}/dr") == ""


def test_list_names_a_bounded_number_of_omitted_files(run, capfd, tmp_path):
    assert "which is empty" in run_for_stderr(capfd, "snapshot", "list", tmp_path)
    (tmp_path / "old").mkdir()
    for name in (*"abcdefghijkl", "z.snap"):
        (tmp_path / name).touch()
    assert "z.snap, old/, a, b, c, d, e, f, g, h and 4 more." in run("snapshot", "status", tmp_path, code=2)
    (tmp_path / backup_name(7, 0)).touch()
    assert "also contains: z.snap. Only" in run_for_stderr(capfd, "snapshot", "list", tmp_path)
    assert "only of these clusters: 7" in run("snapshot", "list", tmp_path, "--latest", "--cluster-id", 8, code=2)


@pytest.mark.slow
def test_plaintext_in_encrypted_prefix_is_rejected(s3, run, capfd, endpoints, key_files):
    url = f"s3://{BUCKET}/series"
    run("snapshot", "save", url, *endpoints)
    assert "--identity was not used" in run_for_stderr(capfd, "snapshot", "status", url, "--identity", key_files[1])
    run("snapshot", "save", url, *endpoints, "--recipients-file", key_files[0])
    names = s3.names("series")
    for target in (url, f"{url}/named.snap"):
        assert "holds encrypted backups" in run("snapshot", "save", target, *endpoints, code=2)
    assert s3.names("series") == names


@pytest.mark.parametrize("name", [backup_name(1, 0, is_encrypted=True), "monday.snap.age"])
def test_plaintext_needs_a_plain_name_and_directory(run, endpoints, tmp_path, name):
    (directory := tmp_path / "series").mkdir()
    assert "ends in .age" in run("snapshot", "save", directory / "backup.snap.age", *endpoints, code=2)
    (encrypted := directory / name).touch()
    (link := tmp_path / "link.snap").symlink_to(encrypted)
    for target in (directory, directory / "named.snap", link):
        assert "holds encrypted backups" in run("snapshot", "save", target, *endpoints, code=2)
    assert (list(directory.iterdir()), encrypted.read_bytes()) == ([encrypted], b"")
    run("snapshot", "save", tmp_path / "elsewhere.snap", *endpoints)


@pytest.mark.slow
def test_checksum_without_identity_matches_guide_download(s3, run, key_files, tmp_path):
    name, data = backup_name(1, 0, is_encrypted=True), encrypt_file(save_snapshot(tmp_path), key_files[0])
    s3.client().put(f"download/{name}", data)
    error = run("snapshot", "status", f"s3://{BUCKET}/download", code=2)
    assert f"has {len(data)} bytes and the SHA-256 {sha256(data).hexdigest()}" in error
    guide = (Path(__file__).parents[2] / "docs/operate/back-up.md").read_text()
    block = guide.partition("### Download a backup")[2].split("```")[1].partition("\n")[2]
    script = block.replace("my-bucket/danube-raft", f"{BUCKET}/download")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, check=True, timeout=120)
    assert (tmp_path / name).read_bytes() == data
    assert (tmp_path / name).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("target", ["S3:/bucket/prefix", "s3:bucket"])
def test_save_rejects_mistyped_url(run, endpoints, tmp_path, monkeypatch, target):
    monkeypatch.chdir(tmp_path)
    assert "s3://BUCKET/PREFIX" in run("snapshot", "save", target, *endpoints, code=2)
    assert list(tmp_path.iterdir()) == []


def test_decrypted_snapshot_has_no_name_on_disk(key_files, tmp_path, monkeypatch):
    path = save_snapshot(tmp_path)
    (tmp_path / "encrypted").write_bytes(encrypt_file(path, key_files[0]))
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    with staged_input(str(tmp_path / "encrypted"), key_files[1]) as staged_path:
        assert staged_path.read_bytes() == path.read_bytes()
        assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.parametrize(("module", "extra"), [("obstore.store", "s3"), ("pyrage", "age")])
def test_command_names_missing_extra(s3, run, key_files, monkeypatch, module, extra):
    monkeypatch.setitem(sys.modules, module, None)
    error = run("snapshot", "status", f"s3://{BUCKET}", "--identity", key_files[1], code=2)
    assert f"pip install 'danube-raft[{extra}]'" in error


def find_worker(node):
    for process in node.processes():
        with suppress(psutil.NoSuchProcess):
            if process.name() == "danube-backup":
                return process
    return None


@pytest.mark.process
def test_node_does_not_start_with_private_key_as_recipient(key_files, tmp_path):
    node = RealNode(tmp_path / "data", backup_dir=tmp_path / "backups", backup_recipients_file=key_files[1])
    addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
    result = node.run("node", "start", "--data-dir", str(node.data_dir), *addresses)
    assert result.returncode == 2
    assert "is a private key" in result.stderr
    assert "AGE-SECRET" not in result.stderr


@pytest.mark.slow
def test_stalled_worker_is_reported_and_killed(tmp_path, monkeypatch):
    os.mkfifo(tmp_path / "never-written")
    monkeypatch.setattr(backup_worker, "STALL_TIMEOUT_S", 0.5)
    worker = backup_worker.BackupWorker(Config(backup_dir=".", backup_recipients_file=str(tmp_path / "never-written")))
    with pytest.raises(DanubeRaftError, match="has not responded"):
        worker.call("check_settings")
    process = worker._process
    worker.close()
    assert process.wait(60) == -signal.SIGKILL


@pytest.mark.process
def test_scheduled_backups_survive_failures_of_s3_and_worker(s3, run, key_files, tmp_path):
    url = f"s3://{BUCKET}/scheduled"
    settings = {"backup_dir": url, "backup_recipients_file": key_files[0], "backup_ms": 1_000, "backup_keep": 2}
    with RealNode(tmp_path / "data", progress_ms=100, **settings) as node, node.store() as store:
        cluster_id = store.status()["cluster_id"]
        foreign_name, future_name = backup_name(cluster_id + 1, 0), backup_name(cluster_id, time.time() + 86_400)
        for name in (foreign_name, future_name):
            s3.client().put(f"scheduled/{name}", b"x")
        until(lambda: future_name not in s3.names("scheduled"), "retention to delete the future-dated backup")
        assert not [
            item.path for item in node.processes()[0].memory_maps() if "obstore" in item.path or "pyrage" in item.path
        ]

        s3.kill_gateway()
        until(lambda: node.count_in_log("backup failed: .*Connection refused"), "a backup to fail")
        store.put("/during-outage", VALUE)
        # The exit code of `doctor` depends on the speed of the disk.
        doctor = "doctor", "--endpoints", node.endpoint
        until(lambda: "Connection refused" in node.run(*doctor).stdout, "doctor to report it")
        backup_count = node.count_in_log("written and verified")
        s3.ensure_gateway()
        until(lambda: node.count_in_log("written and verified") > backup_count, "the next backup")
        until(lambda: "the latest backup is" in node.run(*doctor).stdout, "doctor to report the backup")

        until(lambda: find_worker(node), "the backup process").kill()
        until(lambda: node.count_in_log("the backup process terminated: killed by signal 9"), "the crash report")
        backup_count = node.count_in_log("written and verified")
        until(lambda: node.count_in_log("written and verified") > backup_count, "a backup after the crash")
        reports = run("node", "status", "--endpoints", node.endpoint, "-o", "json") + node.log_path.read_text()
        assert node.stop()[0] == 0
        # During a backup, the supervisor may exit first. The kernel then kills the backup process.
        until(lambda: not node.survivors(), "all processes to exit")
    assert SECRET not in reports
    assert ACCESS_KEY_ID not in reports
    assert foreign_name in s3.names("scheduled")
    latest = run("snapshot", "list", url, "--latest", "--cluster-id", cluster_id).strip()
    assert '"count":1' in run("export", "/during-outage", "--from", latest, "--identity", key_files[1])
