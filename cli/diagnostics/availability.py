"""The `doctor` checks for availability: which nodes serve clients, and whether the cluster has a quorum.

- Only the leader observes the Raft links. Its report outweighs a failed connection from this host, which shows only
  that the advertised client address does not work from here. That alone is never a problem.
- A node opens its client port after it has joined a cluster. A refused connection therefore does not show that the node
  is stopped.
- A member without a client address is queried over a peer link. If that fails, the link may be at fault, so the member
  counts as down only if its Raft port refuses connections.
- No survey can show that a node is lost permanently, so no check advises the removal of a member. `node recover` is
  named only while a quorum of the voters is missing, after the steps that lose nothing, and with its condition.
"""

from __future__ import annotations

from collections.abc import Iterator

from danube_raft.config.thresholds import FSYNC_STUCK_MS
from danube_raft.node.condition import FULL_DISK, FULL_STORE, LOST_FILE, LOW_MEMORY
from danube_raft.node.readiness import (
    NOT_CAUGHT_UP_FINDING,
    OUT_OF_MEMORY_REMEDY,
    Reason,
    missing_member_reasons,
    separate_remedy,
)

from .cluster_keys import ROLL_OUT_ADVICE, has_key_mismatch
from .connections import CONNECTION_LIMIT_ADVICE
from .data_loss import find_log_conflicts
from .finding import NOTE, OK, PROBLEM, WARNING, Finding, findings_or_ok
from .latency import has_slow_disk, has_slow_round_trips
from .memory import blame_memory_use
from .space import blame_quota_use
from .survey import CONNECTION_REFUSED, DNS_LOOKUP_FAILED, NO_ROUTE_STATES, PORT_OPEN, UNREACHABLE, Survey, SurveyedNode

_READINESS_HINT = "its log shows what it is waiting for"
_ADVERTISE_ADVICE = "check that its client_advertise address routes to its client_listen address"
_TUNNEL_ADVICE = f"unless you connect through a tunnel or from outside its network, {_ADVERTISE_ADVICE}"
_VOLUME_ADVICE = "check whether its data volume is mounted and data_dir is correct"
_SEED_ADVICE = "If the addresses of all nodes have changed, update seed_nodes on each node and restart it"
_SNAPSHOT_ADVICE = "To save the data of a running node, use `danube-raft snapshot save FILE --consistency stale`"
_RESTART_ADVICE = "start the voters that are down, or repair the network between the hosts"
_LAST_RESORT_ADVICE = (
    "Only if the missing voters are permanently lost, use `danube-raft node recover`, which can lose acknowledged "
    "writes: see docs/operate/recover.md"
)
_NO_PORT_ADVICE = "start the node if it is stopped; its log shows why it exited or is restarting"
_HUNG_DISK_ADVICE = (
    "check its disk. Do not restart the node, because it continues when the disk responds; if the disk does not, "
    "reboot the host or replace the node"
)
_NO_STATUS_CAUSE = "its client port completes handshakes, but its status does not arrive in time"
_PATH_ADVICE = (
    "check the network between this host and the node for packet loss, its MTU with `ping -M do -s 1472`, and "
    "whether its processes are paused or overloaded"
)
_CLIENT_PORT_DIAGNOSES = {
    CONNECTION_REFUSED: (
        "its client port refuses connections",
        (
            "check the address, and start the node if it is stopped. A running node may be waiting for its seed nodes: "
            f"{_READINESS_HINT}"
        ),
    ),
    PORT_OPEN: (
        "its port accepts connections, so the node may be paused, hung or overloaded",
        "check its processes (state T or D in `ps`) and its log; with authentication enabled, check its cluster key",
    ),
    UNREACHABLE: ("its host is down or unreachable", "check the host, the network and the firewall"),
    DNS_LOOKUP_FAILED: ("its hostname cannot be resolved", "check the spelling and this host's DNS settings"),
}
_OWN_HOST_ADVICE = "run `danube-raft doctor` on its host"
_RAFT_PORT_DIAGNOSES = _CLIENT_PORT_DIAGNOSES | {
    CONNECTION_REFUSED: ("its Raft port refuses connections", _NO_PORT_ADVICE),
    PORT_OPEN: (
        "its Raft port accepts connections, so it may be starting, hung, or unable to reach the queried node",
        f"check its log, the network from its host, and that all nodes use the same cluster key; {_OWN_HOST_ADVICE}",
    ),
}
_ADDRESS_ERROR_BY_PORT_STATE = {
    CONNECTION_REFUSED: "nothing listens at its advertised client address",
    PORT_OPEN: "its advertised client address accepts connections without responding",
    UNREACHABLE: "its advertised client address is unreachable from this host",
    DNS_LOOKUP_FAILED: "its advertised client address cannot be resolved on this host",
}


def _is_down(node: SurveyedNode) -> bool:
    """Whether the host of a member refuses connections to all of its ports."""
    return node.raft_port_state == CONNECTION_REFUSED and node.client_port_state in ("", CONNECTION_REFUSED)


def _misses_pings(node: SurveyedNode, survey: Survey) -> bool:
    """Whether a voter responds to the leader's heartbeats, but not to its larger pings. A read-only node never does."""
    unresponsive_ids = survey.leader.diagnostics.get("unresponsive_voters", ()) if survey.leader else ()
    is_reachable = bool(node.member.get("reachable")) and node.condition.can_vote
    return is_reachable and node.member.get("node_id") in unresponsive_ids


def _diagnose_member_without_client_port(node: SurveyedNode) -> Finding:
    if not node.raft_port_state:
        level = WARNING if node.member.get("reachable") else PROBLEM
        return Finding(level, f"{node.name} was not checked: {node.error}", _OWN_HOST_ADVICE)
    if node.member.get("reachable"):
        text = f"{node.name} was not checked: it participates in Raft, but did not send its status over the peer link"
        return Finding(WARNING, text, f"it may be starting, or unable to reach the queried node: {_OWN_HOST_ADVICE}")
    cause, advice = _RAFT_PORT_DIAGNOSES[node.raft_port_state]
    return Finding(PROBLEM, f"{node.name} is not responding over the peer link: {cause}", advice)


def _diagnose_member_that_only_peers_reach(node: SurveyedNode) -> Finding:
    """Diagnose a member that the leader reaches, but whose status this host has not received."""
    cause = f"it participates in Raft, but {_ADDRESS_ERROR_BY_PORT_STATE[node.client_port_state]}"
    if node.client_port_state == PORT_OPEN:
        advice = f"{_CLIENT_PORT_DIAGNOSES[PORT_OPEN][1]}; {_ADVERTISE_ADVICE}"
    elif node.client_port_state == CONNECTION_REFUSED and node.has_relay_timed_out:
        advice = f"unless it is still starting, {_ADVERTISE_ADVICE}"
    else:
        if node.has_relay_timed_out:
            remedy = _OWN_HOST_ADVICE
        else:
            remedy = "use an admin's access key to check it through a peer"
        return Finding(WARNING, f"{node.name} was not checked: {cause}", f"{remedy}; {_TUNNEL_ADVICE}")
    return Finding(PROBLEM, f"{node.name} is not responding: {cause}", advice)


def _advise_on_empty_node(node: SurveyedNode, survey: Survey) -> str:
    """Advise on an empty node at a member's address. A leader that reaches it replaces the member automatically."""
    if not survey.leader_name:
        return _VOLUME_ADVICE
    raft_address = node.member["raft_addr"]
    return (
        f"it replaces the member when it has caught up. If its log shows no progress, check that no firewall blocks "
        f"its Raft port {raft_address}, and its raft_listen and raft_advertise. If it should have data, "
        f"{_VOLUME_ADVICE}"
    )


def _diagnose_unresponsive(node: SurveyedNode, survey: Survey) -> Finding:
    if node.member.get("node_id") in find_log_conflicts(survey):
        return Finding(PROBLEM, f"{node.name} is not responding", "leave it stopped until you have chosen a history")
    if node.is_at_connection_limit:
        text = f"{node.name} rejects new clients because its client port has reached its connection limit"
        return Finding(PROBLEM, text, CONNECTION_LIMIT_ADVICE)
    if node.member.get("client_addr") == "":
        return _diagnose_member_without_client_port(node)
    if node.is_out_of_memory:
        return Finding(PROBLEM, *separate_remedy(f"{node.name} is not serving: {node.error}", OUT_OF_MEMORY_REMEDY))
    if node.other_cluster_status and not node.member:
        return Finding(PROBLEM, f"{node.name} is not a member: {node.error}")
    if node.is_waiting_for_disk:
        return Finding(PROBLEM, f"{node.name} is not serving: {node.error}", _HUNG_DISK_ADVICE)
    if node.completes_handshakes:
        return Finding(PROBLEM, f"{node.name} is not responding: {_NO_STATUS_CAUSE}", _PATH_ADVICE)

    is_reachable_by_leader = node.member.get("reachable")
    if node.is_replaced_by_empty_node and not is_reachable_by_leader:
        text = f"{node.name} is not serving: {node.error}, and that node is empty"
        return Finding(PROBLEM, text, _advise_on_empty_node(node, survey))
    if not node.client_port_state:
        advice = _ADVERTISE_ADVICE if is_reachable_by_leader else ""
        if node.has_rejected_key and node.member:
            advice = f"its cluster key file may differ: {ROLL_OUT_ADVICE}. Otherwise, {_ADVERTISE_ADVICE}"
        return Finding(PROBLEM, f"{node.name} is not serving: {node.error}", advice)
    if is_reachable_by_leader:
        return _diagnose_member_that_only_peers_reach(node)
    return _diagnose_by_ports(node)


def _diagnose_by_ports(node: SurveyedNode) -> Finding:
    cause, advice = _CLIENT_PORT_DIAGNOSES[node.client_port_state]
    if node.member.get("reachable") is False and node.client_port_state == DNS_LOOKUP_FAILED:
        cause = "the leader cannot reach it, and its hostname cannot be resolved on this host"
        advice = "start the node if it is stopped; otherwise check its log, and the network and DNS between the nodes"
    elif _is_down(node):
        cause = "its client port and its Raft port refuse connections"
        advice = _NO_PORT_ADVICE
    elif node.raft_port_state == PORT_OPEN:
        cause = "its Raft port is open, but its client port refuses connections"
        advice = (
            f"it may be starting, or waiting for its seed nodes or its disk: {_READINESS_HINT}. "
            f"If it is ready, {_ADVERTISE_ADVICE}"
        )
    return Finding(PROBLEM, f"{node.name} is not responding: {cause}", advice)


def _reason_to_finding(node: SurveyedNode, reason: Reason) -> Finding:
    return Finding(PROBLEM, f"{node.name}: {reason.finding}", reason.remedy)


def _advise_on_disks(survey: Survey) -> str:
    """Name the running voters whose disks hinder elections and commits, with the remedy; empty if there are none."""
    steps = []
    for node in survey.voters:
        condition = node.condition
        if condition.has(LOST_FILE):
            steps.append(f"keep {node.name} running, because it has lost files")
        elif condition.has(FULL_DISK):
            steps.append(f"free disk space on {node.name}")
        elif not condition.can_persist or node.is_waiting_for_disk or has_slow_disk(node):
            steps.append(f"check the disk of {node.name}")
    return "; ".join(steps)


def _do_disks_explain_outage(survey: Survey) -> bool:
    """Whether all voters are running, but too few of them have a working disk."""
    working_disk_count = sum(_can_persist(node) and not has_slow_disk(node) for node in survey.voters)
    return _are_all_voters_running(survey) and working_disk_count <= len(survey.voters) // 2


def _advise_on_quorum(survey: Survey) -> str:
    """List the steps that restore a quorum, without those that the survey rules out."""
    disk_advice = _advise_on_disks(survey)
    if _do_disks_explain_outage(survey):
        return disk_advice
    if _are_all_voters_running(survey):
        advice = "if this lasts for more than a few seconds, check the network between the Raft ports"
    else:
        advice = _RESTART_ADVICE
    if any(node.condition.has(LOST_FILE) for node in survey.nodes):
        # The advice on seeds includes a restart, which would discard that node's data.
        return "; ".join(filter(None, (disk_advice, advice)))
    return "; ".join(filter(None, (disk_advice, advice, f"the cluster then resumes automatically. {_SEED_ADVICE}")))


def _are_all_voters_running(survey: Survey) -> bool:
    return bool(survey.voters) and all(node.status or node.is_waiting_for_disk for node in survey.voters)


def _can_persist(node: SurveyedNode) -> bool:
    is_stuck = node.is_waiting_for_disk or node.diagnostics.get("sync_waits_ms", 0) > FSYNC_STUCK_MS
    return node.condition.can_persist and not is_stuck


def _diagnose_leaderless(node: SurveyedNode, survey: Survey) -> Iterator[Finding]:
    first_reason, *other_reasons = missing_member_reasons(node.status) or [Reason("no leader")]
    if survey.leader_name:
        state = "starting, or" if node.status.get("serves") is False else "running but"
        yield Finding(
            PROBLEM,
            f"{node.name} is {state} partitioned from the leader {survey.leader_name}",
            f"check the network to and from its Raft port {node.member.get('raft_addr', '')}, and that all nodes use "
            "the same cluster key",
        )
    elif _do_disks_explain_outage(survey):
        text = f"{node.name}: no leader, because too few voters can write to their disks in time"
        yield Finding(PROBLEM, text, _advise_on_disks(survey))
    else:
        yield Finding(PROBLEM, f"{node.name}: {first_reason.text}", _advise_on_quorum(survey))

    yield from (_reason_to_finding(node, reason) for reason in other_reasons)


def _diagnose_unready(node: SurveyedNode, survey: Survey) -> Iterator[Finding]:
    status = node.status
    condition = node.condition
    if condition.has(LOST_FILE):
        pass  # this explains the other symptoms, whose advice to restart the node would discard its data
    elif has_key_mismatch(node, survey.leader):
        yield Finding(PROBLEM, f"{node.name} and the leader have different cluster keys", ROLL_OUT_ADVICE)
    elif node.is_empty and not node.member and not status.get("leader_id"):
        yield Finding(
            PROBLEM,
            f"{node.name} has no data and no leader, so it cannot report on the cluster",
            f"add the addresses of the other nodes to --endpoints. If the node had data, {_VOLUME_ADVICE}; otherwise "
            f"{_READINESS_HINT}",
        )
    elif not status.get("leader_id"):
        yield from _diagnose_leaderless(node, survey)
    elif status.get("serves") is False:
        text = f"{node.name}: {NOT_CAUGHT_UP_FINDING}"
        yield Finding(PROBLEM, text, "wait for it to catch up; its log shows the progress")
    elif (node.member.get("reachable") is False or _misses_pings(node, survey)) and has_slow_round_trips(node, survey):
        advice = "check the network between the two hosts for delay and packet loss, and whether either host pauses"
        yield Finding(PROBLEM, f"{node.name} responds to the leader too late", advice)
    elif node.member.get("reachable") is False:
        text = f"the leader receives no messages from {node.name}"
        yield Finding(PROBLEM, text, "check the network between that node and the leader, and whether its host pauses")
    elif _misses_pings(node, survey):
        advice = "check the network between the two hosts for packet loss, and its MTU with `ping -M do -s 1472`"
        yield Finding(PROBLEM, f"{node.name} responds to the leader's heartbeats, but not to large messages", advice)

    for fault in condition.faults:
        finding = _reason_to_finding(node, condition.reason(fault))
        if fault is FULL_STORE:
            finding = blame_quota_use(finding, status)
        elif fault is LOW_MEMORY:
            finding = blame_memory_use(finding, status)
        yield finding
    if etcd_unready_reason := node.diagnostics.get("etcd_unready"):
        remedy = node.diagnostics.get("etcd_unready_remedy") or "check its log; the node retries automatically"
        yield _reason_to_finding(node, separate_remedy(etcd_unready_reason, remedy))


def _diagnose_advertised_address(node: SurveyedNode) -> Iterator[Finding]:
    """Report a member that has responded, but not at its advertised address."""
    port_state = node.advertised_port_state
    if not port_state or (port_state == PORT_OPEN and not node.relayed_node_id):
        return
    route = "through a peer" if node.relayed_node_id else f"at {node.endpoint}"
    if node.completes_handshakes:
        yield Finding(WARNING, f"{node.name} responds {route}; {_NO_STATUS_CAUSE}", _PATH_ADVICE)
        return
    yield Finding(
        NOTE if port_state in NO_ROUTE_STATES else WARNING,
        f"{node.name} responds {route}, but {_ADDRESS_ERROR_BY_PORT_STATE[port_state]}",
        f"{_PATH_ADVICE}; {_TUNNEL_ADVICE}" if port_state == PORT_OPEN else _TUNNEL_ADVICE,
    )


def check_nodes(survey: Survey) -> list[Finding]:
    """Check that all nodes respond and are ready. The findings use the same wording as /ready."""
    findings: list[Finding] = []
    for node in survey.nodes:
        if node.status:
            findings += _diagnose_unready(node, survey)
        else:
            findings.append(_diagnose_unresponsive(node, survey))

    node_count = len(survey.nodes)
    leader = survey.leader
    leader_text = "" if leader is None else f"; {leader.name} is the leader in term {leader.status['term']}"
    subject = "the only node is" if node_count == 1 else f"all {node_count} nodes are"
    address_findings = [finding for node in survey.responding_nodes for finding in _diagnose_advertised_address(node)]
    return findings_or_ok(findings, f"{subject} ready{leader_text}") + address_findings


def _is_healthy_voter(node: SurveyedNode, survey: Survey) -> bool | None:
    """Whether a voter is part of the quorum, or could be; None if neither the voter nor a leader has reported on it."""
    if not node.condition.can_vote or not _can_persist(node):
        return False
    if survey.leader is not None and "healthy_voter_ids" in survey.leader.status:
        # The voter may have exited after the leader's report.
        has_exited = not node.status and node.member.get("reachable") is False
        return node.member["node_id"] in survey.leader.status["healthy_voter_ids"] and not has_exited
    if survey.leader_name and node.member.get("reachable") is not None:
        return bool(node.member["reachable"]) and not _misses_pings(node, survey)
    if node.status:
        return True
    if _is_down(node) or node.is_replaced_by_empty_node:
        return False
    return None


def _count_present_voters(survey: Survey) -> int:
    """Count the voters that are known to run, even if they cannot serve at the moment."""
    return sum(
        bool(node.status)
        or node.is_waiting_for_disk
        or node.is_out_of_memory
        or node.is_at_connection_limit
        or node.completes_handshakes
        for node in survey.voters
    )


def _may_need_recovery(survey: Survey) -> bool:
    """Whether the voters that are known to run are too few to elect a leader."""
    if survey.leader_name or not survey.nodes_with_state or not survey.voters:
        return False
    if any(node.condition.has(LOST_FILE) for node in survey.nodes):
        # A recovery starts by stopping the nodes, which would discard that node's data.
        return False
    return _count_present_voters(survey) <= len(survey.voters) // 2


def explain_missing_quorum(survey: Survey) -> str:
    """Explain why waiting does not end a lack of a leader, with the remedies; empty if an election may end it."""
    if not _may_need_recovery(survey):
        return ""
    voter_count = len(survey.voters)
    return (
        f"{_count_present_voters(survey)} of {voter_count} voters respond (quorum is {voter_count // 2 + 1}). "
        f"First {_RESTART_ADVICE}. {_LAST_RESORT_ADVICE}"
    )


def _diagnose_quorum_loss(
    survey: Survey, health_text: str, unknown_voter_count: int, is_quorum_possible: bool
) -> Finding:
    """Report that too few voters are known to be healthy.

    `is_quorum_possible` means that the `unknown_voter_count` voters could complete a quorum.
    """
    advice = f"{_advise_on_quorum(survey)}. {_SNAPSHOT_ADVICE}"
    has_lost_files = any(node.condition.has(LOST_FILE) for node in survey.nodes)
    if not has_lost_files and survey.nodes_with_state and any(node.is_replaced_by_empty_node for node in survey.nodes):
        newest_node = max(survey.nodes_with_state, key=lambda node: node.status.get("applied_index", 0))
        endpoint = newest_node.name if newest_node.relayed_node_id else newest_node.endpoint
        advice = (
            "keep the nodes that have data running, and save it with `danube-raft snapshot save FILE --consistency "
            f"stale --endpoints {endpoint}`. Then restart the empty nodes on their own "
            "volumes"
        )
        if not _may_need_recovery(survey):
            advice += ". If those volumes are lost, see docs/operate/recover.md"
    if _may_need_recovery(survey):
        advice += f". {_LAST_RESORT_ADVICE}"

    if not is_quorum_possible:
        # A voter that lags or has a slow disk is not healthy, but may still acknowledge entries.
        voting_count = sum(1 for node in survey.voters if node.member.get("reachable") and node.condition.can_vote)
        may_commit = survey.leader is not None and voting_count > len(survey.voters) // 2
        effect = "writes are slow or fail" if may_commit else "the cluster cannot accept writes"
        return Finding(PROBLEM, f"{health_text}: {effect}", advice)

    unknown_voters_text = f"the state of {unknown_voter_count} more is unknown"
    if survey.leader_name:
        text = f"{health_text}; {unknown_voters_text}, but {survey.leader_name} is the leader"
        return Finding(WARNING, text, "run `danube-raft doctor` on the leader's host")
    return Finding(
        PROBLEM,
        f"{health_text}: writes from this host fail; {unknown_voters_text}",
        f"run `danube-raft doctor` on their hosts, because they may have a quorum. If not, {advice}",
    )


def check_quorum(survey: Survey) -> list[Finding]:
    """Check that the cluster has a quorum, and report how many voter failures it tolerates."""
    voter_health = [_is_healthy_voter(node, survey) for node in survey.voters]
    if not voter_health:
        return []

    voter_count = len(voter_health)
    healthy_count = voter_health.count(True)
    unknown_count = voter_health.count(None)
    quorum = voter_count // 2 + 1
    tolerable_failure_count = healthy_count - quorum
    health_text = f"{healthy_count} of {voter_count} voters are healthy (quorum is {quorum})"
    if survey.leader is not None and "spare_voters" in survey.leader.status:
        # During a membership change, the leader also considers the previous voters.
        tolerable_failure_count = min(tolerable_failure_count, survey.leader.status["spare_voters"])

    if tolerable_failure_count < 0:
        is_quorum_possible = tolerable_failure_count + unknown_count >= 0
        return [_diagnose_quorum_loss(survey, health_text, unknown_count, is_quorum_possible)]
    if not survey.leader_name:
        text = f"{healthy_count} of {voter_count} voters respond but have no leader: the cluster cannot accept writes"
        return [Finding(PROBLEM, text, _advise_on_quorum(survey))]

    if tolerable_failure_count:
        noun = "failure" if tolerable_failure_count == 1 else "failures"
        text = f"{health_text}: the cluster tolerates {tolerable_failure_count} {noun}"
    elif healthy_count < voter_count:
        text = f"{health_text}: one more failure stops writes"
    else:
        text = f"{health_text}: any failure stops writes"

    if healthy_count < voter_count:
        names = [node.name for node, is_healthy in zip(survey.voters, voter_health, strict=True) if not is_healthy]
        linked_names = {name for link in survey.failed_links for name in link}
        if linked_names >= {*names}:
            step = "repair the links between the followers"
        else:
            step = f"bring {' and '.join(names)} back"
        return [Finding(WARNING, text, f"{step} before you stop any node")]
    if not tolerable_failure_count or voter_count % 2 == 0:
        next_odd_count = voter_count + 1 + voter_count % 2
        advice = f"to tolerate one more failure, grow to {next_odd_count} voters with `danube-raft members add`"
        return [Finding(NOTE, text, advice)]
    return [Finding(OK, text)]
