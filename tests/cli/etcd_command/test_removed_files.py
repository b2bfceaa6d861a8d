"""Files are removed under real nodes. `tests/node/test_lost_files.py` has the other kinds of removal."""

import subprocess
import sys

import psutil
import pytest

from tests.etcd.api.gateway import fetch
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import run_warm

CAUSE = "were removed or replaced"

pytestmark = pytest.mark.process


def remove(host, pattern):
    subprocess.run(["sh", "-c", f"rm -r {pattern}"], cwd=host.data_dir, check=True)


def probe(address, path):
    status, body = fetch(address, path)
    return status, CAUSE in body


def restart_etcd_process(host):
    (process,) = (child for child in psutil.Process(host.process.pid).children() if child.name() == "dr-etcd")
    process.kill()
    until(lambda: host.log.count("serving the etcd API") > 1, "a new etcd process", START_S)


def run_cli(host, *arguments):
    command = [sys.executable, "-m", "danube_raft_cli", *arguments, "--data-dir", str(host.data_dir)]
    return run_warm(command, check=False, timeout=START_S)


@pytest.mark.parametrize("pattern", ["./*", pytest.param("member", marks=pytest.mark.nightly)])
def test_single_node_names_the_cause_and_saves_its_data(tmp_path, pattern):
    etcdctl, etcdutl = (etcd_program(ETCD_VERSIONS[-1], name) for name in ("etcdctl", "etcdutl"))
    health_address = f"127.0.0.1:{free_ports(1)[0]}"
    with Hosts(tmp_path, 1) as (host,):
        host.start(*DANUBE_RAFT, DANUBE_RAFT_HEALTH_LISTEN=health_address)
        host.await_serving()
        host.put("key", "kept")
        data = host.read_state()[2:]
        remove(host, pattern)
        assert "header" not in host.request("kv/put", key=encode("lost"))
        until(lambda: CAUSE in str(host.request("kv/put", key=encode("lost"))), "the rejection")
        host.await_log(CAUSE)
        assert probe(host.address, "/health") == probe(host.address, "/readyz") == (503, True)
        assert probe(host.address, "/livez") == probe(host.address, "/health?exclude=NOSPACE") == (200, False)
        until(lambda: probe(health_address, "/ready") == (503, True), "/ready to name the cause")
        until(lambda: any(host.data_dir.glob("run/*")), "the local socket")
        diagnosis = run_cli(host, "doctor").stdout
        assert CAUSE in diagnosis
        assert "restart it" not in diagnosis
        assert run_cli(host, "snapshot", "save", str(tmp_path / "saved.snap")).returncode == 0
        file = tmp_path / "saved.db"
        subprocess.run([etcdctl, "--endpoints", host.address, "snapshot", "save", file], check=True, timeout=START_S)
        host.stop()
        assert host.process.returncode <= 0
        if pattern == "member":
            remove(host, "./*")
        host.restore(etcdutl, file)
        host.start(*DANUBE_RAFT)
        host.await_serving()
        assert host.read_state()[2:] == data


@pytest.mark.nightly
@pytest.mark.parametrize("has_client_port", [False, True])
@pytest.mark.parametrize("pattern", ["run", "./*"])
def test_etcd_process_restarts_without_its_sockets(tmp_path, pattern, has_client_port):
    client_listen = f"127.0.0.1:{free_ports(1)[0]}" if has_client_port else "local"
    with Hosts(tmp_path, 1) as (host,):
        host.start(*DANUBE_RAFT, DANUBE_RAFT_CLIENT_LISTEN=client_listen)
        host.await_log("serving the etcd API")
        host.put("key", "kept")
        state = host.read_state()
        remove(host, pattern)
        restart_etcd_process(host)
        assert host.read_state() == state
        assert "restarting the core processes" not in host.log
        host.stop()
        assert not any(host.data_dir.glob("run/*"))


@pytest.mark.nightly
def test_scheduled_backups_continue_from_memory(tmp_path):
    (backup_dir := tmp_path / "backups").mkdir()
    with Hosts(tmp_path, 1) as (host,):
        host.start(*DANUBE_RAFT, DANUBE_RAFT_BACKUP_DIR=str(backup_dir), DANUBE_RAFT_BACKUP_MS="8000")
        host.await_log("written and verified")
        remove(host, "./*")
        until(lambda: "written and verified" in host.log.partition("in memory, because")[2], "a backup", START_S)
        host.await_log("no leader: this node cannot write its log")


@pytest.mark.nightly
def test_member_with_healthy_peers_heals(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        hosts.run(*DANUBE_RAFT)
        victim, other, _ = hosts
        remove(victim, "member/danube-raft/log")
        other.put("key", "first")
        victim.await_log("rejoins its cluster")
        victim.put("key", "second")
        for pattern in ("member", "./*"):
            remove(victim, pattern)
            victim.await_rejection("was emptied or replaced", 12)
            victim.start(*DANUBE_RAFT)
            victim.put("key", pattern)
        assert victim.read_state()[2:] == other.read_state()[2:]
