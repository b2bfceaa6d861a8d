"""The `doctor` check for slow DNS on this host, and for the links between followers."""

from __future__ import annotations

from ..output import format_duration
from .cluster_keys import has_key_mismatch
from .finding import WARNING, Finding
from .survey import Survey


def check_network(survey: Survey) -> list[Finding]:
    """Report the links and the name lookups that failed during the survey."""
    nodes_by_name = {node.name: node for node in survey.nodes}
    link_findings = [
        Finding(
            WARNING,
            f"the followers {first} and {second} cannot exchange messages in time, so a failover may not succeed",
            "before you stop any node, check the network between their Raft ports in both directions, including "
            "its MTU, and whether either host pauses",
        )
        for first, second in survey.failed_links
        if not has_key_mismatch(nodes_by_name[first], nodes_by_name[second])
    ]

    return link_findings + [
        Finding(
            WARNING,
            f"resolving the name of {node.name} takes {format_duration(node.slow_lookup_ms)} on this host",
            "check this host's DNS servers, because new connections wait for them",
        )
        for node in survey.nodes
        if node.slow_lookup_ms
    ]
