"""A multi-node cluster on the local machine, for evaluation, tests and benchmarks.

    DIR/cluster.json    the number of nodes and the base port
    DIR/node1.yaml      settings of the first node, for `danube-raft node start --config`
    DIR/node1/          its data directory
    DIR/node1.log       its log

With n nodes and base port P, the client ports start at P, the Raft ports at P+n, the HTTP ports (/health, /ready and
/metrics) at P+2n, and the etcd ports at P+3n. Members keep their client and Raft addresses permanently, so the node
count and base port of a directory cannot change.

Each node is an ordinary node with a supervisor and three core processes. It stops when this process exits, because the
pipe to its supervisor closes. A node that exits on its own is not restarted, and the others continue without it.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, NamedTuple

import yaml

from danube_raft import errors
from danube_raft.config import Config, load
from danube_raft.config.broker_dir import check_is_not_broker_dir
from danube_raft.launch.embed.launcher import SupervisorProcess

HOST = "127.0.0.1"

PORTS_PER_NODE = 3


class ClusterPlan(NamedTuple):
    """The size and the ports of a cluster."""

    nodes: int
    base_port: int


def has_data(directory: Path) -> bool:
    """Whether a node has written to the directory. Until then, the plan may change."""
    return any(directory.glob("node*/log"))


def load_or_create_plan(directory: Path, nodes: int | None, base_port: int | None, default: ClusterPlan) -> ClusterPlan:
    """Return the plan of an existing directory, or write and return the plan of a new directory.

    Raises ConfigInvalid if `nodes` or `base_port` conflict with a directory that already has data, or if the
    directory is a Danube broker's.
    """
    check_is_not_broker_dir("--data-dir", directory)
    path = directory / "cluster.json"
    try:
        stored_plan = json.loads(path.read_text())
        stored_or_default_plan = ClusterPlan(stored_plan["nodes"], stored_plan["base_port"])
    except FileNotFoundError:
        stored_or_default_plan = default
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise errors.ConfigInvalid(f"{path} cannot be read: {error}") from None

    plan = ClusterPlan(nodes or stored_or_default_plan.nodes, base_port or stored_or_default_plan.base_port)
    port_count = PORTS_PER_NODE * plan.nodes
    if plan.base_port + port_count > 65_536:
        raise errors.ConfigInvalid(
            f"--base-port {plan.base_port}: the cluster needs {port_count} ports, and the last port is 65535"
        )
    if plan != stored_or_default_plan and has_data(directory):
        raise errors.ConfigInvalid(
            f"{directory} contains a cluster that was created with --nodes {stored_or_default_plan.nodes} --base-port "
            f"{stored_or_default_plan.base_port}: omit these options, or choose another directory"
        )

    try:
        directory.mkdir(parents=True, exist_ok=True)
        temporary_path = path.with_suffix(".tmp")
        temporary_path.unlink(missing_ok=True)
        with temporary_path.open("x") as file:
            file.write(json.dumps(plan._asdict()) + "\n")
        temporary_path.replace(path)
    except OSError as error:
        raise errors.ConfigInvalid(f"--data-dir {directory}: {error.strerror or error}") from None
    return plan


class LocalNode:
    """One node of the cluster."""

    def __init__(
        self,
        directory: Path,
        number: int,
        plan: ClusterPlan,
        cluster_key_file: str | None = None,
        settings: Mapping[str, Any] | None = None,
        etcd: bool = False,
    ) -> None:
        self.number = number
        self.log_path = directory / f"node{number}.log"
        self.config_path = directory / f"node{number}.yaml"

        raft_addresses = [f"{HOST}:{plan.base_port + plan.nodes + index}" for index in range(plan.nodes)]
        self.settings = {
            "data_dir": str(directory / f"node{number}"),
            "client_listen": f"{HOST}:{plan.base_port + number - 1}",
            "raft_listen": raft_addresses[number - 1],
            "health_listen": f"{HOST}:{plan.base_port + 2 * plan.nodes + number - 1}",
            # A single node without seeds is a cluster of its own.
            "seed_nodes": raft_addresses if plan.nodes > 1 else [],
        }
        if etcd:
            self.settings["etcd_listen"] = f"{HOST}:{plan.base_port + 3 * plan.nodes + number - 1}"
        self.settings.update(settings or {})

        self.config: Config = load(flags={**self.settings, "cluster_key_file": cluster_key_file})
        if self.config.cluster_key_file:
            self.settings["cluster_key_file"] = str(Path(self.config.cluster_key_file).absolute())
        self._supervisor: SupervisorProcess | None = None

    @property
    def stdout(self) -> IO[bytes]:
        """The supervisor's output, which is readable when there is a startup status line or the node has exited."""
        return self._started_supervisor.stdout

    @property
    def pid(self) -> int | None:
        """The ID of the supervisor, from which all other processes of the node descend. None if it has exited."""
        return self._started_supervisor.pid

    def start(self) -> None:
        """Start the node without waiting. `read_status` reports the progress."""
        self.config_path.write_text(yaml.safe_dump(self.settings, sort_keys=False))
        with self.log_path.open("ab") as log_file:
            self._supervisor = SupervisorProcess(self.config, log_file)

    def read_status(self) -> str:
        """Return the next progress message, or an empty string when the node is ready. Raises the startup error.

        Blocks unless `stdout` is readable.
        """
        try:
            return self._started_supervisor.read_status()
        except errors.DanubeRaftError as error:
            raise errors.from_wire(error.code, f"node {self.number}: {error.message} (see {self.log_path})") from None

    def stop(self) -> None:
        """Request the node to stop, without waiting."""
        if self._supervisor is not None:
            self._supervisor.stop()

    def kill(self) -> None:
        """Kill the node with SIGKILL."""
        self._started_supervisor.kill()

    def wait(self) -> None:
        """Wait until the node has stopped, and kill it if that takes too long."""
        if self._supervisor is not None:
            self._supervisor.await_stop()
            self._supervisor.stdout.close()

    @property
    def _started_supervisor(self) -> SupervisorProcess:
        assert self._supervisor is not None, "the node has not been started"
        return self._supervisor


@contextlib.contextmanager
def running(
    directory: Path,
    plan: ClusterPlan,
    cluster_key_file: str | None = None,
    etcd: bool = False,
    node_settings: Callable[[int], Mapping[str, Any]] = lambda _number: {},
    **settings: Any,
) -> Iterator[list[LocalNode]]:
    """Start all nodes without waiting for readiness, and stop them when the block exits. Raises ConfigInvalid.

    With `etcd`, the nodes also serve etcd clients. `settings` apply to all nodes (see `danube_raft.config.Config`).
    `node_settings` returns those that override them for the node with a given number.
    """
    directory = directory.absolute()
    nodes = [
        LocalNode(directory, number, plan, cluster_key_file, {**settings, **node_settings(number)}, etcd)
        for number in range(1, plan.nodes + 1)
    ]
    try:
        for node in nodes:
            node.start()
        yield nodes
    finally:
        for node in nodes:
            node.stop()
        for node in nodes:
            node.wait()
