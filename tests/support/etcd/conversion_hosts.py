"""Hosts that run a real etcd or `danube-raft-etcd`, with the same flags and on the same data directory."""

import base64
import errno
import os
import signal
import subprocess
import sys
import zlib

from tests.etcd.api.gateway import post_json
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import Guard
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import WarmProcess

DANUBE_RAFT = (sys.executable, "-m", "danube_raft_cli.etcd_command")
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


class Host:
    """One member: its flags, its data directory, and the process that currently runs there."""

    def __init__(self, directory, name, guard, peer_scheme="http"):
        client_port, peer_port = free_ports(2)
        self.name, self.address = name, f"127.0.0.1:{client_port}"
        self.peer_url = f"{peer_scheme}://127.0.0.1:{peer_port}"
        self.data_dir, self.log_path = directory / name, directory / f"{name}.log"
        self.flags = {
            "name": name,
            "data-dir": self.data_dir,
            "listen-client-urls": f"http://{self.address}",
            "advertise-client-urls": f"http://{self.address}",
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": f"{name}={self.peer_url}",
        }
        self.process = None
        self._guard = guard

    @property
    def log(self):
        """The output of the current or last process."""
        return self.log_path.read_text()

    def start(self, *program, **environment):
        with self.log_path.open("wb") as log:
            self.process = WarmProcess(
                [*program, *(f"--{name}={value}" for name, value in self.flags.items())],
                stdout=log,
                stderr=log,
                env={"DANUBE_RAFT_BALLAST_BYTES": "0", **os.environ, **environment},
                cwd=self.data_dir.parent,
            )
        self._guard.watch(self.process.pid)

    def stop(self, signal_number=signal.SIGTERM):
        if self.process is not None:
            self.process.send_signal(signal_number)
            self.process.wait(START_S)

    def restore(self, etcdutl, file):
        """Restore a snapshot into the data directory, which must be absent or empty."""
        names = ("name", "data-dir", "initial-advertise-peer-urls", "initial-cluster")
        flags = [f"--{name}={self.flags[name]}" for name in names]
        subprocess.run([etcdutl, "snapshot", "restore", file, *flags], check=True, timeout=START_S)

    def await_serving(self):
        def is_serving():
            assert self.process.poll() is None, self.log
            response = self.request("kv/range", key=encode("any"))
            return "header" in response or "user name is empty" in str(response)

        until(is_serving, f"{self.name} to serve", START_S)

    def await_log(self, text):
        until(lambda: text in self.log or self.process.poll() is not None, f"{self.name} to log {text!r}", START_S)
        assert text in self.log, self.log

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

    def __init__(self, directory, count, peer_scheme="http"):
        self._directory, self._guard = directory, Guard()
        super().__init__(Host(directory, f"m{number}", self._guard, peer_scheme) for number in range(count))
        for host in self:
            host.flags["initial-cluster"] = self.initial_cluster

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop(signal.SIGKILL)
        self._guard.close()

    @property
    def initial_cluster(self):
        return ",".join(f"{host.name}={host.peer_url}" for host in self)

    def add(self, **fields):
        """Add a member through the first host, without starting it."""
        host = Host(self._directory, f"m{len(self)}", self._guard)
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

    def read_states(self):
        return [host.read_state() for host in self]

    def hash_files(self):
        return [hash_files(host.data_dir) for host in self]
