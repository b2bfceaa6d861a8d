"""The steps of the check that need no running etcd. `tests/cli/etcd_command/test_check.py` runs the command."""

import os
import re
import resource
import socket
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from danube_raft.config import MIB, Config
from danube_raft.etcd.files.reader import read_etcd_file
from danube_raft.etcd.swap import forecast
from danube_raft.launch import swap_check
from danube_raft.launch.swap_check import Findings, check_swap
from danube_raft.node.key_delivery.listeners import EtcdCluster
from danube_raft.node.system.cgroups import Cgroups, Visibility
from danube_raft.node.system.memory import MemoryLimit
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.etcd_files import extract_real_file
from tests.support.etcd.etcd_raft_model import ClusterModel
from tests.support.host.other_user import as_user, needs_root, public_directory
from tests.support.nodes.ports import free_ports


def check(data_dir, **settings):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = Config(data_dir=str(data_dir), raft_listen=address, client_listen="local", convert_etcd_data=True)
    check_swap(replace(config, health_listen="", **settings), findings := Findings())
    return findings


@pytest.fixture
def etcd_dir(tmp_path, monkeypatch):
    """A modelled member. The host names of its peers are not looked up."""
    monkeypatch.setattr(swap_check, "_check_peers", lambda *_, **__: None)
    model = ClusterModel(1)
    model.run(20)
    model.write_member_dir(1, tmp_path / "member")
    return tmp_path


def test_data_is_read_within_half_of_the_free_memory(etcd_dir, monkeypatch):
    monkeypatch.setattr(forecast, "read_memory_limit", lambda: MemoryLimit(1 << 40, "RAM", 400 * MIB))
    monkeypatch.setattr(forecast, "measure_etcd_file", lambda *_: bytes(300 * MIB))
    limits = resource.getrlimit(resource.RLIMIT_DATA)
    (obstacle,) = check(etcd_dir).obstacles
    assert "cannot measure etcd's data within 200 MiB" in obstacle
    assert resource.getrlimit(resource.RLIMIT_DATA) == limits


def test_values_are_compared_with_the_configured_request_limit(etcd_dir, tmp_path_factory, monkeypatch):
    with extract_real_file(tmp_path_factory.mktemp("etcd")).open("rb") as file:
        etcd_file = read_etcd_file(file.fileno())
    monkeypatch.setattr(forecast, "measure_etcd_file", lambda *_: etcd_file)
    for limit_bytes, has_warning in ((MIB, False), (100, True)):
        warnings = check(etcd_dir, max_request_bytes=limit_bytes).warnings
        assert any("not rewritten" in warning for warning in warnings) == has_warning


def test_check_warns_if_the_memory_limits_growth_below_the_quota(etcd_dir, tmp_path_factory, monkeypatch):
    with extract_real_file(tmp_path_factory.mktemp("etcd")).open("rb") as file:
        etcd_file = read_etcd_file(file.fileno())
    monkeypatch.setattr(forecast, "measure_etcd_file", lambda *_: etcd_file)
    for limit_mib, texts in ((128, ["rejects growth at 8 MiB"]), (3068, [])):
        warnings = check(etcd_dir, memory_limit_bytes=limit_mib * MIB).warnings
        assert re.findall(r"rejects growth at \d+ MiB", "\n".join(warnings)) == texts


@pytest.mark.parametrize(
    ("names", "text"), [(("run",), "Not a directory"), (("identity.json", "log"), "both a store and the data of etcd")]
)
def test_files_in_the_way_of_the_conversion_are_obstacles(etcd_dir, names, text):
    for name in names:
        (etcd_dir / name).touch()
    assert any(text in obstacle for obstacle in check(etcd_dir).obstacles)


@needs_root
def test_directory_of_another_user_is_an_obstacle_with_a_warning():
    with public_directory() as directory:
        assert check(directory).obstacles == []
        with as_user():
            findings = check(directory)
        assert list(directory.iterdir()) == []
    assert "chown -R nobody" in findings.obstacles[0]
    assert "run the check as the user that runs etcd" in findings.warnings[0]


@pytest.mark.parametrize(("listen_host", "is_own"), [("127.0.0.1", True), ("[::]", True), ("127.0.0.2", False)])
def test_url_that_leads_to_this_member_does_not_reach_a_peer(monkeypatch, listen_host, is_own):
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in (closed_port, listener)]
        monkeypatch.setattr(swap_check, "list_other_addresses", lambda *_: addresses[:1])
        monkeypatch.setattr(swap_check, "list_member_urls", lambda _: [[f"http://{each}" for each in addresses]])
        config = Config(raft_listen=f"{listen_host}:{listener.getsockname()[1]}", raft_advertise="own:2380")
        swap_check._check_peers(config, None, object(), findings := Findings())
    assert ["leads to this member itself" in obstacle for obstacle in findings.obstacles] == [True] * is_own


def test_invalid_host_name_is_an_obstacle_beside_a_working_url(monkeypatch):
    monkeypatch.setattr(swap_check, "list_other_addresses", lambda *_: ["a:1"])
    monkeypatch.setattr(swap_check, "list_member_urls", lambda _: [["http://a:1", "http://[::1]:1", "http://_b:1"]])
    monkeypatch.setattr(swap_check, "_describe_connection_failure", lambda *_: "")
    swap_check._check_peers(Config(), None, object(), findings := Findings())
    assert ["_b:1 has no valid host name" in obstacle for obstacle in findings.obstacles] == [True]


@pytest.mark.parametrize(
    ("cluster", "text"),
    [
        (EtcdCluster(5, {1, 2}), ""),
        (EtcdCluster(6, {1, 2}), "runs a separate cluster"),
        (EtcdCluster(5, {2}), "runs a separate cluster"),
        (None, "does not respond"),
    ],
)
def test_peer_must_be_an_etcd_of_the_same_cluster(monkeypatch, cluster, text):
    monkeypatch.setattr(swap_check, "list_other_addresses", lambda *_: ["a:1"])
    monkeypatch.setattr(swap_check, "list_member_urls", lambda _: [])
    monkeypatch.setattr(swap_check, "_describe_connection_failure", lambda *_: "")
    monkeypatch.setattr(swap_check, "fetch_etcd_cluster", lambda *_: cluster)
    report = SimpleNamespace(cluster_id=5, member_id=1)
    swap_check._check_peers(Config(), report, object(), findings := Findings(), can_query_peers=True)
    assert [text in obstacle for obstacle in findings.obstacles] == [True] * bool(text)


@pytest.mark.parametrize(("connections_max", "counts"), [(0, (0, 0)), (3, (0, 1)), (2, (1, 0))])
def test_clients_of_etcd_must_fit_the_node(connections_max, counts):
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(socket.create_connection(listener.getsockname()))
            stack.enter_context(listener.accept()[0])
        config = Config(etcd_listen=f"127.0.0.1:{listener.getsockname()[1]}", connections_max=connections_max)
        swap_check._check_open_files(config, swap_check._Occupant(os.getpid()), findings := Findings())
    assert (len(findings.obstacles), len(findings.warnings)) == counts
    assert f"of {resource.getrlimit(resource.RLIMIT_NOFILE)[1]} for process {os.getpid()}" in findings.facts[0]


def test_check_names_the_disk_of_the_log_and_another_disk_of_the_wal(tmp_path):
    for wal_dir, warning_count in ((tmp_path / "wal", 0), (Path("/proc/missing/wal"), 1)):
        findings = check(tmp_path, etcd_wal_dir=str(wal_dir))
        assert any(fact.startswith(f"log: {tmp_path}/member/danube-raft/log, on ") for fact in findings.facts)
        assert sum("(mounted at /proc), but the node will fsync" in each for each in findings.warnings) == warning_count


@pytest.mark.slow
@pytest.mark.needs_tools
def test_peer_certificate_needs_a_system_ca_without_a_ca_file(tmp_path, monkeypatch):
    settings = PeerCa(tmp_path / "ca").issue("node") | {"seed_nodes": ("127.0.0.1:1", "127.0.0.1:2")}
    ca_file = settings.pop("raft_ca_file")
    assert any("add its CA to raft_ca_file" in each for each in check(tmp_path / "data", **settings).obstacles)
    monkeypatch.setenv("SSL_CERT_FILE", ca_file)
    assert check(tmp_path / "data", **settings).obstacles == []


@pytest.mark.parametrize(
    ("occupant", "visibility", "obstacle", "warning"),
    [
        (swap_check._Occupant(1), Visibility.ALL, "", ""),
        (swap_check._Occupant(1), Visibility.UP_TO_OWN_CONTAINER, "", "verify on the host"),
        (swap_check._Occupant(1), Visibility.WITHOUT_ANCESTORS, "--cgroupns host --volume /sys/fs/cgroup", ""),
        (swap_check._Occupant(1), Visibility.NONE, "--cgroupns host --volume /sys/fs/cgroup", ""),
        (swap_check._Occupant(0), Visibility.ALL, "--pid container:", ""),
        (None, Visibility.NONE, "", "run it while etcd runs"),
    ],
)
def test_hidden_limit_of_a_running_etcd_is_no_pass(monkeypatch, occupant, visibility, obstacle, warning):
    monkeypatch.setattr(swap_check, "find_cgroups", lambda *_: Cgroups([], visibility))
    swap_check._check_limits_are_visible(occupant, findings := Findings())
    assert [obstacle in each for each in findings.obstacles] == [True] * bool(obstacle)
    assert [warning in each for each in findings.warnings] == [True] * bool(warning)


@pytest.mark.parametrize(("user_id", "obstacle_count"), [(0, 0), (1_000, 1)])
def test_process_limit_of_the_user_applies_unless_it_is_root(monkeypatch, user_id, obstacle_count):
    monkeypatch.setattr(swap_check, "read_counters", lambda _: {"Uid": user_id})
    monkeypatch.setattr(swap_check, "read_kernel_text", lambda _: "Max processes   40   unlimited   processes")
    swap_check._check_task_limit(None, findings := Findings())
    assert ["RLIMIT_NPROC of 40" in each for each in findings.obstacles] == [True] * obstacle_count
