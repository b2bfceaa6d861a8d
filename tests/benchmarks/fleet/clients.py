"""The clients of a fleet. They are sharded over processes, because each needs several descriptors.

A shard is started as `PROGRAM ENDPOINTS TTL_S FIRST CREDENTIALS`. FIRST is the number of its first client. CREDENTIALS
is empty, a directory of certificates (Go) or an access key file (Rust and REQ). The shard prints its `Counts` every
50 ms, and reads one command per line until its input closes:

    add       start a client, which registers a leased key, and lists and watches a shared and a private prefix
    list      every client lists the keys of all clients
    confirm   every client waits for a new renewal of its lease

Each client has its own connections and loopback address, except that Rust clients take their shard's addresses in turn.
An attempt times out after 5 s (30 s with REQ), and is retried after 0.5 to 1.5 s. A client that considers its lease
lost registers with a new lease.
"""

from __future__ import annotations

import resource
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.benchmarks.sick_node.cluster import build_environment

BATCH_SCHEDULING = ("sh", "-c", 'echo 10000000 >/proc/self/timerslack_ns; exec nice -n 19 chrt --batch 0 "$@"', "-")
"""With this prefix, the clients wake up less often, and cannot starve the benchmark itself."""
MEMBERS_PREFIX, SHARED_KEY = "/fleet/members/", "/fleet/shared/generation"


class ShardProgram(NamedTuple):
    """The program of a shard, its environment variables, and the most clients that one process runs."""

    command: Sequence[str | Path]
    variables: dict[str, str]
    max_clients: int = 1_000
    min_idle_s: int = 6
    max_starting_clients: int = 200


class Counts(NamedTuple):
    """Sums over clients."""

    registered: int = 0
    watches: int = 0
    generations: int = 0
    """The highest value of the shared key that each client has seen."""
    completed: int = 0
    """The commands `list` and `confirm`."""
    abandoned: int = 0
    """The leases that their clients considered lost."""
    errors: int = 0
    dials: int = 0

    @property
    def ready(self) -> int:
        """An upper bound of the clients with a lease and both watches, which is exact once all have them."""
        return min(self.registered, self.watches // 2)


class Shard:
    """One process, and its latest report."""

    def __init__(self, command: Sequence[str | Path], variables: dict[str, str], log_path: Path) -> None:
        self.counts = Counts()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        with log_path.open("a") as log:
            environment = build_environment(variables)
            self.process = psutil.Popen([*BATCH_SCHEDULING, *command], env=environment, stderr=log, **pipes)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.process.rlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        self._reader = threading.Thread(target=self._read_reports, daemon=True)
        self._reader.start()

    def _read_reports(self) -> None:
        for line in self.process.stdout:
            self.counts = Counts(*map(int, line.split()))

    def send(self, command: str) -> None:
        """Send a command, without waiting for its completion."""
        self.process.stdin.write(f"{command}\n")

    def close(self) -> None:
        """Kill the process."""
        if self.process.poll() is None:
            self.process.kill()
        self._reader.join()
        self.process.communicate()


class Clients:
    """All shards of a fleet."""

    def __init__(
        self, program: ShardProgram, endpoints: list[str], ttl_s: int, credentials: str, log_path: Path
    ) -> None:
        self.started_count = 0
        self.program = program
        self._command = [*program.command, ",".join(endpoints), str(ttl_s)]
        self._credentials = credentials
        self._log_path = log_path
        self._shards: list[Shard] = []

    def grow(self, count: int) -> None:
        """Start clients until there are `count`, without waiting for them."""
        for number in range(self.started_count, count):
            if number % self.program.max_clients == 0:
                command = [*self._command, str(number), self._credentials]
                self._shards.append(Shard(command, self.program.variables, self._log_path))
            self._shards[-1].send("add")
            self.started_count += 1

    def broadcast(self, command: str) -> None:
        """Send a command to all shards."""
        for shard in self._shards:
            shard.send(command)

    def read_counts(self) -> Counts:
        """The sum of the latest reports."""
        assert all(shard.process.poll() is None for shard in self._shards), "a load program has exited"
        return Counts(*map(sum, zip(*(shard.counts for shard in self._shards), strict=True)))

    def cpu_s(self) -> float:
        """The CPU time of all shards so far."""
        return sum(sum(shard.process.cpu_times()[:2]) for shard in self._shards)

    def close(self) -> None:
        """Kill all clients, which closes their connections and revokes no lease."""
        while self._shards:
            self._shards.pop().close()
