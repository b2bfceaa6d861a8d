"""The data directory: exclusive locking, a stable identity, a monotonic boot epoch, and corruption detection.

Lock holders are real processes where necessary, because the lock's lifetime depends on file descriptors.
"""

import errno
import fcntl
import itertools
import json
import os
import pwd
import secrets
import signal
import stat
import subprocess
import sys
from pathlib import Path
from zlib import crc32

import pytest

from danube_raft.errors import ConfigInvalid, Corrupt, DataDirInUse, DiskFailed, DiskFull, NewerFormat
from danube_raft.storage import ownership
from danube_raft.storage.data_dir import NODE_ID_LIMIT, DataDir
from danube_raft.storage.durable_mark import DurableMark, MarkFile, initial_slots
from danube_raft.storage.files import FileSystem
from danube_raft.wire.credentials import public_key
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, Member, pack_configuration


@pytest.fixture
def path(tmp_path):
    return tmp_path / "deep" / "data"


@pytest.fixture
def data_dir(path):
    directory = DataDir(path)
    directory.acquire("127.0.0.1:1", "127.0.0.1:2")
    yield directory
    directory.release()


def acquire_dir(path):
    directory = DataDir(path)
    directory.acquire()
    return directory


def with_checksum(fields):
    return json.dumps({**fields, "crc32": crc32(json.dumps(fields, sort_keys=True).encode())})


# ---------------------------------------------------------------- identity, epoch, format


@pytest.mark.parametrize("mode", [None, 0o755, 0o750, 0o1777])
def test_data_dir_is_made_private_unless_sticky_bit_is_set(path, mode):
    """A directory with the sticky bit, such as /tmp, does not belong to the node."""
    if mode is not None:
        path.mkdir(parents=True)
        path.chmod(mode)
    acquire_dir(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == (0o1777 if mode == 0o1777 else 0o700)


@pytest.mark.parametrize("mode", [0o755, 0o2775])
def test_shared_directory_keeps_mode_and_node_files_are_private(path, mode):
    """A node that is started on `/srv` by mistake must not lock other users out of it."""
    path.mkdir(parents=True)
    (path / "website").mkdir(mode=0o755)
    path.chmod(mode)
    before = os.umask(0)
    try:
        directory = acquire_dir(path)
        directory.load_or_create_identity(secrets.randbelow)
        FileSystem().make_directory(path / "snapshots")
        directory.set_aside()
        directory.release()
    finally:
        os.umask(before)
    assert stat.S_IMODE(path.stat().st_mode) == mode
    assert (path / "website").is_dir()
    modes = {file.name: file.stat().st_mode & 0o777 for file in path.iterdir() if file.name != "website"}
    assert modes == {"lock": 0o600, "format.json": 0o600, "set-aside": 0o700}
    assert all(stat.S_IMODE(file.stat().st_mode) & 0o077 == 0 for file in (path / "set-aside").iterdir())


def test_system_or_home_directory_keeps_its_mode(path, monkeypatch):
    path.mkdir(parents=True)
    path.chmod(0o755)
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", {path.parent.resolve()})
    acquire_dir(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o755
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", set())
    owner = pwd.getpwuid(os.getuid())
    monkeypatch.setattr(pwd, "getpwuid", lambda _: pwd.struct_passwd((*owner[:5], str(path.resolve()), "")))
    acquire_dir(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o755


@pytest.mark.parametrize("name", ["run", "log", "snapshots", "ballast"])
def test_unrelated_directory_with_clashing_file_names_is_rejected(path, name):
    """`/` and `/var` are such directories: a node deletes what it finds in `run`."""
    (path / name).mkdir(parents=True)
    path.chmod(0o755)
    with pytest.raises(ConfigInvalid, match=f"contains '{name}' but is not a node's data directory"):
        DataDir(path).acquire()
    assert [file.name for file in path.iterdir()] == [name]
    assert stat.S_IMODE(path.stat().st_mode) == 0o755


def test_new_directory_gets_stable_identity(data_dir, path):
    assert data_dir.read_identity() is None
    first = data_dir.load_or_create_identity(secrets.randbelow)
    assert 0 < first.node_id < NODE_ID_LIMIT
    assert first.cluster_id == 0
    assert data_dir.load_or_create_identity(secrets.randbelow) == first
    data_dir.release()
    assert acquire_dir(path).read_identity() == first


def test_expect_data_setting_rejects_empty_directory_without_writing(path):
    """A volume may be mounted there later, which would hide whatever the node writes now."""
    with pytest.raises(ConfigInvalid, match="is empty, but expect_data is set"):
        DataDir(path).check_has_data()
    assert not path.exists()
    (path / "lost+found").mkdir(parents=True)
    with pytest.raises(ConfigInvalid, match="mount the volume"):
        DataDir(path).check_has_data()
    assert [file.name for file in path.iterdir()] == ["lost+found"]


def test_expect_data_setting_accepts_directory_with_identity(data_dir, path):
    data_dir.load_or_create_identity(secrets.randbelow)
    DataDir(path).check_has_data()


@pytest.mark.parametrize(("random_value", "node_id"), [(0, 1), (NODE_ID_LIMIT - 2, NODE_ID_LIMIT - 1)])
def test_min_and_max_random_values_generate_valid_node_ids(data_dir, random_value, node_id):
    assert data_dir.load_or_create_identity(lambda _: random_value)[:2] == (node_id, 0)


def test_node_cannot_join_a_second_cluster(data_dir, path):
    data_dir.load_or_create_identity(secrets.randbelow)
    joined_identity = data_dir.join_cluster(99)
    assert data_dir.join_cluster(99) == joined_identity
    with pytest.raises(AssertionError):
        data_dir.join_cluster(98)
    data_dir.release()
    assert acquire_dir(path).read_identity() == joined_identity


def test_secret_key_must_match_node_identity(data_dir):
    """The members hold the public key, so a lost key file or another node's key file forces a new ID."""
    first = data_dir.load_or_create_identity(secrets.randbelow)
    assert public_key(data_dir.read_secret_key()) == first.key
    file = data_dir.path / "node.key"
    assert file.stat().st_mode & 0o777 == 0o600
    before = file.read_bytes()
    data_dir.assign_new_id(first._replace(cluster_id=9), Configuration(), secrets.randbelow, 1)
    new_identity = data_dir.read_identity()
    assert public_key(data_dir.read_secret_key()) == new_identity.key != first.key
    file.write_bytes(before)
    with pytest.raises(Corrupt, match=r"node\.key"):
        data_dir.read_secret_key()
    file.unlink()
    with pytest.raises(Corrupt, match=r"node\.key is missing"):
        data_dir.read_secret_key()


def build_bootstrap_record(count, cluster_id=99):
    name = "h" * 250
    members = [Member(NODE_ID_LIMIT - n, VOTER, f"{name}:6500{n}", f"{name}:6510{n}") for n in range(1, count + 1)]
    return BootstrapRecord(
        cluster_id, NODE_ID_LIMIT - 1, pack_configuration(Configuration(tuple(members))), 1_795_477_972_376
    )


@pytest.mark.parametrize("count", [1, 3, 7])
def test_bootstrap_record_can_be_overwritten_until_node_joins_cluster(data_dir, path, count):
    data_dir.load_or_create_identity(secrets.randbelow)
    assert data_dir.read_bootstrap_record() is None
    data_dir.save_bootstrap_record(build_bootstrap_record(1, 98))
    data_dir.save_bootstrap_record(build_bootstrap_record(count))
    data_dir.release()
    reopened_dir = acquire_dir(path)
    assert reopened_dir.read_bootstrap_record() == build_bootstrap_record(count)
    with pytest.raises(AssertionError):
        reopened_dir.join_cluster(98)
    reopened_dir.join_cluster(99)
    with pytest.raises(AssertionError):
        reopened_dir.save_bootstrap_record(build_bootstrap_record(count))
    assert reopened_dir.read_bootstrap_record() == build_bootstrap_record(count)
    reopened_dir.release()


def test_missing_bootstrap_record_after_join_is_corruption(data_dir, path):
    """Without the record, the node would bootstrap its own cluster under the ID of the cluster that it belongs to."""
    data_dir.load_or_create_identity(secrets.randbelow)
    data_dir.save_bootstrap_record(build_bootstrap_record(3))
    data_dir.join_cluster(99)
    (path / "founding.json").unlink()
    with pytest.raises(
        Corrupt, match=r"founding\.json is missing, but this node bootstrapped its cluster with other nodes"
    ):
        data_dir.read_bootstrap_record()


def test_absent_bootstrap_record_is_not_corruption_if_never_saved(data_dir):
    data_dir.load_or_create_identity(secrets.randbelow)
    data_dir.join_cluster(99)
    assert data_dir.read_bootstrap_record() is None


def test_durable_mark_is_created_before_identity_file(path, monkeypatch):
    """A missing file then indicates a loss, even if there is no log."""
    directory = acquire_dir(path)
    renamed_files = []
    rename = Path.replace

    def record_rename(self, target):
        renamed_files.append(target.name)
        return rename(self, target)

    monkeypatch.setattr(Path, "replace", record_rename)
    directory.load_or_create_identity(secrets.randbelow)
    assert renamed_files == ["node.key", "boot_epoch.json", "mark", "identity.json"]
    assert MarkFile(path / "mark").read_slots() == initial_slots(DurableMark())
    (path / "mark").unlink()
    directory.load_or_create_identity(secrets.randbelow)
    assert not (path / "mark").exists()
    directory.release()


def test_boot_epoch_increases_across_restarts(path):
    epochs = []
    for _ in range(3):
        directory = acquire_dir(path)
        directory.load_or_create_identity(secrets.randbelow)
        epochs += [directory.next_boot_epoch(), directory.next_boot_epoch()]
        directory.release()
    assert epochs == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("name", ["identity.json", "boot_epoch.json", "format.json"])
@pytest.mark.parametrize("corruption", ["flip", "empty", "garbage", "missing", "not utf-8", "list"])
def test_corrupt_metadata_file_is_named_in_error_and_not_recreated(path, name, corruption):
    directory = acquire_dir(path)
    directory.load_or_create_identity(secrets.randbelow)
    directory.next_boot_epoch()
    directory.release()
    file = path / name
    data = bytearray(file.read_bytes())
    offset = next(i for i, byte in enumerate(data) if chr(byte).isdigit())
    data[offset] ^= 1
    if corruption == "missing":
        file.unlink()
    else:
        file.write_bytes(
            {
                "flip": bytes(data),
                "empty": b"",
                "garbage": b"{]",
                "not utf-8": b'{"\xff": 1}',
                "list": b"[1]",
            }[corruption]
        )
    before = sorted(entry.name for entry in path.iterdir())
    directory = DataDir(path)

    def start():
        directory.acquire()
        directory.load_or_create_identity(secrets.randbelow)
        directory.next_boot_epoch()

    with pytest.raises(Corrupt, match=f"{name} "):
        start()
    directory.release()
    assert sorted(entry.name for entry in path.iterdir()) == before


FILES = ("identity.json", "boot_epoch.json", "format.json", "founding.json", "node.key")


@pytest.mark.parametrize(("name", "other"), list(itertools.permutations(FILES, 2)))
def test_metadata_file_overwritten_by_another_is_reported_as_corrupt(path, name, other):
    """The checksum is valid, because it does not cover the file name."""
    directory = acquire_dir(path)
    directory.load_or_create_identity(secrets.randbelow)
    directory.save_bootstrap_record(build_bootstrap_record(3))
    directory.release()
    (path / name).write_bytes((path / other).read_bytes())

    def start():
        directory.acquire()
        directory.read_secret_key()
        directory.read_bootstrap_record()
        directory.next_boot_epoch()

    with pytest.raises(Corrupt, match=name):
        start()
    directory.release()


def test_data_dir_with_log_but_no_identity_file_is_rejected(path):
    (acquire_dir(path)).release()
    (path / "log").mkdir()
    directory = acquire_dir(path)
    with pytest.raises(Corrupt, match=r"identity\.json is missing"):
        directory.load_or_create_identity(secrets.randbelow)
    directory.release()


def test_pre_release_format_is_rejected(path):
    """Log entries in that format would be treated as invalid commands, and their writes would be lost silently."""
    acquire_dir(path).release()
    (path / "format.json").write_text(with_checksum({"format": 2}))
    with pytest.raises(ConfigInvalid, match="unsupported pre-release format"):
        DataDir(path).acquire()


def test_newer_format_is_rejected_and_lock_is_released(path):
    acquire_dir(path).release()
    (path / "format.json").write_text(with_checksum({"format": 4}))
    for _ in range(2):
        with pytest.raises(NewerFormat, match="has format 4, but this version supports formats up to 3"):
            DataDir(path).acquire()


class SimulatedCrashError(Exception):
    pass


def test_first_start_recovers_from_crash_at_any_rename(path, monkeypatch):
    """After a crash before any rename of the first start, the next start succeeds and has exactly one identity."""
    original_replace = Path.replace
    renames = 5
    for allowed_renames in range(renames + 1):
        remaining = [allowed_renames]

        def replace(self, target, remaining=remaining):
            if not remaining[0]:
                raise SimulatedCrashError
            remaining[0] -= 1
            return original_replace(self, target)

        first, second = DataDir(path / str(allowed_renames)), DataDir(path / str(allowed_renames))
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", replace)
            try:
                first.acquire()
                first.load_or_create_identity(secrets.randbelow)
                assert allowed_renames == renames
            except SimulatedCrashError:
                assert allowed_renames < renames
        first.release()
        second.acquire()
        second.load_or_create_identity(secrets.randbelow)
        assert second.next_boot_epoch() == 1
        second.release()


# ---------------------------------------------------------------- disk and operator


def test_file_is_synced_before_rename_and_directory_after(data_dir, path, monkeypatch):
    """A power failure would lose the file if its rename reached the disk before its content, or never."""
    data_dir.load_or_create_identity(secrets.randbelow)
    calls = []
    rename = Path.replace

    def record_sync(descriptor):
        calls.append("sync " + Path(f"/proc/self/fd/{descriptor}").readlink().name)

    def record_rename(self, target):
        calls.append("rename " + self.name)
        return rename(self, target)

    monkeypatch.setattr(os, "fsync", record_sync)
    monkeypatch.setattr(os, "fdatasync", record_sync)
    monkeypatch.setattr(Path, "replace", record_rename)
    data_dir.save_bootstrap_record(build_bootstrap_record(3))
    data_dir.next_boot_epoch()
    files = ("founding.json.tmp", "boot_epoch.json.tmp")
    assert calls == [call for name in files for call in (f"sync {name}", f"rename {name}", f"sync {path.name}")]


@pytest.mark.parametrize("location", ["file", "file/below", "long"])
def test_invalid_path_raises_config_invalid(tmp_path, location):
    (tmp_path / "file").write_text("")
    name = "x" * 300 if location == "long" else location
    with pytest.raises(ConfigInvalid, match=r"data_dir = .*choose a directory") as raised:
        DataDir(tmp_path / name).acquire()
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("error_number", "error_type"),
    [
        (errno.ENOSPC, DiskFull),
        (errno.EIO, DiskFailed),
        (errno.EROFS, DiskFailed),
        (errno.EACCES, ConfigInvalid),
    ],
)
def test_disk_error_names_operation_and_cause(data_dir, monkeypatch, error_number, error_type):
    identity = data_dir.load_or_create_identity(secrets.randbelow)
    assert data_dir.next_boot_epoch() == 1

    def fail(descriptor):
        raise OSError(error_number, os.strerror(error_number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(error_type, match=rf"cannot write boot_epoch.json: {os.strerror(error_number)}; "):
            data_dir.next_boot_epoch()
    assert data_dir.read_identity() == identity
    assert data_dir.next_boot_epoch() in (2, 3)


def test_lock_is_acquired_on_full_disk(path, monkeypatch):
    """Otherwise the node would exit before it could delete its ballast."""
    first = DataDir(path)
    first.acquire()
    first.release()

    def fail(*_arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwrite", fail)
    reopened_dir = DataDir(path)
    reopened_dir.acquire()
    with pytest.raises(DataDirInUse):
        DataDir(path).acquire()
    reopened_dir.release()


# ---------------------------------------------------------------- the lock


def test_locking_a_locked_directory_fails_with_lock_holder_details(data_dir, path):
    node_id = data_dir.load_or_create_identity(secrets.randbelow).node_id
    with pytest.raises(DataDirInUse) as raised:
        DataDir(path).acquire(wait_ms=60_000)
    message = str(raised.value)
    assert f"process {os.getpid()} (node {node_id}, 127.0.0.1:1)" in message
    assert str(path) in message
    assert "\n" not in message
    data_dir.release()
    data_dir.release()
    acquire_dir(path).release()


def test_lock_file_with_unreadable_content_still_blocks_second_holder(data_dir, path):
    for text in (b"", b"{", b"[1]", b"\xff" * 9000):
        (path / "lock").write_bytes(text)
        with pytest.raises(DataDirInUse, match="process unknown"):
            DataDir(path).acquire(wait_ms=30)


def test_child_process_does_not_inherit_data_dir_lock(data_dir, path):
    """Wait for the child's output, because it shares all of its parent's descriptors until exec completes."""
    assert not os.get_inheritable(data_dir.lock_fd)
    code = "import sys; print(1, flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [sys.executable, "-c", code], close_fds=False, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout.readline() == b"1\n"
        data_dir.release()
        acquire_dir(path).release()
        assert child.poll() is None
        child.communicate()


SUPERVISOR = """
import subprocess, sys
from danube_raft.storage.data_dir import DataDir
directory = DataDir(sys.argv[1])
directory.acquire("127.0.0.1:1", "127.0.0.1:2", inheritable=True)
# The orphan lives until its standard input, which the test holds, is closed.
command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
subprocess.Popen(command, pass_fds=(directory.lock_fd,), stdout=subprocess.DEVNULL)
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def orphaned(path):
    """A directory whose supervisor was killed while its child still runs. Provides the handle that keeps the child
    alive.
    """
    read_fd, write_fd = os.pipe()
    supervisor = subprocess.Popen([sys.executable, "-c", SUPERVISOR, str(path)], stdin=read_fd, stdout=subprocess.PIPE)
    os.close(read_fd)
    with supervisor.stdout:
        assert supervisor.stdout.readline() == b"held\n"
        supervisor.send_signal(signal.SIGKILL)
        supervisor.wait()
    with os.fdopen(write_fd, "wb") as child:
        yield child


def test_wait_for_lock_held_by_orphaned_children_times_out(orphaned, path):
    with pytest.raises(DataDirInUse, match="has exited while its child processes are still running"):
        DataDir(path).acquire(wait_ms=100)


def test_data_dir_lock_is_acquired_after_orphaned_processes_exit(orphaned, path, monkeypatch):
    """The orphan exits during the first polling delay, which this test extends until the orphan is gone."""
    delays = []

    def pause(seconds):
        delays.append(seconds)
        orphaned.close()
        with (path / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)

    monkeypatch.setattr("danube_raft.storage.locked_dir.time.sleep", pause)
    directory = DataDir(path)
    directory.acquire(wait_ms=20_000)
    assert delays
    directory.release()


def test_lock_holder_with_reused_pid_counts_as_exited(orphaned, path):
    text = json.loads((path / "lock").read_text())
    (path / "lock").write_text(json.dumps({**text, "pid": os.getpid(), "started": 1.0}))
    with pytest.raises(DataDirInUse, match="has exited"):
        DataDir(path).acquire()


@pytest.mark.parametrize(("has_data", "remedy"), [(False, "choose a directory"), (True, "owner of the files")])
def test_permission_error_includes_remedy(tmp_path, has_data, remedy):
    """An operator has run a command as root on the directory of a node."""
    if has_data:
        (tmp_path / "identity.json").touch()
    with pytest.raises(ConfigInvalid, match=remedy), DataDir(tmp_path)._convert_errors("read it"):
        raise PermissionError(errno.EACCES, "Permission denied")


def test_planned_stop_is_remembered_by_later_lock_holders(tmp_path):
    for expected_epoch in (0, 7, 7):
        data_dir = DataDir(tmp_path / "data")
        data_dir.acquire()
        assert data_dir.read_stopped_boot_epoch() == expected_epoch
        if not expected_epoch:
            data_dir.record_planned_stop(1, 7)
        data_dir.release()
