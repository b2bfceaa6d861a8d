"""Runs a test in its own namespaces, where it can write /etc/hosts and can reach only loopback.

Creating the namespaces requires root. `run_in_namespaces` reruns the test's file as a script inside them, and the
script calls `set_up_namespaces` first. No process in the namespaces outlives the test.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.host.other_user import needs_root
from tests.support.suite.skip_policy import NO_NAMESPACES

NAME_SERVER = "127.0.0.53"
"""The only name server. A test that binds port 53 there controls how lookups fail."""


def needs_namespaces(test):
    """Skip a test unless it can create namespaces, which requires root."""
    return needs_root(pytest.mark.needs_tools("unshare", "ip")(test))


def run_in_namespaces(file, directory, wait_s):
    """Run the script and return its output. If the script fails, so does the test."""
    namespaces = ("--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3]), "DANUBE_RAFT_HEALTH_LISTEN": ""}
    completed = subprocess.run(
        ["unshare", *namespaces, sys.executable, file, str(directory)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=wait_s,
        check=False,
    )
    if (
        completed.returncode
        and "Operation not permitted" in completed.stderr
        and "PermissionError" not in completed.stderr
    ):
        pytest.skip(NO_NAMESPACES)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout


class Hosts:
    """The names that currently resolve."""

    def __init__(self, path):
        self._path = path
        self.write({})

    def write(self, addresses):
        """From now on, resolve exactly these names, to these addresses."""
        lines = [f"{address} {name}\n" for name, address in addresses.items()]
        self._path.write_text("".join(["127.0.0.1 localhost\n", *lines]))


def set_up_namespaces(directory):
    """Resolve names in this namespace from the files in `directory`."""
    hosts, resolver = Hosts(directory / "hosts"), directory / "resolv.conf"
    resolver.write_text(f"nameserver {NAME_SERVER}\n")
    for command in (
        ("ip", "link", "set", "lo", "up"),
        ("mount", "--bind", str(directory / "hosts"), "/etc/hosts"),
        ("mount", "--bind", str(resolver), "/etc/resolv.conf"),
    ):
        subprocess.run(command, check=True)
    return hosts
