"""Idle clients on every port of a node with few open files leave it the descriptors for its own work."""

import resource
import socket
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection

import pytest
import zmq

from danube_raft.etcd.grpc.frames import PREFACE, FrameType, pack_frame
from tests.etcd.api.calls import start_call
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, RealNode, until


class LimitedNode(RealNode):
    descriptor_limit = 0

    def command(self, *arguments):
        return ["sh", "-c", f'ulimit -n {self.descriptor_limit} && exec "$@"', "sh", *super().command(*arguments)]


def is_ok(port, path):
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, WAIT_S)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status == 200
    return False


def open_idle_http2_connection(stack, port):
    """Returns whether the port has admitted the connection."""
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_S))
    with suppress(ConnectionError):
        connection.sendall(PREFACE + pack_frame(FrameType.SETTINGS, 0, 0))
        return bool(connection.recv(1))
    return False


@pytest.mark.parametrize(
    ("descriptor_limit", "client_count"),
    [(320, 180), *(pytest.param(1_024, count, marks=pytest.mark.nightly) for count in (600, 1_500))],
)
def test_idle_clients_fail_no_backup_probe_or_watch(tmp_path, descriptor_limit, client_count):
    ports = dict(zip(("health_listen", "etcd_listen", "etcd_metrics_listen"), free_ports(3), strict=True))
    addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    (tmp_path / "backups").mkdir()
    node = LimitedNode(
        tmp_path / "data", backup_dir=tmp_path / "backups", backup_ms=1_000, watches_per_connection_max=1, **addresses
    )
    node.descriptor_limit = descriptor_limit
    own_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with node, node.store() as store, ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, own_limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (own_limits[1], own_limits[1]))
        store.put("/a", 0)
        until(lambda: node.count_in_log("SERVING"), "the etcd port")
        context = stack.enter_context(zmq.Context())
        context.set(zmq.MAX_SOCKETS, 2 * client_count)
        for _ in range(client_count):
            stack.enter_context(context.socket(zmq.DEALER)).connect(f"tcp://{node.endpoint}")
        until(lambda: "connections_max has been reached" in node.log_path.read_text(), "a full client port")
        node.kill_child("etcd")
        until(lambda: node.count_in_log("SERVING") == 2, "a new etcd process")
        watch_request = {"create_request": {"key": b"/w"}}
        watches = stack.enter_context(start_call(addresses["etcd_listen"], "Watch/Watch", watch_request))
        served_count = 1 + sum(open_idle_http2_connection(stack, ports["etcd_listen"]) for _ in range(client_count))
        assert served_count == min(1 + client_count, descriptor_limit - 150)
        assert all(open_idle_http2_connection(stack, ports["etcd_metrics_listen"]) for _ in range(client_count))
        for _ in range(12):
            stack.enter_context(socket.create_connection(("127.0.0.1", ports["health_listen"]), WAIT_S))

        store.put("/a", 1)
        for _ in range(50):
            assert watches.receive().keys() - {"header", "watch_id"} == {"created"}
            watches.send(watch_request)
        backup_count = node.count_in_log("written and verified")
        until(lambda: is_ok(ports["health_listen"], "/ready"), "/ready")
        until(lambda: is_ok(ports["etcd_metrics_listen"], "/readyz"), "/readyz")
        until(lambda: node.count_in_log("written and verified") > backup_count + 1, "a new backup")
        assert "backup failed" not in node.log_path.read_text()
        assert "restarting the core processes" not in node.log_path.read_text()
