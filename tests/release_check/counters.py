"""Counts the work of running processes from outside, so that the same code measures every version. Linux only.

- A *call* is that of a Python or built-in function (`tests/benchmarks/python/call_counter/`).
- A *wake-up* is a voluntary context switch: a thread has waited for something.
- A *message* is a TCP segment with data. The processes of one node use no TCP between them, so their messages show as
  calls and wake-ups.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from tests.benchmarks.build import BENCH_DIR


class CallCounter:
    """Counts calls in the processes that start with its environment variables, and in their descendants."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(parents=True)

    def instrument(self, variables: Mapping[str, str]) -> dict[str, str]:
        """These environment variables, with those that enable the counter."""
        path = filter(None, [str(BENCH_DIR / "python" / "call_counter"), variables.get("PYTHONPATH")])
        return {**variables, "PYTHONPATH": os.pathsep.join(path), "CALL_COUNTS_DIR": str(self._directory)}

    def read(self) -> int:
        """The calls so far, including those of processes that have exited."""
        return sum(int.from_bytes(path.read_bytes(), sys.byteorder) for path in self._directory.iterdir())


def count_wakeups(pids: Iterable[int]) -> int:
    """The wake-ups of the processes' current threads so far."""
    count = 0
    for status in (path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/status")):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            count += int(re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", status.read_text())[1])
    return count


def count_messages(endpoints: Iterable[str], client_pid: int | None = None) -> int:
    """The messages so far, in both directions, of the open connections to the endpoints, or of those of one client."""
    condition = " or ".join(f"dport = :{endpoint.rpartition(':')[2]}" for endpoint in endpoints)
    owners = ["--processes"] if client_pid else []
    command = ["ss", "--tcp", "--info", "--numeric", "--oneline", *owners, "state", "established", condition]
    lines = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    selected = "".join(line for line in lines if not client_pid or f"pid={client_pid}," in line)
    return sum(map(int, re.findall(r"data_segs_(?:in|out):(\d+)", selected)))
