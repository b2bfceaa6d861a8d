"""One node with an etcd port, or one member of a real etcd, optionally restored from a snapshot."""

from contextlib import contextmanager

from tests.etcd.api.gateway import post_json
from tests.support.etcd.hosts import real_etcd
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, RealNode, until


def await_port(address):
    """Wait until a linearizable read succeeds, or fails only because it has no token."""

    def is_serving():
        response = post_json(address, "kv/range", key="YQ==")
        return "header" in response or response.get("code") == 3

    until(is_serving, "the port", START_S)


@contextmanager
def running_node(directory, snapshot=None, recover_options=(), **settings):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    directory.mkdir(exist_ok=True)
    node = RealNode(directory / "node", etcd_listen=address, **settings)
    if snapshot is not None:
        addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
        source = "--from", snapshot, *recover_options
        node.run("node", "recover", "--data-dir", node.data_dir, *addresses, *source, check=True)
    with node:
        await_port(address)
        yield node, address


@contextmanager
def running_etcd(directory, snapshot=None, options=()):
    with real_etcd(directory, 1, options, snapshot) as (host,):
        yield host.address
