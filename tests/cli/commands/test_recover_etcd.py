"""`node recover --from` and `snapshot status` with files in etcd's format."""

import pytest

from danube_raft.etcd.files import buckets, entries, protobuf
from danube_raft.offline.saved_snapshot import load_native
from tests.support.etcd.etcd_files import EditableFile, extract_real_file, write_snapshot_file
from tests.support.kv.kv_driver import Driver
from tests.support.storage.recovery_clock import DAY_MS, JUMP, WALL_MS


@pytest.fixture
def recover(run, tmp_path, recovery_clock):
    def call(file, *options):
        return run("node", "recover", "--data-dir", str(tmp_path / "data"), "--from", str(file), *options)

    return call


def load_recovered_state(tmp_path):
    (file,) = (tmp_path / "data" / "snapshots").iterdir()
    return load_native(file)[1]


def test_snapshot_status_summarizes_etcd_file(run, tmp_path):
    status = run("snapshot", "status", str(extract_real_file(tmp_path)), "--output", "json").json
    expected = {"format": "etcd", "revision": 11, "keys": 123, "users": 3, "roles": 1, "auth_enabled": True}
    assert status.items() >= expected.items()


@pytest.mark.parametrize("options", ["", "--bump-revision", "--bump-revision --skip-unsupported", "--bump-revision 1"])
def test_recover_jumps_past_etcd_revisions_by_default(recover, tmp_path, options):
    result = recover(extract_real_file(tmp_path), *options.split())
    assert (result.code, "`--bump-revision 0` keeps both" in result.err) == (0, True)
    history = load_recovered_state(tmp_path).history
    assert history.compaction_revision == history.revision == JUMP.revision_floor


@pytest.mark.parametrize("options", ["--bump-revision 0", "--bump-revision=0"])
def test_planned_move_keeps_etcd_revisions(recover, tmp_path, options):
    result = recover(extract_real_file(tmp_path), *options.split())
    assert (result.code, "jumps" in result.out) == (0, False)
    history = load_recovered_state(tmp_path).history
    assert (history.compaction_revision, history.revision) == (4, 11)


def test_own_state_cannot_keep_its_revisions(recover, run, tmp_path):
    from_backup = recover(write_snapshot_file(tmp_path, Driver().machine), "--bump-revision", "0")
    from_directory = run("node", "recover", "--data-dir", str(tmp_path / "data"), "--bump-revision", "0")
    for result in (from_backup, from_directory):
        assert (result.code, "always jump" in result.err, (tmp_path / "data").exists()) == (2, True, False)


@pytest.mark.parametrize(("alarm", "code"), [(1, 0), (entries.CORRUPT_ALARM, 2)], ids=["NOSPACE", "CORRUPT"])
def test_corrupt_alarm_of_etcd_stops_the_recovery(recover, tmp_path, alarm, code):
    file = EditableFile(extract_real_file(tmp_path))
    file[buckets.ALARMS] = {protobuf.encode(7, alarm): b""}
    result = recover(file.save())
    assert (result.code, "alarm disarm" in result.err, (tmp_path / "data").exists()) == (code, bool(code), not code)
    assert not code or recover(file.path, "--skip-unsupported").code == 0


def test_truncated_etcd_file_creates_no_data_directory(recover, tmp_path):
    file = extract_real_file(tmp_path)
    file.write_bytes(file.read_bytes()[:20_000])
    result = recover(file)
    assert (result.code, "truncated" in result.err, (tmp_path / "data").exists()) == (11, True, False)


def test_unsupported_etcd_keys_are_skipped_only_with_skip_option(recover, tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"/danube-raft/users/eve", b"1")
    result = recover(file.save())
    assert result.code != 0
    assert "'/danube-raft/users/eve'" in result.err
    assert not (tmp_path / "data").exists()
    result = recover(file.path, "--skip-unsupported")
    assert (result.code, "left out: key '/danube-raft/users/eve'" in result.out) == (0, True)


@pytest.mark.parametrize("through_etcd", [False, True])
def test_recover_from_old_backup_never_reissues_ids(recover, tmp_path, through_etcd):
    driver = Driver()
    driver.execute("allocate_id", "ids", 50)
    driver.execute("lease_grant", 5_000)
    file = write_snapshot_file(tmp_path, driver.machine)
    assert recover(*((EditableFile(file).save(), "--bump-revision=0") if through_etcd else (file,))).code == 0
    machine = load_recovered_state(tmp_path)
    assert int(machine.history.records["/counters/ids"][1]) == JUMP.id_floor
    assert machine.leases.next_id == machine.new_counter_value == JUMP.id_floor
    assert machine.revision == (3 if through_etcd else JUMP.revision_floor)


@pytest.mark.parametrize("options", [None, "--bump-revision=0", "--bump-revision=1"], ids=["untouched", "0", "1"])
@pytest.mark.parametrize("level", [1, 9])
def test_recover_deletes_user_copies_in_etcd_format(recover, tmp_path, level, options):
    driver = Driver(level)
    driver.execute("user_set", "ann", ("/a",), ())
    driver.execute("user_key_add", "ann", "host", "k" * 40)
    driver.execute("raise_feature_level", 9)
    driver.execute("put", "/users/42", b"1")
    file = write_snapshot_file(tmp_path, driver.machine)
    assert recover(*((EditableFile(file).save(), options) if options else (file,))).code == 0
    machine = load_recovered_state(tmp_path)
    assert (sorted(machine.history.records), machine.has_user_copies) == (
        ["/danube-raft/users/ann", "/users/42"],
        False,
    )


def test_counters_start_at_one_after_a_migration_from_etcd(recover, tmp_path):
    assert recover(extract_real_file(tmp_path), "--bump-revision=0").code == 0
    assert load_recovered_state(tmp_path).new_counter_value == 0


@pytest.mark.parametrize("wall_ms", [DAY_MS, 3 * WALL_MS])
def test_impossible_clock_stops_a_recovery_that_jumps(recover, tmp_path, recovery_clock, wall_ms):
    recovery_clock(wall_ms)
    result = recover(write_snapshot_file(tmp_path, Driver().machine))
    assert (result.code, "cannot be right" in result.err) == (2, True)
    assert recover(extract_real_file(tmp_path), "--bump-revision", "0").code == 0


@pytest.mark.parametrize(
    ("wall_ms", "cause"),
    [
        (WALL_MS - 2 * DAY_MS, "before the time of this state"),
        (WALL_MS - 1, "ahead of that time in /counters/ids"),
        (WALL_MS + 1, ""),
    ],
)
def test_recover_warns_of_a_wrong_clock_and_still_advances(recover, tmp_path, recovery_clock, wall_ms, cause):
    driver = Driver()
    driver.execute("advance_counter", "ids", JUMP.id_floor)
    driver.machine.history.put(None, ("/a", b"", 3, 3, 1, 0, WALL_MS - DAY_MS))
    recovery_clock(wall_ms)
    result = recover(write_snapshot_file(tmp_path, driver.machine))
    assert (result.code, cause in result.err, "clock" in result.err) == (0, True, bool(cause))
    machine = load_recovered_state(tmp_path)
    assert JUMP.id_floor < int(machine.history.records["/counters/ids"][1]) <= JUMP.id_floor + 2**32
    assert 2**32 < machine.revision < 2 * JUMP.revision_floor
