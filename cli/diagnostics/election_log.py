"""Merges the leadership events of all surveyed nodes into one history, for `doctor` and the web UI."""

from __future__ import annotations

from typing import NamedTuple

from .survey import Survey, SurveyedNode

AFTER_RESTART = "after_restart"
"""The cause code of an election that no node saw from its beginning, because all of them have restarted."""


class ElectionEvent(NamedTuple):
    """One leadership event, as logged by one node."""

    age_ms: int
    node: str
    term: int
    event: str
    text: str
    cause_code: str


def _substitute_client_addresses(text: str, node: SurveyedNode, survey: Survey) -> str:
    """Replace Raft addresses and "this node" in an event with client addresses, which identify nodes elsewhere."""
    for peer in survey.nodes:
        if peer.member:
            text = text.replace(f"{peer.member['raft_addr']} (node {peer.member['node_id']})", peer.name)
    return text.replace("this node", node.name)


def merge_election_events(survey: Survey) -> list[ElectionEvent]:
    """One line per election, newest first.

    Uses the winner's record, or else the record of the first node that noticed the election.
    """
    elections_after_restart = []
    deduplicated_events: dict[tuple[int, str, str], tuple[bool, ElectionEvent]] = {}
    for node in survey.nodes:
        rows = node.diagnostics.get("elections", ())
        codes = node.diagnostics.get("election_codes", ())
        for (age_ms, term, event, text), (cause_code, is_own_leadership) in zip(rows, codes, strict=True):
            if event == "found":
                # A node never starts as the leader. In its first boot epoch, it has won a new cluster's first election.
                if is_own_leadership and node.status.get("boot_epoch", 1) > 1:
                    text = f"{node.name} was elected for term {term} after it restarted"
                    elections_after_restart.append(
                        ElectionEvent(age_ms, node.name, term, "elected", text, AFTER_RESTART)
                    )
                continue
            text = _substitute_client_addresses(text, node, survey)
            election_event = ElectionEvent(age_ms, node.name, term, event, text, cause_code)
            occurrence = f"{node.name} {age_ms}" if event == "kept" else ""
            dedup_key = (term, event, occurrence)
            ranked_event = (is_own_leadership, election_event)
            deduplicated_events[dedup_key] = max(ranked_event, deduplicated_events.get(dedup_key, ranked_event))
    for election in elections_after_restart:
        deduplicated_events.setdefault((election.term, election.event, ""), (True, election))
    return sorted(election_event for _, election_event in deduplicated_events.values())
