"""Finds, freezes and thaws the processes of a test, and lists their TCP connections. Needs no root."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

TCP_TABLE_ROW = re.compile(r"^ *\d+: \w+:(\w+) \w+:(\w+)(?: +\S+){6} +(\d+)", re.MULTILINE)
"""Captures the local and the remote port, both in hexadecimal, and the socket's inode."""


def find_process(pid: int) -> psutil.Process:
    """Raises ValueError if the process does not exist."""
    try:
        return psutil.Process(pid)
    except psutil.NoSuchProcess:
        raise ValueError(f"process {pid} is not running") from None


def list_process_tree(*pids: int) -> list[psutil.Process]:
    """Return the processes that still run, and their descendants. It reads the host's processes only once."""
    tree: list[psutil.Process] = []
    children_by_pid = defaultdict[int, list[psutil.Process]](list)
    for process in psutil.process_iter() if pids else ():
        with suppress(psutil.Error):
            (tree if process.pid in pids else children_by_pid[process.ppid()]).append(process)
    for process in tree:
        tree.extend(children_by_pid.pop(process.pid, ()))
    return tree


def list_connections(processes: Iterable[psutil.Process]) -> set[tuple[int, int]]:
    """Return the local and the remote port of each TCP socket of the processes.

    psutil would parse the host's whole socket table for each process.
    """
    open_files = {target for process in processes for target in _list_open_files(process.pid)}
    rows = []
    # An IPv6 socket can connect to an IPv4 address. A host without IPv6 lacks that table.
    for table in ("tcp", "tcp6") if open_files else ():
        with suppress(FileNotFoundError):
            rows += TCP_TABLE_ROW.findall(Path("/proc/net", table).read_text())
    return {(int(local, 16), int(remote, 16)) for local, remote, inode in rows if f"socket:[{inode}]" in open_files}


def _list_open_files(pid: int) -> list[str]:
    targets = []
    # The process may exit, or close a descriptor, at any time.
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with suppress(OSError):
                targets.append(os.readlink(descriptor))  # noqa: PTH115 -- the target is not a path
    return targets


class Freezer:
    """Suspends process trees, and remembers them, so that a process is thawed even if its parent has died."""

    def __init__(self) -> None:
        self._trees: dict[int, list[psutil.Process]] = {}

    @property
    def frozen_pids(self) -> list[int]:
        """The IDs that were passed to `freeze` and not yet to `thaw`."""
        return list(self._trees)

    def freeze(self, pid: int) -> None:
        """Suspend a process and its descendants. Raises ValueError."""
        root = find_process(pid)
        if root in (psutil.Process(), *psutil.Process().parents()):
            raise ValueError(f"cannot freeze process {pid}, which runs the test: start the application as a subprocess")

        # A parent stops before its children are listed, so it can neither start another nor see one stop.
        tree = self._trees[pid] = [root]
        for process in tree:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
                tree.extend(process.children())

    def thaw(self, pid: int) -> None:
        """Resume what `freeze` has suspended, children first."""
        for process in reversed(self._trees.pop(pid)):
            with suppress(psutil.NoSuchProcess):
                process.resume()
