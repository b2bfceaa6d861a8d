"""`scripts/bench idle-memory`: the memory of one empty member of each store, started with the same etcd flags."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil

from tests.benchmarks.build import build_go_program
from tests.benchmarks.etcd_cluster import fetch_status
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.systems import DANUBE, ETCD, Scale
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import BOOTSTRAP_WAIT_S, Guard, hold_for
from tests.support.nodes.real_node import until

IDLE_S = 20.0
MEMORY_FIELDS = {"resident": "Pss:", "anonymous": "Pss_Anon:"}


def idle_memory(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """one empty member of danube-raft and of etcd, idle for 20 s; sums over the member's processes"""
    programs = {DANUBE: Path(sys.executable).with_name("danube-raft-etcd"), ETCD: build_go_program("server")}
    for store, program in programs.items():
        with ExitStack() as stack:
            member = _start_member(program, directory / store, stack)
            hold_for(IDLE_S * scale.share)
            processes = [member, *member.children(recursive=True)]
            for label, field in MEMORY_FIELDS.items():
                total_kib = sum(_read_memory_kib(process, field) for process in processes)
                yield Measurement(f"{store}, {label} memory", total_kib / 1024, "MiB")


def _start_member(program: Path, data_dir: Path, stack: ExitStack) -> psutil.Process:
    client_address, peer_address = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [
        program,
        f"--data-dir={data_dir}",
        f"--listen-client-urls=http://{client_address}",
        f"--advertise-client-urls=http://{client_address}",
        f"--listen-peer-urls=http://{peer_address}",
        f"--initial-advertise-peer-urls=http://{peer_address}",
        f"--initial-cluster=default=http://{peer_address}",
    ]
    guard = Guard()
    stack.callback(guard.close)
    log = stack.enter_context(data_dir.with_suffix(".log").open("wb"))
    process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True))
    stack.callback(process.terminate)
    guard.watch(process.pid)
    until(lambda: fetch_status(client_address).get("leader"), f"{program.name} to become leader", BOOTSTRAP_WAIT_S)
    return psutil.Process(process.pid)


def _read_memory_kib(process: psutil.Process, field: str) -> int:
    words = Path(f"/proc/{process.pid}/smaps_rollup").read_text().split()
    return int(words[words.index(field) + 1])
