"""`danube-raft cluster start`: run a local cluster in the foreground."""

from __future__ import annotations

import selectors
import shlex
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from danube_raft.errors import PortInUse

from ..exit_codes import FAILED, SUCCESS
from ..options import CLIENT_PORT, SetOption, command_group, option_without_env, parse_assignments, setting_option
from ..output import print_line

if TYPE_CHECKING:
    from danube_raft.launch.embed.local_cluster import LocalNode

app = command_group("cluster", "Run a local cluster for development and testing.")

DEFAULT_NODE_COUNT = 3
MAX_NODE_COUNT = 7
DEFAULT_DATA_DIR = "./danube-cluster"
PER_NODE_SETTINGS = frozenset(
    ("data_dir", "seed_nodes", "raft_listen", "client_listen", "health_listen", "etcd_listen", "raft_advertise",
     "client_advertise", "etcd_advertise")
)  # fmt: skip
"""Settings that follow from the directory and the ports of the cluster, so `--set` must not change them."""


@app.command()
def start(
    nodes: Annotated[
        int | None,
        option_without_env("N", f"Number of nodes. [default: {DEFAULT_NODE_COUNT}]", min=1, max=MAX_NODE_COUNT),
    ] = None,
    data_dir: Annotated[
        str, option_without_env("DIR", "Directory for the data and the log files of all nodes.")
    ] = DEFAULT_DATA_DIR,
    base_port: Annotated[
        int | None,
        option_without_env(
            "PORT",
            f"First port of the cluster. Each node uses 3 ports, or 4 with --etcd. [default: {CLIENT_PORT}]",
            min=1,
            max=65_535,
        ),
    ] = None,
    cluster_key_file: Annotated[str | None, setting_option("cluster_key_file")] = None,
    etcd: Annotated[bool, typer.Option("--etcd", help="Also serve the etcd v3 API.")] = False,
    assignments: SetOption = None,
) -> None:
    """Start a local cluster and run it until Ctrl-C.

    Prints `ready endpoints=…` as soon as the cluster accepts writes. Pass these endpoints to other commands. Starting
    again with the same directory resumes the same cluster.

    --set applies to every node. It cannot change addresses, seed nodes or data directories.
    """
    from danube_raft.config import parse_path
    from danube_raft.launch.embed.local_cluster import ClusterPlan, has_data, load_or_create_plan, running
    from danube_raft.node.system.signals import StopRequest

    settings: dict[str, Any] = _parse_cluster_wide_settings(assignments, cluster_key_file)
    cluster_key_file = settings.pop("cluster_key_file", cluster_key_file)
    stop_request = StopRequest()
    directory = parse_path("--data-dir", data_dir)
    cluster_plan = load_or_create_plan(directory, nodes, base_port, ClusterPlan(DEFAULT_NODE_COUNT, CLIENT_PORT))
    is_existing_cluster = has_data(directory)

    try:
        with (
            running(directory, cluster_plan, cluster_key_file, etcd, **settings) as members,
            selectors.DefaultSelector() as selector,
        ):
            selector.register(stop_request.descriptor, selectors.EVENT_READ)
            for node in members:
                selector.register(node.stdout, selectors.EVENT_READ, node)
            raise typer.Exit(_supervise(selector, members, data_dir) or stop_request.exit_code)
    except PortInUse as error:
        advice = "choose other ports with `cluster start --base-port PORT`"
        if is_existing_cluster:
            advice = "stop the process that uses the port, because an existing cluster keeps its ports"
        raise PortInUse(f"{error.message}; {advice}") from None


def _parse_cluster_wide_settings(assignments: list[str] | None, cluster_key_file: str | None) -> dict[str, str]:
    """Return the settings of `--set`, which apply to all nodes. Raises typer.BadParameter or ConfigInvalid."""
    from danube_raft.config import load, setting_descriptions

    settings = parse_assignments(assignments, () if cluster_key_file is None else ("cluster_key_file",))
    if per_node_names := sorted(PER_NODE_SETTINGS & settings.keys()):
        raise typer.BadParameter(
            f"--set {per_node_names[0]}: `cluster start` derives this setting from --data-dir, --nodes, --base-port "
            "and --etcd"
        )
    if not settings.keys() <= setting_descriptions().keys():
        # Reject an unknown setting now, because its name could match an argument of `running`.
        load(flags=settings)
    return settings


def _supervise(selector: selectors.BaseSelector, members: list[LocalNode], data_dir: str) -> int:
    """Wait for a signal or until all nodes have exited, and return the exit code."""
    starting_nodes = {member.number for member in members}
    running_count = len(members)
    while running_count:
        for selector_key, _ in selector.select():
            node: LocalNode | None = selector_key.data
            if node is None:
                return SUCCESS
            if node.number in starting_nodes:
                if progress_text := node.read_status():
                    print(f"node {node.number}: {progress_text}", file=sys.stderr)
                    continue
                starting_nodes.discard(node.number)
                if not starting_nodes:
                    _announce_ready(members, data_dir)
            else:
                selector.unregister(selector_key.fileobj)
                running_count -= 1
                command = shlex.join([*_cli_command(), "node", "start", "--config", str(node.config_path)])
                print(f"node {node.number} has exited: see {node.log_path}. To restart it: {command}", file=sys.stderr)
    return FAILED


def _announce_ready(members: list[LocalNode], data_dir: str) -> None:
    """Print the line that scripts parse to stdout, and examples for the user to stderr."""
    endpoints = ",".join(member.config.client_address for member in members)
    print_line(f"ready endpoints={endpoints} data_dir={data_dir}")
    print(f"In another terminal: {_example_command(members[0])}", file=sys.stderr)
    if members[0].config.etcd_listen:
        etcd_endpoints = ",".join(member.config.etcd_listen for member in members)
        print(f"Or with etcdctl: export ETCDCTL_ENDPOINTS={etcd_endpoints}", file=sys.stderr)


def _cli_command() -> list[str]:
    """Return the command that runs `danube-raft` in this environment."""
    executable = shutil.which("danube-raft")
    is_on_path = executable is not None and Path(executable).resolve() == Path(sys.argv[0]).resolve()
    if sys.argv[0].endswith("__main__.py"):
        return [sys.executable, "-m", "danube_raft"]
    return ["danube-raft"] if is_on_path else [sys.argv[0]]


def _example_command(node: LocalNode) -> str:
    """Return an example command for this cluster that the user can paste."""
    command_words = _cli_command()
    if node.config.client_address != f"127.0.0.1:{CLIENT_PORT}":
        command_words += ["--endpoints", node.config.client_address]
    return shlex.join([*command_words, "put", "/topics/orders", '{"partitions": 3}'])
