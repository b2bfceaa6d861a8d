"""The child process that turns etcd's database into the first snapshot and the log of a cluster.

It writes only to `store_path`, so it can be killed at any time.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from danube_raft import errors
from danube_raft.config import MIB
from danube_raft.errors import ConfigInvalid, DiskFull, Fatal, OutOfMemory
from danube_raft.etcd.files.reader import (
    EtcdFile,
    WarningCode,
    list_large_value_warnings,
    read_etcd_file,
    shortened_key_hint,
)
from danube_raft.etcd.swap.job import DatabaseJob, ReportEvent, report_percent_read, serve_job
from danube_raft.kv.machine import Machine
from danube_raft.node.bootstrap.state_time import StateTime
from danube_raft.node.bootstrap.surviving_state import SurvivingState, write_store
from danube_raft.node.memory_budget import largest_store_bytes, required_memory_bytes
from danube_raft.node.system.child_process import PROGRESS, WARNING
from danube_raft.storage.data_dir import SavedIdentity
from danube_raft.storage.files import DISK, convert_os_errors, sync_directory
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES

MAX_LISTED_UNSUPPORTED_ITEMS = 10


class ConversionTask(NamedTuple):
    """The cluster to create, and the limits of its members."""

    node_id: int
    cluster_id: int
    configuration: bytes
    memory_limit: tuple[int, str]
    """The lowest memory limit of all members in bytes, and that member's name."""
    spare_disk: tuple[int, str]
    """The least disk space that a member has for the state in bytes, and that member's name."""
    exposed_member_name: str
    """A member that cannot serve a state with authentication enabled; empty if all can."""
    term: int
    """The highest term of any member of etcd. Patroni rejects responses with a lower term than it has seen."""
    feature_level: int
    """The highest level that every member can apply."""
    quota_bytes: int = 0
    database_path: str = ""
    store_path: str = ""
    max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES


class Converter(DatabaseJob):
    """Runs one task in a child process."""

    def __init__(self, task: ConversionTask) -> None:
        super().__init__(__name__, task)

    @property
    def revision(self) -> int:
        """The revision of the converted state once it is durable, and 0 before."""
        return int(self._result or 0)


def convert(task: ConversionTask, report: ReportEvent) -> int:
    """Write the store durably and return its revision. `report` receives progress and warnings. Raises Fatal."""
    etcd_file = _read_database(task, report)
    machine = etcd_file.machine
    for error in list_serving_obstacles(task, etcd_file):
        raise error
    for warning in list_warnings(task, etcd_file):
        report(WARNING, warning)

    report(PROGRESS, f"writing {len(machine.history.records)} keys")
    if quota_warning := apply_quota(task, machine):
        report(WARNING, quota_warning)
    machine.applied_term = max(machine.applied_term, task.term)
    position = LogPosition(machine.applied_index, machine.applied_term)

    state = SurvivingState(
        machine, position, StateTime(), continues_revisions=True, has_native_origin=etcd_file.has_native_origin
    )
    wall_ms = time.time_ns() // 1_000_000
    for warning in state.check_clock(wall_ms):
        report(WARNING, warning)

    store_path = Path(task.store_path)
    with convert_os_errors(store_path, "write the converted data to"):
        with suppress(FileNotFoundError):
            shutil.rmtree(store_path)
        DISK.make_directory(store_path)
        write_store(store_path, state, SavedIdentity(task.node_id, task.cluster_id), task.configuration, wall_ms)
        sync_directory(store_path)
    return machine.revision


def _read_database(task: ConversionTask, report: ReportEvent) -> EtcdFile:
    """Read the state, with as much of its history as every member's memory can hold."""
    path = Path(task.database_path)
    capacity_bytes = largest_store_bytes(task.memory_limit[0])
    try:
        with convert_os_errors(path, "read"), path.open("rb") as file:
            return read_etcd_file(
                file.fileno(), partial(report_percent_read, report), capacity_bytes, task.feature_level
            )
    except (errors.Corrupt, errors.NewerFormat) as error:
        raise type(error)(f"cannot read {path}: {error.message}") from None


def apply_quota(task: ConversionTask, machine: Machine) -> str:
    """Set the quota of the new cluster. Returns a warning if the state exceeds it."""
    machine.stored_quota_bytes = task.quota_bytes or machine.stored_quota_bytes
    if not machine.is_full:
        return ""
    return (
        f"etcd's data has {machine.quota_used_bytes} bytes and exceeds the quota of {machine.quota_bytes} bytes, "
        "so writes that need space will fail: delete keys and compact the history, or raise the quota"
    )


def list_warnings(task: ConversionTask, etcd_file: EtcdFile, is_etcd_running: bool = False) -> list[str]:
    """Return what the operator should know about the converted state."""
    omitted_codes = {WarningCode.NO_CHECKSUM}
    if is_etcd_running:
        # It revokes leases between the reading of the keys and the reading of the leases.
        omitted_codes.add(WarningCode.LOST_LEASE)
    warnings = [warning.text for warning in etcd_file.warnings if warning.code not in omitted_codes]
    return warnings + list_large_value_warnings(etcd_file.machine, task.max_request_bytes)


def list_serving_obstacles(task: ConversionTask, etcd_file: EtcdFile) -> Iterator[Fatal]:
    """Yield each reason why the state is incomplete, or why a member cannot serve it."""
    machine = etcd_file.machine
    unsupported = etcd_file.unsupported
    if unsupported:
        yield ConfigInvalid(
            f"danube-raft cannot store {len(unsupported)} of etcd's items: "
            f"{'; '.join(unsupported[:MAX_LISTED_UNSUPPORTED_ITEMS])}. "
            f"Remove {'it' if len(unsupported) == 1 else 'them'} while etcd runs"
            f"{shortened_key_hint(etcd_file.unsupported_keys)}"
        )

    if machine.users.accounts.is_enabled and task.exposed_member_name:
        yield ConfigInvalid(
            f"etcd has authentication enabled, but other hosts could reach member {task.exposed_member_name} without a "
            "credential. Set cluster_key_file on all nodes (see `danube-raft key new`), and remove `insecure`"
        )

    limit_bytes, member_name = task.memory_limit
    if machine.memory_bytes >= largest_store_bytes(limit_bytes):
        yield OutOfMemory(
            f"etcd's data needs {required_memory_bytes(machine.memory_bytes + 1) // MIB} MiB of memory, but member "
            f"{member_name} has a limit of {limit_bytes // MIB} MiB. Give every node that much memory, or delete keys "
            "in etcd"
        )

    spare_bytes, member_name = task.spare_disk
    if machine.quota_used_bytes > spare_bytes:
        yield DiskFull(
            f"member {member_name} has too little disk space for the converted data and the reserve of "
            f"low_space_bytes. Free at least {-((spare_bytes - machine.quota_used_bytes) // MIB)} MiB there"
        )


if __name__ == "__main__":
    serve_job("etcd-converter", lambda fields, report: convert(ConversionTask(*fields), report))
