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
import select
import signal
import sys
from functools import partial

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from danube_raft.testing.processes import list_connections
from danube_raft.testing.proxy import Proxy
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, WAIT_S, RealNode, is_running, send_signal, until
from tests.support.nodes.server_process import kill_at_exit

BOOTSTRAP_WAIT_S = START_S
STATUS_MS = 500
UNKNOWN_SOURCE = "nobody"
"""The source of a connection whose owner exited before it could be identified."""


class ClusterNode(RealNode):
    """One node of a cluster, by its number from 0."""

    def __init__(self, number, data_dir, **settings):
        super().__init__(data_dir, **settings)
        self.number = number
        self.name = f"n{number}"
        self.arguments = ()
        self.python = sys.executable
        self.advertised = None
        """The address of an external proxy through which peers reach the node. Call `update_seeds` after setting it."""
        self.disk_failed_at = None
        """The time of the last disk failure that its current supervisor has seen."""

    def command(self, *arguments):
        """The command line, with the additional options of a cluster member."""
        _, *other_words = super().command(*arguments, *(self.arguments if arguments[:2] == ("node", "start") else ()))
        return [self.python, *other_words]

    def spawn(self):
        self.disk_failed_at = None
        process = super().spawn()
        kill_at_exit(process.pid)
        return process

    def kill_supervisor(self):
        """Send SIGKILL to the supervisor only, and wait until its children have exited too."""
        children = self.processes()[1:]
        self.track(children)
        self.process.kill()
        self.process.wait(WAIT_S)
        until(lambda: not any(map(is_running, children)), f"the children of {self.name} to exit")

    def signal(self, signal_number, role=None):
        """Signal all processes of the node, or only the child with that role."""
        processes = self.processes() if role is None else [until(lambda: self.child(role), f"a running {role}")]
        self.track(processes)
        send_signal(processes, signal_number)

    def pause(self):
        self.signal(signal.SIGSTOP)

    def resume(self):
        self.signal(signal.SIGCONT)


def has_voters(endpoints, expected):
    """Whether the members are exactly these nodes, by address and ID, and all are healthy voters."""
    with contextlib.suppress(DanubeRaftError), MetadataStore(endpoints) as store:
        rows = store.members()
        voters = {row["raft_addr"]: row["node_id"] for row in rows if row["kind"] == "voter" and row["reachable"]}
        return len(rows) == len(voters) and voters == expected
    return False


class RealCluster:
    """Nodes n0, n1, n2… that form one cluster."""

    def __init__(self, tmp_path, nodes=3, proxied=False, etcd=False, **settings):
        settings = {"log_level": "info", **settings}
        self.nodes = [ClusterNode(number, tmp_path / f"n{number}", **settings) for number in range(nodes)]
        ports = iter(free_ports(4 * nodes))
        for node in self.nodes:
            node.endpoint, node.raft_endpoint = (f"127.0.0.1:{next(ports)}" for _ in range(2))
        self.proxies = {}
        for node in self.nodes if proxied else ():
            port = next(ports)
            self.proxies[node.name] = Proxy(node.raft_endpoint, partial(self._owner, port), port)
        for node in self.nodes if etcd else ():
            node.environment["DANUBE_RAFT_ETCD_LISTEN"] = f"127.0.0.1:{next(ports)}"
        self.update_seeds()
        self.endpoints = [node.endpoint for node in self.nodes]
        self.manual_restarts = 0
        """The number of nodes that correctly stayed down after a fault, and that the test restarted."""

    def update_seeds(self):
        """Set every node's seeds to the current addresses of all nodes, effective at its next start."""
        addresses = [self.raft_address(node) for node in self.nodes]
        seeds = ("--seed-nodes", ",".join(addresses))
        for node in self.nodes:
            advertised = ("--raft-advertise", self.raft_address(node)) if self.proxies or node.advertised else ()
            node.arguments = (*advertised, *(seeds if len(addresses) > 1 else ()))

    def raft_address(self, node):
        """Where peers reach the node."""
        return self.proxies[node.name].endpoint if self.proxies else node.advertised or node.raft_endpoint

    # ---------------------------------------------------------------- observation

    def status(self, node):
        """The node's status, or None if it does not respond."""
        try:
            with MetadataStore(node.endpoint, timeout_ms=STATUS_MS) as store:
                return store.status()
        except DanubeRaftError:
            return None

    def await_status(self, node):
        """The status of a running node, which may need several attempts on a busy machine."""
        return self.until(lambda: self.status(node), f"the status of {node.name}")

    def leader(self):
        """The leader, if it and a majority agree on that. The newest term wins."""
        statuses = [(node, status) for node in self.nodes if (status := self.status(node))]
        for node, status in sorted(statuses, key=lambda pair: -pair[1]["term"]):
            if status["role"] == "leader":
                agreeing_count = sum(
                    (other["leader_id"], other["term"]) == (status["node_id"], status["term"]) for _, other in statuses
                )
                return node if agreeing_count > len(self.nodes) // 2 else None
        return None

    def await_leader(self, wait_s=BOOTSTRAP_WAIT_S):
        return self.until(self.leader, "a leader", wait_s)

    def follower(self):
        """A random node that is not the leader."""
        leader = self.await_leader()
        return random.choice([node for node in self.nodes if node is not leader])

    def await_converged(self, wait_s=BOOTSTRAP_WAIT_S):
        """Wait until every node responds, follows the same leader, and has applied everything committed before the
        call.
        """
        leader = self.await_leader(wait_s)
        commit_index = self.until(lambda: self.status(leader), "the leader's status", wait_s)["commit_index"]
        self.until(lambda: self._has_converged(commit_index), "all nodes to follow one leader", wait_s)

    def _has_converged(self, index):
        """All nodes must report the same leader and term in one round of queries, because leadership may change."""
        statuses = [status for node in self.nodes if (status := self.status(node))]
        leaders = [(status["node_id"], status["term"]) for status in statuses if status["role"] == "leader"]
        leaders_and_terms = {(status["leader_id"], status["term"]) for status in statuses}
        have_all_applied = len(statuses) == len(self.nodes) and all(
            node_status["applied_index"] >= index for node_status in statuses
        )
        return have_all_applied and len(leaders) == 1 and leaders_and_terms == set(leaders)

    def await_voters(self, nodes, wait_s=BOOTSTRAP_WAIT_S):
        """Wait until exactly these nodes are the members, as healthy voters at their current addresses."""
        expected = {self.raft_address(node): node.node_id for node in nodes}
        endpoints = [node.endpoint for node in nodes]
        self.until(lambda: has_voters(endpoints, expected), f"the voters {expected}", wait_s)

    def term(self):
        """The highest term of the nodes that respond."""
        statuses = self.until(lambda: list(filter(None, map(self.status, self.nodes))), "the status of any node")
        return max(int(status["term"]) for status in statuses)

    def store(self, preferred=0, **settings):
        """A client that prefers that node and fails over to the others."""
        order = [*self.endpoints[preferred:], *self.endpoints[:preferred]]
        return MetadataStore(order, **settings)

    def until(self, condition, description, wait_s=BOOTSTRAP_WAIT_S):
        """Like `real_node.until`, but a failure includes the nodes' output."""
        try:
            return until(condition, description, wait_s)
        except AssertionError as error:
            error.add_note(self.describe_nodes())
            raise

    def describe_nodes(self, lines=12):
        parts = []
        for node in self.nodes:
            text = node.log_path.read_text().splitlines() if node.log_path.exists() else []
            parts.append("\n".join([f"--- {node.name} {self.status(node)}", *text[-lines:]]))
        return "\n".join(parts)

    # ---------------------------------------------------------------- faults

    def kill_everything(self):
        """SIGKILL to every process of every node, as close together as possible."""
        process_trees = [node.processes() for node in self.nodes]
        for node, process_tree in zip(self.nodes, process_trees, strict=True):
            node.track(process_tree)
        send_signal(itertools.chain(*process_trees), signal.SIGKILL)
        for node in self.nodes:
            node.kill_all()
        until(lambda: not any(map(is_running, itertools.chain(*process_trees))), "killed processes to exit")

    def restart(self, *nodes):
        """Start nodes whose supervisors have exited, all at once, and wait until each serves."""
        for node in nodes:
            node.spawn()
        for node in nodes:
            node.await_ready()

    def isolate(self, node):
        """Drop all traffic between the node and its peers, in both directions. Connections stay open."""
        self.proxies[node.name].black_hole()
        for name, proxy in self.proxies.items():
            if name != node.name:
                proxy.black_hole(node.name)

    def drop_traffic(self, source, target):
        """Drop all traffic from one node to another, in that direction only."""
        self.proxies[target.name].black_hole(source.name)

    def heal(self):
        for proxy in self.proxies.values():
            proxy.heal()

    def _owner(self, target_port, source_port):
        """The node that has this connection."""
        owners = (node.name for node in self.nodes if (source_port, target_port) in list_connections(node.processes()))
        return next(owners, UNKNOWN_SOURCE)

    # ---------------------------------------------------------------- lifecycle

    def start(self):
        """Start all at once; wait until they serve under one leader."""
        self.restart(*self.nodes)
        self.await_converged()
        return self

    def close(self):
        """Kill all running processes, and verify that none is left."""
        with contextlib.ExitStack() as stack:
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


def hold_for(seconds):
    """Let a fault last for `seconds`. Use this only for an intended duration, never to wait for a condition."""
    select.select([], [], [], seconds)
