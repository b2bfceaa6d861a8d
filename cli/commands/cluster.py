"""`danube-raft cluster start`: run a whole cluster on this machine, in the foreground."""

from __future__ import annotations

import selectors
import shlex
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..exit_codes import FAILED, FINE
from ..options import CLIENT_PORT, command_group, plain_option, setting_option
from ..output import line

if TYPE_CHECKING:
    from danube_raft.node.embed.local_cluster import LocalNode

app = command_group("cluster", "Run a whole cluster on this machine, to try it out.")

NODES = 3
NODES_MAX = 7
DATA_DIR = "./danube-cluster"


@app.command()
def start(
    nodes: Annotated[
        int | None,
        plain_option("N", f"Number of nodes. [default: {NODES}]", min=1, max=NODES_MAX),
    ] = None,
    data_dir: Annotated[
        str, plain_option("DIR", "Directory for the data and the log files of all nodes.")
    ] = DATA_DIR,
    base_port: Annotated[
        int | None,
        plain_option(
            "PORT",
            f"First of the ports that the cluster uses, 3 for each node, 4 with --etcd. [default: {CLIENT_PORT}]",
            min=1,
            max=65_535,
        ),
    ] = None,
    cluster_key_file: Annotated[str | None, setting_option("cluster_key_file")] = None,
    etcd: Annotated[bool, typer.Option("--etcd", help="Serve etcd's clients, too.")] = False,
) -> None:
    """Start a cluster and run it in the foreground, until Ctrl-C.

    Prints one line `ready endpoints=…` as soon as the cluster accepts writes: pass these endpoints to the other commands.
    The next start with the same directory continues the same cluster.
    """
    from danube_raft.config import named_path
    from danube_raft.errors import PortInUse
    from danube_raft.node.embed.local_cluster import ClusterPlan, has_data, running, settle_plan
    from danube_raft.node.system.signals import StopRequest

    stop = StopRequest()
    directory = named_path("--data-dir", data_dir)
    plan = settle_plan(directory, nodes, base_port, ClusterPlan(NODES, CLIENT_PORT))
    keeps_ports = has_data(directory)
    try:
        with (
            running(directory, plan, cluster_key_file, etcd) as members,
            selectors.DefaultSelector() as selector,
        ):
            selector.register(stop.descriptor, selectors.EVENT_READ)
            for node in members:
                selector.register(node.stdout, selectors.EVENT_READ, node)
            raise typer.Exit(_attend(selector, members, data_dir) or stop.exit_code)
    except PortInUse as error:
        way_out = "choose other ports with `cluster start --base-port PORT`"
        if keeps_ports:
            way_out = "stop the program that uses it, since a cluster keeps its ports"
        raise PortInUse(f"{error.message}; {way_out}") from None


def _attend(selector: selectors.BaseSelector, members: list[LocalNode], data_dir: str) -> int:
    """Wait for a signal, or until all nodes have ended; the exit code."""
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
                        print(
                            f"Or with etcdctl: export ETCDCTL_ENDPOINTS={ports}", file=sys.stderr, flush=True
                        )
            else:
                selector.unregister(key.fileobj)
                alive -= 1
                _report_end(node)
    return FAILED


def _program() -> list[str]:
    """What to type here for `danube-raft`."""
    found = shutil.which("danube-raft")
    here = found is not None and Path(found).resolve() == Path(sys.argv[0]).resolve()
    if sys.argv[0].endswith("__main__.py"):
        return [sys.executable, "-m", "danube_raft"]
    return ["danube-raft"] if here else [sys.argv[0]]


def _first_step(node: LocalNode) -> str:
    """A command for this cluster, as it can be typed here."""
    words = _program()
    if node.config.client_address != f"127.0.0.1:{CLIENT_PORT}":
        words += ["--endpoints", node.config.client_address]
    return shlex.join([*words, "put", "/topics/orders", '{"partitions": 3}'])


def _report_end(node: LocalNode) -> None:
    again = shlex.join([*_program(), "node", "start", "--config", str(node.config_path)])
    print(
        f"node {node.number} has ended: see {node.log_path}. To start it again: {again}",
        file=sys.stderr,
        flush=True,
    )
