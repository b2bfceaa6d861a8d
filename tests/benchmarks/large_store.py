"""A node with a large store, and the events that need additional memory or may stall it.

Snapshots and digests run only on request, so that each event is measured alone. Progress is read from the status, which
works with every release.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from tests.benchmarks.build import CACHE, BuildError, build_go_program
from tests.benchmarks.danube_cluster import use_checkout
from tests.benchmarks.scenarios import UNREACHABLE_LOG_BYTES, WAIT_LIMIT_S
from tests.benchmarks.systems import Figures
from tests.support.kv.payloads import command
from tests.support.nodes.pipelined_writer import PipelinedWriter
from tests.support.nodes.real_cluster import ClusterNode, RealCluster, hold_for
from tests.support.stepped.stepped_kv import batch, machine_after, members
from tests.support.storage.saved_snapshots import save_snapshot

PREFIX = "/bench/"
FOLDER_KEYS = 250
BATCH_KEYS = 1_000
DAY_MS = 86_400_000
TIMEOUT_MS = int(WAIT_LIMIT_S * 1_000)
POLL_INTERVAL_S = 0.1
UNREACHABLE_S = 2.0
"""After this time, the leader has stopped sending entries to a paused follower."""
ETCDCTL = CACHE / "etcd-clients" / "bin" / "etcdctl"


class Shape(NamedTuple):
    """The contents of a store."""

    keys: int
    value_bytes: int
    history_events: int
    """About as many overwrites as the default `history_max_bytes` retains."""


SHAPES = {"small": Shape(1_000_000, 64, 300_000), "large": Shape(100_000, 5_000, 24_000)}


def folder_name(folder: int) -> str:
    """The prefix of `FOLDER_KEYS` consecutive keys."""
    return f"{PREFIX}{folder:06}/"


def key_name(number: int) -> str:
    """Keys sort by their number."""
    return f"{folder_name(number // FOLDER_KEYS)}{number % FOLDER_KEYS:03}"


def cached_snapshot(shape: Shape) -> Path:
    """A snapshot with the shape's keys at feature level 1, which every release reads. It is built on first use."""
    path = CACHE / "bench-snapshots" / f"{shape.keys}x{shape.value_bytes}.snap"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        machine, value = machine_after(members(1, 1)), b"v" * shape.value_bytes
        for first in range(0, shape.keys, BATCH_KEYS):
            numbers = range(first, min(first + BATCH_KEYS, shape.keys))
            commands = [command("put", key_name(number), value) for number in numbers]
            machine.apply(batch(machine.applied_index + 1, b""), [*commands, command("compact", numbers.stop)])
        save_snapshot(path.parent, machine, path.name)
    return path


class LargeStore:
    """A single node, and a second one that joins it only for `add_follower`. Neither runs before `start`."""

    def __init__(self, directory: Path, tree: Path, value_bytes: int, **settings: int) -> None:
        if not ETCDCTL.exists():
            raise BuildError("etcdctl is missing: run tests/etcd/install")
        self._load_program = build_go_program("load")
        directory.mkdir()
        self._directory, self._value_bytes = directory, value_bytes
        self._cluster = RealCluster(
            directory, 2, etcd=True, snapshot_log_bytes=UNREACHABLE_LOG_BYTES, digest_ms=DAY_MS, **settings
        )
        self.node, self.second_node = self._cluster.nodes
        self.leader = self.node
        for node in self._cluster.nodes:
            use_checkout(node, tree)
        self._stack = ExitStack()
        self._stack.callback(self._cluster.close)
        self._stores = {
            node: self._stack.enter_context(node.store(timeout_ms=TIMEOUT_MS)) for node in self._cluster.nodes
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def store(self) -> Any:
        """A client of the leader."""
        return self._stores[self.leader]

    def status(self, node: ClusterNode | None = None) -> dict[str, Any]:
        """The status of a node, by default of the leader."""
        node = node or self.leader
        return dict(self._stores[node].status(node.endpoint))

    def wait_until(self, condition: Callable[[], object], description: str) -> None:
        """Poll rarely, because the node's latency is being measured."""
        self._cluster.until(lambda: condition() or hold_for(POLL_INTERVAL_S), description, WAIT_LIMIT_S)

    def start(self, snapshot: Path, cgroup: Path | None = None) -> None:
        """Start the first node from a snapshot, and wait until it has raised its feature level."""
        node = self.node
        addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
        recovery = node.run(
            *("node", "recover", "--data-dir", str(node.data_dir), *addresses, *node.arguments),
            *("--from", str(snapshot)),
            timeout=WAIT_LIMIT_S,
        )
        assert recovery.returncode == 0, recovery.stderr
        if cgroup:
            plain_command = node.command
            node.command = lambda *arguments: [
                *("sh", "-c", 'echo $$ >"$0" && exec "$@"', cgroup / "cgroup.procs"),
                *plain_command(*arguments),
            ]
        node.spawn()
        node.await_ready(WAIT_LIMIT_S)
        self.digest()
        self.wait_until(lambda: self.status()["feature_level"] > 1, "a higher feature level")

    def put(self, numbers: Iterable[int]) -> None:
        """Write these keys as fast as possible."""
        value = b"v" * self._value_bytes
        with closing(PipelinedWriter(self.leader.endpoint)) as writer:
            writer.write(((key_name(number), value) for number in numbers), window=600)

    @contextmanager
    def overwriting(self, keys: int) -> Iterator[Callable[[], Figures]]:
        """Overwrite 1,000 keys per second. Each call returns `writes`, `failures` and `max_ms` since the last."""
        load = {"mode": "overwrite", "instances": 1, "keys": keys, "value_bytes": self._value_bytes}
        arguments = [self._load_program, json.dumps(load | {"endpoints": self._etcd_endpoint})]
        with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

            def read_figures() -> Figures:
                print(file=process.stdin, flush=True)
                return {"writes": 0, "failures": 0, "max_ms": 0} | json.loads(process.stdout.readline())

            try:
                read_figures()
                yield read_figures
            finally:
                process.kill()

    @property
    def _etcd_endpoint(self) -> str:
        return self.leader.environment["DANUBE_RAFT_ETCD_LISTEN"]

    def etcdctl(self, *arguments: str | Path) -> None:
        """Run etcdctl against the leader, and discard its output."""
        options = f"--endpoints={self._etcd_endpoint}", f"--command-timeout={WAIT_LIMIT_S}s"
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
        result = subprocess.run(
            [ETCDCTL, *options, *arguments],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env=environment,
            check=False,
        )
        assert result.returncode == 0, result.stderr.decode()

    def _run_job(self, request: Callable[[], object], counter: str, failure_counter: str) -> None:
        before = self.status()
        request()

        def is_done() -> bool:
            status = self.status()
            assert status[failure_counter] == before[failure_counter], self._cluster.describe_nodes()
            return bool(status[counter] > before[counter])

        self.wait_until(is_done, f"{counter} to increase")

    def snapshot(self) -> None:
        """Have the leader take a snapshot."""
        # An older client may have discovered the other node, and send the request there.
        with self.leader.store(timeout_ms=TIMEOUT_MS) as store:
            self._run_job(store.snapshot_take, "snapshots_taken", "snapshots_failed")

    def digest(self) -> None:
        """Have the leader hash its state."""
        self._run_job(self.store.digest, "digests", "digests_failed")

    def save(self) -> None:
        """Run `etcdctl snapshot save`."""
        path = self._directory / "saved.db"
        self.etcdctl("snapshot", "save", path)
        path.unlink()

    def compact(self) -> None:
        """Compact the whole history as a client of etcd, and wait until it is gone."""
        revision = self.status()["revision"]
        self.etcdctl("compact", "--physical", str(revision))
        self.wait_until(lambda: self.status()["compaction_revision"] >= revision - 1, "the compaction")

    def add_follower(self, *, learner: bool) -> None:
        """Start the second node, and wait until it holds the state."""
        self.second_node.spawn()

        def is_waiting() -> bool:
            with suppress(OSError):
                return "members add" in self.second_node.log_path.read_text()
            return False

        self.wait_until(is_waiting, "the second node to find the cluster")
        self.store.add_member(self.second_node.raft_endpoint, learner=learner)
        self.second_node.await_ready(WAIT_LIMIT_S)
        self._await_caught_up(self.second_node)

    def _await_caught_up(self, follower: ClusterNode) -> None:
        index = self.status()["commit_index"]
        self.wait_until(lambda: self.status(follower).get("applied_index", 0) >= index, "the follower to catch up")

    def leave_behind(self, learner: ClusterNode) -> Callable[[], None]:
        """Pause a learner until the leader has purged the entries that it lacks, which needs concurrent writes.

        The returned function resumes the learner, and waits until it has installed a snapshot and caught up.
        """
        snapshots_taken = self.status(learner)["snapshots_taken"]
        learner.pause()
        hold_for(UNREACHABLE_S)
        unsent_index = self.status()["last_index"]
        self.wait_until(lambda: self.snapshot() or self.status()["purged_index"] > unsent_index, "a purge of the log")

        def install() -> None:
            learner.resume()
            self._await_caught_up(learner)
            status = self.status(learner)
            has_installed = status["snapshot_index"] > unsent_index and status["snapshots_taken"] == snapshots_taken
            assert has_installed, "the learner caught up without the leader's snapshot"

        return install
