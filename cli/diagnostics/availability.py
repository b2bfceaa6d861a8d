"""The `doctor` checks for availability: which nodes serve clients, and whether the cluster has a quorum.

- Only the leader observes the Raft links. Its report outweighs a failed connection from this host, which shows only
  that the advertised client address does not work from here.
- A node opens its client port after it has joined a cluster. A refused connection therefore does not show that the node
  is stopped.
- No survey can show that a node is lost permanently, so none of these checks advises `node recover` or the
  removal of a member.
"""

from __future__ import annotations

from collections.abc import Iterator

from danube_raft.node.readiness import NOT_CAUGHT_UP, fault_reasons, missing_member_reasons

from .data_loss import find_conflicts
from .remark import NOTE, OK, PROBLEM, WARNING, Remark, or_else
from .survey import HANGS, REFUSES, UNREACHABLE, UNRESOLVED, SeenNode, Survey

STUCK_MS = 5_000
"""A voter whose fsync has taken this long does not count towards the quorum."""

_READY = "its log and /ready show what it is waiting for"
_CHECK_ADVERTISED = "check that its client_advertise address routes to its client_listen address"
_SILENCES = {
    REFUSES: (
        "its client port refuses connections",
        f"check the address, and start the node if it is stopped. A running node may be waiting for its seed nodes: {_READY}",
    ),
    HANGS: (
        "its port accepts connections, so the node may be paused or hung",
        "check its processes (state T or D in `ps`) and its log; with authentication enabled, check its cluster key",
    ),
    UNREACHABLE: ("its host is down or unreachable", "check the host, the network and the firewall"),
    UNRESOLVED: ("its hostname cannot be resolved", "check the spelling and this host's DNS settings"),
}
_ADDRESS_FAULTS = {
    REFUSES: "nothing listens at its advertised client address",
    HANGS: "its advertised client address accepts connections without responding",
    UNREACHABLE: "its advertised client address is unreachable from this host",
    UNRESOLVED: "its advertised client address cannot be resolved on this host",
}


def _is_down(node: SeenNode) -> bool:
    """Whether the host of a member refuses connections to both of its ports."""
    return node.silence == node.raft_port == REFUSES


def _silent(node: SeenNode, survey: Survey) -> Remark:
    if node.member.get("node_id") in find_conflicts(survey):
        return Remark(PROBLEM, f"{node.name} is not responding", "leave it stopped until you have chosen a history")
    is_in_contact = node.member.get("reachable")
    if not node.silence:
        return Remark(PROBLEM, f"{node.name} is not serving: {node.error}", _CHECK_ADVERTISED if is_in_contact else "")
    why, step = _SILENCES[node.silence]
    if is_in_contact:
        why = f"it participates in Raft, but {_ADDRESS_FAULTS[node.silence]}"
        step = (
            f"{step}; {_CHECK_ADVERTISED}"
            if node.silence == HANGS
            else f"unless it is still starting, {_CHECK_ADVERTISED}"
        )
    elif _is_down(node):
        why = "its client port and its Raft port refuse connections"
        step = "start the node if it is stopped; its log shows why it exited or is restarting"
    elif node.raft_port == HANGS:
        why = "its Raft port is open, but its client port refuses connections"
        step = f"it may be starting or waiting for its seed nodes: {_READY}. If it is ready, {_CHECK_ADVERTISED}"
    return Remark(PROBLEM, f"{node.name} is not responding: {why}", step)


def _problem(node: SeenNode, reason: str) -> Remark:
    """Split a /ready reason at its last semicolon into a finding and advice."""
    text, separator, step = reason.rpartition("; ")
    return Remark(PROBLEM, f"{node.name}: {text if separator else step}", step if separator else "")


def _leaderless(node: SeenNode, survey: Survey) -> Iterator[Remark]:
    first, *others = missing_member_reasons(node.status) or ["no leader"]
    if survey.leader_name:
        yield Remark(
            PROBLEM,
            f"{node.name} is running but partitioned from the leader {survey.leader_name}",
            f"check the network to and from its Raft port {node.member.get('raft_addr', '')}, and that all nodes use the same cluster key",
        )
    else:
        yield Remark(
            PROBLEM,
            f"{node.name}: {first}",
            "start the missing nodes, or repair the network between the hosts",
        )
    yield from (_problem(node, reason) for reason in others)


def _unready(node: SeenNode, survey: Survey) -> Iterator[Remark]:
    status = node.status
    if not status.get("leader_id"):
        yield from _leaderless(node, survey)
    elif status.get("serves") is False:
        yield Remark(
            PROBLEM,
            f"{node.name}: {NOT_CAUGHT_UP.partition(':')[0]}",
            "wait for it to catch up; its log shows the progress",
        )
    elif node.member.get("reachable") is False:
        yield Remark(
            PROBLEM,
            f"the leader receives no messages from {node.name}",
            "check the network from that node to the leader",
        )
    yield from (_problem(node, reason) for reason in fault_reasons(status))
    if etcd := node.diagnostics.get("etcd_unready"):
        remark = _problem(node, etcd)
        yield remark._replace(step=remark.step or "check its log; the node retries automatically")
    if node.advertised_port not in ("", HANGS):
        # An address that this host cannot reach is normal behind a tunnel or outside a container network.
        yield Remark(
            WARNING if node.advertised_port == REFUSES else NOTE,
            f"the node at {node.endpoint} advertises {node.name}, but {_ADDRESS_FAULTS[node.advertised_port]}",
            f"unless you connect through a tunnel, {_CHECK_ADVERTISED}",
        )


def nodes(survey: Survey) -> list[Remark]:
    """Check that all nodes respond and are ready. The findings use the same wording as /ready."""
    found = [
        each for node in survey.nodes for each in (_unready(node, survey) if node.status else [_silent(node, survey)])
    ]
    count, leader = len(survey.nodes), survey.leader
    led = "" if leader is None else f"; {leader.name} is the leader in term {leader.status['term']}"
    return or_else(found, f"{'the only node is' if count == 1 else f'all {count} nodes are'} ready{led}")


def _works(node: SeenNode, survey: Survey) -> bool | None:
    """Whether a voter is part of the quorum, or could be; None if neither the voter nor a leader has reported on it."""
    if node.status.get("read_only") or node.diagnostics.get("sync_waits_ms", 0) > STUCK_MS:
        return False
    if survey.leader_name and node.member.get("reachable") is not None:
        return bool(node.member["reachable"])
    if node.status:
        return True
    return False if _is_down(node) else None


def _without_quorum(survey: Survey, counted: str, unknown: int, is_possible: bool) -> Remark:
    """Report that too few voters are known to be healthy.

    `is_possible` means that the `unknown` voters could complete a quorum.
    """
    step = "start the voters that are down, or repair the network between the hosts; the cluster then resumes automatically"
    if not is_possible:
        return Remark(PROBLEM, f"{counted}: the cluster cannot accept writes", step)
    unseen = f"the state of {unknown} more is unknown"
    if survey.leader_name:
        return Remark(
            WARNING,
            f"{counted}; {unseen}, but {survey.leader_name} is the leader",
            "run `danube-raft doctor` on the leader's host",
        )
    return Remark(
        PROBLEM,
        f"{counted}: writes from this host fail; {unseen}",
        f"run `danube-raft doctor` on their hosts, because they may have a quorum. If not, {step}",
    )


def majority(survey: Survey) -> list[Remark]:
    """Check that the cluster has a quorum, and report how many voter failures it tolerates."""
    states = [_works(node, survey) for node in survey.nodes if node.member.get("kind") == "voter"]
    if not states:
        return []
    voters, working, unknown = len(states), states.count(True), states.count(None)
    needed = voters // 2 + 1
    spare, counted = working - needed, f"{working} of {voters} voters are healthy (quorum is {needed})"
    if spare < 0:
        return [_without_quorum(survey, counted, unknown, spare + unknown >= 0)]
    if not survey.leader_name:
        text = f"{working} of {voters} voters respond but have no leader: the cluster cannot accept writes"
        return [
            Remark(
                PROBLEM,
                text,
                "if no election succeeds within seconds, check the network between their Raft ports",
            )
        ]
    if spare:
        text = f"{counted}: the cluster tolerates {spare} {'failure' if spare == 1 else 'failures'}"
    else:
        text = f"{counted}: {'one more' if working < voters else 'any'} failure stops writes"
    if working < voters:
        return [Remark(WARNING, text, "bring the other voters back before you stop any node")]
    if not spare or voters % 2 == 0:
        step = f"to tolerate one more failure, grow to {voters + 1 + voters % 2} voters with `danube-raft members add`"
        return [Remark(NOTE, text, step)]
    return [Remark(OK, text)]
