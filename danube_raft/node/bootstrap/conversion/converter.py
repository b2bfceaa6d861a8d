"""The child process that turns etcd's database into the first snapshot and the log of a cluster.

It is a process of its own, so that the node keeps responding to its peers, survives a lack of memory, and does not hold
the state twice afterwards. It receives a `ConversionTask` on standard input, and writes one JSON line per event:

    ["progress", text]   ["warning", text]   ["done", revision]   ["error", code, message]

It writes only to `store_path`, so it can be killed at any time.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft import errors
from danube_raft.config import MIB
from danube_raft.errors import ConfigInvalid, DiskFull, Fatal, NoSpace, OutOfMemory
from danube_raft.etcd_file.reader import NO_CHECKSUM_WARNING, EtcdFile, read_etcd_file
from danube_raft.kv.limits import DEFAULT_QUOTA_BYTES
from danube_raft.node.memory_budget import largest_store_bytes, required_memory_bytes
from danube_raft.node.system.prctl import die_with_parent, set_process_name
from danube_raft.offline.recover import SurvivingState, write_store
from danube_raft.offline.state_time import StateTime
from danube_raft.storage.data_dir import SavedIdentity
from danube_raft.storage.files import DISK, convert_os_errors, sync_directory
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire import codec
from danube_raft.wire.limits import MAX_QUOTA_BYTES

PROGRESS_STEP_PERCENT = 10
MAX_LISTED_UNSUPPORTED_ITEMS = 10

log = logging.getLogger("danube_raft.conversion")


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
    quota_bytes: int = 0
    database_path: str = ""
    store_path: str = ""


class Converter:
    """Runs one task in a child process. After `poll`, at most one of `revision` and `error` is set."""

    def __init__(self, task: ConversionTask) -> None:
        self.progress = "starting"
        self.revision = 0
        """The revision of the converted state, once it is durable."""
        self.error: Fatal | None = None
        self._unread_output = b""
        self._process = subprocess.Popen(  # noqa: S603 -- this interpreter, our own module
            [sys.executable, "-P", "-m", __name__, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._output = self._process.stdout
        os.set_blocking(self._output.fileno(), False)
        # If the child has already exited, `poll` reports that.
        with suppress(BrokenPipeError), self._process.stdin as task_pipe:
            task_pipe.write(codec.pack(task))

    def poll(self) -> None:
        """Process the child's new events without blocking."""
        exit_code = self._process.poll()
        *lines, self._unread_output = (self._unread_output + (self._output.read() or b"")).split(b"\n")
        for kind, *fields in map(json.loads, lines):
            if kind == "progress":
                (self.progress,) = fields
            elif kind == "warning":
                log.warning("%s", *fields)
            elif kind == "done":
                (self.revision,) = fields
            else:
                self.error = fatal_error(*fields)
        if exit_code is not None and not self.revision and self.error is None:
            self.error = _describe_exit(exit_code)

    def close(self) -> None:
        """End the child, if it still runs."""
        self._process.kill()
        self._process.wait()
        self._output.close()


def fatal_error(code: int, message: str) -> Fatal:
    """Rebuild an error that another process or node has reported."""
    error = errors.from_wire(code, message)
    return error if isinstance(error, Fatal) else Fatal(message)


def _describe_exit(exit_code: int) -> Fatal:
    if exit_code in (OutOfMemory.exit_code, -signal.SIGKILL, -signal.SIGABRT):
        cause = "ran out of memory" if exit_code > 0 else "was killed, probably for lack of memory"
        return OutOfMemory(
            f"the process that reads etcd's database {cause}. Give the node more memory, or compact etcd's history"
        )
    return Fatal(f"the process that reads etcd's database exited with code {exit_code}. See its output in the log")


def convert(task: ConversionTask, report: Callable[[str, str], None]) -> int:
    """Write the store durably and return its revision. `report` receives progress and warnings. Raises Fatal."""
    etcd_file = _read_database(task, report)
    machine = etcd_file.machine
    _check_can_serve(task, etcd_file)
    for warning in etcd_file.warnings:
        if warning != NO_CHECKSUM_WARNING:
            report("warning", warning)
    report("progress", f"writing {len(machine.history.records)} keys")
    machine.stored_quota_bytes = task.quota_bytes or machine.stored_quota_bytes
    machine.applied_term = max(machine.applied_term, task.term)
    position = LogPosition(machine.applied_index, machine.applied_term)
    store_path = Path(task.store_path)
    with convert_os_errors(store_path, "write the converted data to"):
        with suppress(FileNotFoundError):
            shutil.rmtree(store_path)
        DISK.make_directory(store_path)
        state = SurvivingState(machine, position, StateTime(), continues_revisions=True)
        write_store(store_path, state, SavedIdentity(task.node_id, task.cluster_id), task.configuration)
        sync_directory(store_path)
    return machine.revision


def _read_database(task: ConversionTask, report: Callable[[str, str], None]) -> EtcdFile:
    """Read the state, with as much of its history as the quota and every member's memory can hold."""
    path = Path(task.database_path)
    quota_bytes = task.quota_bytes or DEFAULT_QUOTA_BYTES
    capacity_bytes = largest_store_bytes(task.memory_limit[0])

    def report_percent(percent: int) -> None:
        report("progress", f"{percent - percent % PROGRESS_STEP_PERCENT}% of the database read")

    try:
        with convert_os_errors(path, "read"), path.open("rb") as file:
            return read_etcd_file(
                file.fileno(), report_percent, capacity_bytes if capacity_bytes < quota_bytes else task.quota_bytes
            )
    except NoSpace as error:
        if capacity_bytes < quota_bytes:
            raise _memory_error(task, error.details) from None
        raise ConfigInvalid(
            f"etcd's keys and leases need {error.details} bytes without their history, which exceeds the quota. Raise "
            f"quota_bytes (etcd's --quota-backend-bytes) on all nodes, up to {MAX_QUOTA_BYTES >> 30} GiB, or delete "
            "keys in etcd"
        ) from None
    except (errors.Corrupt, errors.NewerFormat) as error:
        raise type(error)(f"cannot read {path}: {error.message}") from None


def _memory_error(task: ConversionTask, state_bytes: int) -> OutOfMemory:
    limit_bytes, member_name = task.memory_limit
    return OutOfMemory(
        f"etcd's data needs {required_memory_bytes(state_bytes) // MIB} MiB of memory, but member {member_name} has a "
        f"limit of {limit_bytes // MIB} MiB. Give every node that much memory, or delete keys in etcd"
    )


def _check_can_serve(task: ConversionTask, etcd_file: EtcdFile) -> None:
    """Raise Fatal unless the state is complete and every member can serve it."""
    machine, unsupported = etcd_file.machine, etcd_file.unsupported
    if unsupported:
        raise ConfigInvalid(
            f"etcd holds {len(unsupported)} items that danube-raft cannot store: "
            f"{'; '.join(unsupported[:MAX_LISTED_UNSUPPORTED_ITEMS])}. Start etcd and remove them"
        )
    if machine.users.accounts.is_enabled and task.exposed_member_name:
        raise ConfigInvalid(
            f"etcd has authentication enabled, but other hosts could reach member {task.exposed_member_name} without a "
            "credential. Set cluster_key_file on all nodes (see `danube-raft key new`), and remove `insecure`"
        )
    if machine.state_bytes > largest_store_bytes(task.memory_limit[0]):
        raise _memory_error(task, machine.state_bytes)
    spare_bytes, member_name = task.spare_disk
    if machine.state_bytes > spare_bytes:
        raise DiskFull(
            f"member {member_name} has too little disk space for the converted data and the reserve of "
            f"low_space_bytes. Free at least {-((spare_bytes - machine.state_bytes) // MIB)} MiB there"
        )


def _main() -> None:
    last_event: tuple[object, ...] = ()

    def write_event(*event: object) -> None:
        nonlocal last_event
        if event != last_event:
            last_event = event
            print(json.dumps(event), flush=True)  # noqa: T201 -- read by the parent

    die_with_parent(int(sys.argv[1]))
    set_process_name(b"etcd-converter")
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    gc.disable()
    try:
        write_event("done", convert(ConversionTask(*codec.unpack(sys.stdin.buffer.read())), write_event))
    except Fatal as error:
        write_event("error", error.code, error.message)
    except MemoryError:
        os._exit(OutOfMemory.exit_code)


if __name__ == "__main__":
    _main()
