"""`client_listen = local` and `--data-dir`: who can reach the Unix socket, and what the commands report through it."""

import json
import os
import re
import socket
import stat
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest

from danube_raft import MetadataStore, Node
from danube_raft.errors import NoConnection
from danube_raft.node.transport.socket_dir import clear_run_dir, redirect_local_socket
from danube_raft_cli.diagnostics.checks import run_checks
from danube_raft_cli.diagnostics.survey import Surveyor
from danube_raft_cli.exit_codes import NO_CONNECTION, USAGE
from danube_raft_cli.ui.api import UiApi
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.host.other_user import as_user, needs_root, public_directory
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S

pytestmark = pytest.mark.process

PATIENCE = ("--timeout", "30s")


def local_node(data_dir, **settings):
    return Node(data_dir=str(data_dir), client_listen="local", raft_listen="127.0.0.1:0", threads=True, **settings)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three nodes with a cluster key and etcd ports. Their paths exceed the limit of a socket address."""
    directory = tmp_path_factory.mktemp("local") / ("long," * 25)
    (directory / "backups").mkdir(parents=True)
    cluster = RealCluster(directory, etcd=True, cluster_key_file=ClusterKeys(directory / "cluster.key").path)
    for node in cluster.nodes:
        node.endpoint = f"unix:{node.data_dir}/run/clients"
    cluster.nodes[0].environment |= {
        "DANUBE_RAFT_HEALTH_LISTEN": f"127.0.0.1:{free_ports(1)[0]}",
        "DANUBE_RAFT_BACKUP_DIR": str(directory / "backups"),
    }
    with cluster:
        yield cluster


def survey_of(node, timeout_ms=30_000):
    with node.store(timeout_ms=timeout_ms) as store:
        return Surveyor(store, node.endpoint).collect()


def findings(survey, check):
    return [f"{result.level} {result.text} -> {result.step}" for result in run_checks(survey) if result.check == check]


def test_node_listens_only_on_its_peer_port_and_etcd_port(cluster):
    node = cluster.nodes[1]
    connections = [(process, item) for process in node.processes() for item in process.net_connections("all")]
    listeners = {
        f"{item.laddr.ip}:{item.laddr.port}"
        for _, item in connections
        if item.family != socket.AF_UNIX and (item.status == psutil.CONN_LISTEN or item.type == socket.SOCK_DGRAM)
    }
    assert listeners == {node.raft_endpoint, node.environment["DANUBE_RAFT_ETCD_LISTEN"]}
    socket_paths = {
        Path(f"/proc/{process.pid}/cwd", item.laddr.replace("/proc/self/", f"/proc/{process.pid}/")).resolve()
        for process, item in connections
        if item.family == socket.AF_UNIX and item.laddr
    }
    run_dir = node.data_dir / "run"
    assert run_dir / "clients" in socket_paths
    # The name of an abstract socket starts with @, and so resolves to a file outside `run`.
    assert {path.parent for path in socket_paths} == {run_dir}
    assert {stat.S_IMODE(path.stat().st_mode) for path in (run_dir, *socket_paths)} == {0o700}


def test_health_port_and_backups_work_without_a_client_port(cluster):
    node = cluster.nodes[0]
    url = f"http://{node.environment['DANUBE_RAFT_HEALTH_LISTEN']}/ready"

    def is_ready():
        try:
            with build_opener(ProxyHandler({})).open(url, timeout=WAIT_S) as response:
                return json.load(response)["status"] == "ready"
        except OSError:
            return False

    cluster.until(is_ready, "readiness")
    cluster.until(lambda: list(Path(node.environment["DANUBE_RAFT_BACKUP_DIR"]).rglob("*.snap")), "a backup")


def test_commands_have_admin_permission_after_auth_enable(cluster, run, tmp_path):
    first, second, _ = (("--data-dir", str(node.data_dir), *PATIENCE) for node in cluster.nodes)
    with cluster.nodes[0].store(timeout_ms=30_000) as store:
        store.create_user("root")
        store.grant_role("root", "root")
        store.enable_auth()
    assert run("put", "/a", "1", *first).code == 0
    assert run("snapshot", "save", str(tmp_path / "saved.snap"), *first).code == 0
    assert run(*second, "put", "/a", "2").code == 0
    assert run("restore", "/a", "--from", str(tmp_path / "saved.snap"), "--yes", *second).code == 0
    assert run("get", "/a", "--consistency", "linearizable", *first).out == "1\n"
    assert run("quota", "show", *first).code == 0
    assert run("node", "status", "-o", "json", *second).json[0]["node_id"] == cluster.nodes[1].node_id


def test_new_access_key_belongs_to_the_cluster_of_the_directory(cluster, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run("key", "new").code == 0
    node = cluster.nodes[0]
    assert run("user", "add", "app", "--data-dir", str(node.data_dir), "--key-file", "admin.key", *PATIENCE).code == 0
    own_port_keys, cluster_port_keys = (
        run("key", "show", str(path), "-o", "json").json["client_port"]
        for path in ("app.key", node.data_dir.parent / "cluster.key")
    )
    assert own_port_keys == cluster_port_keys


def test_access_key_is_rejected_without_a_cluster_key(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with local_node(tmp_path / "data"):
        result = run("user", "add", "app", "--data-dir", "data", *PATIENCE)
    assert (result.code, "has no cluster key" in result.err, Path("app.key").exists()) == (USAGE, True, False)


def test_members_are_listed_with_versions_and_no_client_address(cluster, run):
    def list_members():
        rows = run("members", "--data-dir", str(cluster.nodes[0].data_dir), "-o", "json", *PATIENCE).json
        return all(row["version"] for row in rows) and rows

    rows = cluster.until(list_members, "the versions of all members")
    assert {(row["raft_addr"], row["client_addr"]) for row in rows} == {
        (node.raft_endpoint, "") for node in cluster.nodes
    }


def test_doctor_and_web_ui_check_all_members_through_a_follower(cluster):
    follower = cluster.follower()
    survey = survey_of(follower)
    assert {node.name: node.status["node_id"] for node in survey.nodes_with_diagnostics} == {
        node.raft_endpoint: node.node_id for node in cluster.nodes
    }
    cluster.until(lambda: "ok all 3 nodes are ready" in findings(survey_of(follower), "nodes")[0], "a good result")
    with follower.store(timeout_ms=30_000, raw=True) as store:
        assert all(node.status for node in UiApi(store, follower.endpoint, None)._recent_survey().nodes)


def test_top_reports_the_load_of_another_member(cluster, run):
    queried_node, busy_node, _ = cluster.nodes
    with (
        busy_node.store(timeout_ms=30_000) as store,
        store.watch("/w/", from_revision=store.put("/w/a", 1).revision) as watch,
    ):
        next(watch)

        def load_with_watch():
            load = run("top", "--data-dir", str(queried_node.data_dir), "-o", "json", *PATIENCE).json
            return any(row["watches"] for row in load["prefixes"]) and load

        load = cluster.until(load_with_watch, "the watch")
    assert (load["missing"], {row["host"] for row in load["clients"] if row["watches"]}) == ([], {"local"})


def test_stopped_member_is_reported_by_doctor_and_its_directory(cluster, run):
    running_node, _, stopped_node = cluster.nodes
    stopped_node.kill_all()
    try:
        result = run("doctor", "--data-dir", str(stopped_node.data_dir))
        assert (result.code, "no node is serving in" in result.err) == (NO_CONNECTION, True)
        assert "--endpoints" not in result.err
        expected = f"problem {stopped_node.raft_endpoint} is not responding over the peer link: its Raft port refuses"
        cluster.until(
            lambda: [text[: len(expected)] for text in findings(survey_of(running_node, 1_000), "nodes")] == [expected],
            "only the stopped node to be reported",
        )
    finally:
        cluster.restart(stopped_node)


@needs_root
def test_other_user_cannot_connect_in_a_shared_directory(run):
    """The node leaves the mode of a directory with other files alone, and `run` has been opened to all."""
    with public_directory() as home:
        (home / ".profile").touch()
        with local_node(home):
            assert stat.S_IMODE(home.stat().st_mode) == 0o755
        (home / "run").chmod(0o777)
        with local_node(home):
            assert run("put", "/a", "1", "--data-dir", str(home), *PATIENCE).code == 0
            assert stat.S_IMODE((home / "run").stat().st_mode) == 0o700
            with as_user():
                result = run("get", "/a", "--data-dir", str(home))
    assert result.code != 0
    assert re.search(r"is owned by user root .* run this command as the node's user", result.err)


def test_moved_directory_with_any_name_still_reaches_the_node(run, tmp_path):
    """A container's volume has another path on the host."""
    with local_node(tmp_path / "container"):
        volume = tmp_path / os.fsdecode(b"caf\xe9 1,2")
        volume.mkdir()
        (volume / "run").symlink_to(tmp_path / "container" / "run")
        assert run("put", "/a", "1", "--data-dir", str(volume), *PATIENCE).code == 0


def test_socket_is_found_outside_a_file_system_without_sockets(run, tmp_path):
    run_dir = tmp_path / "data" / "run"
    with local_node(tmp_path / "data"):
        pass
    clear_run_dir(run_dir)
    (tmp_path / "sockets").mkdir()
    redirect_local_socket(run_dir, str(tmp_path / "sockets"))
    with local_node(tmp_path / "data"):
        assert run("put", "/a", "1", "--data-dir", str(tmp_path / "data"), *PATIENCE).code == 0
        assert (tmp_path / "sockets" / "clients").is_socket()
    clear_run_dir(run_dir)
    assert list(run_dir.iterdir()) == []


def test_client_of_the_socket_reconnects_after_a_restart(tmp_path):
    node = local_node(tmp_path / "data")
    with MetadataStore(node.endpoint, timeout_ms=30_000) as store:
        with node:
            store.put("/a", 1)
        with MetadataStore(node.endpoint, timeout_ms=100) as impatient_store, pytest.raises(NoConnection):
            impatient_store.get("/a")
        with local_node(tmp_path / "data"):
            assert store.get("/a").value == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("get", "/a", "--data-dir", "missing"), "no such directory"),
        (("get", "/a", "--data-dir", "."), "no danube-raft node has run in this directory"),
        (("get", "/a", "--data-dir", ""), "--data-dir is empty"),
        (("get", "/a", "--data-dir", ".", "--endpoints", "127.0.0.1:1"), "mutually exclusive"),
        (("--data-dir", ".", "node", "start"), "selects a running node"),
    ],
)
def test_unusable_data_dir_option_names_the_cause(run, started_configs, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    result = run(*arguments)
    assert (result.code, message in result.err, started_configs) == (USAGE, True, []), result.err


def test_directory_of_a_node_with_a_client_port_names_that_port(run, live_node):
    result = run("get", "/a", "--data-dir", live_node.config.data_dir)
    assert (result.code, f"use --endpoints {live_node.endpoint}" in result.err) == (USAGE, True)


def test_data_dir_variable_of_a_node_does_not_affect_commands(run_live, tmp_path, monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_DATA_DIR", str(tmp_path))
    assert run_live("put", "/a", "1", *PATIENCE).code == 0


def test_key_retire_checks_a_local_node_at_the_endpoint_that_it_advises(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run("key", "new")
    run("key", "next", "cluster.key")
    run("key", "switch", "cluster.key")
    result = run("key", "retire", "cluster.key", "--endpoints", f"unix:{tmp_path}/missing")
    assert result.code == USAGE
    with local_node(tmp_path / "data", cluster_key_file="cluster.key"):
        endpoint = result.err.split()[-1].replace("DATA_DIR", str(tmp_path / "data"))
        result = run("key", "retire", "cluster.key", "--endpoints", endpoint)
    assert "deleted the old cluster key" in result.out, result.err
