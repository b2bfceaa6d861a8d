"""One node with an etcd port, or one member of a real etcd, optionally restored from a snapshot."""

import subprocess
from contextlib import contextmanager

from tests.etcd.api.gateway import post_json, reported_leader
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import Guard
from tests.support.nodes.real_node import START_S, RealNode, until


def run(*command):
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=60, check=False)


def await_port(address):
    """Wait until a linearizable read succeeds, or fails only because it has no token."""

    def is_serving():
        response = post_json(address, "kv/range", key="YQ==")
        return "header" in response or response.get("code") == 3

    until(is_serving, "the port", START_S)


@contextmanager
def running_node(directory, snapshot=None, **settings):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = RealNode(directory / "node", etcd_listen=address, **settings)
    if snapshot is not None:
        addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
        node.run("node", "recover", "--data-dir", node.data_dir, *addresses, "--from", snapshot, check=True)
    with node:
        await_port(address)
        yield node, address


@contextmanager
def running_etcd(find_executable, directory, snapshot=None, options=()):
    address, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    member = (
        f"--data-dir={directory}",
        f"--initial-cluster=default=http://{peer}",
        f"--initial-advertise-peer-urls=http://{peer}",
    )
    if snapshot is not None:
        for command in (("status", snapshot), ("restore", snapshot, *member)):
            result = run(find_executable("bin/etcdutl"), "snapshot", *command)
            assert result.returncode == 0, result.stderr
    urls = (
        f"--listen-peer-urls=http://{peer}",
        f"--listen-client-urls=http://{address}",
        f"--advertise-client-urls=http://{address}",
    )
    command = [find_executable("bin/server"), *member, *urls, *options, "--unsafe-no-fsync", "--bcrypt-cost=4"]
    guard = Guard()
    with directory.with_suffix(".log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        guard.watch(process.pid)
        await_port(address)
        yield address
    finally:
        process.kill()
        process.wait()
        guard.close()


@contextmanager
def new_node(directory, **settings):
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    with RealNode(directory, etcd_listen=address, **settings):
        until(lambda: reported_leader(address), "the port", START_S)
        yield address
