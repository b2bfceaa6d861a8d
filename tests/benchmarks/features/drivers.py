"""A driver is a long-lived process that times the features of one interface on one store.

It is started as `DRIVER STORE ENDPOINTS`. STORE is `etcd` or `danube-raft`, and ENDPOINTS is comma-separated, with a
follower first. The driver prints the list of its features as a line of JSON. It omits a feature that its library
cannot do in a natural way.

For each `Job` on its standard input, it prepares, warms up if that is cheap, and repeats the operation at least once
and until `seconds` have passed. It checks the results, and closes its watches, leases and locks. It then prints
`{"operations": N, "seconds": T}`, where T excludes the preparation. It exits at the end of its input, and on any error.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.benchmarks.build import ROOT
from tests.benchmarks.features.interfaces import Command

TIMEOUT_S = 120.0
"""How long a job may take beyond its `seconds`."""


class Job(NamedTuple):
    """One measurement, as a driver receives it."""

    feature: str
    size: int
    value_bytes: int
    seed: int
    seconds: float
    data: str
    """The prefix of the data keys, which continue with their number in eight digits. Drivers only read them."""
    data_keys: int
    data_revision: int
    """A revision at which all data keys existed. For `list-old`, every tenth got another value after it."""
    scratch: str
    """A new prefix for the job's writes. The harness deletes its keys afterwards."""
    sample: str
    """For `SAMPLE_READERS`, a prefix with `size` keys that are numbered like the data keys. A case's jobs share it.

    For `list-old`, these keys existed at `data_revision`, and every tenth got a shorter value after it.
    Only `mirror` writes here: it may overwrite the first key.
    """
    sample_revision: int
    """The first revision that has any key of the sample."""
    pauses: Sequence[float]
    """The untimed seconds before each operation of `watch-backlog`, in a cycle. `draw_pauses` has the reason."""


class DriverError(Exception):
    """A driver has exited or hangs. Its own message is on the standard error."""


class Driver:
    """The process of a driver, which starts on demand, and so again after a failure.

    Its temporary files go into `directory`, because a killed driver cannot delete them.
    """

    def __init__(self, command: Command, directory: Path) -> None:
        self._command = command
        self._environment = os.environ | {"TMPDIR": str(directory)}
        self._process: subprocess.Popen[bytes] | None = None
        self._features: list[str] = []

    def start(self) -> None:
        """Start the process, unless it runs. Raises DriverError."""
        if self._process is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            self._process = subprocess.Popen(self._command, cwd=ROOT, env=self._environment, process_group=0, **pipes)
            self._features = self._read(TIMEOUT_S)

    def has(self, feature: str) -> bool:
        """Whether the driver can time a feature. Raises DriverError."""
        if not self._features:
            self.start()
        return feature in self._features

    def run(self, job: Job) -> dict[str, Any]:
        """The driver's response to a job. Raises DriverError."""
        self.start()
        with suppress(BrokenPipeError):  # The read below reports the exit.
            os.write(self._process.stdin.fileno(), json.dumps(job._asdict()).encode() + b"\n")
        return self._read(job.seconds + TIMEOUT_S)

    def processes(self) -> list[psutil.Process]:
        """The driver and its descendants."""
        if self._process is None:
            return []
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(self._process.pid)
            return [process, *process.children(recursive=True)]
        return []

    def stop(self) -> None:
        """Kill the driver and its children."""
        process, self._process = self._process, None
        if process is not None:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def _read(self, timeout_s: float) -> Any:
        output = self._process.stdout
        is_readable, _, _ = select.select([output], [], [], timeout_s)
        if not is_readable:
            self.stop()
            raise DriverError(f"the driver did not respond within {timeout_s:.0f} s")
        line = output.readline()
        try:
            return json.loads(line)
        except ValueError:
            self.stop()
            raise DriverError(f"the driver printed {line!r}" if line else "the driver exited") from None
