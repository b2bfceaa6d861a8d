"""A node under a low CPU limit, in a real cgroup. Run with `-s` to see the times."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.etcd.api.gateway import post_json
from tests.support.host.cgroups import cpu_cgroup, in_cgroups
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.nightly, pytest.mark.process]

START_S = 400


@pytest.fixture
def cgroup(millicores):
    with cpu_cgroup(millicores) as cgroup:
        yield cgroup


@pytest.mark.parametrize(("millicores", "has_bytecode"), [(100, True), (100, False), (30, False)])
def test_node_starts_and_serves_under_cpu_limit(tmp_path, cgroup, millicores, has_bytecode):
    """With 30 millicores and no bytecode, the imports take longer than any of the supervisor's timeouts."""
    put_count = 3 * millicores
    address, peer_address = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [Path(sys.executable).with_name("danube-raft-etcd"), "--name", "one", "--data-dir", tmp_path / "data"]
    command += ["--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"]
    command += ["--listen-peer-urls", f"http://{peer_address}"]
    command += ["--initial-advertise-peer-urls", f"http://{peer_address}"]
    variables = {} if has_bytecode else {"PYTHONPYCACHEPREFIX": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}

    def put():
        assert node.poll() is None, log_path.read_text()
        return "header" in post_json(address, "kv/put", key="YQ==", value="YQ==")

    log_path, started_at = tmp_path / "log", time.monotonic()
    with log_path.open("w") as log:
        node = subprocess.Popen(in_cgroups([cgroup], command), env=os.environ | variables, stdout=log, stderr=log)
    try:
        until(put, "the first write", START_S)
        served_at = time.monotonic()
        assert all(put() for _ in range(put_count))
        print(f"first write: {served_at - started_at:.1f} s; {put_count} more: {time.monotonic() - served_at:.1f} s")
        node.terminate()
        assert node.wait(START_S) == 0
    finally:
        node.kill()
        node.wait()
    assert not [line for line in log_path.read_text().splitlines() if "restarting" in line or "fork server" in line]
