"""Collects the status of all nodes in a cluster, for `doctor`, `top` and the web UI.

The nodes are queried concurrently, so dead nodes cost one timeout. A survey needs no leader and writes nothing.
Any field may be missing, because nodes return fewer fields to non-admin users and 0.1.0 nodes report fewer fields.
"""

from __future__ import annotations

import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TypeVar, cast

from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import DanubeRaftError, NoConnection, Timeout
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.status import MemberStatus, NodeDiagnostics, NodeStatus

T = TypeVar("T")
R = TypeVar("R")

KNOCK_S = 0.5
"""Timeout of the TCP connection probe that is sent to an unresponsive node."""

REFUSES, HANGS, UNREACHABLE, UNRESOLVED = "refuses", "hangs", "unreachable", "unresolved"


@dataclass
class SeenNode:
    """A cluster member, or a bare endpoint if the membership is unknown."""

    endpoint: str
    member: MemberStatus = field(default_factory=lambda: cast("MemberStatus", {}))
    """The node's row in the result of `members`; empty for a bare endpoint."""
    status: NodeStatus = field(default_factory=NodeStatus)
    """The node's status response; empty if it did not respond."""
    diagnostics: NodeDiagnostics = field(default_factory=NodeDiagnostics)
    error: str = ""
    silence: str = ""
    """For an unresponsive node, the result of probing its port: REFUSES, HANGS, UNREACHABLE or UNRESOLVED."""
    raft_port: str = ""
    """For a member whose client port refuses connections: the result of connecting to its Raft port, as in `silence`."""
    advertised_port: str = ""
    """For a member that responds at an endpoint it does not advertise: the result of probing the advertised address."""
    is_foreign: bool = False
    """Whether the node's cluster ID differs from the most common cluster ID in the survey."""
    answer_ms: float = 0.0
    clock_ms: float | None = None
    """How far the node's clock is ahead of this host's clock, accurate to half of `answer_ms`."""

    @property
    def name(self) -> str:
        """The node's client address."""
        return str(self.member.get("client_addr") or self.endpoint)

    @property
    def leads(self) -> bool:
        return self.status.get("role") == "leader"


@dataclass
class Survey:
    """The responses of all nodes."""

    nodes: list[SeenNode]
    history: Sequence[MemberChangeRecord] = ()
    """Recent membership changes. They are fetched only if the cluster has learners."""

    @property
    def answering(self) -> list[SeenNode]:
        return [node for node in self.nodes if node.status]

    @property
    def leader(self) -> SeenNode | None:
        """The responding leader. If several nodes claim leadership, the node with the highest term."""
        return max((node for node in self.nodes if node.leads), key=lambda node: node.status["term"], default=None)

    @property
    def leader_name(self) -> str:
        """The leader, even if only its followers respond; empty if no responding node has a leader."""
        if self.leader is not None:
            return self.leader.name
        followers = [node.status for node in self.answering if node.status.get("leader_id")]
        return self.name_of(max(followers, key=lambda status: status["term"])["leader_id"]) if followers else ""

    def name_of(self, node_id: int) -> str:
        """Return a member's client address, or "node ID" if the member is unknown."""
        return next((node.name for node in self.nodes if node.member.get("node_id") == node_id), f"node {node_id}")


def at_once(ask: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call `ask` on all items concurrently and return the results in order."""
    items = list(items)
    with ThreadPoolExecutor(len(items) or 1) as threads:
        return list(threads.map(ask, items))


def _knock(endpoint: str) -> str:
    """Probe a port with a TCP connection, to distinguish an exited process, a hung process and an unreachable host."""
    host, _, port = endpoint.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), KNOCK_S).close()
    except ConnectionRefusedError:
        return REFUSES
    except (socket.gaierror, UnicodeError):
        return UNRESOLVED
    except (OSError, ValueError):
        return UNREACHABLE
    return HANGS


def _probe_other_port(node: SeenNode) -> None:
    """Check the member's other address where the endpoint alone would mislead."""
    if node.silence == REFUSES:
        node.raft_port = _knock(node.member["raft_addr"])
    elif node.status and node.endpoint != node.name:
        node.advertised_port = _knock(node.name)


def _mark_foreign(nodes: list[SeenNode]) -> None:
    """Mark nodes outside the most common cluster ID as not serving."""
    clusters = Counter(node.status["cluster_id"] for node in nodes if node.status.get("cluster_id"))
    for node in nodes:
        if (own := node.status.get("cluster_id")) and own != (usual := clusters.most_common(1)[0][0]):
            node.error = f"it belongs to cluster {own}, but the other nodes belong to cluster {usual}"
            node.status, node.diagnostics, node.clock_ms, node.is_foreign = {}, {}, None, True


class Surveyor:
    """Takes repeated surveys. It remembers the members, so it keeps working if the initial endpoints go down."""

    def __init__(self, store: MetadataStore, endpoints: str, *, diagnostics: bool = True) -> None:
        self._store = store
        self._endpoints = Endpoints.parse(endpoints).names
        self._wants_diagnostics = diagnostics
        self._members: list[MemberStatus] = []

    def take(self) -> Survey:
        """Query all nodes."""
        asked = self._ask_all([*self._endpoints, *(row["client_addr"] for row in self._members)], {})
        _mark_foreign(list(asked.values()))
        self._members = self._find_members(Survey(list(asked.values())))
        if not self._members:
            return Survey(list(asked.values()))
        by_id = {node.status["node_id"]: node for node in asked.values() if node.status}
        asked = self._ask_all([row["client_addr"] for row in self._members if row["node_id"] not in by_id], asked)
        by_id |= {node.status["node_id"]: node for node in asked.values() if node.status}
        if any(row["reachable"] and row["node_id"] not in by_id for row in self._members):
            # The member may have exited just before the survey. The leader has had the time of our timeout to notice.
            self._refresh_members(Survey(list(asked.values())))
        nodes = []
        for row in sorted(self._members, key=lambda row: row["client_addr"]):
            node = by_id.get(row["node_id"]) or asked[row["client_addr"]]
            if node.status and node.status["node_id"] != row["node_id"]:
                node = SeenNode(
                    node.endpoint,
                    error=f"the address is served by node {node.status['node_id']} instead of member {row['node_id']}",
                )
            # Several members may advertise one address.
            nodes.append(replace(node, member=row))
        if self._wants_diagnostics:
            at_once(_probe_other_port, nodes)
        listed = {node.endpoint for node in nodes}
        survey = Survey(nodes + [node for node in asked.values() if node.is_foreign and node.endpoint not in listed])
        if survey.leader is not None and any(row["kind"] == "learner" for row in self._members):
            with suppress(DanubeRaftError):
                survey.history = self._store.member_history()
        return survey

    def _refresh_members(self, survey: Survey) -> None:
        """Update what the leader reports about the known members."""
        with suppress(DanubeRaftError):
            leader = survey.leader
            rows = (leader and self._store.status(leader.endpoint).get("members")) or self._store.members()
            reachable = {row["node_id"]: row["reachable"] for row in rows}
            self._members = [row | {"reachable": reachable.get(row["node_id"])} for row in self._members]

    def _find_members(self, survey: Survey) -> list[MemberStatus]:
        """Return the members as reported by the leader, or else by any node, or else from the previous survey."""
        best = survey.leader or max(
            survey.answering,
            key=lambda node: (bool(node.status.get("leader_id")), node.status.get("commit_index", 0)),
            default=None,
        )
        if best is not None and best.status.get("members") and (best.leads or not best.status["leader_id"]):
            return list(best.status["members"])
        if best is not None:
            with suppress(DanubeRaftError):
                return self._store.members()
            if best.status.get("members"):
                return list(best.status["members"])
        return [row | {"is_leader": False, "reachable": None, "lag_entries": None} for row in self._members]

    def _ask_all(self, endpoints: Iterable[str], asked: dict[str, SeenNode]) -> dict[str, SeenNode]:
        new = [endpoint for endpoint in dict.fromkeys(endpoints) if endpoint not in asked]
        return asked | dict(zip(new, at_once(self._ask, new), strict=True))

    def _ask(self, endpoint: str) -> SeenNode:
        node = SeenNode(endpoint)
        try:
            node.status = self._store.status(endpoint)
        except DanubeRaftError as error:
            node.error = error.message
            node.silence = _knock(endpoint) if isinstance(error, NoConnection | Timeout) else ""
            return node
        # Only admins receive the counters. 0.1.0 nodes report no version and do not support diagnostics.
        if self._wants_diagnostics and "counters" in node.status and "version" in node.status:
            began = time.time()
            with suppress(DanubeRaftError):
                node.diagnostics = self._store.diagnostics(endpoint)
                ended = time.time()
                node.answer_ms = 1_000 * (ended - began)
                node.clock_ms = node.diagnostics["wall_ms"] - 500 * (began + ended)
        return node
