"""Runs measurements in batches that share the machine, each with its own cluster."""

from __future__ import annotations

import functools
import multiprocessing
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from danube_raft.errors import DanubeRaftError
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.measurement import Setup
from tests.support.host.cgroups import cpu_cgroup

RUN_ERRORS = (AssertionError, OSError, subprocess.SubprocessError, DanubeRaftError, pytest.skip.Exception)
"""These fail one run, and not the whole benchmark. A harness skips if the machine lacks something, such as cgroups."""


class Job(NamedTuple):
    """One call of a function like `measurement.measure`. `case` is anything with a name."""

    measure: Callable[[Setup, Any, Path, Callable[[], object]], list[Run]]
    setup: Setup
    case: Any
    round_number: int = 0
    logs: Path | None = None
    """Where the logs stay even if the run succeeds."""


def run_jobs(jobs: Sequence[Job], batch_size: int) -> Iterator[Run]:
    """Yield a run for each client of each job, in their order. A failed run has no figures."""
    with ExitStack() as stack:
        # In cgroup v2, the first job to finish would otherwise disable the CPU controller under the others.
        with suppress(pytest.skip.Exception):
            stack.enter_context(cpu_cgroup(1_000))
        for first in range(0, len(jobs), batch_size):
            yield from _run_batch(jobs[first : first + batch_size])


def _run_batch(batch: Sequence[Job]) -> Iterator[Run]:
    """Each job gets a process, because it forwards packets and completes fsyncs in Python."""
    if len(batch) == 1:
        yield from _run_job(batch[0], threading.Barrier(1))
        return
    with multiprocessing.Manager() as manager, ProcessPoolExecutor(len(batch)) as pool:
        barrier = manager.Barrier(len(batch))
        for future in [pool.submit(_run_job, job, barrier) for job in batch]:
            yield from future.result()


def _run_job(job: Job, barrier: threading.Barrier) -> list[Run]:
    await_batch, setup = functools.cache(barrier.wait), job.setup
    if job.logs:
        job.logs.mkdir(parents=True, exist_ok=True)
    log_dir = Path(tempfile.mkdtemp(prefix=f"{job.case.name}-{setup.system}-", dir=job.logs))
    try:
        runs = job.measure(setup, job.case, log_dir, await_batch)
    except (GuaranteeViolation, *RUN_ERRORS) as error:
        is_violation = isinstance(error, GuaranteeViolation)
        print(f"{'VIOLATED' if is_violation else 'FAILED'}: {error} (the logs are in {log_dir})", flush=True)
        failed_run = Run(job.case.name, setup.system, {}, len(setup.nodes), is_violation=is_violation)
        runs = [failed_run._replace(client=load.client) for load in setup.loads]
    else:
        if not job.logs:
            shutil.rmtree(log_dir)
    finally:
        await_batch()  # The batch must not wait forever for a cluster that failed to start.
    return [run._replace(round=job.round_number) for run in runs]
