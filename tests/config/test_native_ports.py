"""The addresses of the Raft port and the client port."""

import pytest

from danube_raft.config import load
from danube_raft.errors import ConfigInvalid

SEEDS = {"seed_nodes": "a:1,b:1"}
OPEN_RAFT_PORT = {"raft_listen": "localhost:2,10.0.0.1:2", "client_listen": "local"}
OPEN_CLIENT_PORT = {"client_listen": "10.0.0.1:1"}


@pytest.mark.parametrize(
    ("settings", "raft_address"),
    [
        ({"raft_listen": "127.0.0.2:1, localhost:1", **SEEDS}, "127.0.0.2:1"),
        ({"raft_listen": "localhost:0,localhost:0"}, "localhost:0"),
        ({"raft_listen": "localhost:0", "seed_nodes": "localhost:0"}, "localhost:0"),
        ({"raft_advertise": "0.0.0.0:2380", "seed_nodes": "0.0.0.0:2380"}, "0.0.0.0:2380"),
    ],
)
def test_raft_address_is_the_advertised_or_first_address(settings, raft_address):
    assert load(flags=settings).raft_address == raft_address


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"raft_listen": "localhost:1,"}, "raft_listen = '': expected host:port"),
        ({"raft_listen": "localhost:1,localhost:1"}, "are both localhost:1"),
        ({"raft_listen": "localhost:1,0.0.0.0:2"}, "raft_listen = '0.0.0.0:2' is not a loopback address"),
        ({"raft_listen": "localhost:0", **SEEDS}, "a node with peers needs a fixed port"),
        ({"raft_advertise": "a:0", **SEEDS}, "raft_advertise = 'a:0'"),
        ({**OPEN_CLIENT_PORT, "etcd_access_rules": True}, "client_listen = '10.0.0.1:1' is not a loopback address"),
        ({"client_listen": "localhost:0"}, "client_listen = 'localhost:0'"),
        ({"client_listen": "local", "client_advertise": "a:1"}, "client_advertise must be empty"),
    ],
)
def test_unusable_address_is_rejected_with_the_cause(settings, message):
    with pytest.raises(ConfigInvalid, match=message):
        load(flags=settings)


@pytest.mark.parametrize(
    ("settings", "is_exposed"),
    [
        ({**OPEN_RAFT_PORT, "insecure": True}, True),
        ({**OPEN_RAFT_PORT, "etcd_access_rules": True}, False),
        ({**OPEN_CLIENT_PORT, "etcd_access_rules": True, "insecure": True}, True),
    ],
)
def test_etcd_access_rules_exempt_only_the_raft_port(settings, is_exposed):
    assert load(flags=settings).is_exposed == is_exposed
