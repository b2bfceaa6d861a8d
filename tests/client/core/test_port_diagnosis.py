"""A client tells a hung node, a connection limit and a wrong cluster key apart, on a real port."""

import secrets
import threading
from collections import Counter
from contextlib import closing, contextmanager

import pytest
import zmq

from danube_raft import MetadataStore
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.port_diagnosis import PortState, diagnose_client_port
from danube_raft.config import Config
from danube_raft.errors import NoConnection
from danube_raft.node.handler import OpenPort
from danube_raft.node.transport import authenticator
from danube_raft.node.transport.authenticator import AUTHENTICATION_FAILURE, Authenticator, ConnectionLimit
from danube_raft.node.transport.client_port import ClientPort
from danube_raft.wire.credentials import NodeKeys, public_key
from danube_raft_cli.diagnostics.availability import check_nodes
from danube_raft_cli.diagnostics.survey import Surveyor
from danube_raft_cli.ui.api import UiApi
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until


@contextmanager
def client_port(keys, is_hung=False, connections_max=0):
    """Yield the address of a port. Its authenticator runs in a thread, unless the node is hung."""
    address, is_stopping = f"127.0.0.1:{free_ports(1)[0]}", threading.Event()
    node_keys = keys and NodeKeys((keys.cluster,), secrets.token_bytes(32))
    known_keys = {"", keys and public_key(keys.admin)}
    limit = ConnectionLimit(connections_max)

    def authenticate():
        while not is_hung and not is_stopping.is_set():
            if guard.socket.poll(10):
                guard.receive()

    with (
        zmq.Context() as context,
        closing(
            Authenticator(context, Counter(), lambda key: key in known_keys, AUTHENTICATION_FAILURE, limit)
        ) as guard,
        closing(ClientPort(context, Config(client_listen=address), Counter(), node_keys)) as port,
    ):
        port.send([OpenPort()])
        thread = threading.Thread(target=authenticate)
        thread.start()
        try:
            yield address
        finally:
            is_stopping.set()
            thread.join()


def admin_key_file(path):
    keys = ClusterKeys(path.with_suffix(".cluster"))
    return keys, keys.write_admin(path)


@pytest.mark.parametrize(
    ("is_encrypted", "fault", "expected_state"),
    [
        (False, {}, PortState.RESPONSIVE),
        (True, {}, PortState.RESPONSIVE),
        (False, {"is_hung": True}, PortState.HUNG),
        (False, {"connections_max": 1}, PortState.CONNECTION_LIMIT),
        (True, {"is_hung": True}, PortState.HUNG),
        (True, {"connections_max": 1}, PortState.CONNECTION_LIMIT),
    ],
)
def test_diagnosis_finds_the_state_of_the_port(tmp_path, is_encrypted, fault, expected_state):
    keys, key_file = admin_key_file(tmp_path / "keys")
    key = Keyring(key_file=key_file).key_for_endpoint("") if is_encrypted else None
    with client_port(keys if is_encrypted else None, **fault) as address:
        states = []
        until(lambda: states.append(diagnose_client_port(address, key)) or expected_state in states, "the state")
    # A slow machine may make a port look hung, or make a diagnosis time out.
    assert set(states) <= {expected_state, PortState.HUNG, PortState.UNKNOWN}


def test_key_of_another_cluster_is_recognized_on_a_hung_node(tmp_path):
    (keys, _), (_, other_key_file) = admin_key_file(tmp_path / "a"), admin_key_file(tmp_path / "b")
    key = Keyring(key_file=other_key_file).key_for_endpoint("")
    with client_port(keys, is_hung=True) as address:
        until(lambda: diagnose_client_port(address, key) is PortState.OTHER_SERVER_KEY, "the diagnosis")


@pytest.mark.slow
def test_valid_key_on_hung_node_fails_with_does_not_respond(tmp_path):
    """The node's handshake timeout stays as it is. After a slow greeting, the diagnosis would outlast a shorter one."""
    keys, key_file = admin_key_file(tmp_path / "keys")
    timeout_ms = authenticator.HANDSHAKE_TIMEOUT_MS + 700

    def error_message():
        with (
            MetadataStore(address, key_file=key_file, timeout_ms=timeout_ms) as store,
            pytest.raises(NoConnection) as error,
        ):
            store.get("/a")
        return error.value.message

    with client_port(keys, is_hung=True) as address:
        until(lambda: "does not respond" in error_message(), "the diagnosis")


@pytest.mark.slow
def test_doctor_finds_the_limit_with_a_key_that_is_not_exempt(tmp_path):
    keys, key_file = admin_key_file(tmp_path / "keys")
    with (
        client_port(keys, connections_max=1) as address,
        MetadataStore(address, key_file=key_file, timeout_ms=1_000) as store,
    ):
        surveyor = Surveyor(store, address, keyring=Keyring(key_file=key_file))
        until(lambda: surveyor.collect().nodes[0].is_at_connection_limit, "the diagnosis")
        web_ui = UiApi(store, address, Keyring(key_file=key_file))
        until(lambda: any("connection limit" in check["text"] for check in web_ui.cluster({})["checks"]), "the web UI")


def test_client_does_not_blame_the_limit_of_an_idle_node(tmp_path):
    keys, key_file = admin_key_file(tmp_path / "keys")
    keyring = Keyring(key_file=key_file)
    with client_port(keys) as address:
        key = keyring.key_for_endpoint(address)
        until(lambda: not any(keyring.diagnose_handshake(address, address, key, 0)), "no diagnosis")


def test_doctor_suspects_the_mtu_if_only_handshakes_pass(tmp_path):
    keys, key_file = admin_key_file(tmp_path / "keys")
    with client_port(keys) as address, MetadataStore(address, key_file=key_file, timeout_ms=100) as store:
        surveyor = Surveyor(store, address, keyring=Keyring(key_file=key_file))
        until(lambda: "MTU" in check_nodes(surveyor.collect())[0].advice, "the diagnosis")
