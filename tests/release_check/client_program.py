"""A program that sends one request at a time, with any client of any version.

A client is started as `PROGRAM ENDPOINTS KEY`. It reads one command per line, and prints `done` after each:

    put     write 256 bytes to KEY
    get     read KEY, linearizably
    watch   create another client, which watches the prefix KEY/a/, and prints `event` for each change
    idle    create another client, which renews a lease of 6 s, and watches KEY/a/ and KEY/b/
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.benchmarks import build
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.support.compatibility.release import Release
from tests.support.nodes.real_node import WAIT_S
from tests.support.nodes.server_process import kill_at_exit

PYTHON_CLIENTS = ("sync", "asyncio", "req")
CLIENTS = (*PYTHON_CLIENTS, "rust", "go")


class ClientProgram:
    """A running program, which is connected to a follower. `variables` are added to its environment."""

    def __init__(
        self, name: str, cluster: DanubeCluster, release: Release, key: str, variables: Mapping[str, str]
    ) -> None:
        self.name = name
        self.key = key
        self._process = subprocess.Popen(
            [*_build_command(name, release), ",".join(_choose_endpoints(name, cluster)), key],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **variables, "PYTHONSAFEPATH": "1"},
        )
        self.pid = self._process.pid
        kill_at_exit(self.pid)

    @property
    def is_running(self) -> bool:
        """Whether the program has not exited."""
        return self._process.poll() is None

    def run(self, command: str) -> None:
        """Send a command, and wait until it is done."""
        self._process.stdin.write(f"{command}\n".encode())
        self.expect("done")

    def expect(self, word: str) -> None:
        """Wait for the next line, which must be this word."""
        output = self._process.stdout
        assert select.select([output], [], [], WAIT_S)[0], f"the {self.name} client was silent for {WAIT_S} s"
        line = output.readline()
        assert line == f"{word}\n".encode(), f"the {self.name} client printed {line}, not {word}"

    def close(self) -> None:
        """Kill the program."""
        self._process.kill()
        self._process.communicate()


def _build_command(client: str, release: Release) -> list[str | Path]:
    if client == "go":
        return [build.build_go_program("costs")]
    if client == "rust":
        return [build.build_rust_load(release, "costs")]
    argument = build.find_req_example(release) if client == "req" else client
    return [sys.executable, build.BENCH_DIR / "python" / "costs.py", argument]


def _choose_endpoints(client: str, cluster: DanubeCluster) -> list[str]:
    follower = (cluster.await_leader() + 1) % cluster.node_count
    if client == "go":
        # This client would send its requests to each endpoint in turn.
        return [cluster.etcd_endpoints[follower]]
    return cluster.native_endpoints[follower:] + cluster.native_endpoints[:follower]
