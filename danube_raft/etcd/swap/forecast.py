"""Applies the rules of the conversion to the directory of an etcd that may be running, for `launch/swap_check.py`.

It takes no lock and writes nothing. The state is built in this process as the converter builds it, but without the
values, and under a cap that leaves etcd half of the free memory.
"""

from __future__ import annotations

import gc
import resource
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar

from danube_raft.config import MIB, Config
from danube_raft.config.checks import Guard
from danube_raft.errors import ConfigInvalid, Corrupt, Fatal, OutOfMemory
from danube_raft.etcd.files.completeness import decide_completeness, find_unconvertible_state
from danube_raft.etcd.files.live_reader import LiveBoltReader
from danube_raft.etcd.files.member_dir import MemberDirReport, inspect_member_dir
from danube_raft.etcd.files.reader import measure_etcd_file
from danube_raft.etcd.swap.converter import ConversionTask, apply_quota, list_serving_obstacles, list_warnings
from danube_raft.etcd.swap.handler import check_member_count, expected_members
from danube_raft.etcd.swap.phase import create_offer
from danube_raft.kv import limits
from danube_raft.node.memory_budget import describe_oversized_quota, largest_store_bytes, required_memory_bytes
from danube_raft.node.system.host import read_memory_limit
from danube_raft.node.system.memory import MemoryLimit, read_process_memory_bytes
from danube_raft.storage.files import convert_os_errors

MAX_READINGS = 3
"""etcd purges files and compacts its history during a reading, so an obstacle counts only if every reading has one."""

_Result = TypeVar("_Result")


class DataForecast(NamedTuple):
    """What the conversion would make of the database."""

    summary: str
    obstacles: list[Fatal]
    warnings: list[str]


def read_report(member_dir: Path, wal_dir: Path | None) -> MemberDirReport:
    """Inspect etcd's files. Raises Fatal."""

    def inspect() -> MemberDirReport:
        with convert_os_errors(member_dir, "read"):
            return inspect_member_dir(member_dir, wal_dir, is_live=True)

    return _confirm(inspect, lambda _: True)


def check_report(report: MemberDirReport, is_etcd_running: bool, guard: Guard) -> None:
    """Apply the rules that need no report of another member."""
    with guard():
        check_member_count(expected_members(report.members, report))
    with guard():
        if report.member_id in report.removed_ids:
            raise ConfigInvalid(f"member {report.label} was removed from the etcd cluster: swap only the other members")
        is_final = len(report.members) == 1 and not is_etcd_running
        refusal = decide_completeness([report]).refusal if is_final else find_unconvertible_state([report])
        if refusal:
            raise ConfigInvalid(refusal)


def forecast_data(
    config: Config, member_dir: Path, report: MemberDirReport, memory_limit: MemoryLimit | None, is_etcd_running: bool
) -> DataForecast:
    """Read the database, and compare its state with the limits of this member. Raises Fatal."""
    path = member_dir / "snap" / report.database_name
    offer = create_offer(config, path, report, memory_limit)
    name = report.label
    task = ConversionTask(
        node_id=0,
        cluster_id=0,
        configuration=b"",
        memory_limit=(offer.memory_limit_bytes, name),
        spare_disk=(offer.spare_disk_bytes, name),
        exposed_member_name="" if offer.can_enable_auth else name,
        term=report.term,
        feature_level=limits.FEATURE_LEVEL,
        quota_bytes=config.quota_bytes,
        database_path=str(path),
        max_request_bytes=config.max_request_bytes,
    )

    with _cap_memory() as cap_bytes, suppress(MemoryError):
        return _confirm(
            lambda: _measure(task, memory_limit, is_etcd_running), lambda it: not (is_etcd_running and it.obstacles)
        )
    raise OutOfMemory(
        f"cannot measure etcd's data within {cap_bytes // MIB} MiB, which is half of the free memory. Free some "
        "memory, or compact etcd's history, and check again"
    )


def _measure(task: ConversionTask, limit: MemoryLimit | None, is_etcd_running: bool) -> DataForecast:
    path = Path(task.database_path)
    try:
        with convert_os_errors(path, "read"), path.open("rb") as file:
            etcd_file = measure_etcd_file(LiveBoltReader(file.fileno()), largest_store_bytes(task.memory_limit[0]))
    except Corrupt as error:
        raise Corrupt(
            f"cannot read {path}: {error.message}. Replace this member of etcd, or restore a snapshot"
        ) from None

    machine = etcd_file.machine
    obstacles = list(list_serving_obstacles(task, etcd_file))
    if quota_warning := apply_quota(task, machine):
        obstacles.append(ConfigInvalid(quota_warning))

    warnings = list_warnings(task, etcd_file, is_etcd_running)

    quota_bytes = machine.quota_bytes
    store_bytes = machine.memory_bytes
    if limit and (reason := describe_oversized_quota(quota_bytes, store_bytes, limit.limit_bytes, limit.source)):
        # The node's own remedy names a command that works only after the swap.
        required_mib = required_memory_bytes(quota_bytes) // MIB
        warnings.append(f"{reason.finding}. A full quota needs {required_mib} MiB of memory")

    summary = (
        f"{len(machine.history.records)} keys at revision {machine.revision} take {machine.quota_used_bytes // MIB} "
        f"MiB of the quota of {machine.quota_bytes // MIB} MiB and of {max(task.spare_disk[0], 0) // MIB} MiB of spare "
        f"disk space, and should have {required_memory_bytes(machine.memory_bytes) // MIB} MiB of memory"
    )
    return DataForecast(summary, obstacles, warnings)


def _confirm(read: Callable[[], _Result], is_conclusive: Callable[[_Result], bool]) -> _Result:
    for _ in range(MAX_READINGS - 1):
        with suppress(Fatal):
            result = read()
            if is_conclusive(result):
                return result
        gc.collect()
    return read()


@contextmanager
def _cap_memory() -> Iterator[int]:
    """Make an allocation fail once this process has grown by half of the free memory. Yields that amount."""
    limit = read_memory_limit()
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    if limit is None or limit.free_bytes is None:
        yield 0
        return
    cap_bytes = max(limit.free_bytes, 0) // 2
    total_bytes = read_process_memory_bytes("VmData") + cap_bytes
    if soft_limit == resource.RLIM_INFINITY or total_bytes < soft_limit:
        resource.setrlimit(resource.RLIMIT_DATA, (total_bytes, hard_limit))
    try:
        yield cap_bytes
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft_limit, hard_limit))
