"""The peer addresses with which etcd's launchers start a single node. Wildcards are bound only in a namespace."""

import sys
from pathlib import Path

import pytest

from danube_raft import MetadataStore
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces, set_up_namespaces
from tests.support.nodes.real_node import RealNode, until
from tests.support.nodes.warm_cli import forking_commands

pytestmark = pytest.mark.process

WARNING = "WARNING.* the peer port 0.0.0.0:.* uses neither encryption nor authentication"
STARTS = (
    ("0.0.0.0:2380", "0.0.0.0:2380"),
    ("0.0.0.0:0", "does-not-resolve:2380"),
    ("localhost:0", "localhost:0"),
    ("localhost:0,127.0.0.2:0", "localhost:0"),
)
"""`raft_listen` and `raft_advertise` of successive starts on one data directory."""


def restart_with_each_address(directory):
    set_up_namespaces(directory)
    node = RealNode(directory / "data", etcd_access_rules=True)
    node.endpoint = "local"
    for number, (listen_addresses, advertised_address) in enumerate(STARTS):
        node.raft_endpoint = listen_addresses
        node.environment |= dict.fromkeys(("DANUBE_RAFT_RAFT_ADVERTISE", "DANUBE_RAFT_SEED_NODES"), advertised_address)
        with node, MetadataStore(f"unix:{node.data_dir}/run/clients", timeout_ms=30_000) as store:
            if number == 0:
                store.create_user("root")
                store.grant_role("root", "root")
                store.enable_auth()
            store.put(f"/{number}", number)
            assert (store.count("/"), store.status()["auth_enabled"]) == (number + 1, True)
            await_own_address(store, advertised_address)
    assert node.count_in_log(WARNING) == 2
    assert node.count_in_log("ERROR|cannot resolve|restarting") == 0, node.log_path.read_text()


def await_own_address(store, address):
    until(lambda: [row["raft_addr"] for row in store.members()] == [address], f"the address {address}")


@needs_namespaces
def test_single_node_with_auth_restarts_on_any_peer_address(tmp_path):
    run_in_namespaces(__file__, tmp_path, 240)


if __name__ == "__main__":
    with forking_commands():
        restart_with_each_address(Path(sys.argv[1]))
