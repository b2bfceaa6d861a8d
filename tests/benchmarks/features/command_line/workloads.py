"""The features of the command line. Each operation starts a new process, and that start is part of its time.

Neither command line reads a range of keys, so a list is a prefix with a limit. `tools.py` has the commands.
"""

from __future__ import annotations

import functools
import itertools
import json
import random
import string
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.features.command_line.tools import Tool, Values
from tests.benchmarks.features.drivers import Job
from tests.support.etcd.hosts import encode

NODE_COUNT = 3


class Timing(NamedTuple):
    """The response to a job."""

    operations: int
    seconds: float


def _time(operation: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    operation()
    return time.perf_counter() - started_at


def _repeat_part(job: Job, step: Callable[[], float]) -> Timing:
    """Repeat a step that returns the duration of its timed part."""
    deadline = time.perf_counter() + job.seconds
    durations_s = [step()]
    while time.perf_counter() < deadline:
        durations_s.append(step())
    return Timing(len(durations_s), sum(durations_s))


def _repeat(job: Job, operation: Callable[[], object]) -> Timing:
    return _repeat_part(job, lambda: _time(operation))


def _repeat_in_parallel(job: Job, operation: Callable[[], object]) -> Timing:
    started_at = time.perf_counter()
    with ThreadPoolExecutor(job.size) as pool:
        timings = list(pool.map(lambda _: _repeat(job, operation), range(job.size)))
    return Timing(sum(timing.operations for timing in timings), time.perf_counter() - started_at)


def _expect(output: bytes, text: str, count: int) -> None:
    actual = output.count(text.encode())
    assert actual == count, f"{text[:40]!r} occurs {actual} times instead of {count} in {output[:200]!r}"


def _draw_value(job: Job, length: int) -> str:
    return json.dumps("".join(random.Random(job.seed).choices(string.ascii_lowercase, k=length - 2)))


def _draw_scratch_values(job: Job) -> Values:
    value = _draw_value(job, job.value_bytes)
    return {f"{job.scratch}{number:08d}": value for number in range(job.size)}


def _expect_scratch_values(tool: Tool, job: Job) -> None:
    _expect(tool.call("get", job.scratch, "--prefix"), _draw_value(job, job.value_bytes), job.size)


def _last_data_key(job: Job) -> str:
    return f"{job.data}{job.data_keys - 1:08d}"


def _get(tool: Tool, job: Job) -> Timing:
    def get() -> None:
        assert len(tool.call("get", _last_data_key(job))) > job.value_bytes

    return _repeat_in_parallel(job, get)


def _put(tool: Tool, job: Job) -> Timing:
    value = _draw_value(job, job.value_bytes)
    return _repeat_in_parallel(job, lambda: tool.put(f"{job.scratch}key", value))


def _put_value(tool: Tool, job: Job) -> Timing:
    value = _draw_value(job, job.size)
    return _repeat(job, lambda: tool.put(f"{job.scratch}key", value))


def _get_value(tool: Tool, job: Job) -> Timing:
    key = f"{job.scratch}key"
    value = _draw_value(job, job.size)
    tool.fill({key: value})
    return _repeat(job, lambda: _expect(tool.call("get", key), value, 1))


def _list(tool: Tool, job: Job, options: tuple[str, ...] = ()) -> Timing:
    arguments = ("get", job.data, "--prefix", f"--limit={job.size}", *options)
    return _repeat(job, lambda: _expect(tool.call(*arguments), job.data, job.size))


def _txn_puts(tool: Tool, job: Job) -> Timing:
    values = _draw_scratch_values(job)
    timing = _repeat(job, lambda: tool.commit(values))
    _expect_scratch_values(tool, job)
    return timing


def _delete_prefix(tool: Tool, job: Job) -> Timing:
    values = _draw_scratch_values(job)

    def step() -> float:
        tool.fill(values)
        return _time(lambda: _expect(tool.call(tool.delete, job.scratch, "--prefix"), str(job.size), 1))

    return _repeat_part(job, step)


def _lock(tool: Tool, job: Job) -> Timing:
    return _repeat_in_parallel(job, lambda: tool.call("lock", f"{job.scratch}lock", "--", "true"))


def _watch_backlog(tool: Tool, job: Job) -> Timing:
    pauses = itertools.cycle(job.pauses)

    def step() -> float:
        time.sleep(next(pauses))
        return _time(lambda: _expect(tool.watch(job.sample, job.sample_revision, job.size), job.sample, job.size))

    return _repeat_part(job, step)


def _members(tool: Tool, job: Job) -> Timing:
    return _repeat_in_parallel(job, lambda: _expect_all_nodes(tool.call(*tool.members)))


def _status(tool: Tool, job: Job) -> Timing:
    return _repeat_in_parallel(job, lambda: _expect_all_nodes(tool.call(*tool.status)))


def _expect_all_nodes(output: bytes) -> None:
    assert sum(b"127.0.0.1:" in line for line in output.splitlines()) == NODE_COUNT, output


def _export(tool: Tool, job: Job) -> Timing:
    return _repeat(job, lambda: _expect(tool.export(job.data), '"key"', job.size))


def _import(tool: Tool, job: Job) -> Timing:
    values = _draw_scratch_values(job)
    records = [{"key": encode(key), "value": encode(value)} for key, value in values.items()]
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"header": {}, "kvs": records, "count": job.size}, file)
        file.flush()
        # A second import would overwrite keys instead of creating them.
        duration_s = _time(lambda: tool.import_file(Path(file.name)))
    _expect_scratch_values(tool, job)
    return Timing(1, duration_s)


def _backup(tool: Tool, job: Job) -> Timing:
    def step() -> float:
        # A store may reuse the snapshot of an unchanged state.
        tool.fill({f"{job.scratch}key": '""'})
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "backup")
            duration_s = _time(lambda: tool.call("snapshot", "save", file))
            assert file.stat().st_size > job.size * job.value_bytes / 2, "the backup lacks values"
        return duration_s

    return _repeat_part(job, step)


@functools.cache
def _save_backup(tool: Tool, data_keys: int) -> Path:
    """A backup of the store at this size. The harness deletes the temporary directory."""
    file = Path(tempfile.mkdtemp(), f"{data_keys}.snap")
    tool.call("snapshot", "save", file)
    return file


@functools.cache
def _create_stopped_node(tool: Tool, data_keys: int, last_key: str) -> Path:
    """The directory of a restored node that has served the last key, so that the work after a restore is done."""
    directory = Path(tempfile.mkdtemp())
    tool.restore(_save_backup(tool, data_keys), directory)
    _, exists = tool.time_start(directory, last_key)
    assert exists, "the restored node lacks the last key"
    return directory


def _restore(tool: Tool, job: Job) -> Timing:
    backup = _save_backup(tool, job.data_keys)
    # This checks the same command on the same backup, once for all rounds.
    _create_stopped_node(tool, job.data_keys, _last_data_key(job))

    def step() -> float:
        with tempfile.TemporaryDirectory() as directory:
            return _time(lambda: tool.restore(backup, Path(directory)))

    return _repeat_part(job, step)


def _start(tool: Tool, job: Job) -> Timing:
    def restart() -> float:
        key = _last_data_key(job)
        duration_s, exists = tool.time_start(_create_stopped_node(tool, job.data_keys, key), key)
        assert exists, "the node lacks the last key"
        return duration_s

    def start_new() -> float:
        with tempfile.TemporaryDirectory() as directory:
            duration_s, _ = tool.time_start(Path(directory), "/")
        return duration_s

    return _repeat_part(job, restart if job.size else start_new)


WORKLOADS: dict[str, Callable[[Tool, Job], Timing]] = {
    "get": _get,
    "put": _put,
    "put-value": _put_value,
    "get-value": _get_value,
    "list": _list,
    "list-keys": functools.partial(_list, options=("--keys-only",)),
    "txn-puts": _txn_puts,
    "delete-prefix": _delete_prefix,
    "lock": _lock,
    "watch-backlog": _watch_backlog,
    "members": _members,
    "status": _status,
    "export": _export,
    "import": _import,
    "backup": _backup,
    "restore": _restore,
    "start": _start,
}
