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
from danube_raft.wire.entry import VOTER, Configuration, FoundingRecord, Member, pack_configuration


@pytest.fixture
def path(tmp_path):
    return tmp_path / "deep" / "data"


@pytest.fixture
def held(path):
    directory = DataDir(path)
    directory.acquire("127.0.0.1:1", "127.0.0.1:2")
    yield directory
    directory.release()


def taken(path):
    directory = DataDir(path)
    directory.acquire()
    return directory


def seal(fields):
    return json.dumps({**fields, "crc32": crc32(json.dumps(fields, sort_keys=True).encode())})


# ---------------------------------------------------------------- identity, epoch, format


@pytest.mark.parametrize("mode", [None, 0o755, 0o750, 0o1777])
def test_other_users_cannot_open_the_directory(path, mode):
    """A directory with the sticky bit, such as /tmp, does not belong to the node."""
    if mode is not None:
        path.mkdir(parents=True)
        path.chmod(mode)
    taken(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == (0o1777 if mode == 0o1777 else 0o700)


@pytest.mark.parametrize("mode", [0o755, 0o2775])
def test_a_directory_that_others_use_keeps_its_mode_and_the_node_its_secrets(path, mode):
    """A node that is started on `/srv` by mistake must not lock other users out of it."""
    path.mkdir(parents=True)
    (path / "website").mkdir(mode=0o755)
    path.chmod(mode)
    before = os.umask(0)
    try:
        directory = taken(path)
        directory.load_or_create_identity(secrets.randbelow)
        FileSystem().make_directory(path / "snapshots")
        directory.set_aside()
        directory.release()
    finally:
        os.umask(before)
    assert stat.S_IMODE(path.stat().st_mode) == mode
    assert (path / "website").is_dir()
    own = {file.name: file.stat().st_mode & 0o777 for file in path.iterdir() if file.name != "website"}
    assert own == {"lock": 0o600, "format.json": 0o600, "set-aside": 0o700}
    assert all(stat.S_IMODE(file.stat().st_mode) & 0o077 == 0 for file in (path / "set-aside").iterdir())


def test_an_empty_directory_of_the_system_or_a_home_keeps_its_mode(path, monkeypatch):
    path.mkdir(parents=True)
    path.chmod(0o755)
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", {path.parent.resolve()})
    taken(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o755
    monkeypatch.setattr(ownership, "_SYSTEM_DIRS", set())
    owner = pwd.getpwuid(os.getuid())
    monkeypatch.setattr(pwd, "getpwuid", lambda _: pwd.struct_passwd((*owner[:5], str(path.resolve()), "")))
    taken(path).release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o755


@pytest.mark.parametrize("name", ["run", "log", "snapshots", "ballast"])
def test_a_directory_whose_contents_a_node_would_take_for_its_own_is_refused(path, name):
    """`/` and `/var` are such directories: a node deletes what it finds in `run`."""
    (path / name).mkdir(parents=True)
    path.chmod(0o755)
    with pytest.raises(ConfigInvalid, match=f"contains '{name}' but is not a node's data directory"):
        DataDir(path).acquire()
    assert [file.name for file in path.iterdir()] == [name]
    assert stat.S_IMODE(path.stat().st_mode) == 0o755


def test_a_fresh_directory_gets_one_identity_and_keeps_it(held, path):
    assert held.read_identity() is None
    first = held.load_or_create_identity(secrets.randbelow)
    assert 0 < first.node_id < NODE_ID_LIMIT
    assert first.cluster_id == 0
    assert held.load_or_create_identity(secrets.randbelow) == first
    held.release()
    assert taken(path).read_identity() == first


def test_a_directory_that_has_to_have_data_is_not_touched_without(path):
    """A volume may be mounted there later, which would hide whatever the node writes now."""
    with pytest.raises(ConfigInvalid, match="is empty, but expect_data is set"):
        DataDir(path).check_has_data()
    assert not path.exists()
    (path / "lost+found").mkdir(parents=True)
    with pytest.raises(ConfigInvalid, match="mount the volume"):
        DataDir(path).check_has_data()
    assert [file.name for file in path.iterdir()] == ["lost+found"]


def test_a_directory_with_data_is_as_expected(held, path):
    held.load_or_create_identity(secrets.randbelow)
    DataDir(path).check_has_data()


@pytest.mark.parametrize(("drawn", "node_id"), [(0, 1), (NODE_ID_LIMIT - 2, NODE_ID_LIMIT - 1)])
def test_the_whole_range_of_the_random_source_gives_valid_node_ids(held, drawn, node_id):
    assert held.load_or_create_identity(lambda _: drawn)[:2] == (node_id, 0)


def test_a_node_joins_one_cluster_for_ever(held, path):
    held.load_or_create_identity(secrets.randbelow)
    joined = held.join_cluster(99)
    assert held.join_cluster(99) == joined
    with pytest.raises(AssertionError):
        held.join_cluster(98)
    held.release()
    assert taken(path).read_identity() == joined


def test_the_secret_key_belongs_to_the_node_id(held):
    """The members hold the public key, so a lost key file or another node's key file forces a new ID."""
    first = held.load_or_create_identity(secrets.randbelow)
    assert public_key(held.read_secret_key()) == first.key
    file = held.path / "node.key"
    assert file.stat().st_mode & 0o777 == 0o600
    before = file.read_bytes()
    held.assign_new_id(first._replace(cluster_id=9), Configuration(), secrets.randbelow, 1)
    renewed = held.read_identity()
    assert public_key(held.read_secret_key()) == renewed.key != first.key
    file.write_bytes(before)
    with pytest.raises(Corrupt, match=r"node\.key"):
        held.read_secret_key()
    file.unlink()
    with pytest.raises(Corrupt, match=r"node\.key is missing"):
        held.read_secret_key()


def founding_of(count, cluster_id=99):
    name = "h" * 250
    members = [Member(NODE_ID_LIMIT - n, VOTER, f"{name}:6500{n}", f"{name}:6510{n}") for n in range(1, count + 1)]
    return FoundingRecord(
        cluster_id, NODE_ID_LIMIT - 1, pack_configuration(Configuration(tuple(members))), 1_795_477_972_376
    )


@pytest.mark.parametrize("count", [1, 3, 7])
def test_a_promise_is_kept_as_it_was_given_and_replaced_until_the_node_joins(held, path, count):
    held.load_or_create_identity(secrets.randbelow)
    assert held.read_founding() is None
    held.save_founding(founding_of(1, 98))
    held.save_founding(founding_of(count))
    held.release()
    again = taken(path)
    assert again.read_founding() == founding_of(count)
    with pytest.raises(AssertionError):
        again.join_cluster(98)
    again.join_cluster(99)
    with pytest.raises(AssertionError):
        again.save_founding(founding_of(count))
    assert again.read_founding() == founding_of(count)
    again.release()


def test_a_promise_that_the_node_has_joined_by_is_missed(held, path):
    """Without the promise, the node would bootstrap its own cluster under the ID of the cluster that it belongs to."""
    held.load_or_create_identity(secrets.randbelow)
    held.save_founding(founding_of(3))
    held.join_cluster(99)
    (path / "founding.json").unlink()
    with pytest.raises(
        Corrupt, match=r"founding\.json is missing, but this node bootstrapped its cluster with other nodes"
    ):
        held.read_founding()


def test_a_node_that_has_promised_nothing_misses_nothing(held):
    held.load_or_create_identity(secrets.randbelow)
    held.join_cluster(99)
    assert held.read_founding() is None


def test_the_mark_is_there_before_the_identity(path, monkeypatch):
    """A missing file then indicates a loss, even if there is no log."""
    directory = taken(path)
    made = []
    rename = Path.replace

    def record_rename(self, target):
        made.append(target.name)
        return rename(self, target)

    monkeypatch.setattr(Path, "replace", record_rename)
    directory.load_or_create_identity(secrets.randbelow)
    assert made == ["node.key", "boot_epoch.json", "mark", "identity.json"]
    assert MarkFile(path / "mark").read_slots() == initial_slots(DurableMark())
    (path / "mark").unlink()
    directory.load_or_create_identity(secrets.randbelow)
    assert not (path / "mark").exists()
    directory.release()


def test_the_boot_epoch_only_grows(path):
    epochs = []
    for _ in range(3):
        directory = taken(path)
        directory.load_or_create_identity(secrets.randbelow)
        epochs += [directory.next_boot_epoch(), directory.next_boot_epoch()]
        directory.release()
    assert epochs == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("name", ["identity.json", "boot_epoch.json", "format.json"])
@pytest.mark.parametrize("damage", ["flip", "empty", "garbage", "missing", "not utf-8", "list"])
def test_a_damaged_file_is_named_and_never_made_anew(path, name, damage):
    directory = taken(path)
    directory.load_or_create_identity(secrets.randbelow)
    directory.next_boot_epoch()
    directory.release()
    file = path / name
    data = bytearray(file.read_bytes())
    place = next(i for i, byte in enumerate(data) if chr(byte).isdigit())
    data[place] ^= 1
    if damage == "missing":
        file.unlink()
    else:
        file.write_bytes(
            {
                "flip": bytes(data),
                "empty": b"",
                "garbage": b"{]",
                "not utf-8": b'{"\xff": 1}',
                "list": b"[1]",
            }[damage]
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
def test_a_file_with_the_name_of_another_one_is_damage(path, name, other):
    """Its checksum is right."""
    directory = taken(path)
    directory.load_or_create_identity(secrets.randbelow)
    directory.save_founding(founding_of(3))
    directory.release()
    (path / name).write_bytes((path / other).read_bytes())

    def start():
        directory.acquire()
        directory.read_secret_key()
        directory.read_founding()
        directory.next_boot_epoch()

    with pytest.raises(Corrupt, match=name):
        start()
    directory.release()


def test_a_log_without_an_identity_is_refused(path):
    (taken(path)).release()
    (path / "log").mkdir()
    directory = taken(path)
    with pytest.raises(Corrupt, match=r"identity\.json is missing"):
        directory.load_or_create_identity(secrets.randbelow)
    directory.release()


def test_a_format_of_before_the_first_release_is_refused(path):
    """Its log entries would be treated as invalid commands, and their writes would be lost silently."""
    taken(path).release()
    (path / "format.json").write_text(seal({"format": 2}))
    with pytest.raises(ConfigInvalid, match="unsupported pre-release format"):
        DataDir(path).acquire()


def test_a_later_format_is_named_and_the_lock_is_given_back(path):
    taken(path).release()
    (path / "format.json").write_text(seal({"format": 4}))
    for _ in range(2):
        with pytest.raises(NewerFormat, match="has format 4, but this version supports formats up to 3"):
            DataDir(path).acquire()


class DiedError(Exception):
    pass


def test_every_step_of_making_a_directory_may_be_the_last(path, monkeypatch):
    """After a crash before any rename of the first start, the next start succeeds and has exactly one identity."""
    real = Path.replace
    renames = 5
    for survived in range(renames + 1):
        left = [survived]

        def replace(self, target, left=left):
            if not left[0]:
                raise DiedError
            left[0] -= 1
            return real(self, target)

        first, second = DataDir(path / str(survived)), DataDir(path / str(survived))
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", replace)
            try:
                first.acquire()
                first.load_or_create_identity(secrets.randbelow)
                assert survived == renames
            except DiedError:
                assert survived < renames
        first.release()
        second.acquire()
        second.load_or_create_identity(secrets.randbelow)
        assert second.next_boot_epoch() == 1
        second.release()


# ---------------------------------------------------------------- disk and operator


def test_a_file_is_synced_before_its_rename_and_the_directory_after(held, path, monkeypatch):
    """A rename that reaches the disk before the content, or never, loses a promise or the epoch at a power failure."""
    held.load_or_create_identity(secrets.randbelow)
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
    held.save_founding(founding_of(3))
    held.next_boot_epoch()
    files = ("founding.json.tmp", "boot_epoch.json.tmp")
    assert calls == [call for name in files for call in (f"sync {name}", f"rename {name}", f"sync {path.name}")]


@pytest.mark.parametrize("where", ["file", "file/below", "long"])
def test_a_directory_that_cannot_be_is_the_operators_error(tmp_path, where):
    (tmp_path / "file").write_text("")
    name = "x" * 300 if where == "long" else where
    with pytest.raises(ConfigInvalid, match=r"data_dir = .*choose a directory") as refused:
        DataDir(tmp_path / name).acquire()
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    ("number", "kind"),
    [
        (errno.ENOSPC, DiskFull),
        (errno.EIO, DiskFailed),
        (errno.EROFS, DiskFailed),
        (errno.EACCES, ConfigInvalid),
    ],
)
def test_what_the_disk_refuses_is_one_clear_line(held, monkeypatch, number, kind):
    identity = held.load_or_create_identity(secrets.randbelow)
    assert held.next_boot_epoch() == 1

    def refuse(descriptor):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", refuse)
        with pytest.raises(kind, match=rf"cannot write boot_epoch.json: {os.strerror(number)}; "):
            held.next_boot_epoch()
    assert held.read_identity() == identity
    assert held.next_boot_epoch() in (2, 3)


def test_a_disk_without_room_for_the_text_of_the_lock_is_held_all_the_same(path, monkeypatch):
    """Otherwise the node would exit before it could delete its ballast."""
    first = DataDir(path)
    first.acquire()
    first.release()

    def refuse(*_arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwrite", refuse)
    again = DataDir(path)
    again.acquire()
    with pytest.raises(DataDirInUse):
        DataDir(path).acquire()
    again.release()


# ---------------------------------------------------------------- the lock


def test_a_second_holder_is_refused_with_the_first_ones_name(held, path):
    node_id = held.load_or_create_identity(secrets.randbelow).node_id
    with pytest.raises(DataDirInUse) as refused:
        DataDir(path).acquire(wait_ms=60_000)
    said = str(refused.value)
    assert f"process {os.getpid()} (node {node_id}, 127.0.0.1:1)" in said
    assert str(path) in said
    assert "\n" not in said
    held.release()
    held.release()
    taken(path).release()


def test_a_lock_with_unreadable_text_is_still_a_lock(held, path):
    for text in (b"", b"{", b"[1]", b"\xff" * 9000):
        (path / "lock").write_bytes(text)
        with pytest.raises(DataDirInUse, match="process unknown"):
            DataDir(path).acquire(wait_ms=30)


def test_without_permission_to_inherit_the_lock_ends_with_its_process(held, path):
    """Wait for the child's output, because it shares all of its parent's descriptors until exec completes."""
    assert not os.get_inheritable(held.lock_fd)
    code = "import sys; print(1, flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [sys.executable, "-c", code], close_fds=False, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout.readline() == b"1\n"
        held.release()
        taken(path).release()
        assert child.poll() is None
        child.communicate()


SUPERVISOR = """
import subprocess, sys
from danube_raft.storage.data_dir import DataDir
directory = DataDir(sys.argv[1])
directory.acquire("127.0.0.1:1", "127.0.0.1:2", inheritable=True)
# The orphan lives until its standard input, which the test holds, is closed.
subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], pass_fds=(directory.lock_fd,), stdout=subprocess.DEVNULL)
print("held", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def orphaned(path):
    """A directory whose supervisor was killed while its child still runs. Provides the handle that keeps the child
    alive.
    """
    reading, writing = os.pipe()
    supervisor = subprocess.Popen([sys.executable, "-c", SUPERVISOR, str(path)], stdin=reading, stdout=subprocess.PIPE)
    os.close(reading)
    with supervisor.stdout:
        assert supervisor.stdout.readline() == b"held\n"
        supervisor.send_signal(signal.SIGKILL)
        supervisor.wait()
    with os.fdopen(writing, "wb") as child:
        yield child


def test_orphans_keep_the_directory_and_are_waited_for_a_bounded_time(orphaned, path):
    with pytest.raises(DataDirInUse, match="has exited while its child processes are still running"):
        DataDir(path).acquire(wait_ms=100)


def test_the_lock_is_taken_once_the_orphans_are_gone(orphaned, path, monkeypatch):
    """The orphan exits during the first polling delay, which this test extends until the orphan is gone."""
    paused = []

    def pause(seconds):
        paused.append(seconds)
        orphaned.close()
        with (path / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)

    monkeypatch.setattr("danube_raft.storage.locked_dir.time.sleep", pause)
    directory = DataDir(path)
    directory.acquire(wait_ms=20_000)
    assert paused
    directory.release()


def test_a_pid_used_again_by_another_process_counts_as_dead(orphaned, path):
    text = json.loads((path / "lock").read_text())
    (path / "lock").write_text(json.dumps({**text, "pid": os.getpid(), "started": 1.0}))
    with pytest.raises(DataDirInUse, match="has exited"):
        DataDir(path).acquire()


@pytest.mark.parametrize(("used", "way_out"), [(False, "choose a directory"), (True, "owner of the files")])
def test_a_file_that_this_user_may_not_open_comes_with_the_way_out(tmp_path, used, way_out):
    """An operator has run a command as root on the directory of a node."""
    if used:
        (tmp_path / "identity.json").touch()
    with pytest.raises(ConfigInvalid, match=way_out), DataDir(tmp_path)._convert_errors("read it"):
        raise PermissionError(errno.EACCES, "Permission denied")
