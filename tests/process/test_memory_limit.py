"""A real node under a resource limit on its memory."""

import resource

import pytest

from danube_raft.config import MIB
from danube_raft.errors import NoSpace, Rejected
from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY
from tests.etcd.api.gateway import post_json
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import PROCESSES, RealNode, until

pytestmark = pytest.mark.process

VALUE = "v" * 1_000_000
FRAME_LIMIT_HOOK = """
import os, sys
import zmq
from danube_raft.node.transport import local_edge

bind_or_connect = local_edge.bind_or_connect

def limit_frames(socket, *arguments, **options):
    if {process_name!r} in sys.argv and os.path.exists(__file__):
        socket.setsockopt(zmq.MAXMSGSIZE, 500_000)
    bind_or_connect(socket, *arguments, **options)

local_edge.bind_or_connect = limit_frames
"""
"""A sitecustomize module. libzmq handles a frame above MAXMSGSIZE like a frame that it cannot allocate."""
REPORT_FAULT_HOOK = """
import os, signal, sys
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import ProgressReport

send = LocalEdge.send
existed_at_fork = []
os.register_at_fork(after_in_child=lambda: existed_at_fork.append(os.path.exists(__file__)))

def send_with_fault(edge, messages):
    is_armed = {process_name!r} in sys.argv and existed_at_fork[-1] and not os.path.exists(__file__)
    if is_armed and ProgressReport in map(type, messages):
        {fault}
    return send(edge, messages)

LocalEdge.send = send_with_fault
"""
"""A sitecustomize module. Once its file is deleted, a running process executes `fault` before each progress report."""
SKIP_FRAME = "edge._sent_frame_count += 1"
CRASH_WITH_ENDLESS_CLEANUP = "LocalEdge.close = lambda _: signal.pause(); raise KeyError('injected')"


class LimitedNode(RealNode):
    """A node whose processes may each allocate `limit_mib`."""

    limit_mib = 256

    def command(self, *arguments):
        limit = ["prlimit", f"--data={self.limit_mib * MIB}"] if arguments[:2] == ("node", "start") else []
        return [*limit, *super().command(*arguments)]


def can_put(store, key):
    try:
        store.put(key, VALUE)
    except NoSpace:
        return False
    return True


def test_full_node_rejects_growth_restarts_and_accepts_deletes(tmp_path):
    with LimitedNode(tmp_path / "data") as node, node.store() as store:
        assert [can_put(store, f"/fill/{number}") for number in range(44)] == [True] * 42 + [False] * 2
        node.stop()
        node.start()
        with pytest.raises(NoSpace, match="not enough memory"):
            store.put("/small", 1)
        report = node.run("doctor", "--endpoints", node.endpoint, "--timeout", "30s").stdout
        assert "does not fit in the memory limit of 256 MiB (RLIMIT_DATA)" in report
        assert "not enough memory" in report
        assert store.delete_prefix("/fill/") == 42
        until(lambda: can_put(store, "/new"), "room after the delete")
        assert not node.count_in_log("terminated")


def test_store_beyond_the_limit_is_named_and_a_higher_limit_helps(tmp_path, warm_cli):
    node = LimitedNode(tmp_path / "data")
    node.limit_mib = 1_024
    with node, node.store() as store:
        for number in range(110):
            store.put(f"/fill/{number}", VALUE)
        node.stop()
        node.limit_mib = 170
        node.spawn()

        def is_named_to_clients():
            assert node.process.poll() is None, node.log_path.read_text()
            with pytest.raises(Rejected) as rejection, node.store(timeout_ms=1_000) as client:
                client.count("/fill/")
            return "out of memory" in rejection.value.message

        until(is_named_to_clients, "the cause in a client's error", wait_s=120)
        until(
            lambda: f"-> {OUT_OF_MEMORY_REMEDY}" in warm_cli.run("doctor", "--endpoints", node.endpoint).stdout,
            "the remedy in doctor",
            wait_s=120,
        )
        assert node.count_in_log("out of memory")
        assert node.stop()[0] == 0
        node.limit_mib = 1_024
        node.start()
        assert store.delete_prefix("/fill/") == 110


@pytest.mark.parametrize("process_name", PROCESSES)
def test_dropped_local_frame_is_reported_as_out_of_memory(tmp_path, process_name):
    hook = tmp_path / "sitecustomize.py"
    hook.write_text(FRAME_LIMIT_HOOK.format(process_name=process_name))
    node = LimitedNode(tmp_path / "data")
    node.environment["PYTHONPATH"] = str(tmp_path)
    with node, node.store(timeout_ms=40_000) as store:
        store.put("/small", 1)
        hook.unlink()
        store.put("/large", VALUE)
        until(lambda: node.count_in_log("restarting the core processes"), "the restart")
        assert node.count_in_log("probably out of memory: ZeroMQ closed a connection"), node.log_path.read_text()
        assert (store.get("/small").value, store.get("/large").value) == (1, VALUE)


@pytest.mark.parametrize(
    ("process_name", "fault", "log_pattern"),
    [
        ("etcd", SKIP_FRAME, r"etcd .* lost the connection .*; restarting it"),
        ("kv-server", SKIP_FRAME, r"kv-server .* probably out of memory"),
        ("log-writer", CRASH_WITH_ENDLESS_CLEANUP, r"(?s)KeyError: 'injected'.*log-writer [^:]*: exit code 1;"),
    ],
    ids=["lost etcd report", "lost kv-server report", "crash"],
)
def test_restart_names_the_failed_process_and_the_cause(tmp_path, process_name, fault, log_pattern):
    hook = tmp_path / "sitecustomize.py"
    hook.write_text(REPORT_FAULT_HOOK.format(process_name=process_name, fault=fault))
    node = LimitedNode(tmp_path / "data", etcd_listen=f"127.0.0.1:{free_ports(1)[0]}")
    node.environment["PYTHONPATH"] = str(tmp_path)
    with node, node.store(timeout_ms=40_000) as store:
        hook.unlink()
        until(lambda: store.put("/key", 1) and node.count_in_log("; restarting"), "the restart")
        store.put("/key", 2)
        assert node.count_in_log(log_pattern) == node.count_in_log("; restarting") == 1, node.log_path.read_text()


def test_etcd_process_restarts_if_a_request_does_not_fit(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    all_keys = {"key": "AA==", "range_end": "AA=="}
    with RealNode(tmp_path / "data", etcd_listen=address, max_request_bytes=16 * MIB) as node, node.store() as store:
        store.put("/key", VALUE)
        process = node.child("etcd")
        # Enough to receive the request, but not to decode it.
        limit_bytes = process.memory_info().data + 30 * MIB
        process.rlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
        assert "header" not in post_json(address, "kv/put", key="YQ==", value="A" * 16 * MIB)
        until(lambda: node.count_in_log("etcd .* out of memory.*; restarting it"), "the cause in the log")
        assert until(lambda: post_json(address, "kv/range", count_only=True, **all_keys).get("count"), "a count") == "1"
        assert not node.count_in_log("restarting the core processes")
