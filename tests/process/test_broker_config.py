"""Real nodes that start from the configuration file of a Danube broker."""

from contextlib import ExitStack

import psutil

from danube_raft import MetadataStore
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode


def test_three_nodes_with_wildcard_seeds_form_a_loopback_cluster(tmp_path):
    path = tmp_path / "broker.yml"
    nodes = [
        RealNode(tmp_path / f"node{number}", config=path, health_listen=f"127.0.0.1:{port}")
        for number, port in enumerate(free_ports(3))
    ]
    seeds = [node.raft_endpoint.replace("127.0.0.1", "0.0.0.0") for node in nodes]
    path.write_text(
        "cluster_name: orders\nbroker:\n  host: 0.0.0.0\n  ports: {client: 6650, admin: 50051, raft: 7650}\n"
        f"meta_store:\n  data_dir: {tmp_path / 'raft'}\n  seed_nodes: {seeds}\n"
    )
    with ExitStack() as cleanup:
        for node in nodes:
            node.spawn()
            cleanup.push(node)
        for node in nodes:
            node.await_ready()
        with MetadataStore(nodes[0].endpoint, timeout_ms=30_000) as store:
            store.put("/k", 1)
        with MetadataStore(nodes[2].endpoint, timeout_ms=30_000) as store:
            assert store.get("/k", consistency="linearizable").value == 1
        supervisors = [psutil.Process(node.process.pid) for node in nodes]
        listeners = [
            connection.laddr
            for supervisor in supervisors
            for process in (supervisor, *supervisor.children(recursive=True))
            for connection in process.net_connections("inet")
            if connection.status == psutil.CONN_LISTEN
        ]
        assert ({address.ip for address in listeners}, len(set(listeners))) == ({"127.0.0.1"}, 9)
    assert not (tmp_path / "raft").exists()
