"""Hosts on which a launcher starts whatever program the link `etcd` points to, and checks it with `etcdctl`."""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import uuid
from pathlib import Path

from tests.support.etcd import hosts
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import hold_for
from tests.support.nodes.real_node import START_S
from tests.support.nodes.server_process import ServerProcess
from tests.support.nodes.warm_cli import STARTUP_VARIABLES

DANUBE_RAFT = Path(sys.executable).with_name("danube-raft-etcd")
RETRY_PAUSE_S = 0.4


class Host(ServerProcess):
    """One member. Its `arguments` and `variables` stay the same across restarts, like a launcher's files."""

    def __init__(self, directory, address, scheme, link):
        directory.mkdir()
        super().__init__(directory / "etcd.log")
        self.name, self.address = directory.name, address
        self.client_port, self.peer_port, self.metrics_port = free_ports(3)
        self.client_url = f"{scheme}://{address}:{self.client_port}"
        self.local_url = f"{scheme}://127.0.0.1:{self.client_port}"
        self.peer_url = f"{scheme}://{address}:{self.peer_port}"
        self.arguments, self.variables, self.etcdctl_options = [], {}, []
        self.is_warm = True
        """Whether a fork of the command server stands in for the link while that points to danube-raft."""
        self._link = link
        self._etcdctl = etcd_program("3.7", "etcdctl")
        self._notifications = None

    def use_notify_socket(self):
        """Provide the socket of a systemd unit with `Type=notify`."""
        name = uuid.uuid4().hex
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind(f"\0{name}")
        self.variables["NOTIFY_SOCKET"] = f"@{name}"

    def start(self):
        command, environment = [self._link], {"PATH": os.defpath}
        if self.is_warm and self._link.readlink() == DANUBE_RAFT:
            command = hosts.DANUBE_RAFT
            environment |= {name: value for name, value in os.environ.items() if name.startswith(STARTUP_VARIABLES)}
        self.spawn([*command, *self.arguments], environment | self.variables)

    def close(self):
        self.stop(signal.SIGKILL)
        if self._notifications is not None:
            self._notifications.close()

    def await_ready_notification(self):
        def is_ready():
            is_readable = select.select([self._notifications], [], [], 0)[0]
            return is_readable and b"READY=1" in self._notifications.recv(4096).splitlines()

        self.await_condition(is_ready, "READY=1")

    def etcdctl(self, *arguments):
        """The output of a command that must succeed at its first attempt."""
        completed = self._run_etcdctl(arguments)
        assert completed.returncode == 0, completed.stderr + self.log
        return completed.stdout

    def retry_etcdctl(self, *arguments):
        """The output of a command that is retried until it succeeds."""

        def attempt():
            completed = self._run_etcdctl(arguments)
            if completed.returncode != 0:
                hold_for(RETRY_PAUSE_S)
            return completed.returncode == 0 and completed

        return self.await_condition(attempt, f"etcdctl {' '.join(arguments)}").stdout

    def list_members(self):
        members = json.loads(self.retry_etcdctl("member", "list", "--write-out=json"))["members"]
        return sorted(members, key=lambda member: member.get("name", ""))

    def read_state(self):
        """The IDs, the revision, all keys and all members, as a client sees them."""
        response = json.loads(self.retry_etcdctl("get", "", "--prefix", "--write-out=json"))
        header = response["header"]
        return header["cluster_id"], header["member_id"], header["revision"], response["kvs"], self.list_members()

    def _run_etcdctl(self, arguments):
        options = (f"--endpoints={self.client_url}", "--command-timeout=20s", *self.etcdctl_options)
        command = (self._etcdctl, *options, *arguments)
        return subprocess.run(command, env={}, capture_output=True, text=True, timeout=START_S, check=False)


class Deployment:
    """The hosts of one cluster, and the link `etcd` that they share."""

    def __init__(self, directory, program):
        self.hosts = []
        self._directory, self._link = directory, directory / "etcd"
        self._link.symlink_to(program)

    def close(self):
        for host in self.hosts:
            host.close()

    def add_host(self, scheme="http"):
        """A host with its own loopback address, which is not 127.0.0.1."""
        number = len(self.hosts) + 1
        host = Host(self._directory / f"host{number}", f"127.0.52.{number}", scheme, self._link)
        self.hosts.append(host)
        return host

    def assert_all_hosts_are_listed_as_voters(self):
        listed = [
            (member.get("name"), member["peerURLs"], member.get("clientURLs"), member.get("isLearner", False))
            for member in self.hosts[-1].list_members()
        ]
        assert listed == [(host.name, [host.peer_url], [host.client_url], False) for host in self.hosts]

    def assert_restart_as_danube_raft_keeps_state(self, await_ready):
        """Write, stop all hosts, point the link to danube-raft, and start the hosts as before."""
        for host in self.hosts:
            host.retry_etcdctl("put", host.name, host.address)
        states = [host.read_state() for host in self.hosts]
        for host in self.hosts:
            host.process.terminate()
        for host in self.hosts:
            host.process.wait(START_S)
        self._link.unlink()
        self._link.symlink_to(DANUBE_RAFT)
        for host in self.hosts:
            host.start()
        for host in self.hosts:
            await_ready(host)
        assert [host.read_state() for host in self.hosts] == states
        self.hosts[0].retry_etcdctl("put", "restarted", "yes")
        assert self.hosts[-1].retry_etcdctl("get", "restarted", "--print-value-only") == "yes\n"
