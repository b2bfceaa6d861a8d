"""Real clusters for process tests. The nodes are started as a user would start them, and discover each other through
their seeds.

Each node is a `RealNode` with its own data directory and ports. With `proxied=True`, each node advertises the address
of its own proxy. The proxy identifies the connecting peer by the process that owns the connection, so faults can be
injected per directed link.

`with RealCluster(tmp_path) as cluster:` starts all nodes and waits until they serve. On exit, it always kills their
processes and verifies that they are gone. If the test process itself is killed, a guard process kills them.
"""

import contextlib
import itertools
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
from ports import free_ports
from proxy import Proxy
from real_node import PROCESSES, START_S, WAIT_S, RealNode, runs, until

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError

FORM_WAIT_S = START_S
STATUS_MS = 500
NOBODY = "nobody"
"""Source of a connection whose owner has gone before it could be found."""


GUARD = """
import os, signal, sys

signal.signal(signal.SIGINT, signal.SIG_IGN)
started = {}
for line in sys.stdin:
    pid, at = line.split()
    started[int(pid)] = at
for pid, at in started.items():
    try:
        with open(f"/proc/{pid}/stat") as stat:
            if stat.read().rsplit(")", 1)[1].split()[19] == at:
                os.kill(pid, signal.SIGKILL)
    except (FileNotFoundError, ProcessLookupError):
        pass
"""
"""Kills the processes that it was told of when its standard input ends; a process is known by its pid and the time
when it started, so a pid that was given to another one since is left alone."""


class Guard:
    """A process of its own that outlives this one, for as long as it takes to kill what it was told of."""

    def __init__(self):
        self._process = subprocess.Popen(
            [sys.executable, "-S", "-c", GUARD], stdin=subprocess.PIPE, text=True, start_new_session=True
        )

    def watch(self, pid):
        started = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[19]
        self._process.stdin.write(f"{pid} {started}\n")
        self._process.stdin.flush()

    def close(self):
        self._process.stdin.close()
        self._process.wait(WAIT_S)


class ClusterNode(RealNode):
    """One node of a cluster, by its number from 0."""

    def __init__(self, number, data_dir, guard, **settings):
        super().__init__(data_dir, **settings)
        self._guard = guard
        self.number = number
        self.name = f"n{number}"
        self.arguments = ()
        self.python = sys.executable
        self.advertised = None
        """The address of an external proxy through which peers reach the node. Call `seed` after setting it."""
        self.disk_failed_at = None
        """When its disk failed the last time, as far as its running supervisor can know."""

    def command(self, *arguments):
        """With what a member of a cluster is told beside the rest."""
        _, *rest = super().command(
            *arguments, *(self.arguments if arguments[:2] == ("node", "start") else ())
        )
        return [self.python, *rest]

    def spawn(self):
        self.disk_failed_at = None
        process = super().spawn()
        self._guard.watch(process.pid)
        return process

    def kill_supervisor(self):
        """SIGKILL to the parent alone; returns when its children have gone too, as they must."""
        children = self.family()[1:]
        self.saw(children)
        self.process.kill()
        self.process.wait(WAIT_S)
        until(lambda: not any(map(runs, children)), f"the children of {self.name} to end")

    def signal(self, number, role=None):
        """To all processes of the node, or to the child of that role."""
        chosen = self.family() if role is None else [until(lambda: self.child(role), f"a running {role}")]
        self.saw(chosen)
        for process in chosen:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def stop_all(self):
        self.signal(signal.SIGSTOP)

    def resume(self):
        self.signal(signal.SIGCONT)

    def owns(self, port):
        """Whether one of its processes has a connection from that local port."""
        for process in self.family():
            with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                if any(one.laddr and one.laddr.port == port for one in process.net_connections("tcp4")):
                    return True
        return False


def has_voters(endpoints, wanted):
    """Whether the members are these nodes, address and id, all of them healthy voters."""
    with contextlib.suppress(DanubeRaftError), MetadataStore(endpoints) as store:
        rows = store.members()
        found = {
            row["raft_addr"]: row["node_id"] for row in rows if row["kind"] == "voter" and row["reachable"]
        }
        return len(rows) == len(found) and found == wanted
    return False


class RealCluster:
    """Nodes n0, n1, n2… that form one cluster."""

    def __init__(self, tmp_path, nodes=3, proxied=False, etcd=False, **settings):
        settings = {"log_level": "info", **settings}
        self._guard = Guard()
        self.nodes = [
            ClusterNode(number, tmp_path / f"n{number}", self._guard, **settings) for number in range(nodes)
        ]
        ports = iter(free_ports(4 * nodes))
        for node in self.nodes:
            node.endpoint, node.raft_endpoint = (f"127.0.0.1:{next(ports)}" for _ in range(2))
        self.proxies = {
            node.name: Proxy(node.raft_endpoint, self._owner, next(ports)) for node in self.nodes if proxied
        }
        for node in self.nodes if etcd else ():
            node.environment["DANUBE_RAFT_ETCD_LISTEN"] = f"127.0.0.1:{next(ports)}"
        self.seed()
        self.endpoints = [node.endpoint for node in self.nodes]
        self.started_by_hand = 0
        """Nodes that stayed down after a fault as they must, and were started again by the test."""

    def seed(self):
        """From its next start on, every node has the present addresses of all as its seeds."""
        addresses = [self.raft_address(node) for node in self.nodes]
        seeds = ("--seed-nodes", ",".join(addresses))
        for node in self.nodes:
            advertised = (
                ("--raft-advertise", self.raft_address(node)) if self.proxies or node.advertised else ()
            )
            node.arguments = (*advertised, *(seeds if len(addresses) > 1 else ()))

    def raft_address(self, node):
        """Where peers reach the node."""
        return self.proxies[node.name].endpoint if self.proxies else node.advertised or node.raft_endpoint

    # ---------------------------------------------------------------- observation

    def status(self, node):
        """What it says of itself; None if it does not answer."""
        try:
            with MetadataStore(node.endpoint, timeout_ms=STATUS_MS) as store:
                return store.status()
        except DanubeRaftError:
            return None

    def leader(self):
        """The node that leads, if it and a majority agree on it; of several terms the newest counts."""
        found = [(node, status) for node in self.nodes if (status := self.status(node))]
        for node, status in sorted(found, key=lambda each: -each[1]["term"]):
            if status["role"] == "leader":
                agree = sum(
                    (other["leader_id"], other["term"]) == (status["node_id"], status["term"])
                    for _, other in found
                )
                return node if agree > len(self.nodes) // 2 else None
        return None

    def await_leader(self, wait_s=FORM_WAIT_S):
        return self.until(self.leader, "a leader", wait_s)

    def follower(self):
        """A node that does not lead, another one each time if chance will have it."""
        leader = self.await_leader()
        return random.choice([node for node in self.nodes if node is not leader])

    def await_whole(self, wait_s=FORM_WAIT_S):
        """Every node answers, follows the one leader and has applied what was committed when this was asked."""
        leader = self.await_leader(wait_s)
        asked = self.until(lambda: self.status(leader), "the leader's status", wait_s)["commit_index"]
        self.until(lambda: self._is_whole(asked), "all nodes to follow one leader", wait_s)

    def _is_whole(self, index):
        """Who led a moment ago may lead no more: all name the same leader and term, in one round of questions."""
        found = [status for node in self.nodes if (status := self.status(node))]
        leaders = [(status["node_id"], status["term"]) for status in found if status["role"] == "leader"]
        followed = {(status["leader_id"], status["term"]) for status in found}
        everybody = len(found) == len(self.nodes) and all(own["applied_index"] >= index for own in found)
        return everybody and len(leaders) == 1 and followed == set(leaders)

    def await_voters(self, nodes, wait_s=FORM_WAIT_S):
        """These are the members now, as healthy voters under their present addresses."""
        wanted = {self.raft_address(node): node.node_id for node in nodes}
        endpoints = [node.endpoint for node in nodes]
        self.until(lambda: has_voters(endpoints, wanted), f"the voters {wanted}", wait_s)

    def term(self):
        return max(int(status["term"]) for node in self.nodes if (status := self.status(node)))

    def store(self, preferred=0, **settings):
        """A client that asks that node first and the others after it."""
        order = [*self.endpoints[preferred:], *self.endpoints[:preferred]]
        return MetadataStore(order, **settings)

    def until(self, condition, what, wait_s=FORM_WAIT_S):
        """As the function; a failure tells what the nodes said."""
        try:
            return until(condition, what, wait_s)
        except AssertionError as error:
            error.add_note(self.told())
            raise

    def told(self, lines=12):
        parts = []
        for node in self.nodes:
            text = node.log_path.read_text().splitlines() if node.log_path.exists() else []
            parts.append("\n".join([f"--- {node.name} {self.status(node)}", *text[-lines:]]))
        return "\n".join(parts)

    # ---------------------------------------------------------------- faults

    def kill_everything(self):
        """SIGKILL to every process of every node, as close together as possible."""
        families = [node.family() for node in self.nodes]
        for node, family in zip(self.nodes, families, strict=True):
            node.saw(family)
        for process in itertools.chain(*families):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        for node in self.nodes:
            node.kill_all()
        until(lambda: not any(map(runs, itertools.chain(*families))), "killed processes to end")

    def restart(self, *nodes):
        """Start nodes whose supervisors have ended, all at once, and wait until each serves."""
        for node in nodes:
            node.spawn()
        for node in nodes:
            node.await_ready()

    def isolate(self, node):
        """Nothing passes between the node and the others, in neither direction; connections stay."""
        self.proxies[node.name].black_hole()
        for name, proxy in self.proxies.items():
            if name != node.name:
                proxy.black_hole(node.name)

    def silence(self, source, target):
        """Nothing passes from one node to another; the other way is open."""
        self.proxies[target.name].black_hole(source.name)

    def heal(self):
        for proxy in self.proxies.values():
            proxy.heal()

    def _owner(self, port):
        return next((node.name for node in self.nodes if node.owns(port)), NOBODY)

    # ---------------------------------------------------------------- life

    def start(self):
        """Start all at once; wait until they serve under one leader."""
        self.restart(*self.nodes)
        self.await_whole()
        return self

    def close(self):
        """Kill what runs; nothing may be left."""
        with contextlib.ExitStack() as stack:
            stack.callback(self._guard.close)
            for proxy in self.proxies.values():
                stack.callback(proxy.close)
            for node in self.nodes:
                stack.callback(node.__exit__, None, None, None)

    def survivors(self):
        """Processes of any node and boot that still run."""
        return [process for node in self.nodes for process in node.survivors()]

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, kind, error, trace):
        self.close()


def waited(seconds):
    """Let a fault last. It is a length of time that is meant here, not a guess at how long something takes."""
    end = time.monotonic() + seconds
    until(lambda: time.monotonic() >= end, "a fault to last", seconds + 1)


__all__ = [
    "PROCESSES",
    "ClusterNode",
    "Guard",
    "RealCluster",
    "has_voters",
    "waited",
]
