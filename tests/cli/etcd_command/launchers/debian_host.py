"""Debian hosts with a real systemd, which systemd-nspawn boots from the root that `install_systemd` has created.

The hosts of a test share a network namespace that has only the loopback interface, and the directory /opt. Their other
changes are kept in memory.
"""

import os
import subprocess
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest

from tests.support.host.cgroups import in_cgroups, new_cgroup, own_cgroup
from tests.support.nodes.real_node import until
from tests.support.suite.optional_tools import CACHE_DIR, require_cached_tool, require_tool

INSTALL_SCRIPT = "tests/cli/etcd_command/launchers/install_systemd"
COMMAND_TIMEOUT_S = 240


class DebianHost:
    """A booted host, whose init process is `init_pid`."""

    def __init__(self, init_pid):
        self._init_pid = init_pid

    def run(self, script, check=True, **variables):
        """Run a script as root on this host, and return its output."""
        result = subprocess.run(
            ["nsenter", "--target", str(self._init_pid), "--all", "bash", "-euc", f"cd /root\n{script}"],
            env={"PATH": "/usr/sbin:/usr/bin", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/mnt/wheels"} | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert not (check and result.returncode), f"{script}\n{result.stdout}\n{self.journal()}"
        return result.stdout.strip()

    def write(self, path, text):
        self.run('mkdir -p "${FILE%/*}"; printf %s "$TEXT" >"$FILE"', FILE=path, TEXT=text)

    def show(self, unit, property_name):
        return self.run(f"systemctl show --value --property {property_name} {unit}", check=False)

    def journal(self):
        return self.run("journalctl --no-pager --lines 200 --unit etcd --unit danube-raft", check=False)

    def await_state(self, unit, expected_state):
        until(lambda: self.show(unit, "ActiveState") in (expected_state, "failed"), f"{unit} is {expected_state}", 120)
        assert self.show(unit, "ActiveState") == expected_state, self.journal()


@contextmanager
def _boot(name, directory, network):
    with ExitStack() as stack:
        # Each systemd manages the cgroup in which it starts.
        parents = filter(None, map(own_cgroup, ("name=systemd", "")))
        cgroups = [stack.enter_context(new_cgroup(parent, f"{network}-{name}")) for parent in parents]
        command = ["systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--volatile=overlay", "--console=pipe"]
        command += [f"--directory={CACHE_DIR}/launchers/debian", f"--machine={network}-{name}", f"--hostname={name}"]
        command += [f"--network-namespace-path=/run/netns/{network}", "--link-journal=no", "--resolv-conf=off"]
        command += [f"--bind={directory}/opt:/opt", f"--bind-ro={CACHE_DIR}/launchers/wheels:/mnt/wheels"]
        # The default target would start etcd before the test has configured it.
        command += ["systemd.unit=basic.target"]
        log_path = directory / f"{name}.log"
        log = stack.enter_context(log_path.open("w"))
        nspawn = subprocess.Popen(in_cgroups(cgroups, command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        stack.callback(nspawn.wait, COMMAND_TIMEOUT_S)
        stack.callback(nspawn.terminate)

        def find_init():
            assert nspawn.poll() is None, log_path.read_text()
            with suppress(psutil.NoSuchProcess):
                return next(
                    (child for child in psutil.Process(nspawn.pid).children() if child.name() == "systemd"), None
                )

        init = until(find_init, "systemd has started")
        stack.callback(init.kill)
        host = DebianHost(init.pid)
        host.await_state("basic.target", "active")
        host.write("/etc/hosts", f"127.0.0.1 localhost {name}\n")
        yield host


@contextmanager
def boot_hosts(directory, count):
    """Boot the hosts `host1`, `host2` and so on."""
    if os.geteuid() != 0:
        pytest.skip("containers need root")
    require_tool("systemd-nspawn")
    require_tool("ip")
    require_cached_tool("Debian's root", "launchers/debian", INSTALL_SCRIPT)
    require_cached_tool("the package's wheel", "launchers/wheels", INSTALL_SCRIPT)
    network = f"danube-raft-{os.getpid()}"
    (directory / "opt").mkdir(exist_ok=True)
    with ExitStack() as stack:
        subprocess.run(["ip", "netns", "add", network], check=True)
        stack.callback(subprocess.run, ["ip", "netns", "delete", network], check=True)
        subprocess.run(["ip", "-netns", network, "link", "set", "lo", "up"], check=True)
        yield [stack.enter_context(_boot(f"host{number}", directory, network)) for number in range(1, count + 1)]
