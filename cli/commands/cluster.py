"""`danube-raft cluster start`: run a local cluster in the foreground."""

from __future__ import annotations

import selectors
import shlex
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..exit_codes import FAILED, FINE
from ..options import CLIENT_PORT, SetOption, assigned_settings, command_group, plain_option, setting_option
from ..output import line

if TYPE_CHECKING:
    from danube_raft.node.embed.local_cluster import LocalNode

app = command_group("cluster", "Run a local cluster for development and testing.")

NODES = 3
NODES_MAX = 7
DATA_DIR = "./danube-cluster"
PER_NODE = frozenset(
    ("data_dir", "seed_nodes", "raft_listen", "client_listen", "health_listen", "etcd_listen", "raft_advertise",
     "client_advertise", "etcd_advertise")
)  # fmt: skip
"""Settings that follow from the directory and the ports of the cluster, so `--set` must not change them."""


@app.command()
def start(
    nodes: Annotated[
        int | None,
        plain_option("N", f"Number of nodes. [default: {NODES}]", min=1, max=NODES_MAX),
    ] = None,
    data_dir: Annotated[str, plain_option("DIR", "Directory for the data and the log files of all nodes.")] = DATA_DIR,
    base_port: Annotated[
        int | None,
        plain_option(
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
    from danube_raft.config import named_path
    from danube_raft.errors import PortInUse
    from danube_raft.node.embed.local_cluster import ClusterPlan, has_data, load_or_create_plan, running
    from danube_raft.node.system.signals import StopRequest

    settings = _shared_settings(assignments, cluster_key_file)
    cluster_key_file = settings.pop("cluster_key_file", cluster_key_file)
    stop = StopRequest()
    directory = named_path("--data-dir", data_dir)
    plan = load_or_create_plan(directory, nodes, base_port, ClusterPlan(NODES, CLIENT_PORT))
    keeps_ports = has_data(directory)
    try:
        with (
            running(directory, plan, cluster_key_file, etcd, **settings) as members,
            selectors.DefaultSelector() as selector,
        ):
            selector.register(stop.descriptor, selectors.EVENT_READ)
            for node in members:
                selector.register(node.stdout, selectors.EVENT_READ, node)
            raise typer.Exit(_attend(selector, members, data_dir) or stop.exit_code)
    except PortInUse as error:
        way_out = "choose other ports with `cluster start --base-port PORT`"
        if keeps_ports:
            way_out = "stop the process that uses the port, because an existing cluster keeps its ports"
        raise PortInUse(f"{error.message}; {way_out}") from None


def _shared_settings(assignments: list[str] | None, cluster_key_file: str | None) -> dict[str, str]:
    """Return the settings of `--set`, which apply to all nodes. Raises typer.BadParameter or ConfigInvalid."""
    from danube_raft.config import documentation, load

    settings = assigned_settings(assignments, () if cluster_key_file is None else ("cluster_key_file",))
    if fixed := sorted(PER_NODE & settings.keys()):
        raise typer.BadParameter(
            f"--set {fixed[0]}: `cluster start` derives this setting from --data-dir, --nodes, --base-port and --etcd"
        )
    if not settings.keys() <= documentation().keys():
        # Reject an unknown setting now, because its name could match an argument of `running`.
        load(flags=settings)
    return settings


def _attend(selector: selectors.BaseSelector, members: list[LocalNode], data_dir: str) -> int:
    """Wait for a signal or until all nodes have exited, and return the exit code."""
    missing, alive = {member.number for member in members}, len(members)
    while alive:
        for key, _ in selector.select():
            node: LocalNode | None = key.data
            if node is None:
                return FINE
            if node.number in missing:
                doing = node.news()
                if doing:
                    print(f"node {node.number}: {doing}", file=sys.stderr, flush=True)
                    continue
                missing.discard(node.number)
                if not missing:
                    endpoints = ",".join(member.config.client_address for member in members)
                    line(f"ready endpoints={endpoints} data_dir={data_dir}")
                    print(f"In another terminal: {_first_step(members[0])}", file=sys.stderr, flush=True)
                    if members[0].config.etcd_listen:
                        ports = ",".join(member.config.etcd_listen for member in members)
                        print(f"Or with etcdctl: export ETCDCTL_ENDPOINTS={ports}", file=sys.stderr, flush=True)
            else:
                selector.unregister(key.fileobj)
                alive -= 1
                _report_end(node)
    return FAILED


def _program() -> list[str]:
    """Return the command that runs `danube-raft` in this environment."""
    found = shutil.which("danube-raft")
    here = found is not None and Path(found).resolve() == Path(sys.argv[0]).resolve()
    if sys.argv[0].endswith("__main__.py"):
        return [sys.executable, "-m", "danube_raft"]
    return ["danube-raft"] if here else [sys.argv[0]]


def _first_step(node: LocalNode) -> str:
    """Return an example command for this cluster that the user can paste."""
    words = _program()
    if node.config.client_address != f"127.0.0.1:{CLIENT_PORT}":
        words += ["--endpoints", node.config.client_address]
    return shlex.join([*words, "put", "/topics/orders", '{"partitions": 3}'])


def _report_end(node: LocalNode) -> None:
    again = shlex.join([*_program(), "node", "start", "--config", str(node.config_path)])
    print(
        f"node {node.number} has exited: see {node.log_path}. To restart it: {again}",
        file=sys.stderr,
        flush=True,
    )
