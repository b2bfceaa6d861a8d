"""`bench` reports the CPU time per operation, where that can be measured."""

import os
import time

import pytest

from danube_raft_cli.bench import cpu_time
from tests.support.client.fake_node import FakeNode
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import PROCESSES, RealNode, embedded_node

PUTS = 5_000
"""The kernel counts CPU time in ticks of 10 ms, and each process must use several."""


class MemberNode(FakeNode):
    """A fake node that reports a client address and process IDs."""

    address = ""
    pids: dict[str, int] = {}  # noqa: RUF012 -- replaced, never changed

    def _members(self):
        return ([{"client_addr": self.address or self.endpoint}],)

    def _status(self, _brief):
        return ({"pids": self.pids},)


def cpu_seconds(node):
    """The CPU time that the processes of a node have used."""
    children = [node.child(name) for name in PROCESSES]
    times = [child.cpu_times() for child in children if child is not None]
    return sum(each.user + each.system for each in times)


@pytest.mark.process
def test_reported_node_cpu_time_is_positive_and_at_most_os_measurement(run, tmp_path):
    with RealNode(tmp_path / "node") as node:
        arguments = f"bench put --total {PUTS} --clients 20 --endpoints {node.endpoint} -o".split()
        cpu_before_s = cpu_seconds(node)
        figures = run(*arguments, "json").json
        cpu_us = (cpu_seconds(node) - cpu_before_s) * 1e6
        assert 0 < figures["nodes_cpu_us_per_op"] * PUTS <= cpu_us + 1
        assert 0 < figures["generator_cpu_us_per_op"] * PUTS < time.process_time() * 1e6
        simple_fields = dict(text.split(": ") for text in run(*arguments, "simple").out.splitlines())
        assert float(simple_fields["nodes_cpu_us_per_op"]) > 0
        header, row = run(*arguments, "table").out.splitlines()
        assert float(dict(zip(header.split(), row.split(), strict=True))["NODES_CPU_US_PER_OP"]) > 0


@pytest.mark.parametrize(
    ("address", "pids"),
    [
        ("192.0.2.1:7750", {}),  # another machine; this address is for documentation
        ("127.0.0.1:1", {}),  # does not respond
        ("", {"kv-server": os.getpid()}),  # as in a container: the pid belongs to another process here
        ("", {"kv-server": 2**22 + 1}),  # no process has it
    ],
)
def test_unmeasurable_cpu_time_is_reported_as_unknown(run, monkeypatch, address, pids):
    monkeypatch.setattr(cpu_time, "STATUS_TIMEOUT_MS", 250)
    with MemberNode() as node:
        node.address, node.pids = address, pids
        arguments = ("bench", "put", "--total", "10", "--endpoints", node.endpoint)
        assert run(*arguments, "-o", "json").json["nodes_cpu_us_per_op"] is None
        assert "nodes_cpu_us_per_op: not known\n" in run(*arguments).out


def test_bench_by_non_admin_reports_cpu_time_as_unknown(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = ClusterKeys(tmp_path / "cluster.key")
    admin_key_file = str(keys.write_admin(tmp_path / "admin.key"))
    with embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node:
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        run("user", "add", "app", "--read", "/", "--write", "/", "--key-file", admin_key_file)
        result = run("bench", "put", "--total", "10", "--key-file", "app.key", "-o", "json")
    assert (result.code, result.json["ops"], result.json["nodes_cpu_us_per_op"]) == (0, 10, None)
