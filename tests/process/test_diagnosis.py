"""What /ready, /metrics and `doctor` report about real nodes that are misconfigured or crash in a loop."""

import ctypes
import json
import os
import signal
import socket
from contextlib import ExitStack

import pytest
import zmq

from tests.support.credentials.certificates import issue, settings
from tests.support.nodes.node_reports import doctor, get, samples, unready_reasons
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

PTRACE_SEIZE = 0x4206


def assert_crash_loop_is_reported(node, expected_text, cause):
    before = samples(node)["restarts_total",]
    until(
        lambda: samples(node)["restarts_total",] >= before + 1 and expected_text in unready_reasons(node),
        "another restart",
    )
    values = samples(node)
    assert values["last_restart_info", cause, "etcd"] == 1
    assert values["process_up", "etcd"] == 0
    assert json.loads(get(node, "/health"))["status"] == "ok"
    until(
        lambda: {check for check, text in doctor(node.endpoint) if expected_text in text} == {"nodes", "restarts"},
        "doctor",
    )


def test_etcd_process_crash_loop_is_reported_with_cause(tmp_path):
    issue(tmp_path, "host1")
    health, etcd = free_ports(2)
    node = RealNode(
        tmp_path / "data",
        progress_ms=100,
        health_listen=f"127.0.0.1:{health}",
        etcd_listen=f"127.0.0.1:{etcd}",
        **settings(tmp_path, authority="host1"),
    )
    with socket.create_server(("127.0.0.1", etcd)) as occupant, node:
        assert_crash_loop_is_reported(node, "Address already in use", "PortInUse")

        hidden_key_file = (tmp_path / "host1-key.pem").rename(tmp_path / "hidden")
        assert_crash_loop_is_reported(node, "host1-key.pem", "ConfigInvalid")

        occupant.close()
        hidden_key_file.rename(tmp_path / "host1-key.pem")
        until(lambda: not unready_reasons(node), "the etcd port")
        until(lambda: "nodes" not in dict(doctor(node.endpoint)), "doctor to find the node ready")
        assert samples(node)["restarts_total",] == node.count_in_log("restarting it in")

        node.kill_child("consensus")
        until(lambda: ("last_restart_info", "SIGKILL", "consensus") in samples(node), "the cause")


def test_doctor_reports_wrong_client_advertise_although_writes_succeed(tmp_path):
    cluster = RealCluster(tmp_path)
    good_node, *misconfigured_nodes = cluster.nodes
    for node, port in zip(misconfigured_nodes, free_ports(2), strict=True):
        node.environment["DANUBE_RAFT_CLIENT_ADVERTISE"] = f"127.0.0.1:{port}"

    def reports_both_nodes(*endpoints):
        findings = doctor(*endpoints, timeout_ms=500)
        return "majority" not in dict(findings) and sum("client_advertise" in text for _, text in findings) == 2

    with cluster, good_node.store() as store:
        store.put("/a", 1)
        cluster.until(lambda: reports_both_nodes(good_node.endpoint), "doctor through the correct node")
        cluster.until(lambda: reports_both_nodes(*cluster.endpoints), "doctor through the listening addresses")


def test_doctor_names_the_connection_limit_of_both_ports(tmp_path):
    (etcd_port,) = free_ports(1)
    node = RealNode(tmp_path / "data", progress_ms=100, connections_max=100, etcd_listen=f"127.0.0.1:{etcd_port}")
    with node, ExitStack() as connections:
        for _ in range(100):
            connection = connections.enter_context(socket.create_connection(("127.0.0.1", etcd_port)))
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        expected_text = "has 100 connections, and rejects new clients at 100"
        until(lambda: expected_text in dict(doctor(node.endpoint)).get("etcd port", ""), "the etcd port's limit")

        context = connections.enter_context(zmq.Context())
        for _ in range(150):
            connections.enter_context(context.socket(zmq.DEALER)).connect(f"tcp://{node.endpoint}")
        until(
            lambda: "reached its connection limit" in dict(doctor(node.endpoint, timeout_ms=300)).get("nodes", ""),
            "the client port's limit",
        )


def test_doctor_finds_a_cut_link_between_followers(tmp_path):
    with RealCluster(tmp_path, proxied=True) as cluster:

        def link_findings():
            return [text for check, text in doctor(*cluster.endpoints, timeout_ms=700) if check == "network"]

        def names_the_followers():
            leader = cluster.await_leader()
            first, second = sorted((node for node in cluster.nodes if node is not leader), key=lambda n: n.endpoint)
            cluster.heal()
            cluster.drop_traffic(first, second)
            return [f"{first.endpoint} and {second.endpoint}" in text for text in link_findings()] == [True]

        cluster.until(lambda: not link_findings(), "working links")
        cluster.until(names_the_followers, "the cut link")


def test_node_whose_killed_process_remains_is_not_called_stopped(tmp_path):
    with RealNode(tmp_path / "data", progress_ms=100) as node, node.store() as store:
        pid = store.status()["pids"]["log-writer"]
        # A parent sees the exit of a traced process only after the tracer has collected it.
        if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, pid, None, None):
            pytest.skip("ptrace is not permitted")
        os.kill(pid, signal.SIGKILL)
        try:
            until(
                lambda: "Do not restart" in dict(doctor(node.endpoint, timeout_ms=300)).get("nodes", ""), "the advice"
            )
        finally:
            os.waitpid(pid, 0)
        until(lambda: "nodes" not in dict(doctor(node.endpoint)), "the restart")
        assert store.diagnostics()["restarts"] == 1
