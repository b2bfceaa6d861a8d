"""Collects the status of all nodes in a cluster, for `doctor`, `top` and the web UI.

The nodes are queried concurrently, so dead nodes cost one timeout. A survey needs no leader and writes nothing.
Every address of an endpoint's name is queried, because the name of a service stands for several nodes.
A member that has no client address of its own, or that this host cannot reach, is queried through a responding node,
which relays the request over its peer link.
Any field may be missing, because nodes return fewer fields to non-admin users.
"""

from __future__ import annotations

import re
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, compress, permutations
from pathlib import Path
from typing import Any, Literal, TypeVar, cast

from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.port_diagnosis import PortState, diagnose_client_port
from danube_raft.client.sync.store import MetadataStore
from danube_raft.config import normalize_address, normalize_addresses
from danube_raft.config.thresholds import FSYNC_STALL_MS
from danube_raft.errors import DanubeRaftError, NoConnection, ProtocolVersion, Timeout, Unauthenticated
from danube_raft.net import UNIX_PREFIX, expand_endpoint, is_unix_endpoint, resolve
from danube_raft.node.condition import Condition
from danube_raft.node.readiness import WAITING_FOR_DISK
from danube_raft.wire.address import split_host_port
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.status import OUT_OF_MEMORY, MemberStatus, NodeDiagnostics, NodeStatus

from ..client_addresses import clear_shared_addresses, find_shared_addresses

T = TypeVar("T")
R = TypeVar("R")

CONNECT_TIMEOUT_S = 0.5
"""Timeout of the TCP connection that tests an unresponsive node."""
RECOUNT_ATTEMPTS = 15
RECOUNT_INTERVAL_S = 0.1
"""With `RECOUNT_ATTEMPTS`, enough for three rounds of the pings by which a leader counts the healthy voters."""
SLOW_LOOKUP_MS = 500
"""An unresponsive node whose name takes this long to resolve is queried again at its IP address."""

CONNECTION_REFUSED = "refuses"
PORT_OPEN = "hangs"
UNREACHABLE = "unreachable"
DNS_LOOKUP_FAILED = "unresolved"
NO_ROUTE_STATES = (UNREACHABLE, DNS_LOOKUP_FAILED)
"""The port states that are normal behind a tunnel or outside a container network."""


@dataclass
class SurveyedNode:
    """A cluster member, or a bare endpoint if the membership is unknown."""

    endpoint: str
    """Where the queries for this node are sent."""
    member: MemberStatus = field(default_factory=lambda: cast("MemberStatus", {}))
    """The node's row in the result of `members`, without a shared client address; empty for a bare endpoint."""
    status: NodeStatus = field(default_factory=NodeStatus)
    """The node's status response; empty if it did not respond."""
    diagnostics: NodeDiagnostics = field(default_factory=NodeDiagnostics)
    error: str = ""
    is_out_of_memory: bool = False
    """Whether `error` reports that the core processes ran out of memory."""
    is_waiting_for_disk: bool = False
    """Whether `error` reports that the disk keeps the supervisor from restarting the core processes."""
    has_rejected_key: bool = False
    """Whether `error` reports that the node does not accept this client's access key, or its lack of one."""
    slow_lookup_ms: float = 0.0
    """How long the node's name took to resolve, if that made a query fail; otherwise 0."""
    completes_handshakes: bool = False
    """For a node that did not respond at its client port: whether the small messages of a handshake pass."""
    relayed_node_id: int = 0
    """The node's ID if the queries name it, because `endpoint` may lead to another node; otherwise 0."""
    client_port_state: str = ""
    """For an unresponsive node: CONNECTION_REFUSED, PORT_OPEN, UNREACHABLE or DNS_LOOKUP_FAILED."""
    is_at_connection_limit: bool = False
    """For an unresponsive node: whether it rejects new clients. With a cluster key, it still accepts admins."""
    raft_port_state: str = ""
    """For a member that refuses clients, or whose relayed query timed out: the state of its Raft port."""
    advertised_port_state: str = ""
    """For a member that responds, but not at its advertised address: the state of that address."""
    has_relay_timed_out: bool = False
    """For an unresponsive member with a client address: whether it did not respond over the peer link either."""
    is_replaced_by_empty_node: bool = False
    """Whether another node, which has applied nothing, responds at the member's address."""
    other_cluster_status: NodeStatus = field(default_factory=NodeStatus)
    """The node's status response if it is outside the cluster that the survey describes. `status` is then empty."""
    round_trip_ms: float = 0.0
    clock_offset_ms: float | None = None
    """How far the node's clock is ahead of this host's clock, accurate to half of `round_trip_ms`."""

    @property
    def name(self) -> str:
        """The node's client address, or its Raft address if it has no client address of its own."""
        return str(self.member.get("client_addr") or self.member.get("raft_addr") or self.endpoint)

    def fetch_report(self, store: MetadataStore, report: Literal["status", "diagnostics", "usage"]) -> Any:
        """Query the node's `status`, `diagnostics` or `usage`."""
        if self.relayed_node_id:
            return store.member_report(self.relayed_node_id, report, self.endpoint)
        return getattr(store, report)(self.endpoint)

    @property
    def condition(self) -> Condition:
        return Condition.from_status(self.status)

    @property
    def has_overdue_fsync(self) -> bool:
        """False for a node that has lost files or run out of space, because it abandons its last write."""
        return self.diagnostics.get("sync_waits_ms", 0) > FSYNC_STALL_MS and self.condition.can_vote

    @property
    def has_admin_status(self) -> bool:
        """Whether the node has treated this client as an admin, as only admins receive the counters."""
        return "counters" in self.status

    @property
    def is_leader(self) -> bool:
        return self.status.get("role") == "leader"

    @property
    def is_empty(self) -> bool:
        """Whether the node has applied nothing. It then reports defaults instead of the cluster's state."""
        return self.status.get("applied_index") == 0


@dataclass
class Survey:
    """The responses of all nodes."""

    nodes: list[SurveyedNode]
    history: Sequence[MemberChangeRecord] = ()
    """Recent membership changes. They are fetched only if the cluster has learners."""
    data_dir: str = ""
    """The data directory through which the survey reached the cluster; empty if it used client ports."""
    failed_links: Sequence[tuple[str, str]] = ()
    """The names of each two followers that cannot exchange a status report."""
    rejecting_endpoints: Sequence[SurveyedNode] = ()
    """The endpoints that are not the address of a member, and do not accept this client's access key."""
    members: Sequence[MemberStatus] = ()
    """The members as the cluster lists them, including shared client addresses."""

    @property
    def responding_nodes(self) -> list[SurveyedNode]:
        return [node for node in self.nodes if node.status]

    @property
    def key_rejection(self) -> str:
        """If no node accepts this client's access key, the error of a node that rejects it; otherwise empty."""
        errors = (node.error for node in (*self.nodes, *self.rejecting_endpoints) if node.has_rejected_key)
        return "" if self.responding_nodes else next(errors, "")

    @property
    def voters(self) -> list[SurveyedNode]:
        return [node for node in self.nodes if node.member.get("kind") == "voter"]

    @property
    def nodes_with_state(self) -> list[SurveyedNode]:
        """The nodes whose reports of replicated state, such as the quota and the feature level, are meaningful."""
        return [node for node in self.responding_nodes if not node.is_empty]

    @property
    def nodes_with_diagnostics(self) -> list[SurveyedNode]:
        return [node for node in self.nodes if node.diagnostics]

    @property
    def leader(self) -> SurveyedNode | None:
        """The responding leader. If several nodes claim leadership, the node with the highest term."""
        return max((node for node in self.nodes if node.is_leader), key=lambda node: node.status["term"], default=None)

    @property
    def leader_name(self) -> str:
        """The leader, even if only its followers respond; empty if no responding node has a leader."""
        if self.leader is not None:
            return self.leader.name
        followers = [node.status for node in self.responding_nodes if node.status.get("leader_id")]
        if followers:
            return self.node_name(max(followers, key=lambda status: status["term"])["leader_id"])
        return ""

    def node_name(self, node_id: int) -> str:
        """Return a member's client address, or "node ID" if the member is unknown."""
        return next((node.name for node in self.nodes if node.member.get("node_id") == node_id), f"node {node_id}")


def map_concurrently(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call `function` on all items concurrently and return the results in order."""
    items = list(items)
    with ThreadPoolExecutor(len(items) or 1) as threads:
        return list(threads.map(function, items))


def _test_port(endpoint: str) -> str:
    """Test a port with a TCP connection, to distinguish an exited process, a hung process and an unreachable host."""
    host, port = split_host_port(endpoint)
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return CONNECTION_REFUSED
    except (socket.gaierror, UnicodeError):
        return DNS_LOOKUP_FAILED
    except (OSError, ValueError):
        return UNREACHABLE
    return PORT_OPEN


def _should_relay(row: MemberStatus, node: SurveyedNode | None) -> bool:
    """Whether a member may respond over the peer link. `node` is the result of querying its client address."""
    if node is None:
        return True
    if not node.client_port_state or node.is_at_connection_limit:
        return False
    if row["reachable"] is None:
        return node.client_port_state in NO_ROUTE_STATES
    return row["reachable"]


def _test_raft_or_advertised_port(node: SurveyedNode) -> None:
    """Check the member's other address where the endpoint alone would mislead."""
    if node.client_port_state == CONNECTION_REFUSED:
        node.raft_port_state = _test_port(node.member["raft_addr"])
    elif node.status and not node.relayed_node_id and node.member["client_addr"] not in ("", node.endpoint):
        node.advertised_port_state = _test_port(node.name)


def _choose_cluster_id(nodes: list[SurveyedNode]) -> int:
    """Return the most common ID of a cluster that no recovery has replaced, or 0 if no node reports one."""
    # A node counts once, however many of its addresses were queried. Empty nodes cannot outvote a node with data.
    survey = Survey(nodes)
    statuses = {node.status["node_id"]: node.status for node in survey.nodes_with_state or survey.responding_nodes}
    cluster_id_counts = Counter(status["cluster_id"] for status in statuses.values() if status.get("cluster_id"))
    for status in statuses.values():
        for replaced_id in status.get("replaced_cluster_ids", ()):
            del cluster_id_counts[replaced_id]
    return cluster_id_counts.most_common(1)[0][0] if cluster_id_counts else 0


def _mark_nodes_of_other_clusters(nodes: Iterable[SurveyedNode], cluster_id: int) -> None:
    """Mark the nodes outside this cluster as not serving."""
    for node in nodes:
        other_id = node.status.get("cluster_id")
        if cluster_id and other_id and other_id != cluster_id:
            node.error = f"it belongs to cluster {other_id}, but the other nodes belong to cluster {cluster_id}"
            node.other_cluster_status = node.status
            node.status = {}
            node.diagnostics = {}
            node.clock_offset_ms = None


def _attach_member(
    row: MemberStatus,
    nodes_by_id: dict[int, SurveyedNode],
    relayed_nodes: dict[int, SurveyedNode],
    nodes_by_endpoint: dict[str, SurveyedNode],
) -> SurveyedNode:
    """Return the result for one member: its own response, or else the failure of the query for it."""
    node = nodes_by_id.get(row["node_id"]) or relayed_nodes.get(row["node_id"]) or nodes_by_endpoint[row["client_addr"]]
    if node.status and node.status["node_id"] != row["node_id"]:
        node = SurveyedNode(
            node.endpoint,
            error=f"the address is served by node {node.status['node_id']} instead of member {row['node_id']}",
            is_replaced_by_empty_node=node.is_empty,
        )
    # The result is a copy, because one member's response may also be the failure of the query for another.
    return replace(node, member=row)


def _can_test_links(node: SurveyedNode) -> bool:
    """Whether the node is a voting follower in contact with its leader."""
    status = node.status
    is_following = status.get("leader_id") and not node.is_leader and node.member.get("reachable")
    return bool(is_following and node.member["kind"] == "voter" and status.get("serves"))


def _check_version(node: SurveyedNode) -> None:
    """Raise ProtocolVersion if the node is too old to report what the checks read."""
    if "version" not in node.status or re.match(r"0\.(\d|1[01])\.", node.status["version"]):
        raise ProtocolVersion(
            f"cannot check {node.name}, because its release is too old: upgrade it, or use the command of its release"
        )


class Surveyor:
    """Takes repeated surveys. It remembers the members, so it keeps working if the initial endpoints go down."""

    def __init__(
        self,
        store: MetadataStore,
        endpoints: str,
        *,
        diagnostics: bool = True,
        keyring: Keyring | None = None,
        skips_closed_ports: bool = False,
    ) -> None:
        """`keyring` has the access keys of `store`. Without it, an encrypted port at its limit appears hung.

        `skips_closed_ports` saves the timeout of a query, but misses a node that is just opening its port.
        """
        self._skips_closed_ports = skips_closed_ports
        self._keyring = keyring
        self._store = store
        self._endpoints = Endpoints.parse(endpoints).addresses
        self._wants_diagnostics = diagnostics
        self._members: list[MemberStatus] = []

    def collect(self) -> Survey:
        """Query all nodes. With diagnostics, raises ProtocolVersion if a node is too old."""
        survey = self._query_cluster()
        endpoint = self._endpoints[0]
        if is_unix_endpoint(endpoint):
            survey.data_dir = str(Path(endpoint.removeprefix(UNIX_PREFIX)).parent.parent)
        return survey

    def _query_cluster(self) -> Survey:
        endpoints = list(chain.from_iterable(map_concurrently(expand_endpoint, self._endpoints)))
        nodes_by_endpoint = self._query_endpoints([*endpoints, *(row["client_addr"] for row in self._members)])
        cluster_id = _choose_cluster_id(list(nodes_by_endpoint.values()))
        _mark_nodes_of_other_clusters(nodes_by_endpoint.values(), cluster_id)
        listed_members = self._find_members(Survey(list(nodes_by_endpoint.values())))
        self._members = clear_shared_addresses(listed_members)
        if not self._members:
            return Survey(list(nodes_by_endpoint.values()))
        self._pin_nodes_at_shared_addresses(nodes_by_endpoint.values(), listed_members)

        nodes_by_id = {node.status["node_id"]: node for node in nodes_by_endpoint.values() if node.status}
        addresses = [row["client_addr"] for row in self._members if row["node_id"] not in nodes_by_id]
        nodes_by_endpoint |= self._query_endpoints(address for address in addresses if address not in nodes_by_endpoint)
        _mark_nodes_of_other_clusters(nodes_by_endpoint.values(), cluster_id)
        nodes_by_id |= {node.status["node_id"]: node for node in nodes_by_endpoint.values() if node.status}

        if any(row["reachable"] and row["client_addr"] and row["node_id"] not in nodes_by_id for row in self._members):
            # A member that has just exited would cost another timeout on the peer link.
            self._refresh_members(Survey(list(nodes_by_endpoint.values())))
        relayed_nodes = self._query_through_relay(nodes_by_id, nodes_by_endpoint)
        nodes_by_id |= {node_id: node for node_id, node in relayed_nodes.items() if node.status}
        if any(row["reachable"] and row["node_id"] not in nodes_by_id for row in self._members):
            # The member may have exited just before the survey. The leader has had the time of our timeout to notice.
            self._refresh_members(Survey(list(nodes_by_endpoint.values())))

        nodes = [
            _attach_member(row, nodes_by_id, relayed_nodes, nodes_by_endpoint)
            for row in sorted(self._members, key=lambda row: row["client_addr"] or row["raft_addr"])
        ]
        if self._wants_diagnostics:
            map_concurrently(_test_raft_or_advertised_port, nodes)

        member_endpoints = {node.endpoint for node in nodes}
        other_nodes = [node for node in nodes_by_endpoint.values() if node.endpoint not in member_endpoints]
        survey = Survey(nodes + [node for node in other_nodes if node.other_cluster_status])
        survey.rejecting_endpoints = [node for node in other_nodes if node.has_rejected_key]
        survey.members = sorted(listed_members, key=lambda row: row["client_addr"] or row["raft_addr"])
        survey.failed_links = self._find_failed_links(survey)
        if self._wants_diagnostics and survey.leader is not None and not survey.failed_links:
            self._recount_voters(survey.leader, survey.voters)
        if survey.leader is not None and any(row["kind"] == "learner" for row in self._members):
            with suppress(DanubeRaftError):
                survey.history = self._store.member_history()
        return survey

    def _pin_nodes_at_shared_addresses(self, nodes: Iterable[SurveyedNode], members: Sequence[MemberStatus]) -> None:
        """Query these nodes by ID from now on, because the next request to a load balancer may reach another node."""
        addresses = find_shared_addresses(members)
        shared_endpoints = normalize_addresses(chain(addresses, *map_concurrently(expand_endpoint, addresses)))
        member_ids = {row["node_id"] for row in members}
        for node in nodes:
            if node.status.get("node_id") in member_ids and normalize_address(node.endpoint) in shared_endpoints:
                node.relayed_node_id = node.status["node_id"]
                # Only a status names its sender.
                node.diagnostics = {}
                node.clock_offset_ms = None
                self._fetch_diagnostics(node)

    def _recount_voters(self, leader: SurveyedNode, voters: list[SurveyedNode]) -> None:
        """Wait briefly until the leader counts all voters that appear healthy, as after a start or an election."""
        expected_ids = {
            node.member["node_id"] for node in voters if node.status.get("leader_id") and node.condition.can_persist
        }
        with suppress(DanubeRaftError):
            for _ in range(RECOUNT_ATTEMPTS):
                if expected_ids.issubset(leader.status.get("healthy_voter_ids", expected_ids)):
                    return
                time.sleep(RECOUNT_INTERVAL_S)
                leader.status = leader.fetch_report(self._store, "status")

    def _find_failed_links(self, survey: Survey) -> list[tuple[str, str]]:
        """Have each follower fetch the status of the others, because a failover needs their links."""
        # A follower that misses the leader's pings is reported already, and would cast suspicion on its peers.
        excluded_ids = survey.leader.diagnostics.get("unresponsive_voters", ()) if survey.leader else ()
        followers = [
            node
            for node in survey.nodes_with_diagnostics
            if _can_test_links(node) and node.member["node_id"] not in excluded_ids
        ]
        links = [(source, target) for source, target in permutations(followers, 2) if not source.relayed_node_id]
        results = map_concurrently(lambda link: self._has_link_failed(*link), links)
        names = [(source.name, target.name) for source, target in compress(links, results)]
        return sorted({(min(pair), max(pair)) for pair in names})

    def _has_link_failed(self, source: SurveyedNode, target: SurveyedNode) -> bool:
        with suppress(DanubeRaftError):
            try:
                self._store.member_report(target.member["node_id"], "status", source.endpoint)
            except Timeout:
                # The link is not at fault if one of the nodes has stopped or restarted in the meantime.
                return all(
                    node.fetch_report(self._store, "status").get("pids") == node.status.get("pids")
                    for node in (source, target)
                )
        return False

    def _query_through_relay(
        self, responding_nodes: dict[int, SurveyedNode], nodes_by_endpoint: dict[str, SurveyedNode]
    ) -> dict[int, SurveyedNode]:
        """Query the members that have not responded, but may do so over a peer link. Returns them by node ID."""
        rows = [
            row
            for row in self._members
            if row["node_id"] not in responding_nodes and _should_relay(row, nodes_by_endpoint.get(row["client_addr"]))
        ]
        relay = max(responding_nodes.values(), key=lambda node: (node.is_leader, not node.is_empty), default=None)

        def query(row: MemberStatus) -> SurveyedNode:
            direct_node = nodes_by_endpoint.get(row["client_addr"])
            if relay is None:
                error = f"no node can relay the request ({next(iter(nodes_by_endpoint.values())).error})"
                return direct_node or SurveyedNode(row["raft_addr"], error=error)
            node = SurveyedNode(relay.endpoint, relayed_node_id=row["node_id"])
            has_timed_out = isinstance(self._fetch_reports(node), Timeout)
            if direct_node is None:
                node.raft_port_state = _test_port(row["raft_addr"]) if has_timed_out else ""
            elif node.status:
                node.advertised_port_state = direct_node.client_port_state
                node.completes_handshakes = direct_node.completes_handshakes
            else:
                return replace(direct_node, has_relay_timed_out=has_timed_out)
            return node

        return {row["node_id"]: node for row, node in zip(rows, map_concurrently(query, rows), strict=True)}

    def _refresh_members(self, survey: Survey) -> None:
        """Update what the leader reports about the known members."""
        with suppress(DanubeRaftError):
            leader = survey.leader
            status = self._store.status(leader.endpoint) if leader and not leader.relayed_node_id else NodeStatus()
            rows = status.get("members") or self._store.members()
            reachable_by_id = {row["node_id"]: row["reachable"] for row in rows}
            self._members = [row | {"reachable": reachable_by_id.get(row["node_id"])} for row in self._members]

    def _find_members(self, survey: Survey) -> list[MemberStatus]:
        """Return the members as reported by the leader, or else by any node, or else from the previous survey."""
        source_node = survey.leader or max(
            survey.responding_nodes,
            key=lambda node: (
                not node.is_empty,
                bool(node.status.get("leader_id")),
                node.status.get("commit_index", 0),
            ),
            default=None,
        )

        if source_node is not None:
            own_rows = list(source_node.status.get("members") or ())
            if own_rows and (source_node.is_leader or not source_node.status["leader_id"]):
                return own_rows
            with suppress(DanubeRaftError):
                # The request may reach an empty node, which lists no members, or a node of another cluster.
                if not any(node.other_cluster_status for node in survey.nodes):
                    rows = self._store.members()
                    if rows:
                        return rows
            if own_rows:
                return own_rows

        return [row | {"is_leader": False, "reachable": None, "lag_entries": None} for row in self._members]

    def _query_endpoints(self, endpoints: Iterable[str]) -> dict[str, SurveyedNode]:
        unique_endpoints = dict.fromkeys(filter(None, endpoints))
        return dict(zip(unique_endpoints, map_concurrently(self._query_node, unique_endpoints), strict=True))

    def _query_node(self, endpoint: str) -> SurveyedNode:
        if self._skips_closed_ports and not is_unix_endpoint(endpoint) and (state := _test_port(endpoint)) != PORT_OPEN:
            return SurveyedNode(endpoint, client_port_state=state)

        node = SurveyedNode(endpoint)
        error = self._fetch_reports(node)
        if not isinstance(error, NoConnection | Timeout) or is_unix_endpoint(endpoint):
            return node

        node.client_port_state = _test_port(endpoint)
        if node.client_port_state != PORT_OPEN:
            return node

        started_at = time.monotonic()
        address = resolve(endpoint)
        if not address:
            return node
        lookup_ms = 1_000 * (time.monotonic() - started_at)
        if lookup_ms >= SLOW_LOOKUP_MS and address != endpoint:
            return replace(self._query_node(address), slow_lookup_ms=lookup_ms)

        key = None if self._keyring is None else self._keyring.key_for_endpoint(endpoint)
        port_state = diagnose_client_port(address, key)
        if port_state is PortState.CONNECTION_LIMIT:
            # Heavy packet loss can mislead one test.
            port_state = diagnose_client_port(address, key)
        node.is_at_connection_limit = port_state is PortState.CONNECTION_LIMIT
        node.completes_handshakes = port_state is PortState.RESPONSIVE
        return node

    def _fetch_reports(self, node: SurveyedNode) -> DanubeRaftError | None:
        """Fill in the node's status and diagnostics. Returns the error if there is no status."""
        try:
            node.status = node.fetch_report(self._store, "status")
        except DanubeRaftError as error:
            node.error = error.message
            node.is_out_of_memory = error.details == OUT_OF_MEMORY
            node.is_waiting_for_disk = error.details == WAITING_FOR_DISK
            node.has_rejected_key = isinstance(error, Unauthenticated)
            return error
        self._fetch_diagnostics(node)
        return None

    def _fetch_diagnostics(self, node: SurveyedNode) -> None:
        if self._wants_diagnostics and node.has_admin_status:
            _check_version(node)
            started_at = time.monotonic()
            with suppress(DanubeRaftError):
                node.diagnostics = node.fetch_report(self._store, "diagnostics")
                node.round_trip_ms = 1_000 * (time.monotonic() - started_at)
                midpoint_ms = 1_000 * time.time() - node.round_trip_ms / 2
                node.clock_offset_ms = node.diagnostics["wall_ms"] - midpoint_ms
