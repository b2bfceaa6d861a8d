"""What `node recover` and `snapshot status` report about a state: its time and its credentials."""

import os
import time
from pathlib import Path

import pytest

from danube_raft.offline.saved_snapshot import load_native
from danube_raft.wire.entry import KIND_NOOP, NO_ORIGIN, Entry
from danube_raft.wire.passwords import hash_password
from danube_raft.wire.records import CREATED_AT_MS
from tests.support.etcd.etcd_files import EditableFile, extract_real_file, write_snapshot_file
from tests.support.kv.kv_driver import Driver
from tests.support.storage import data_dirs
from tests.support.storage.saved_snapshots import save_snapshot

RELEASES = Path(__file__).parents[2] / "data"
CREATED_AT, UPDATED_AT = "2023-11-14T22:13:21Z", "2023-11-14T22:14:21Z"


@pytest.fixture
def recover(run, tmp_path):
    def call(file):
        result = run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", str(file))
        assert result.code == 0, result.err
        return result.out.splitlines()

    return call


def state_with_update(level=3):
    """A state whose keys were created at CREATED_AT, and whose last entry is an update at UPDATED_AT."""
    driver = Driver(level)
    driver.execute("put", "/a", b"1")
    driver.execute("put", b"/\xff" if level > 1 else "/b", b"1")
    driver.execute("allocate_id", "ids", 1)
    driver.tick(60_000)
    driver.execute("put", "/a", b"2")
    return driver.machine


def state_after_election():
    machine = state_with_update()
    machine.apply(Entry(machine.applied_index + 1, 2, KIND_NOOP, machine.cluster_ms, 0, NO_ORIGIN, b""))
    return machine


EXACT_TIME = {"time": UPDATED_AT}, "2023-11-14 22:14:21 UTC"
BOUNDED_TIME = {"time": None, "not_before": CREATED_AT}, "unknown, but not before 2023-11-14 22:13:21 UTC"
UNKNOWN_TIME = {"time": None}, "unknown"
FILES = {
    "level 3": (lambda directory: save_snapshot(directory, state_with_update()), *EXACT_TIME),
    "level 2": (lambda directory: save_snapshot(directory, state_with_update(2)), *BOUNDED_TIME),
    "level 1": (lambda directory: save_snapshot(directory, state_with_update(1)), *BOUNDED_TIME),
    "after an election": (lambda directory: save_snapshot(directory, state_after_election()), *BOUNDED_TIME),
    "etcd port": (lambda directory: write_snapshot_file(directory, state_with_update()), *BOUNDED_TIME),
    "etcd port, level 1": (lambda directory: write_snapshot_file(directory, state_with_update(1)), *BOUNDED_TIME),
    "etcd port, then etcd": (
        lambda directory: EditableFile(write_snapshot_file(directory, state_with_update())).save(),
        *UNKNOWN_TIME,
    ),
    "etcd": (extract_real_file, *UNKNOWN_TIME),
}


@pytest.mark.slow
@pytest.mark.parametrize(("create", "fields", "text"), FILES.values(), ids=FILES)
def test_snapshot_timestamp_comes_from_file_content_not_mtime(run, recover, tmp_path, create, fields, text):
    file = create(tmp_path)
    os.utime(file, (2_000_000_000, 2_000_000_000))
    status = run("snapshot", "status", str(file), "-o", "json").json
    assert {name: status[name] for name in ("time", "not_before") if name in status} == fields
    assert f"time: {fields['time'] or 'unknown'}" in run("snapshot", "status", str(file)).out.splitlines()
    assert f"time of that entry: {text}" in recover(file)


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_status_of_legacy_snapshot_shows_earliest_possible_creation_time(run, release):
    file = max((RELEASES / release / "node" / "snapshots").iterdir())
    newest_ms = max(record[CREATED_AT_MS] for record in load_native(file)[1].history.records.values())
    status = run("snapshot", "status", str(file), "-o", "json").json
    assert status["time"] is None
    assert status["not_before"] == time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(newest_ms // 1000))


def test_recover_shows_last_write_time_as_lower_bound_if_log_ends_in_noop(run, tmp_path, monkeypatch):
    *entries, write, last = data_dirs.sample_entries()
    noop = last._replace(kind=KIND_NOOP, wall_ms=0, origin=NO_ORIGIN, payload=b"")
    log = [*entries, write._replace(wall_ms=1_700_000_001_000), noop]
    monkeypatch.setattr(data_dirs, "sample_entries", lambda *_, **__: log)
    path = data_dirs.build_data_dir(tmp_path / "data")
    result = run("node", "recover", "--data-dir", str(path), "--yes", str(data_dirs.NODE))
    assert f"time of that entry: {BOUNDED_TIME[1]}\n" in result.out


@pytest.mark.parametrize("write", [save_snapshot, write_snapshot_file])
def test_recover_lists_users_credentials_and_roles_but_no_secret(recover, tmp_path, write):
    driver, password_hash = Driver(), hash_password(b"secret")
    driver.execute("user_set", "broker", ("/topics",), ("/cluster*",), False)
    driver.execute("user_key_add", "broker", "host7", "a" * 40)
    driver.execute("user_key_add", "broker", "host1", "b" * 40)
    driver.execute("user_set", "operator", (), (), True)
    driver.execute("user_create", "root", password_hash, bytes(32))
    driver.execute("user_grant_role", "root", "root")
    driver.execute("role_add", "empty")
    driver.execute("role_add", "patroni")
    driver.execute("role_grant", "patroni", b"/service/", b"/service0", "readwrite")
    driver.execute("role_grant", "patroni", b"/\xff", b"", "read")
    driver.execute("role_grant", "patroni", b"/z", b"\0", "write")
    driver.execute("auth_enable")
    lines = recover(write(tmp_path, driver.machine))
    start = lines.index("users: 3")
    assert lines[start + 1 : start + 8] == [
        "  broker: access keys host1, host7; read /topics; write /cluster*",
        "  operator: no access key; admin",
        "  root: no access key; password; roles root",
        "roles: 2",
        "  empty: no permissions",
        r"  patroni: readwrite from '/service/' to '/service0'; write from '/z'; read '/\xff'",
        "etcd auth enabled: yes",
    ]
    assert "even if they were removed or replaced later" in lines[start + 8]
    assert password_hash.decode() not in "".join(lines)


def test_recover_lists_etcd_users(recover, tmp_path):
    assert {"users: 3", "roles: 1", "etcd auth enabled: yes"} <= set(recover(extract_real_file(tmp_path)))


def test_recover_omits_credentials_warning_if_backup_has_no_users(recover, tmp_path):
    lines = recover(save_snapshot(tmp_path, state_with_update()))
    assert {"users: 0", "etcd auth enabled: no"} <= set(lines)
    assert not any(line.startswith("warning") and "replaces NOTHING" not in line for line in lines)


def test_missing_backup_is_usage_error(run, tmp_path):
    result = run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", str(tmp_path / "none"))
    assert (result.code, "does not exist" in result.err, (tmp_path / "data").exists()) == (2, True, False)
