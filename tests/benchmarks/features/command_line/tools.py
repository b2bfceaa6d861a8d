"""The commands of either store that do the same work.

| work | danube-raft | etcd |
|---|---|---|
| get, put, list, txn, delete, lock, watch, members | the command of that name, or `get --prefix` | etcdctl's |
| status | `node status` | `etcdctl endpoint status` |
| export | `export` | `etcdctl get --prefix --write-out json` |
| import | `import` | none; one process of the Go driver reads the file, and commits it in batches |
| backup | `snapshot save` | `etcdctl snapshot save` |
| restore | `node recover --from` | `etcdutl snapshot restore` |
| start | `node start`, until a get returns | etcd, until a get returns |

`danube-raft restore`, which restores keys in a running cluster, has no counterpart and is not timed.
"""

from __future__ import annotations

import abc
import json
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from danube_raft import Key, MetadataStore, when
from tests.benchmarks.build import python_for_checkout
from tests.benchmarks.danube_cluster import use_checkout
from tests.benchmarks.features.cases import MAX_STEPS
from tests.benchmarks.systems import ETCD
from tests.etcd.api.gateway import post_json
from tests.support.etcd.hosts import Host, encode, format_flags, inherit_environment
from tests.support.nodes.real_cluster import ClusterNode

Values = Mapping[str, str]
"""Keys with their values, which are JSON strings."""

TIMEOUT = "100s"


def run(*command: str | Path, stdin: str = "") -> bytes:
    """The output of a command. Raises RuntimeError if it fails."""
    process = subprocess.run(command, input=stdin.encode(), capture_output=True, env=inherit_environment(), check=False)
    if process.returncode:
        raise RuntimeError(f"{command} exited with code {process.returncode}: {process.stderr.decode()}")
    return process.stdout


def _split_into_transactions(values: Values) -> list[Values]:
    items = list(values.items())
    return [dict(items[start : start + MAX_STEPS]) for start in range(0, len(items), MAX_STEPS)]


class Tool(abc.ABC):
    """The command line of a store. Subcommands whose arguments are the same for both stores are passed to `call`."""

    delete: str
    members: tuple[str, ...]
    status: tuple[str, ...]
    _client: list[str | Path]

    def call(self, *arguments: str | Path, stdin: str = "") -> bytes:
        """The output of a subcommand, which connects to the cluster."""
        return run(*self._client, *arguments, stdin=stdin)

    @abc.abstractmethod
    def fill(self, values: Values) -> None:
        """Write keys quickly, without the command line."""

    @abc.abstractmethod
    def put(self, key: str, value: str) -> None:
        """Put a value from the standard input, because the length of an argument is limited."""

    @abc.abstractmethod
    def commit(self, values: Values) -> None:
        """Put keys in one transaction."""

    @abc.abstractmethod
    def watch(self, prefix: str, revision: int, count: int) -> bytes:
        """The output of a watch from a revision, until it has `count` events."""

    @abc.abstractmethod
    def export(self, prefix: str) -> bytes:
        """The keys with a prefix, in etcdctl's JSON format."""

    @abc.abstractmethod
    def import_file(self, file: Path) -> None:
        """Put the keys of a file in that format."""

    @abc.abstractmethod
    def restore(self, backup: Path, directory: Path) -> None:
        """Create the data of a single node in `directory`."""

    @abc.abstractmethod
    def time_start(self, directory: Path, key: str) -> tuple[float, bool]:
        """Start a single node in `directory`, and stop it. Returns the time until a get, and if it found `key`."""


class DanubeTool(Tool):
    """The `danube-raft` command of a checkout."""

    delete = "delete"
    members = ("members",)
    status = ("node", "status")

    def __init__(self, tree: Path, endpoints: str) -> None:
        self._tree = tree
        self._endpoints = endpoints
        self._program = python_for_checkout(tree).with_name("danube-raft")
        self._client = [self._program, "--endpoints", endpoints, "--timeout", TIMEOUT, "--key-file", ""]
        self._nodes: dict[Path, ClusterNode] = {}

    def fill(self, values: Values) -> None:
        """See Tool."""
        with MetadataStore(self._endpoints) as store:
            for batch in _split_into_transactions(values):
                puts = [Key(key).put(json.loads(value)) for key, value in batch.items()]
                store.txn(when().then(*puts))

    def put(self, key: str, value: str) -> None:
        """See Tool."""
        self.call("put", key, "-", stdin=value)

    def commit(self, values: Values) -> None:
        """See Tool."""
        steps = [{"put": key, "value": json.loads(value)} for key, value in values.items()]
        self.call("txn", stdin=json.dumps({"then": steps}))

    def watch(self, prefix: str, revision: int, count: int) -> bytes:
        """See Tool."""
        return self.call("watch", prefix, "--prefix", f"--from-revision={revision}", f"--count={count}")

    def export(self, prefix: str) -> bytes:
        """See Tool."""
        return self.call("export", prefix)

    def import_file(self, file: Path) -> None:
        """See Tool."""
        self.call("import", file)

    def restore(self, backup: Path, directory: Path) -> None:
        """See Tool."""
        node = self._node(directory)
        addresses = ("--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint)
        run(self._program, "node", "recover", "--from", backup, "--data-dir", node.data_dir, *addresses)

    def time_start(self, directory: Path, key: str) -> tuple[float, bool]:
        """See Tool."""
        started_at = time.perf_counter()
        with self._node(directory) as node:
            with node.store() as store:
                exists = store.get(key) is not None
            duration_s = time.perf_counter() - started_at
            node.stop()
        return duration_s, exists

    def _node(self, directory: Path) -> ClusterNode:
        if directory not in self._nodes:
            self._nodes[directory] = ClusterNode(0, directory / "node")
            use_checkout(self._nodes[directory], self._tree)
        return self._nodes[directory]


class EtcdTool(Tool):
    """etcdctl, etcdutl, etcd and the Go driver."""

    delete = "del"
    members = ("member", "list")
    status = ("endpoint", "status")

    def __init__(self, etcdctl: Path, etcdutl: Path, server: Path, go_driver: Path, endpoints: str) -> None:
        self._etcdutl = etcdutl
        self._server = server
        self._go_driver = [go_driver, ETCD, endpoints]
        self._endpoints = endpoints.split(",")
        self._client = [etcdctl, "--endpoints", endpoints, "--command-timeout", TIMEOUT]
        self._hosts: dict[Path, Host] = {}

    def call(self, *arguments: str | Path, stdin: str = "") -> bytes:
        """See Tool."""
        if arguments[0] == "snapshot":
            # This command accepts only one endpoint.
            return run(self._client[0], "--endpoints", self._endpoints[0], *arguments)
        return super().call(*arguments, stdin=stdin)

    def fill(self, values: Values) -> None:
        """See Tool."""
        for batch in _split_into_transactions(values):
            puts = [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in batch.items()]
            post_json(self._endpoints[0], "kv/txn", success=puts)

    def put(self, key: str, value: str) -> None:
        """See Tool."""
        self.call("put", key, stdin=value)

    def commit(self, values: Values) -> None:
        """See Tool."""
        puts = "".join(f"put {key} {json.dumps(value)}\n" for key, value in values.items())
        # An empty line ends each of the three parts: conditions, success and failure.
        self.call("txn", stdin=f"\n{puts}\n\n")

    def watch(self, prefix: str, revision: int, count: int) -> bytes:
        """See Tool."""
        command = [*self._client, "watch", prefix, "--prefix", f"--rev={revision}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=inherit_environment()) as process:
            # An event has a line each for its type, its key and its value.
            lines = [process.stdout.readline() for _ in range(3 * count)]
            process.kill()
        return b"".join(lines)

    def export(self, prefix: str) -> bytes:
        """See Tool."""
        return self.call("get", prefix, "--prefix", "--write-out=json")

    def import_file(self, file: Path) -> None:
        """See Tool."""
        run(*self._go_driver, stdin=json.dumps({"feature": "import", "file": str(file)}))

    def restore(self, backup: Path, directory: Path) -> None:
        """See Tool."""
        flags = self._host(directory).flags
        names = ("name", "data-dir", "initial-advertise-peer-urls", "initial-cluster")
        run(self._etcdutl, "snapshot", "restore", backup, *format_flags({name: flags[name] for name in names}))

    def time_start(self, directory: Path, key: str) -> tuple[float, bool]:
        """See Tool."""
        with self._host(directory) as host:
            started_at = time.perf_counter()
            host.start(self._server)
            exists = "kvs" in host.call("kv/range", key=encode(key))
            duration_s = time.perf_counter() - started_at
            host.stop()
        return duration_s, exists

    def _host(self, directory: Path) -> Host:
        if directory not in self._hosts:
            self._hosts[directory] = Host(directory)
        return self._hosts[directory]
