"""Hosts that run a real etcd or `danube-raft-etcd`, with the same flags and on the same data directory.

`real_etcd` is a cluster to compare with, and `Hosts` a cluster whose program and flags the test chooses. A test whose
subject is the command line or the environment passes its own to `ServerProcess.spawn`.
"""

import base64
import errno
import os
import signal
import subprocess
import sys
import zlib
from contextlib import contextmanager

from tests.etcd.api.gateway import await_another_leader, fetch_status, find_agreed_leader, post_json
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.server_process import ServerProcess

DANUBE_RAFT = (sys.executable, "-m", "danube_raft_cli.etcd_command")
CHEAP_FLAGS = ("--unsafe-no-fsync", "--bcrypt-cost=4")
"""These flags save etcd time, and change none of its responses."""
READY_MESSAGE = "ready to serve client requests"
BLOCK_BYTES = 64 << 10


def encode(text):
    return base64.b64encode(text.encode()).decode()


def _hash_file(path):
    """The size, and the checksum of each block that is not all zeros. A WAL file of etcd is mostly a hole of 64 MB."""
    checksums, offset = {}, 0
    with path.open("rb", buffering=0) as file:
        # Pages that are read ahead would no longer count as a hole.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        try:
            while True:
                offset = file.seek(offset, os.SEEK_DATA) // BLOCK_BYTES * BLOCK_BYTES
                block = os.pread(file.fileno(), BLOCK_BYTES, offset)
                if block != bytes(len(block)):
                    checksums[offset] = zlib.crc32(block)
                offset += BLOCK_BYTES
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
    return path.stat().st_size, tuple(checksums.items())


def hash_files(directory):
    """The checksums of every file by relative path, and None for a directory."""
    return {
        str(path.relative_to(directory)): _hash_file(path) if path.is_file() else None for path in directory.rglob("*")
    }


def inherit_environment():
    """This process's environment, without the developer's settings for either store."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "DANUBE_RAFT_"))}


def format_flags(flags):
    return [f"--{name}={value}" for name, value in flags.items()]


class Host(ServerProcess):
    """One member: its flags, its data directory, and the process that currently runs there."""

    def __init__(self, directory, name="etcd", peer_scheme="http", client_scheme="http", ip="127.0.0.1", ports=()):
        directory.mkdir(exist_ok=True)
        super().__init__(directory / f"{name}.log")
        self.name, self.data_dir = name, directory / name
        self.client_port, self.peer_port = ports or free_ports(2)
        self.address, self.peer_address = f"{ip}:{self.client_port}", f"{ip}:{self.peer_port}"
        self.client_url, self.peer_url = f"{client_scheme}://{self.address}", f"{peer_scheme}://{self.peer_address}"
        self.flags = {
            "name": name,
            "data-dir": self.data_dir,
            "listen-client-urls": self.client_url,
            "advertise-client-urls": self.client_url,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": f"{name}={self.peer_url}",
        }

    def use_certificate(self, file, key_file, ca_file, prefix=""):
        """Set the TLS flags of the client port or, with the prefix `peer-`, of the peer port."""
        self.flags |= {f"{prefix}cert-file": file, f"{prefix}key-file": key_file, f"{prefix}trusted-ca-file": ca_file}

    def start(self, *program, **variables):
        environment = inherit_environment() | {"DANUBE_RAFT_BALLAST_BYTES": "0"} | variables
        self.spawn([*program, *format_flags(self.flags)], environment)

    def restore(self, etcdutl, file):
        """Restore a snapshot into the data directory, which must be absent or empty."""
        names = ("name", "data-dir", "initial-advertise-peer-urls", "initial-cluster")
        flags = format_flags({name: self.flags[name] for name in names})
        subprocess.run([etcdutl, "snapshot", "restore", file, *flags], check=True, timeout=START_S)

    def await_serving(self):
        def is_serving():
            response = self.request("kv/range", key=encode("any"))
            return "header" in response or "user name is empty" in str(response)

        self.await_condition(is_serving, f"{self.name} to serve")

    def await_ready_message(self):
        """Like `await_serving`, but sends no request, so it works with any kind of client URL."""
        self.await_condition(lambda: READY_MESSAGE in self.log, f"{self.name} to be ready", 2 * START_S)

    def await_rejection(self, text, exit_code=2):
        assert self.process.wait(START_S) == exit_code, self.log
        assert text in self.log

    def request(self, path, **fields):
        return post_json(self.address, path, **fields)

    def call(self, path, **fields):
        """The response to a request that is retried until it succeeds."""
        return until(lambda: "header" in (reply := self.request(path, **fields)) and reply, f"{path} on {self.name}")

    def put(self, key, value, **fields):
        return self.call("kv/put", key=encode(key), value=encode(value), **fields)

    def read_state(self):
        """The IDs, the revision and all keys, as a client sees them."""
        response = self.call("kv/range", key=encode("\0"), range_end=encode("\0"))
        header = response["header"]
        return header["cluster_id"], header["member_id"], header["revision"], response.get("kvs")

    def list_members(self):
        return sorted(self.call("cluster/member/list")["members"], key=lambda member: member["ID"])


class Hosts(list):
    """The hosts of one cluster. Leaving the `with` block kills their processes."""

    def __init__(self, directory, count, peer_scheme="http", flags=None):
        self._directory = directory
        super().__init__(Host(directory, f"m{number}", peer_scheme) for number in range(count))
        for host in self:
            host.flags |= {"initial-cluster": self.initial_cluster, **(flags or {})}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)

    @property
    def initial_cluster(self):
        return ",".join(f"{host.name}={host.peer_url}" for host in self)

    @property
    def addresses(self):
        return [host.address for host in self]

    def apply_names_and_peer_urls(self):
        """Update the flags after a change to `name` or `peer_url` of any host."""
        for host in self:
            host.flags |= {"name": host.name, "initial-advertise-peer-urls": host.peer_url}
            host.flags["initial-cluster"] = self.initial_cluster

    def add(self, **fields):
        """Add a member through the first host, without starting it."""
        host = Host(self._directory, f"m{len(self)}")
        self[0].call("cluster/member/add", peerURLs=[host.peer_url], **fields)
        self.append(host)
        host.flags |= {"initial-cluster": self.initial_cluster, "initial-cluster-state": "existing"}
        return host

    def start(self, *program, **environment):
        for host in self:
            host.start(*program, **environment)

    def run(self, *program):
        """Start the program on all hosts, and wait until they serve."""
        self.start(*program)
        for host in self:
            host.await_serving()

    def stop(self, signal_number=signal.SIGTERM):
        for host in self:
            host.stop(signal_number)

    def await_leader(self):
        """Wait until all hosts agree on a leader, and return it."""
        return until(
            lambda: find_agreed_leader({host: fetch_status(host.address) for host in self}), "a leader", START_S
        )[0]

    def kill_leader(self):
        """Kill the leader permanently and wait for the failover."""
        leader = self.await_leader()
        member_id = leader.call("maintenance/status")["header"]["member_id"]
        leader.stop(signal.SIGKILL)
        await_another_leader(self.addresses, member_id)

    def lose_quorum(self):
        """Kill all members except the first."""
        for host in self[1:]:
            host.stop(signal.SIGKILL)

    def read_states(self):
        return [host.read_state() for host in self]

    def hash_files(self):
        return [hash_files(host.data_dir) for host in self]


@contextmanager
def real_etcd(directory, count=1, flags=(), snapshot=None):
    """Yield the serving `Hosts` of the newest etcd. They are named after their peer addresses, as in danube-raft."""
    with Hosts(directory, count) as hosts:
        for host in hosts:
            host.name = host.peer_address
        hosts.apply_names_and_peer_urls()
        if snapshot is not None:
            etcdutl = installed_program("bin/etcdutl")
            subprocess.run([etcdutl, "snapshot", "status", snapshot], check=True, timeout=START_S)
            for host in hosts:
                host.restore(etcdutl, snapshot)
        hosts.run(installed_program("bin/server"), *CHEAP_FLAGS, *flags)
        yield hosts
