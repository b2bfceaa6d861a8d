"""The `doctor` checks for availability: which nodes serve clients, and whether the cluster has a quorum.

- Only the leader observes the Raft links. Its report outweighs a failed connection from this host, which shows only that the
  advertised client address does not work from here.
- A node opens its client port after it has joined a cluster. A refused connection therefore does not show that the node is stopped.
- No survey can show that a node is lost permanently, so no check advises `node recover` or the removal of a member.
"""

from __future__ import annotations

from collections.abc import Iterator

from danube_raft.node.readiness import NOT_CAUGHT_UP, missing, unsound

from .remark import NOTE, OK, PROBLEM, WARNING, Remark, or_else
from .survey import HANGS, REFUSES, UNREACHABLE, UNRESOLVED, SeenNode, Survey

STUCK_MS = 5_000
"""A voter whose fsync has taken this long does not count towards the quorum."""

_READY = "its log and /ready show what it waits for"
_CHECK_ADVERTISED = "check that its client_advertise leads to its client_listen"
_SILENCES = {
    REFUSES: (
        "its client port refuses connections",
        f"check the address, and start the node if it is stopped. A node that runs may be waiting for its seed nodes: {_READY}",
    ),
    HANGS: (
        "its port takes connections, so the node is paused or hangs",
        "look at its processes (state T or D in `ps`) and its log; if it has a cluster.key, compare that",
    ),
    UNREACHABLE: ("its host is down or out of reach", "check the host, the network and the firewall"),
    UNRESOLVED: ("its name cannot be resolved", "check the spelling, and the DNS settings of this host"),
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


def _silent(node: SeenNode) -> Remark:
    is_in_contact = node.member.get("reachable")
    if not node.silence:
        return Remark(
            PROBLEM, f"{node.name} does not serve: {node.error}", _CHECK_ADVERTISED if is_in_contact else ""
        )
    why, step = _SILENCES[node.silence]
    if is_in_contact:
        why = f"it takes part in Raft, but {_ADDRESS_FAULTS[node.silence]}"
        step = (
            f"{step}; {_CHECK_ADVERTISED}"
            if node.silence == HANGS
            else f"unless it is just starting, {_CHECK_ADVERTISED}"
        )
    elif _is_down(node):
        why = "its client port and its Raft port refuse connections"
        step = "start it if it is stopped; its log shows why it exited or restarts"
    elif node.raft_port == HANGS:
        why = "its Raft port is open, but its client port refuses connections"
        step = (
            f"it may be starting or waiting for its seed nodes: {_READY}. If it is ready, {_CHECK_ADVERTISED}"
        )
    return Remark(PROBLEM, f"{node.name} does not answer: {why}", step)


def _problem(node: SeenNode, reason: str) -> Remark:
    """Split a reason of /ready into the finding and the advice after its last semicolon."""
    text, separator, step = reason.rpartition("; ")
    return Remark(PROBLEM, f"{node.name}: {text if separator else step}", step if separator else "")


def _leaderless(node: SeenNode, survey: Survey) -> Iterator[Remark]:
    first, *others = missing(node.status) or ["no leader"]
    if survey.leader_name:
        yield Remark(
            PROBLEM,
            f"{node.name} runs, but is cut off from the leader {survey.leader_name}",
            f"check the network to and from its Raft port {node.member.get('raft_addr', '')}, and that it has the cluster.key of the others",
        )
    else:
        yield Remark(
            PROBLEM,
            f"{node.name}: {first}",
            "start the nodes that are missing, or repair the network between the hosts",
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
            "let it finish; its log shows how far it is",
        )
    elif node.member.get("reachable") is False:
        yield Remark(
            PROBLEM,
            f"the leader hears nothing from {node.name}",
            "check the network from that node to the leader",
        )
    yield from (_problem(node, reason) for reason in unsound(status))
    if etcd := node.diagnostics.get("etcd_unready"):
        remark = _problem(node, etcd)
        yield remark._replace(step=remark.step or "read its log; the node retries automatically")
    if node.advertised_port not in ("", HANGS):
        # An address that this host cannot reach is normal behind a tunnel or outside a container network.
        yield Remark(
            WARNING if node.advertised_port == REFUSES else NOTE,
            f"the node at {node.endpoint} advertises {node.name}, but {_ADDRESS_FAULTS[node.advertised_port]}",
            f"unless you connect through a tunnel, {_CHECK_ADVERTISED}",
        )


def nodes(survey: Survey) -> list[Remark]:
    """Whether all nodes respond and are ready, in the words of /ready."""
    found = [
        each for node in survey.nodes for each in (_unready(node, survey) if node.status else [_silent(node)])
    ]
    count, leader = len(survey.nodes), survey.leader
    led = "" if leader is None else f"; {leader.name} leads term {leader.status['term']}"
    return or_else(found, f"{'the only node is' if count == 1 else f'all {count} are'} ready{led}")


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
    """Too few voters are known to work. `is_possible`: the `unknown` voters could complete a quorum."""
    step = "start the voters that are down, or repair the network between the hosts; the cluster then resumes automatically"
    if not is_possible:
        return Remark(PROBLEM, f"{counted}: nothing can be written", step)
    unseen = f"the state of {unknown} more is unknown"
    if survey.leader_name:
        return Remark(
            WARNING,
            f"{counted}; {unseen}, but {survey.leader_name} leads",
            "run `danube-raft doctor` on the leader's host",
        )
    return Remark(
        PROBLEM,
        f"{counted}: nothing can be written from this host; {unseen}",
        f"run `danube-raft doctor` on their hosts, because they may have a quorum. If not, {step}",
    )


def majority(survey: Survey) -> list[Remark]:
    """Whether the cluster has a quorum, and how many voters may fail."""
    states = [_works(node, survey) for node in survey.nodes if node.member.get("kind") == "voter"]
    if not states:
        return []
    voters, working, unknown = len(states), states.count(True), states.count(None)
    needed = voters // 2 + 1
    spare, counted = working - needed, f"{working} of {voters} voters work, {needed} must"
    if spare < 0:
        return [_without_quorum(survey, counted, unknown, spare + unknown >= 0)]
    if not survey.leader_name:
        text = f"{working} of {voters} voters respond, but they have no leader: nothing can be written"
        return [
            Remark(
                PROBLEM,
                text,
                "if no election succeeds within seconds, check the network between their Raft ports",
            )
        ]
    may_fail = f"{counted}: {spare or 'none'} may fail"
    if working < voters:
        return [Remark(WARNING, may_fail, "bring the others back before you stop any node")]
    if not spare or voters % 2 == 0:
        step = f"with {voters + 1 + voters % 2} voters, one more could: `danube-raft members add`"
        return [Remark(NOTE, may_fail, step)]
    return [Remark(OK, may_fail)]
