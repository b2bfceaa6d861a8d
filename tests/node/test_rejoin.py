"""A node that may have lost votes or acknowledged entries rejoins under a new ID. A lone node needs an operator."""

import logging
from pathlib import Path

import pytest
from data_dirs import CLUSTER, MEMBER, NODE, made

from danube_raft.config import Config
from danube_raft.errors import Corrupt, DiskFailed
from danube_raft.node.boot import Boot, next_boot
from danube_raft.node.rejoin import assign_new_id, ensure_identity
from danube_raft.storage.data_dir import DataDir, SavedIdentity
from danube_raft.storage.set_aside import NAME
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from danube_raft.wire.entry import Configuration, FoundingRecord, pack_configuration, unpack_configuration

LOST = "the log ends with entry 7, but held entry 9 of term 3"
SEED = "127.0.0.1:9"


@pytest.fixture
def held(tmp_path):
    """The data directory of a node that has run before and is the only member in its log."""
    directory = DataDir(made(tmp_path / "data"))
    directory.acquire()
    yield directory
    directory.release()


def settings(held, *seeds):
    return Config(data_dir=str(held.path), raft_listen=MEMBER.raft_addr, seed_nodes=seeds)


def files(held):
    return {str(file): file.read_bytes() for file in sorted(held.path.rglob("*")) if file.is_file()}


def test_a_sound_node_keeps_its_id(held):
    before, identity = files(held), held.identity()
    ensure_identity(settings(held, SEED), held)
    assert held.identity() == identity
    assert files(held).keys() == before.keys()


def test_a_node_with_a_seed_gets_a_new_id_and_one_line_names_the_reason(held, caplog):
    with caplog.at_level(logging.INFO):
        assign_new_id(settings(held, MEMBER.raft_addr, SEED), held, LOST)
    found = held.identity()
    assert found.replaces == (NODE,)
    (line,) = caplog.messages
    assert line.startswith(LOST)
    assert f"node {NODE} " in line
    assert line.endswith(f"as node {found.node_id}")


def test_the_processes_learn_of_the_earlier_ids(held):
    assign_new_id(settings(held, SEED), held, LOST)
    boot = next_boot(settings(held, SEED), held)
    assert boot.replaces == (NODE,)
    assert Boot.from_line(boot.to_line()) == boot
    boot = boot._replace(keys=NodeKeys((ClusterKey(b"s" * 32, b"a" * 32),), b"o" * 32))
    assert Boot.from_line(boot.to_line()) == boot


def test_members_that_the_node_knows_are_as_good_as_seeds(held):
    """A node that started its cluster alone has no seeds, even if other nodes have joined since."""
    members = Configuration((MEMBER, MEMBER._replace(node_id=9)))
    founding = FoundingRecord(CLUSTER, NODE, pack_configuration(members), 1)
    held._write_founding(founding)
    (held.path / "log" / "CURRENT").write_text("damaged")
    assign_new_id(settings(held), held, LOST)
    kept = held.founding()
    assert unpack_configuration(kept.configuration) == members


@pytest.mark.parametrize("seeds", [(), (MEMBER.raft_addr,)])
def test_a_node_without_others_changes_nothing(held, seeds):
    before = files(held)
    with pytest.raises(Corrupt, match=f"^{LOST}.*danube-raft node recover --data-dir {held.path}"):
        assign_new_id(settings(held, *seeds), held, LOST)
    assert {name: files(held)[name] for name in before} == before


@pytest.mark.parametrize("name", ["identity.json", "boot_epoch.json", "node.key"])
def test_a_damaged_file_costs_the_id_and_not_the_log(held, name):
    (held.path / name).write_text("damaged")
    ensure_identity(settings(held, SEED), held)
    found = held.identity()
    assert (found.cluster_id, found.replaces) == (CLUSTER, (NODE,))
    assert (held.path / "log" / "CURRENT").exists()


def test_what_nothing_proves_is_set_aside(held, caplog):
    """After a recovery, two clusters may have entries with the same index and term."""
    for name in ("identity.json", "mark"):
        (held.path / name).write_text("damaged")
    with pytest.raises(Corrupt, match="node recover"):
        ensure_identity(settings(held), held)
    ensure_identity(settings(held, SEED), held)
    found = held.identity()
    assert found == SavedIdentity(found.node_id, key=found.key)
    assert not (held.path / "log").exists()
    assert (held.path / NAME / "log").is_dir()
    assert f"starts empty as new node {found.node_id}" in caplog.messages[-1]


def test_a_disk_that_cannot_be_read_changes_nothing(held, monkeypatch):
    def refuse(*_):
        raise OSError(5, "Input/output error")

    before = files(held)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", refuse)
        with pytest.raises(DiskFailed):
            ensure_identity(settings(held, SEED), held)
    assert files(held) == before
