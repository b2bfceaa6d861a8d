"""`scripts/bench --compare`: the same workloads on danube-raft and etcd, through comparable client libraries.

The stores alternate within each case, so that both run under nearly the same machine conditions. The store that goes
first changes with each round.

- With `--warm`, all rounds of a network use the same clusters, and the rounds of a case follow each other. Many short
  runs on warm clusters give the steadiest ratios.
- Otherwise each round starts new clusters, which suits the cases that kill a node or write much data.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
import tempfile
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import clients
from tests.benchmarks.clients import GENERATOR, GO, PYTHON, REQ, RUST, Load
from tests.benchmarks.danube_cluster import BaselineCluster
from tests.benchmarks.results import Results, Run
from tests.benchmarks.systems import BASELINE, DANUBE, ORDINARY_DELAY_MS, System


class Case(NamedTuple):
    """A load, and the figure that its row compares."""

    title: str
    load: Load
    figure: str = "ops_per_s"


CASES = {
    "next-write": Case("seconds to the next write after the leader is killed", Load("next-write"), "next_write_s"),
    "put-1": Case("puts/s, 1 client", Load("put")),
    "put-follower": Case("puts/s, 1 client at a follower", Load("put", endpoint_count=1)),
    "put-30": Case("puts/s, 30 clients", Load("put", 30)),
    "put-300": Case("puts/s, 300 clients", Load("put", 300)),
    "put-1000": Case("puts/s, 1,000 clients", Load("put", 1_000)),
    "put-spread": Case("puts/s, 1,000 clients on 90 connections", Load("put", 1_000, instances=30)),
    "get-1": Case("gets/s, 1 client", Load("get")),
    "get-leader": Case("gets/s, 1 client at the leader", Load("get", endpoint_count=1, starts_at_leader=True)),
    "get-follower": Case("gets/s, 1 client at a follower", Load("get", endpoint_count=1)),
    "get-30": Case("gets/s, 30 clients", Load("get", 30)),
    "list-100": Case("lists/s of 100 keys, 1 client", Load("get-prefix", keys=100, endpoint_count=1)),
    "swap": Case("gets with a compare-and-swap per s, 1 client", Load("swap", endpoint_count=1)),
    "get-linearizable": Case("gets/s, 300 clients", Load("get", 300)),
    "get-1000": Case("gets/s, 1,000 clients", Load("get", 1_000)),
    "mixed": Case("requests/s, 150 writers, 150 readers", Load("mixed", 300)),
    "watch": Case("events/s, 100 watchers, 30 writers", Load("watch", 30, instances=10), "events_per_s"),
    "capacity": Case("puts/s, 1,000 requests in flight", Load("put", 1_000, instances=10)),
    "put-large": Case("puts/s of 64 KiB, 30 clients", Load("put", 30, value_bytes=64 << 10)),
}
"""The cases in run order. The failover is first because a node with little data restarts quickly. Large values are
last because they leave work in the background."""

_READ_CASES = ("get-leader", "get-follower", "get-30", "list-100", "swap", "get-linearizable")
_NATIVE_CLIENT_CASES = ("put-1", "put-1000", "get-1", "get-1000", *_READ_CASES)
_ORDINARY_CASES = dict.fromkeys((GO, PYTHON, RUST, REQ), ("put-1", "put-30"))
_DELAYED_NETWORK_CASES = {
    GO: ("put-1", "put-follower", "put-300", "put-1000", "get-linearizable", "mixed"),
    PYTHON: ("put-1", "put-1000"),
    RUST: ("put-1", "put-1000"),
}
PLAN: dict[int, dict[str, Collection[str]]] = {
    0: {
        GO: CASES.keys() - {"put-follower", "get-1000", "capacity", "list-100", "swap"},
        PYTHON: _NATIVE_CLIENT_CASES,
        RUST: _NATIVE_CLIENT_CASES,
        REQ: ("put-1", "put-30", *_READ_CASES),
        GENERATOR: ("capacity",),
    },
    ORDINARY_DELAY_MS: _ORDINARY_CASES,
    2: _DELAYED_NETWORK_CASES,
    60: _DELAYED_NETWORK_CASES,
}
"""The cases that can be selected by name, by the round trip between the nodes in ms, and by client."""
DEFAULT_PLAN: dict[int, dict[str, Collection[str]]] = {
    0: {GO: ("next-write", "watch", "put-large"), PYTHON: ("get-1000",), RUST: ("get-1000",)},
    60: {GO: ("put-follower", "put-1000")},
}
"""The part of `PLAN` that runs if no case is named, and that the performance page shows."""
WARM_PLAN: dict[int, dict[str, Collection[str]]] = {
    0: {
        GO: ("put-1", "put-30", "put-1000", "get-1", "get-linearizable"),
        PYTHON: ("put-1", "put-1000"),
        RUST: ("put-1", "put-1000"),
    },
    ORDINARY_DELAY_MS: _ORDINARY_CASES,
    60: {GO: ("put-1",), PYTHON: ("put-1",), RUST: ("put-1",)},
}
"""Replaces `DEFAULT_PLAN` with `--warm`. It includes the table of the README."""
WARM_ROUNDS = 7
WARM_DURATION_S = 1.5
CLIENT_WARM_UP_S = 0.5
"""Precedes each measurement on a warm cluster."""
HEADLINE_DELAYS_MS = (0, 60)
"""The networks on which `HEADLINE_DURATIONS_S` applies."""
HEADLINE_DURATIONS_S = {"put-1": 5.0, "put-1000": 30.0, "put-1000 at 60 ms": 45.0}
"""The length of the headline runs, by case, or by case and network.

Those with 1,000 clients include a snapshot on a fast machine, because a node writes one after about 240,000 puts."""


class Step(NamedTuple):
    """One case with one client on one network: a row of a table."""

    delay_ms: int
    client: str
    case: str

    def duration_s(self, results: Results) -> float:
        """The length of each measurement of this step."""
        seconds_by_case = results.conditions["headline_seconds"] if self.delay_ms in HEADLINE_DELAYS_MS else {}
        seconds = seconds_by_case.get(self.case, results.conditions["seconds"])
        return seconds_by_case.get(f"{self.case} at {self.delay_ms} ms", seconds)

    def is_in(self, plan: dict[int, dict[str, Collection[str]]]) -> bool:
        """Whether the plan has this step."""
        return self.case in plan.get(self.delay_ms, {}).get(self.client, ())

    def can_run_on(self, system: str) -> bool:
        """Whether this step is measured on the system."""
        if system == BASELINE:
            return self.client == GO and not self.delay_ms
        return self.client != GENERATOR or system == DANUBE


def select_steps(cases: Collection[str], chosen_clients: Collection[str], delays_ms: Collection[int]) -> list[Step]:
    """The selected part of the plan, in the order in which it runs."""
    return [
        Step(delay_ms, client, case)
        for delay_ms, cases_by_client in PLAN.items()
        for case in CASES
        for client in cases_by_client
        if case in cases_by_client[client] and case in cases and client in chosen_clients and delay_ms in delays_ms
    ]


def compare(results: Results, plan: Sequence[Step], rounds: int, systems: Sequence[type[System]], tree: Path) -> None:
    """Run the plan. A run whose load program fails is recorded without figures, and the comparison continues."""
    for round_number in range(1, rounds + 1):
        for delay_ms in dict.fromkeys(step.delay_ms for step in plan):
            with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
                clusters = [
                    stack.enter_context(system(Path(directory, system.name), delay_ms, tree))
                    for system in (systems if round_number % 2 else reversed(systems))
                ]
                for step in plan:
                    for nodes in clusters:
                        if step.delay_ms == delay_ms and step.can_run_on(nodes.name):
                            _measure(results, step, nodes, round_number)


def compare_warm(
    results: Results,
    plan: Sequence[Step],
    rounds: int,
    systems: Sequence[type[System]],
    tree: Path,
    baseline: Path | None,
) -> None:
    """Run the plan on clusters that stay up. `baseline` is a checkout whose nodes take turns with the two stores."""
    results.conditions["warm"] = True
    checkouts = ({BaselineCluster: baseline} if baseline else {}) | dict.fromkeys(systems, tree)
    for delay_ms in dict.fromkeys(step.delay_ms for step in plan):
        steps = [step for step in plan if step.delay_ms == delay_ms]
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            clusters = [
                stack.enter_context(system(Path(directory, system.name), delay_ms, checkout))
                for system, checkout in checkouts.items()
                if any(step.can_run_on(system.name) for step in steps)
            ]
            for nodes in clusters:
                clients.run(nodes, GO, CASES["mixed"].load, clients.DEFAULT_DURATION_S)
            for step, round_number in itertools.product(steps, range(1, rounds + 1)):
                for nodes in clusters if round_number % 2 else reversed(clusters):
                    if step.can_run_on(nodes.name):
                        _measure(results, step, nodes, round_number, CLIENT_WARM_UP_S)


def _measure(
    results: Results, step: Step, nodes: System, round_number: int, warm_up_s: float = clients.WARM_UP_S
) -> None:
    load = CASES[step.case].load._replace(warm_up_s=warm_up_s)
    try:
        figures = clients.run(nodes, step.client, load, step.duration_s(results))
    except subprocess.SubprocessError as error:
        print(f"error: {error}", file=sys.stderr)
        figures = {}
    run = Run(step.case, nodes.name, figures, step.delay_ms, step.client, round_number)
    results.add(run, f"round {round_number}, {step.delay_ms} ms, {step.client}")
