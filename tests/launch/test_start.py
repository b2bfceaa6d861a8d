"""Node startup before the child processes run: what the node reports before it has determined its cluster."""

import json
import logging
import socket
import subprocess
import sys
from contextlib import nullcontext

import pytest

from danube_raft.config import Config, load
from danube_raft.errors import ConfigInvalid, PortInUse
from danube_raft.launch.start import (
    _log_open_ports,
    check_port_is_free,
    check_ports_are_free,
    ensure_cluster,
    locked_data_dir,
)
from danube_raft.offline.verify import verify_data_dir
from danube_raft.storage import data_dir as data_dir_module
from danube_raft.storage.recovered_dir import RecoveredDir
from tests.support.host.fake_resolver import FakeResolver, has_ipv6
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S
from tests.support.suite.skip_policy import NO_IPV6


def test_unknown_environment_variable_logs_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("DANUBE_RAFT_CONFIG_HASH", "a1b2")
    log = logging.getLogger("danube_raft.bootstrap")
    monkeypatch.setattr(log, "handlers", [caplog.handler])
    monkeypatch.setattr(log, "propagate", False)
    config = load(flags={"data_dir": tmp_path / "data"})
    with locked_data_dir(config, inheritable=False) as data_dir:
        assert ensure_cluster(config, data_dir, ())
    (record,) = [record for record in caplog.records if "CONFIG_HASH" in record.message]
    assert record.levelname == "WARNING"
    assert "DANUBE_RAFT_CONFIG_HASH has no effect" in record.message
    assert record.message.endswith("did you mean DANUBE_RAFT_CONFIG?")


@pytest.mark.slow
def test_stop_before_locking_data_dir_is_logged(tmp_path):
    """The embedding application exits before the node has locked its data directory."""
    raft, client, absent_seed = (f"127.0.0.1:{port}" for port in free_ports(3))
    config = load(
        flags={
            "data_dir": tmp_path / "data",
            "raft_listen": raft,
            "client_listen": client,
            "health_listen": "",
            "seed_nodes": f"{raft},{absent_seed}",
            "log_format": "json",
        }
    )
    result = subprocess.run(
        [sys.executable, "-P", "-m", "danube_raft.launch.start"],
        input=f"{json.dumps(config.to_json())}\n",
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=True,
    )
    messages = [json.loads(line)["message"] for line in result.stderr.splitlines()]
    assert "stopping: the application that started the node has stopped it or exited" in messages


@pytest.mark.parametrize(("occupied_host", "is_free"), [("::1", True), ("127.0.0.1", False)])
def test_startup_port_check_binds_the_listen_address(monkeypatch, occupied_host, is_free):
    if not has_ipv6():
        pytest.skip(NO_IPV6)
    FakeResolver(monkeypatch).addresses["host1"] = ["::1", "127.0.0.1"]
    family = socket.AF_INET6 if occupied_host == "::1" else socket.AF_INET
    with (
        socket.create_server((occupied_host, 0), family=family) as occupant,
        nullcontext() if is_free else pytest.raises(PortInUse, match=r"cannot listen on host1:.* \(raft_listen\)"),
    ):
        check_port_is_free("raft_listen", f"host1:{occupant.getsockname()[1]}")


@pytest.mark.parametrize(("host", "warning_count"), [("host4", 2), ("localhost", 0), ("127.0.1.1", 0)])
def test_host_name_that_resolves_to_loopback_is_logged(monkeypatch, caplog, host, warning_count):
    FakeResolver(monkeypatch).addresses |= {"host4": ["127.0.1.1"], "localhost": ["127.0.0.1"]}
    raft_port, client_port = free_ports(2)
    check_ports_are_free(
        Config(raft_listen=f"{host}:{raft_port}", client_listen=f"{host}:{client_port}", insecure=True)
    )
    assert caplog.text.count("resolves to the loopback address") == warning_count


def create_files(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()


@pytest.mark.parametrize(
    ("file", "data_dir", "flags"),
    [
        ("member/snap/db", ".", {}),
        ("member/wal/0.wal", ".", {}),
        ("member/snap/db", "member", {}),
        ("member/snap/db", ".", {"expect_data": True}),
    ],
)
def test_new_store_in_etcd_directory_is_rejected(tmp_path, file, data_dir, flags):
    create_files(tmp_path, file)
    before = sorted(tmp_path.rglob("*"))
    config = load(flags={"data_dir": tmp_path / data_dir, **flags})
    with pytest.raises(ConfigInvalid) as raised, locked_data_dir(config, inheritable=False):
        pass
    assert f"`danube-raft node recover --from {tmp_path}/member/snap/db --data-dir " in raised.value.message
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("name", ["default", "default.etcd", "data"])
def test_new_store_in_parent_of_etcd_data_directory_is_rejected(tmp_path, name):
    create_files(tmp_path, f"{name}/member/snap/db", "another/file")
    before = sorted(tmp_path.rglob("*"))
    with (
        pytest.raises(ConfigInvalid, match=f"--from {tmp_path}/{name}/member/snap/db "),
        locked_data_dir(load(flags={"data_dir": tmp_path}), inheritable=False),
    ):
        pass
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("name", "error", "is_etcd"),
    [
        ("default", PermissionError, True),
        ("infra1.etcd", PermissionError, True),
        ("lost+found", PermissionError, False),
        ("default", OSError, False),
    ],
)
def test_unreadable_subdirectory_counts_as_etcd_data_only_with_etcd_name(tmp_path, monkeypatch, name, error, is_etcd):
    def exists(path):
        if tmp_path / name in path.parents:
            raise error
        return path.exists()

    (tmp_path / name).mkdir()
    monkeypatch.setattr(data_dir_module, "exists", exists)
    expected = tmp_path / name / "member" if is_etcd else None
    assert data_dir_module.DataDir(tmp_path).etcd_member_dir() == expected


def test_unreadable_member_directory_counts_as_etcd_data(tmp_path, monkeypatch):
    def exists(path):
        if path.parent.name == "member":
            raise PermissionError
        return path.exists()

    monkeypatch.setattr(data_dir_module, "exists", exists)
    assert data_dir_module.DataDir(tmp_path).etcd_member_dir() == tmp_path / "member"


def test_verify_and_recover_name_the_data_of_etcd(tmp_path):
    create_files(tmp_path, "member/snap/db")
    expected_text = f"holds the data of etcd .* recover --from {tmp_path}/member/snap/db"
    with pytest.raises(ConfigInvalid, match=expected_text):
        verify_data_dir(tmp_path)
    with pytest.raises(ConfigInvalid, match=expected_text):
        RecoveredDir(tmp_path).acquire_for_recovery(expect_empty=False)
    assert [path.name for path in tmp_path.iterdir()] == ["member"]


def test_unbootstrapped_node_creates_no_store_next_to_etcd_data(tmp_path):
    config = load(flags={"data_dir": tmp_path})
    with locked_data_dir(config, inheritable=False):
        create_files(tmp_path, "member/snap/db")
    with (
        pytest.raises(ConfigInvalid, match="holds the data of etcd"),
        locked_data_dir(config, inheritable=False),
    ):
        pass


@pytest.mark.parametrize(
    ("file", "warnings"),
    [
        ("member/snap/db", 1),
        ("default.etcd/member/snap/db", 1),
        ("member/notes", 0),
        ("member", 0),
        ("a/b/member/snap/db", 0),
    ],
)
def test_existing_store_next_to_etcd_data_opens_with_warning(tmp_path, monkeypatch, caplog, file, warnings):
    log = logging.getLogger("danube_raft.bootstrap")
    monkeypatch.setattr(log, "handlers", [caplog.handler])
    monkeypatch.setattr(log, "propagate", False)
    config = load(flags={"data_dir": tmp_path})
    with locked_data_dir(config, inheritable=False) as data_dir:
        assert ensure_cluster(config, data_dir, ())
        identity = data_dir.read_identity()
    create_files(tmp_path, file)
    with locked_data_dir(config, inheritable=False) as data_dir:
        assert data_dir.read_identity() == identity
    assert caplog.text.count("holds the data of etcd") == warnings


@pytest.mark.parametrize("insecure", [False, True])
def test_node_on_loopback_logs_what_a_published_port_needs(monkeypatch, caplog, insecure):
    log = logging.getLogger("danube_raft.bootstrap")
    monkeypatch.setattr(log, "handlers", [caplog.handler])
    monkeypatch.setattr(log, "propagate", False)
    with caplog.at_level(logging.INFO, log.name):
        _log_open_ports(load(flags={"insecure": insecure}))
    (message,) = caplog.messages
    assert ("published port, needs cluster_key_file or insecure" in message) != insecure
