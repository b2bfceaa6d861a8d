"""Temporary cgroups of either version. They are below this process's own cgroup, whose limits therefore still apply."""

import os
import secrets
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.nodes.real_node import until
from tests.support.suite.skip_policy import NO_CGROUPS


@contextmanager
def new_cgroup(parent, name):
    """Create a cgroup, and finally remove it with its descendants."""
    cgroup = parent / name
    cgroup.mkdir()

    def remove():
        with suppress(OSError):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                Path(directory).rmdir()
        return not cgroup.exists()

    try:
        yield cgroup
    finally:
        until(remove, f"the processes in {cgroup} have exited")


def own_cgroup(controller):
    """This process's cgroup in the v1 hierarchy of `controller`, or with "" in the v2 hierarchy. None if unmounted."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            for mount_name in (controller.removeprefix("name="),) if controller else ("unified", ""):
                if Path("/sys/fs/cgroup", mount_name, "cgroup.procs").exists():
                    return Path("/sys/fs/cgroup", mount_name, path.lstrip("/"))
    return None


def in_cgroups(cgroups, command):
    """The command line that runs `command` in these cgroups."""
    moves = "".join(f"echo $$ >'{cgroup}/cgroup.procs'; " for cgroup in cgroups)
    return ["sh", "-ec", moves + 'exec "$@"', "sh", *map(str, command)]


def move_processes(processes, cgroup):
    for process in processes:
        with suppress(ProcessLookupError):
            (cgroup / "cgroup.procs").write_text(str(process.pid))


def count_throttled_periods(cgroup):
    """How often the processes of a `cpu_cgroup` have exhausted their quota."""
    return int(dict(map(str.split, (cgroup / "cpu.stat").read_text().splitlines()))["nr_throttled"])


@contextmanager
def cpu_cgroup(millicores):
    """A new cgroup with a CPU limit. Skips the test if the controller is unavailable.

    In v2, a cgroup that has processes, such as a container's, delegates no controller. It may still enable the CPU
    controller for threaded children. In the meantime, no process can enter a child of another type.
    """
    name, quota_us = f"danube-raft-{secrets.token_hex(8)}", str(100 * millicores)
    with ExitStack() as stack:
        try:
            if parent := own_cgroup("cpu"):
                limit_file = stack.enter_context(new_cgroup(parent, name)) / "cpu.cfs_quota_us"
            elif parent := own_cgroup(""):
                delegation_file = parent / "cgroup.subtree_control"
                if "cpu" not in delegation_file.read_text().split():
                    delegation_file.write_text("+cpu")
                    stack.callback(delegation_file.write_text, "-cpu")
                limit_file = stack.enter_context(new_cgroup(parent, name)) / "cpu.max"
                limit_file.with_name("cgroup.type").write_text("threaded")
            else:
                pytest.skip(NO_CGROUPS)
            limit_file.write_text(quota_us)
        except OSError:
            pytest.skip(NO_CGROUPS)
        yield limit_file.parent
