"""Injects the faults of one row into real nodes, and records their scrapes and the findings of `doctor`.

Time is compressed: the nodes are scraped every 0.75 s, and each scrape stands for 15 s. No value is changed, and the
scrape timeout is real. A node's own detectors therefore appear 20 times slower than they are, and the load 20 times
lighter. A recording cannot show a symptom that fades after its 15 real seconds.

The scrapes and `doctor` come from the clients' host, so they suffer from the same network faults as clients.
"""

import http.client
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import NamedTuple

from tests.benchmarks.build import BENCH_DIR
from tests.benchmarks.sick_node.cluster import NATIVE_PORT, PEER_PORT, build_environment, create_cluster
from tests.benchmarks.sick_node.faults import Injection, write_in_bulk
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, LoadProgram, Setup, run_loads
from tests.benchmarks.sick_node.network import CLIENT_HOST, host_address
from tests.support.compatibility.release import CHECKOUT

HEALTH_PORT = 7850
NODE = CHECKOUT._replace(
    variables={"DANUBE_RAFT_HEALTH_LISTEN": f"0.0.0.0:{HEALTH_PORT}", "DANUBE_RAFT_HEALTH_OPEN": "true"}
)
SCRAPE_INTERVAL_S, REAL_INTERVAL_S = 15, 0.75
SCRAPE_TIMEOUT_S = 10
HEALTHY_SCRAPE_COUNT = 120 // SCRAPE_INTERVAL_S
"""Enough to fill the windows of the latency rules, in which healthy samples delay an alert."""
FAULTY_SCRAPE_COUNT = 300 // SCRAPE_INTERVAL_S
PUTS_PER_S = 5
MAX_FAULT_S = 600
COMMAND_WAIT_S = 120


class Recording(NamedTuple):
    """What monitoring saw of one row."""

    pages: dict[str, list[str | None]]
    """The scrapes of each host, with the hosts in the order of their positions. None is a failed scrape."""
    findings: list[dict[str, str]]
    """The problems and warnings of `doctor`, while the faults still last."""


def record(row, log_dir, program=NODE):
    with create_cluster([program] * row.node_count, log_dir) as cluster, ThreadPoolExecutor(128) as threads:
        leader = cluster.await_leader(BATCH_START_WAIT_S)
        nodes = [leader, *(node for node in cluster.nodes if node != leader)]
        for node in nodes[len(nodes) - row.learner_count :]:
            _run_command(cluster, program, "members", "demote", f"{host_address(node)}:{PEER_PORT}").check_returncode()
        scrapes = {node: [] for node in nodes}

        def scrape_repeatedly(count, interval_s=REAL_INTERVAL_S):
            for _ in range(count):
                threading.Event().wait(interval_s)
                for node in nodes:
                    scrapes[node].append(threads.submit(_scrape, cluster, node))

        with run_load(cluster, row, nodes[-1], log_dir):
            scrape_repeatedly(HEALTHY_SCRAPE_COUNT)
            leader = cluster.await_leader()
            nodes.sort(key=lambda node: node != leader)
            with inject_faults(cluster, row, nodes):
                scrape_repeatedly(FAULTY_SCRAPE_COUNT, REAL_INTERVAL_S * row.duration_factor)
                findings = run_doctor(cluster, program)
                pages = {host_address(node): [scrape.result() for scrape in scrapes[node]] for node in nodes}
    return Recording(pages, findings)


def run_load(cluster, row, node, log_dir):
    script, *arguments = ("sick_node.py", "asyncio") if row.worker_count else ("pinned.py",)
    load = LoadProgram("asyncio", [sys.executable, BENCH_DIR / "python" / script, *arguments], NATIVE_PORT, {})
    setup = Setup("danube-raft", (), [load], PUTS_PER_S, warm_up_s=0, duration_s=0)
    return run_loads(cluster, setup, [node], row.worker_count or row.put_bytes, log_dir)


@contextmanager
def inject_faults(cluster, row, nodes):
    """Keep the faults active at least until the block ends. `nodes` has the node at each position."""
    has_ended = threading.Event()

    class BlockInjection(Injection):
        @property
        def remaining_s(self):
            return 0 if has_ended.is_set() else super().remaining_s

    with ThreadPoolExecutor() as threads:
        try:
            futures = []
            for fault in row.faults:
                links = [(nodes[sender], nodes[receiver]) for sender, receiver in fault.list_links(len(nodes))]
                is_bulk = fault.kind.inject is write_in_bulk
                ends_at = time.time() + (FAULTY_SCRAPE_COUNT * REAL_INTERVAL_S if is_bulk else MAX_FAULT_S)
                injection = BlockInjection(cluster, nodes[fault.position], nodes[0], fault.magnitude, ends_at, links)
                if links:
                    fault.kind.inject(injection)
                else:
                    futures.append(threads.submit(fault.kind.inject, injection))
            if row.large_put_bytes:
                cluster.start_put(nodes[0], row.large_put_bytes)
            yield
        finally:
            has_ended.set()
    for future in futures:
        future.result()


def _scrape(cluster, node):
    connection = http.client.HTTPConnection(host_address(node), HEALTH_PORT, timeout=SCRAPE_TIMEOUT_S)
    with cluster.network.on_host(CLIENT_HOST), closing(connection):
        try:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            return response.read().decode() if response.status == http.HTTPStatus.OK else None
        except (OSError, http.client.HTTPException):
            return None


def _run_command(cluster, program, *arguments):
    endpoints = ",".join(f"{host_address(node)}:{NATIVE_PORT}" for node in cluster.nodes)
    with cluster.network.on_host(CLIENT_HOST):
        return subprocess.run(
            [sys.executable, "-m", "danube_raft_cli", *arguments, "--endpoints", endpoints, "-o", "json"],
            env=build_environment(program.variables),
            capture_output=True,
            text=True,
            timeout=COMMAND_WAIT_S,
            check=False,
        )


def run_doctor(cluster, program=NODE):
    result = _run_command(cluster, program, "doctor")
    assert result.stdout, result.stderr
    return [finding for finding in json.loads(result.stdout) if finding["level"] in ("problem", "warning")]
