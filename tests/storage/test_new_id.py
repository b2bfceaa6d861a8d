"""A data directory gets a new node ID after data loss, and no crash during the change reactivates the old ID.

Under the old ID, the node may have cast votes or acknowledged entries that the disk no longer holds.
"""

import secrets
from contextlib import suppress
from pathlib import Path

import pytest
from data_dirs import CLUSTER, MEMBER, NODE, build_data_dir

from danube_raft.errors import Corrupt, DiskFailed, RaftStateLost
from danube_raft.storage import set_aside
from danube_raft.storage.data_dir import ID_CHANGE_WINDOW_MS, MAX_PREVIOUS_IDS, DataDir, SavedIdentity
from danube_raft.storage.durable_mark import DurableMark, MarkFile
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.wire.entry import Configuration, unpack_configuration

NOW_MS = 10 * ID_CHANGE_WINDOW_MS
OTHER = MEMBER._replace(node_id=9, raft_addr="127.0.0.1:3")
MEMBERS = Configuration((MEMBER, OTHER))


@pytest.fixture
def held(tmp_path):
    """The directory of a node that has run."""
    directory = DataDir(build_data_dir(tmp_path / "data"))
    directory.acquire()
    yield directory
    directory.release()


def renew(held, at_ms=NOW_MS, configuration=MEMBERS):
    old = held.last_known_identity()
    return held.assign_new_id(old, configuration, secrets.randbelow, at_ms)


def opened(held):
    """Open the log as the log-writer does."""
    found = held.read_identity()
    log, slots = RocksLogStore(held.log_path), MarkFile(held.path / "mark")
    try:
        return MarkKeeper(slots, log, 0, found.node_id, found.cluster_id).open(0, found.replaces)
    finally:
        slots.close()
        log.close()


def test_the_identity_names_the_earlier_ids_and_the_log_stays(held):
    first = renew(held)
    assert first == SavedIdentity(first.node_id, CLUSTER, (NODE,), (NOW_MS,), first.key)
    assert held.read_identity() == first
    assert opened(held).last.index == 40
    found = opened(held)
    assert MarkFile(held.path / "mark").read_mark() == DurableMark(found.last, found.hard_state, first.node_id, CLUSTER)
    second = renew(held, NOW_MS + 1)
    assert second.replaces == (first.node_id, NODE)
    assert len({first.node_id, second.node_id, NODE}) == 3
    assert held.next_boot_epoch() == 2


def test_the_new_id_knows_the_members_and_never_begins_a_log(held):
    """The log may be lost, and only the initialiser may create a new log."""
    assert held.read_founding() is None
    renew(held)
    founding = held.read_founding()
    assert (founding.cluster_id, founding.initialiser) == (CLUSTER, NODE)
    assert unpack_configuration(founding.configuration) == MEMBERS
    (held.path / "founding.json").unlink()
    with pytest.raises(Corrupt, match="is missing"):
        held.read_founding()


def test_a_node_that_joins_as_a_learner_does_so_under_its_new_id(held):
    renew(held)
    founding = held.read_founding()
    assert not founding.learner
    held._write_founding(founding._replace(learner=True))
    renew(held)
    founding = held.read_founding()
    assert founding.learner


@pytest.mark.parametrize("damage", ["missing", "flipped"])
def test_a_lost_identity_is_taken_from_the_mark(held, damage):
    file = held.path / "identity.json"
    if damage == "missing":
        file.unlink()
    else:
        file.write_text(file.read_text().replace(str(CLUSTER), str(CLUSTER + 1)))
    assert held.last_known_identity() == SavedIdentity(NODE, CLUSTER)
    assert renew(held).replaces == (NODE,)
    assert opened(held).last.index == 40


def test_nothing_proves_the_id_of_a_node_without_identity_and_mark(held):
    (held.path / "identity.json").unlink()
    (held.path / "mark").unlink()
    assert held.last_known_identity() is None


def test_a_lost_boot_epoch_begins_anew(held):
    (held.path / "boot_epoch.json").unlink()
    renew(held)
    assert held.next_boot_epoch() == 1


def test_the_third_time_within_an_hour_the_disk_is_bad(held):
    for at_ms in (NOW_MS, NOW_MS + ID_CHANGE_WINDOW_MS - 2):
        kept = renew(held, at_ms)
    with pytest.raises(DiskFailed, match="is faulty: it has lost this node's data 3 times within an hour"):
        renew(held, NOW_MS + ID_CHANGE_WINDOW_MS - 1)
    assert held.read_identity() == kept
    assert renew(held, NOW_MS + ID_CHANGE_WINDOW_MS).replaces == (kept.node_id, *kept.replaces)


def test_only_the_newest_ids_are_kept(held):
    ids = [renew(held, NOW_MS + count * ID_CHANGE_WINDOW_MS).node_id for count in range(MAX_PREVIOUS_IDS + 2)]
    found = held.read_identity()
    assert found.replaces == tuple(reversed(ids[1:-1]))


def start(held):
    """Read what a starting node reads before it sends anything."""
    held.read_boot_epoch()
    opened(held)


class DiedError(Exception):
    """A simulated power failure."""


def dying(monkeypatch, method, survived):
    """Allow only the first `survived` renames."""
    real = getattr(Path, method)
    left = [survived]

    def rename(self, target):
        if not left[0]:
            raise DiedError
        left[0] -= 1
        return real(self, target)

    monkeypatch.setattr(Path, method, rename)


@pytest.mark.parametrize("lost", ["mark", "boot_epoch.json"])
def test_a_crash_never_lets_the_old_id_act_again(held, monkeypatch, lost):
    """Whichever file was written last, the next start either detects the loss or has a new ID."""
    (held.path / lost).unlink()
    for survived in range(3):
        with monkeypatch.context() as patch:
            dying(patch, "replace", survived)
            with pytest.raises(DiedError):
                renew(held, NOW_MS + survived * ID_CHANGE_WINDOW_MS)
        with suppress(Corrupt):
            promise, identity = held.read_founding(), held.read_identity()
            assert not (promise and identity and promise.initialiser == identity.node_id), (
                "a node that joined would begin an empty log"
            )
        with pytest.raises((RaftStateLost, Corrupt)):
            start(held)
    renew(held, NOW_MS + 4 * ID_CHANGE_WINDOW_MS)
    assert held.read_boot_epoch() == (0 if lost == "boot_epoch.json" else 1)
    assert opened(held).last.index == 40


def test_an_interrupted_move_is_continued(held, monkeypatch):
    """The directory is not mistaken for a new one until all files are moved."""
    (held.path / "identity.json").write_text("damaged")
    names = {"snapshots", "mark", "node.key", "identity.json", "boot_epoch.json", "log"}
    for survived in (1, 1, 1, 1, 1, 1):
        with monkeypatch.context() as patch:
            dying(patch, "rename", survived)
            with pytest.raises(DiedError):
                held.set_aside()
        if (held.path / "log").exists():
            with pytest.raises(Corrupt):
                held.read_identity()
    held.set_aside()
    assert {file.name for file in (held.path / set_aside.DIR_NAME).iterdir()} == names
    assert {file.name for file in held.path.iterdir()} == {"lock", "format.json", set_aside.DIR_NAME}
    fresh = held.load_or_create_identity(secrets.randbelow)
    assert fresh == SavedIdentity(fresh.node_id, key=fresh.key)
