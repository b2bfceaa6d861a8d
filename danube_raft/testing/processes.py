"""Finds, freezes and thaws the processes of a test, and tells which of them has a TCP connection. Needs no root."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil


def find_process(pid: int) -> psutil.Process:
    """Raises ValueError if the process does not exist."""
    try:
        return psutil.Process(pid)
    except psutil.NoSuchProcess:
        raise ValueError(f"process {pid} is not running") from None


def list_process_tree(pid: int | None) -> list[psutil.Process]:
    """Return a process and its descendants, or nothing if it has exited."""
    if pid is not None:
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(pid)
            return [root, *root.children(recursive=True)]
    return []


def find_sockets(source_port: int, target_port: int) -> set[str]:
    """Return the connecting end of a local connection, as `socket:[INODE]`.

    psutil would parse the host's whole socket table for each process.
    """
    row = rf"^ *\d+: \w+:{source_port:04X} \w+:{target_port:04X}(?: +\S+){{6}} +(\d+)"
    inodes = []
    # An IPv6 socket can connect to an IPv4 address. A host without IPv6 lacks that table.
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):
            inodes += re.findall(row, Path("/proc/net", table).read_text(), re.MULTILINE)
    return {f"socket:[{inode}]" for inode in inodes}


def holds_any(processes: Iterable[psutil.Process], sockets: set[str]) -> bool:
    """Whether one of the processes has a descriptor for one of the sockets."""
    for process in processes:
        # The process may exit, or close a descriptor, at any time.
        with suppress(OSError), os.scandir(f"/proc/{process.pid}/fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:  # noqa: PTH115 -- the target is not a path
                        return True
    return False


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
