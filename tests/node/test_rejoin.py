"""A node that may have lost votes or acknowledged entries rejoins under a new ID. A lone node needs an operator."""

import logging
from pathlib import Path

import pytest

from danube_raft.config import Config
from danube_raft.errors import Corrupt, DiskFailed
from danube_raft.node.boot import Boot, next_boot
from danube_raft.node.rejoin import assign_new_id, ensure_identity
from danube_raft.node.transport.origin_tag import choose_origin_tag
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.storage.set_aside import DIR_NAME
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from danube_raft.wire.entry import BootstrapRecord, Configuration, pack_configuration, unpack_configuration
from tests.support.storage.data_dirs import CLUSTER, MEMBER, NODE, build_data_dir

LOSS_REASON = "the log ends with entry 7, but held entry 9 of term 3"
SEED = "127.0.0.1:9"


@pytest.fixture
def locked_dir(tmp_path):
    """The data directory of a node that has run before and is the only member in its log."""
    directory = DataDir(build_data_dir(tmp_path / "data"))
    directory.acquire()
    yield directory
    directory.release()


def make_config(locked_dir, *seeds):
    return Config(data_dir=str(locked_dir.path), raft_listen=MEMBER.raft_addr, seed_nodes=seeds)


def read_files(locked_dir):
    return {str(file): file.read_bytes() for file in sorted(locked_dir.path.rglob("*")) if file.is_file()}


def test_node_with_intact_data_dir_keeps_its_id(locked_dir):
    before, identity = read_files(locked_dir), locked_dir.read_identity()
    ensure_identity(make_config(locked_dir, SEED), locked_dir)
    assert locked_dir.read_identity() == identity
    assert read_files(locked_dir).keys() == before.keys()


def test_new_id_is_assigned_and_logged_with_reason(locked_dir, caplog):
    with caplog.at_level(logging.INFO):
        assign_new_id(make_config(locked_dir, MEMBER.raft_addr, SEED), locked_dir, LOSS_REASON)
    new_identity = locked_dir.read_identity()
    assert new_identity.replaces == (NODE,)
    (line,) = caplog.messages
    assert line.startswith(LOSS_REASON)
    assert f"node {NODE} " in line
    assert line.endswith(f"as node {new_identity.node_id}")


def test_boot_record_lists_previous_node_ids_and_round_trips(locked_dir):
    assign_new_id(make_config(locked_dir, SEED), locked_dir, LOSS_REASON)
    boot = next_boot(make_config(locked_dir, SEED), locked_dir)
    assert boot.replaces == (NODE,)
    assert Boot.from_request(boot.to_request()) == boot
    boot = boot._replace(keys=NodeKeys((ClusterKey(b"s" * 32, b"a" * 32),), b"o" * 32))
    assert Boot.from_request(boot.to_request()) == boot


def test_node_without_seeds_gets_new_id_if_it_knows_other_members(locked_dir):
    """A node that started its cluster alone has no seeds, even if other nodes have joined since."""
    members = Configuration((MEMBER, MEMBER._replace(node_id=9)))
    bootstrap_record = BootstrapRecord(CLUSTER, NODE, pack_configuration(members), 1)
    locked_dir._write_bootstrap_record(bootstrap_record)
    (locked_dir.path / "log" / "CURRENT").write_text("damaged")
    assign_new_id(make_config(locked_dir), locked_dir, LOSS_REASON)
    stored_record = locked_dir.read_bootstrap_record()
    assert unpack_configuration(stored_record.configuration) == members


def test_new_id_keeps_the_origin_tag(locked_dir):
    members = Configuration((MEMBER, MEMBER._replace(node_id=9)), backup_id=60)
    bootstrap_record = BootstrapRecord(CLUSTER, NODE, pack_configuration(members), 1)
    locked_dir._write_bootstrap_record(bootstrap_record)
    (locked_dir.path / "log" / "CURRENT").write_text("damaged")
    assign_new_id(make_config(locked_dir), locked_dir, LOSS_REASON)
    assert choose_origin_tag(locked_dir.read_bootstrap_record()) == choose_origin_tag(bootstrap_record)


@pytest.mark.parametrize("seeds", [(), (MEMBER.raft_addr,)])
def test_rejoin_without_other_nodes_fails_and_changes_no_files(locked_dir, seeds):
    before = read_files(locked_dir)
    with pytest.raises(Corrupt, match=f"^{LOSS_REASON}.*danube-raft node recover --data-dir {locked_dir.path}"):
        assign_new_id(make_config(locked_dir, *seeds), locked_dir, LOSS_REASON)
    assert {name: read_files(locked_dir)[name] for name in before} == before


@pytest.mark.parametrize("name", ["identity.json", "boot_epoch.json", "node.key"])
def test_corrupt_identity_file_changes_id_but_keeps_log(locked_dir, name):
    (locked_dir.path / name).write_text("damaged")
    ensure_identity(make_config(locked_dir, SEED), locked_dir)
    new_identity = locked_dir.read_identity()
    assert (new_identity.cluster_id, new_identity.replaces) == (CLUSTER, (NODE,))
    assert (locked_dir.path / "log" / "CURRENT").exists()


def test_log_is_moved_aside_if_node_identity_is_unknown(locked_dir, caplog):
    """After a recovery, two clusters may have entries with the same index and term."""
    for name in ("identity.json", "mark"):
        (locked_dir.path / name).write_text("damaged")
    with pytest.raises(Corrupt, match="node recover"):
        ensure_identity(make_config(locked_dir), locked_dir)
    ensure_identity(make_config(locked_dir, SEED), locked_dir)
    new_identity = locked_dir.read_identity()
    assert new_identity == SavedIdentity(new_identity.node_id, key=new_identity.key)
    assert not (locked_dir.path / "log").exists()
    assert (locked_dir.path / DIR_NAME / "log").is_dir()
    assert f"starts empty as new node {new_identity.node_id}" in caplog.messages[-1]


def test_io_error_while_reading_node_identity_leaves_files_unchanged(locked_dir, monkeypatch):
    def fail(*_):
        raise OSError(5, "Input/output error")

    before = read_files(locked_dir)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", fail)
        with pytest.raises(DiskFailed):
            ensure_identity(make_config(locked_dir, SEED), locked_dir)
    assert read_files(locked_dir) == before
