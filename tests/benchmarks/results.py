"""The results of `scripts/bench`, stored as JSON so that tables and plots can be generated later."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.benchmarks.build import ROOT, pinned_versions
from tests.benchmarks.clients import DEFAULT_DURATION_S
from tests.benchmarks.systems import Figures


class Run(NamedTuple):
    """One run of a case on one system. A failed run has no figures.

    In a comparison, `x` is the delay between the nodes, in ms. In `sick-node` it is the number of nodes, and in `fleet`
    the number of clients.
    `timeline` has pairs of a time in s and a latency in ms.
    """

    case: str
    system: str
    figures: Figures
    x: int = 0
    client: str = ""
    round: int = 0
    timeline: Sequence[tuple[float, int]] | None = None
    is_violation: bool = False
    """Whether the run failed because it violated a guarantee."""


def describe_conditions(tree: Path) -> dict[str, Any]:
    """Describe the machine and versions."""
    describe = ["git", "-C", tree, "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    cpus = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return {
        "commit": commit or "unknown",
        "cpu": cpus[0].partition(":")[2].strip() if cpus else platform.machine(),
        "kernel": platform.release(),
        "load_average": round(os.getloadavg()[0], 1),
        "date": time.strftime("%Y-%m-%d"),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "architecture": platform.machine(),
        "python": platform.python_version(),
        **pinned_versions(),
    }


class Results:
    """The runs of a benchmark in order of completion, and their conditions.

    `share` scales the work. `seconds` is the length of a measurement, and `headline_seconds` replaces it by case in
    the headline rows of a comparison. With a path, the file is rewritten after each run, so an interrupted benchmark
    keeps its results.
    """

    def __init__(
        self,
        path: Path | None = None,
        share: float = 1.0,
        seconds: float = DEFAULT_DURATION_S,
        headline_seconds: dict[str, float] | None = None,
        tree: Path = ROOT,
    ) -> None:
        self.runs: list[Run] = []
        self.conditions = {
            "share": share,
            "seconds": seconds,
            "headline_seconds": headline_seconds or {},
            **describe_conditions(tree),
        }
        self._path = path

    @classmethod
    def read(cls, path: Path) -> Results:
        """Load results from a file."""
        data, results = json.loads(path.read_text()), cls()
        results.conditions = data["conditions"]
        results.runs = [Run(**run) for run in data["runs"]]
        return results

    def add(self, run: Run, label: str) -> None:
        """Add a run, and print it on standard error after `label`."""
        run = run._replace(figures={name: round(value, 3) for name, value in run.figures.items()})
        summary = ", ".join(f"{name} {value:,.5g}" for name, value in run.figures.items())
        print(f"{label}, {run.case}, {run.system}: {summary or 'failed'}", file=sys.stderr, flush=True)
        self.extend([run])

    def extend(self, runs: Iterable[Run]) -> None:
        """Add runs without printing them."""
        self.runs.extend(runs)
        if self._path is not None:
            lines = ",\n".join(json.dumps(each._asdict()) for each in self.runs)
            temporary = self._path.with_suffix(".tmp")
            temporary.write_text(f'{{"conditions": {json.dumps(self.conditions)},\n"runs": [\n{lines}\n]}}\n')
            temporary.replace(self._path)
