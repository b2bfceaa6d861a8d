"""Runs one load through one client library against running nodes.

There is a load program for each kind of client: `etcd/load`, `python/load.py`, `python/req_load.py` and `rust/`. All do
the same work:

- The last argument is a JSON object: the fields of `Load`, and `store`, `endpoints` and `seconds`.
- Client c of n sends one request at a time, for the keys c, c + n, c + 2n and so on, modulo the number of keys.
- The program prints `begin` after the warm-up and `end` after the measurement, and then a JSON object with its figures.
- A request that spans `begin` or `end` counts with the share of its duration that lies between them. Otherwise a slow
  network, with few round trips in a measurement, would give coarse rates. Latencies are those of the responses between
  `begin` and `end`.
- A failed request, a missing key or a missing event fails the run.

In the mode next-write, the leader of an idle cluster is killed, and the client starts a put every 20 ms. The kill
closes the leader's connections. After a power loss, danube-raft would also wait for an election timeout.

The load generator of `danube-raft bench` is not a client library. It runs only against danube-raft, as "server
capacity".
"""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import build
from tests.benchmarks.systems import ETCD, Figures, System

GO, PYTHON, RUST, REQ, GENERATOR = "go", "python", "rust", "req", "generator"
NATIVE = "native"
"""The page readers of `python/pages.py`."""
DEFAULT_DURATION_S = 3.0
WARM_UP_S = 0.75
OVERTIME_S = 300.0
"""A load program is killed if it takes this much longer than its measurement."""
GENERATOR_REQUESTS_PER_S = 40_000
"""The generator is bounded by a number of requests: this many for each second that a client would run."""


class Load(NamedTuple):
    """The parameters of one run.

    `mode` is put or get (linearizable). Python, Rust and REQ also have get-prefix, which lists all keys, and swap, a
    get and then a put on the condition of its revision. Go also has mixed (half of the clients each), watch (puts
    beside watchers), next-write, and update, list and renew (`etcd/load/kubernetes.go`). Its modes range, range-keys,
    light-get and light-put count requests differently (`etcd/load/neighbors.go`).
    """

    mode: str
    clients: int = 1
    instances: int = 1
    """With Go: the number of client objects, each with its own connections. Python and Rust use one."""
    keys: int = 1_000
    value_bytes: int = 256
    watchers: int = 100
    endpoint_count: int = 3
    """The number of endpoints that the client receives, starting with a follower."""
    warm_up_s: float = WARM_UP_S
    starts_at_leader: bool = False
    """Whether the first endpoint is the leader's instead."""


def load_command(client: str, store: str, tree: Path) -> list[str | Path]:
    """The command of a load program, which is built first if necessary. Raises BuildError."""
    if client == GO:
        return [build.build_go_program("load")]
    if client == NATIVE:
        return [build.python_for_checkout(build.ROOT), build.BENCH_DIR / "python" / "pages.py"]
    if client == RUST:
        return [build.build_rust_program(tree)]
    if client == GENERATOR:
        return [build.python_for_checkout(tree), "-P", "-m", "danube_raft_cli", "bench"]
    python = build.python_with_etcd_client() if store == ETCD else build.python_for_checkout(tree)
    if client == REQ and store != ETCD:
        return [python, build.BENCH_DIR / "python" / "req_load.py", tree / "examples" / "req_client.py"]
    return [python, build.BENCH_DIR / "python" / "load.py"]


def run(nodes: System, client: str, load: Load, seconds: float) -> Figures:
    """Measure a load for `seconds`, after a warm-up."""
    leader = nodes.await_leader()
    if client == GENERATOR:
        command = load_command(client, nodes.name, nodes.tree)
        return _measure_capacity(command, _list_endpoints(nodes, leader, client, load), load, seconds)
    if load.mode == "next-write":
        seconds = WARM_UP_S
    snapshots_before = nodes.count_snapshots()
    with _start_load(nodes, leader, client, load, seconds) as process:
        _read_line(process)
        started_at, cpu_before_s, emulation_before_s = time.monotonic(), nodes.cpu_s(), nodes.emulation_cpu_s()
        _read_line(process)
        emulation_cores = (nodes.emulation_cpu_s() - emulation_before_s) / (time.monotonic() - started_at)
        cores = (nodes.cpu_s() - cpu_before_s) / (time.monotonic() - started_at)
        if load.mode == "next-write":
            return _measure_failover(nodes, leader, process)
        figures = _read_figures(process)
    assert figures.get("p50_ms", 0) >= nodes.delay_ms or load.mode == "get", "the nodes bypass the delaying proxy"
    if snapshots_before is not None:
        figures["snapshots"] = nodes.count_snapshots() - snapshots_before
    if nodes.emulation:
        figures |= nodes.emulation | {"emulation_cores": emulation_cores}
    return figures | {"nodes_cpu_us_per_op": cores / figures["ops_per_s"] * 1e6}


def run_together(nodes: System, client: str, heavy: Load, light: Load, seconds: float) -> tuple[Figures, Figures]:
    """Measure a heavy load through `client` and a light load through Go at the same time."""
    leader = nodes.await_leader()
    with _start_load(nodes, leader, GO, light, seconds) as light_process:
        _read_line(light_process)
        with _start_load(nodes, leader, client, heavy, seconds) as heavy_process:
            _read_line(heavy_process)
            print("begin", file=light_process.stdin, flush=True)
            return _read_figures(heavy_process), _read_figures(light_process)


def fill(nodes: System, keys: int) -> None:
    """Write this many keys, which a load program does before it reads."""
    run(nodes, GO, Load("get", keys=keys), WARM_UP_S)


def _measure_failover(nodes: System, leader: int, process: subprocess.Popen[str]) -> Figures:
    """Kill the leader when the program prints `idle`, and report that on the program's standard input."""
    _read_line(process)
    nodes.kill(leader)
    print("killed", file=process.stdin, flush=True)
    figures = _read_figures(process)
    nodes.restart(leader)
    return figures


def _measure_capacity(base_command: list[str | Path], endpoints: str, load: Load, seconds: float) -> Figures:
    options = {
        "clients": load.clients,
        "connections": load.instances,
        "total": max(load.clients, round(GENERATOR_REQUESTS_PER_S * seconds)),
        "keys": load.keys,
        "value-size": load.value_bytes,
        "endpoints": endpoints,
        "timeout": "60s",
        "output": "json",
    }
    arguments = [load.mode, "--keep", *(f"--{name}={value}" for name, value in options.items())]
    result = subprocess.run([*base_command, *arguments], stdout=subprocess.PIPE, timeout=OVERTIME_S, check=True)
    figures = json.loads(result.stdout)
    return {name: figures[name] for name in ("ops_per_s", "p50_ms", "p99_ms", "nodes_cpu_us_per_op")}


def _list_endpoints(nodes: System, leader: int, client: str, load: Load) -> str:
    # Some clients prefer the first endpoint. Its role is fixed, so the result does not depend on who won the election.
    endpoints = nodes.etcd_endpoints if client == GO else nodes.native_endpoints
    first = leader if load.starts_at_leader else leader + 1
    return ",".join((endpoints[first:] + endpoints[:first])[: load.endpoint_count])


@contextmanager
def _start_load(nodes: System, leader: int, client: str, load: Load, seconds: float) -> Iterator[subprocess.Popen[str]]:
    endpoints = _list_endpoints(nodes, leader, client, load)
    parameters = {"store": nodes.name, "endpoints": endpoints, "seconds": seconds}
    command = [*load_command(client, nodes.name, nodes.tree), json.dumps(load._asdict() | parameters)]
    pipe, environment = subprocess.PIPE, os.environ | nodes.release_variables
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment) as process:
        kill_timer = threading.Timer(seconds + OVERTIME_S, process.kill)
        kill_timer.start()
        try:
            yield process
        finally:
            kill_timer.cancel()
            process.kill()


def _read_figures(process: subprocess.Popen[str]) -> Figures:
    while (line := _read_line(process)) in ("begin\n", "end\n"):
        pass
    return json.loads(line)


def _read_line(process: subprocess.Popen[str]) -> str:
    line = process.stdout.readline()
    if not line:
        raise subprocess.CalledProcessError(process.wait(), process.args)
    return line
