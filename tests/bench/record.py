"""The results of `scripts/bench`, stored as JSON so that tables and plots can be generated later."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.bench.clients import SECONDS
from tests.bench.programs import ROOT, versions
from tests.bench.systems import Figures


class Run(NamedTuple):
    """One run of a case on one system. A failed run has no figures.

    `x` is the place on a curve, such as the number of clients. In a comparison it is the delay between the nodes, in
    ms.
    """

    case: str
    system: str
    figures: Figures
    x: int = 0
    client: str = ""
    round: int = 0


def conditions(share: float, seconds: float, tree: Path) -> dict[str, Any]:
    """What the figures depend on. `share` scales the work, and `seconds` is the length of each measurement."""
    describe = ["git", "-C", tree, "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    cpus = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return {
        "share": share,
        "seconds": seconds,
        "commit": commit or "unknown",
        "cpu": cpus[0].partition(":")[2].strip() if cpus else platform.machine(),
        "kernel": platform.release(),
        "load_average": round(os.getloadavg()[0], 1),
        "date": time.strftime("%Y-%m-%d"),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "architecture": platform.machine(),
        "python": platform.python_version(),
        **versions(),
    }


class Record:
    """Runs in the order in which they ended.

    With a path, the file is written after each, so a run that breaks off keeps them.
    """

    def __init__(
        self, path: Path | None = None, share: float = 1.0, seconds: float = SECONDS, tree: Path = ROOT
    ) -> None:
        self.runs: list[Run] = []
        self.conditions = conditions(share, seconds, tree)
        self._path = path

    @classmethod
    def read(cls, path: Path) -> Record:
        """A record that was written before."""
        found, record = json.loads(path.read_text()), cls()
        record.conditions = found["conditions"]
        record.runs = [Run(**run) for run in found["runs"]]
        return record

    def add(self, run: Run, place: str) -> None:
        """Keep a run, and show it on standard error."""
        run = run._replace(figures={name: round(value, 3) for name, value in run.figures.items()})
        self.runs.append(run)
        shown = ", ".join(f"{name} {value:,.5g}" for name, value in run.figures.items())
        print(f"{place}, {run.case}, {run.system}: {shown or 'failed'}", file=sys.stderr, flush=True)
        if self._path is not None:
            runs = ",\n".join(json.dumps(each._asdict()) for each in self.runs)
            fresh = self._path.with_suffix(".tmp")
            fresh.write_text(f'{{"conditions": {json.dumps(self.conditions)},\n"runs": [\n{runs}\n]}}\n')
            fresh.replace(self._path)

    def values(self, case: str, system: str, figure: str, x: int = 0) -> list[float]:
        """That figure of every such run, in ascending order."""
        wanted = (case, system, x)
        return sorted(
            run.figures[figure]
            for run in self.runs
            if (run.case, run.system, run.x) == wanted and figure in run.figures
        )
