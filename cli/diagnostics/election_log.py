"""Merges the leadership events of all surveyed nodes into one history, for `doctor` and the web UI."""

from __future__ import annotations

from typing import NamedTuple

from .survey import SeenNode, Survey


class ElectionLine(NamedTuple):
    """One leadership event, as logged by one node."""

    age_ms: int
    node: str
    term: int
    event: str
    text: str


def _renamed(text: str, node: SeenNode, survey: Survey) -> str:
    """Replace Raft addresses and "this node" in an event with client addresses, which identify nodes elsewhere."""
    for each in survey.nodes:
        if each.member:
            text = text.replace(f"{each.member['raft_addr']} (node {each.member['node_id']})", each.name)
    return text.replace("this node", node.name)


def election_lines(survey: Survey) -> list[ElectionLine]:
    """One line per election, newest first.

    Uses the winner's record, or else the record of the first node that noticed the election.
    """
    found: dict[tuple[int, str, str], tuple[bool, ElectionLine]] = {}
    for node in survey.nodes:
        for age_ms, term, event, text in node.diagnostics.get("elections", ()):
            if event != "found":
                line = ElectionLine(age_ms, node.name, term, event, _renamed(text, node, survey))
                key = term, event, f"{node.name} {age_ms}" if event == "kept" else ""
                ranked = text.startswith("this node"), line
                found[key] = max(ranked, found.get(key, ranked))
    return sorted(line for _, line in found.values())
