"""One user fills the connections of a real node. Others still connect."""

import secrets
import socket
from contextlib import ExitStack, suppress

import pytest
import zmq

from danube_raft.wire.client import REPLY_STATUS, STATUS_OK, pack_request, unpack_replies
from danube_raft.wire.credentials import public_key
from tests.support.credentials.certificates import client_context, issue, settings
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, RealNode, until

CONNECTIONS_MAX = 96
HTTP2_OPENING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


def add_user(admin, name, key_count):
    """Returns the secret keys."""
    admin.set_user(name, read=[f"/{name}"], write=[f"/{name}"])
    secret_keys = [secrets.token_bytes(32) for _ in range(key_count)]
    for number, secret in enumerate(secret_keys):
        admin.add_user_key(name, f"host{number}", public_key(secret))
    return secret_keys


def test_client_port_admits_a_light_user_beside_silent_connections(tmp_path):
    keys = ClusterKeys(tmp_path / "cluster.key")
    admin_file = keys.write_admin(tmp_path / "admin.key")
    node = RealNode(tmp_path / "data", cluster_key_file=keys.path, connections_max=CONNECTIONS_MAX)
    with node, node.store(key_file=admin_file) as admin, zmq.Context() as context, ExitStack() as stack:

        def connect(secret):
            dealer = stack.enter_context(context.socket(zmq.DEALER))
            dealer.linger = 0
            dealer.reconnect_ivl = 1_000
            keys.authenticate(dealer, secret)
            dealer.connect(f"tcp://{node.endpoint}")
            return dealer

        heavy_keys = add_user(admin, "a", CONNECTIONS_MAX + 10)
        (light_key,) = add_user(admin, "b", 1)
        for secret in heavy_keys:
            connect(secret)
        until(lambda: node.count_in_log("connections_max has been reached"), "a full port")

        for _ in range(3):
            dealer = connect(light_key)
            dealer.send(pack_request("put", 1, "/b", b""))
            assert dealer.poll(WAIT_S * 1_000)
            assert next(unpack_replies(dealer.recv()))[REPLY_STATUS] == STATUS_OK
        table = admin.diagnostics()["connection_table"]
        assert table["top_holder"] == "user a"
        assert table["top_count"] < CONNECTIONS_MAX


def try_open(stack, port, source="127.0.0.1", context=None):
    """Returns whether the etcd port serves a new connection."""
    with suppress(OSError):
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_S, (source, 0)))
        if context is not None:
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname="localhost"))
        connection.sendall(HTTP2_OPENING)
        return bool(connection.recv(1))
    return False


@pytest.mark.parametrize("holder", ["host 127.0.0.1", pytest.param("user a", marks=pytest.mark.needs_tools)])
def test_etcd_port_admits_another_host_or_certificate(tmp_path, holder):
    heavy_client, light_client, tls_settings = {}, {"source": "127.0.0.2"}, {}
    if holder == "user a":
        issue(tmp_path, "ca", is_ca=True)
        for name in ("host1", "a", "b"):
            issue(tmp_path, name, "ca")
        heavy_client, light_client = ({"context": client_context(tmp_path, name)} for name in "ab")
        tls_settings = settings(tmp_path)

    (port,) = free_ports(1)
    node = RealNode(tmp_path / "data", connections_max=CONNECTIONS_MAX, etcd_listen=f"127.0.0.1:{port}", **tls_settings)
    with node, node.store() as store, ExitStack() as stack:
        until(lambda: node.count_in_log("SERVING"), "the etcd port")
        assert sum(try_open(stack, port, **heavy_client) for _ in range(CONNECTIONS_MAX + 10)) == CONNECTIONS_MAX
        assert sum(try_open(stack, port, **light_client) for _ in range(10)) == 4
        expected = {"count": CONNECTIONS_MAX + 4, "top_holder": holder, "top_count": CONNECTIONS_MAX}
        until(lambda: store.diagnostics().get("etcd_connection_table") == expected, "the report")
