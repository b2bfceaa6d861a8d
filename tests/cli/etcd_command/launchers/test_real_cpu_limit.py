"""A node under a low CPU limit, in a real cgroup. Run with `-s` to see the times."""

import os
import sys
import time
from pathlib import Path

import pytest

from tests.support.etcd.hosts import Host, format_flags
from tests.support.host.cgroups import cpu_cgroup, in_cgroups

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
    variables = {} if has_bytecode else {"PYTHONPYCACHEPREFIX": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}
    node, started_at = Host(tmp_path), time.monotonic()
    command = [Path(sys.executable).with_name("danube-raft-etcd"), *format_flags(node.flags)]

    def put():
        return "header" in node.request("kv/put", key="YQ==", value="YQ==")

    with node:
        node.spawn(in_cgroups([cgroup], command), os.environ | variables)
        node.await_condition(put, "the first write", START_S)
        served_at = time.monotonic()
        assert all(put() for _ in range(put_count))
        print(f"first write: {served_at - started_at:.1f} s; {put_count} more: {time.monotonic() - served_at:.1f} s")
        assert node.stop(wait_s=START_S) == 0
    assert not [line for line in node.log.splitlines() if "restarting" in line or "fork server" in line]
