"""Controls a program that loads the etcd port: `../etcd/spike/` or `../python/grpcio_spike.py`.

The program's argument is `Options` in JSON. It prints a line when its clients have connected. It then reads commands,
and responds to each with one line of JSON. It only counts its calls, because a line for each would cost much CPU time.

    enable_auth   add `users` who may write the programs' keys, and enable authentication
    hold_leases   let each client hold a lease of 10 s from now on
    run           send a `Load`, and respond with its `Summary`
    probe         send puts from now on, at the rate and with the timeout of a `Load`, and record each
    watch         watch the puts of `probe` at each endpoint, on connections of their own
    report        respond with a `Report`
"""

from __future__ import annotations

import json
import select
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.benchmarks import build
from tests.benchmarks.sick_node.cluster import ETCD_PORT, Cluster, build_environment
from tests.benchmarks.sick_node.measurement import LOAD_WAIT_S, LoadProgram
from tests.benchmarks.sick_node.report import GO

REJECTION_TEXT = "too many requests"


class Options(NamedTuple):
    """A Go client connects to all endpoints, and uses them in turn. `name` selects the keys, and the token's user."""

    name: str
    endpoints: Sequence[str]
    client_count: int = 1
    ca_file: str = ""
    has_token: bool = False
    uses_gateway: bool = False
    """Whether puts go to the JSON gateway. Leases are still held over gRPC."""


class Load(NamedTuple):
    """Either a closed loop of `worker_count` callers, or `calls_per_s` whether or not earlier calls have completed.

    A closed loop ends when its calls have completed, and without a duration it is a burst of one call per worker. The
    other kind ends after its duration, and leaves its calls in flight.
    """

    calls: str = "put"
    """put, txn (compare the revision, put, else get), get (linearizable), or mix (a third of each)."""
    value_bytes: int = 100
    timeout_s: float = 5
    """0 for calls without a deadline."""
    worker_count: int = 0
    calls_per_s: float = 0
    duration_s: float = 0


class Summary(NamedTuple):
    """The outcomes of a load until its end. `errors` has the number of calls by error message."""

    started_at: float
    duration_s: float
    call_count: int
    success_count: int
    second_half_success_count: int
    slowest_s: float
    errors: dict[str, int]

    @property
    def rejected_count(self) -> int:
        """The calls that got etcd's `too many requests`."""
        return sum(count for message, count in self.errors.items() if REJECTION_TEXT in message)

    @property
    def failed_count(self) -> int:
        """The calls that got any other error, or missed their deadline."""
        return sum(self.errors.values()) - self.rejected_count


class ProbePut(NamedTuple):
    """`ended_at` is 0 while the put is in flight. `event_count` is the number of watches that have delivered it."""

    started_at: float
    ended_at: float = 0
    has_failed: bool = False
    event_count: int = 0
    last_event_at: float = 0


class Report(NamedTuple):
    """`term` is the Raft term in the latest response to a put."""

    puts: Sequence[ProbePut]
    lost_lease_count: int
    term: int = 0


class Clients:
    """The clients of one running program. Every method raises AssertionError if the program fails or hangs."""

    def __init__(self, name: str, process: subprocess.Popen[str]) -> None:
        self._name = name
        self._process = process
        self._read_response("start")

    def execute(self, verb: str, **fields: object) -> dict[str, Any]:
        """Send a command, and return its response."""
        print(json.dumps({"verb": verb, **fields}), file=self._process.stdin, flush=True)
        return self._read_response(verb, fields.get("duration_s", 0))

    def run(self, load: Load) -> Summary:
        """Send a load, and wait for its end."""
        return Summary(**self.execute("run", **load._asdict()))

    def fetch_report(self) -> Report:
        """The probe's puts and the lost leases so far."""
        fields = self.execute("report")
        return Report(**fields | {"puts": [ProbePut(**put) for put in fields["puts"]]})

    def _read_response(self, verb: str, duration_s: float = 0) -> dict[str, Any]:
        readable, _, _ = select.select([self._process.stdout], [], [], duration_s + LOAD_WAIT_S)
        line = readable and self._process.stdout.readline()
        assert line, f"the {self._name} clients failed or timed out at: {verb}"
        return json.loads(line)


def build_go_load() -> LoadProgram:
    """The Go program. Raises BuildError."""
    return LoadProgram(GO, [build.build_go_program("spike")], ETCD_PORT, {})


@contextmanager
def start_clients(cluster: Cluster, program: LoadProgram, options: Options, log_dir: Path) -> Iterator[Clients]:
    """Run a program on the clients' host. It is killed after the block, so no call in flight delays the end."""
    with (log_dir / f"{options.name}.log").open("a") as log, cluster.network.on_host(cluster.network.client_hosts[0]):
        process = subprocess.Popen(
            [*program.command, json.dumps(options._asdict())],
            env=build_environment(program.variables),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )
    with process:
        try:
            yield Clients(options.name, process)
        finally:
            process.kill()
