"""`scripts/bench idle-memory`: the memory of one empty member of each store, started with the same etcd flags."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from tests.benchmarks.build import build_go_program
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.systems import DANUBE, ETCD, Scale
from tests.support.etcd.hosts import (
    Hosts,
)
from tests.support.nodes.real_cluster import hold_for

IDLE_S = 20.0
MEMORY_FIELDS = {"resident": "Pss:", "anonymous": "Pss_Anon:"}


def idle_memory(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """one empty member of danube-raft and of etcd, idle for 20 s; sums over the member's processes"""
    programs = {DANUBE: Path(sys.executable).with_name("danube-raft-etcd"), ETCD: build_go_program("server")}
    for store, program in programs.items():
        with Hosts(directory / store, 1) as hosts:
            hosts.start(program)
            member = psutil.Process(hosts.await_leader().process.pid)
            hold_for(IDLE_S * scale.share)
            processes = [member, *member.children(recursive=True)]
            for label, field in MEMORY_FIELDS.items():
                total_kib = sum(read_memory_kib(process, field) for process in processes)
                yield Measurement(f"{store}, {label} memory", total_kib / 1024, "MiB")
            hosts.stop()


def read_memory_kib(process: psutil.Process, field: str) -> int:
    """One of the `MEMORY_FIELDS` of a process."""
    words = Path(f"/proc/{process.pid}/smaps_rollup").read_text().split()
    return int(words[words.index(field) + 1])
