"""Conversions of a real etcd's directories of which one is corrupt, and the remedies that the errors name."""

import shutil
import subprocess

import pytest

from danube_raft.errors import Corrupt
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.real_node import START_S

NEWEST = ETCD_VERSIONS[-1]

pytestmark = pytest.mark.process


def corrupt_lowest_member(hosts):
    """Run etcd, stop it, and change a value in the member that would be the source. Returns that host."""
    hosts.run(etcd_program(NEWEST))
    hosts[0].put("account", "balance=1000")
    member_ids = [int(member_id) for _, member_id, *_ in hosts.read_states()]
    hosts.stop()
    host = hosts[member_ids.index(min(member_ids))]
    path = host.data_dir / "member" / "snap" / "db"
    path.write_bytes(path.read_bytes().replace(b"balance=1000", b"balance=9000"))
    return host


def assert_rejected(hosts, text):
    files = hosts.hash_files()
    hosts.start(*DANUBE_RAFT)
    for host in hosts:
        host.await_rejection(text, Corrupt.exit_code)
    assert hosts.hash_files() == files


def assert_converts_to_correct_value(hosts):
    hosts.run(*DANUBE_RAFT)
    assert [keys[0]["value"] for *_, keys in hosts.read_states()] == [encode("balance=1000")] * len(hosts)


def test_corrupt_member_is_named_and_rejoins_when_emptied(tmp_path):
    etcd_program(NEWEST)
    with Hosts(tmp_path, 3) as hosts:
        corrupt_host = corrupt_lowest_member(hosts)
        assert_rejected(hosts, f"Move `member/*` out of the data directory of {corrupt_host.name} (")
        (corrupt_host.data_dir / "member").rename(tmp_path / "corrupt")
        assert_converts_to_correct_value(hosts)


def test_two_members_that_differ_convert_after_restore(tmp_path):
    etcdutl = etcd_program(NEWEST, "etcdutl")
    with Hosts(tmp_path, 2) as hosts:
        corrupt_host = corrupt_lowest_member(hosts)
        assert_rejected(hosts, "no majority shows which database is corrupt")
        (intact_host,) = (host for host in hosts if host is not corrupt_host)
        shutil.copy(intact_host.data_dir / "member" / "snap" / "db", tmp_path / "intact.db")
        for host in hosts:
            host.data_dir.rename(tmp_path / f"{host.name}.old")
            names = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
            command = [etcdutl, "snapshot", "restore", tmp_path / "intact.db", "--skip-hash-check"]
            command += [f"--{name}={host.flags[name]}" for name in names]
            subprocess.run(command, check=True, capture_output=True, timeout=START_S)
        assert_converts_to_correct_value(hosts)
