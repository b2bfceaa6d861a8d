"""The `doctor` check that all members run with the same cluster key file.

A node listens with its first key, and connects with all of its keys. If it lacks the first key of a peer, only the peer
can connect, which looks like a faulty network. Keys are named by the start of the public keys that `key show` prints.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from .finding import NOTE, OK, PROBLEM, WARNING, Finding
from .survey import Survey, SurveyedNode

KEY_PREFIX_LENGTH = 8
ROLL_OUT_ADVICE = (
    "compare with `danube-raft key show cluster.key`, copy the current file to each host that differs, and restart "
    "its node"
)


def describe_keys(keys_by_name: Mapping[str, Sequence[str]]) -> str:
    """List the nodes, grouped by their public keys. A node without keys has rejected the query."""
    names_by_keys: dict[str, list[str]] = {}
    for name, keys in keys_by_name.items():
        text = " and ".join(f"'{key[:KEY_PREFIX_LENGTH]}'" for key in keys) or "authentication fails"
        names_by_keys.setdefault(text, []).append(name)
    return "; ".join(f"{text} on {', '.join(names)}" for text, names in names_by_keys.items())


def has_key_mismatch(node: SurveyedNode, other_node: SurveyedNode | None) -> bool:
    """Whether one of the two nodes is known to lack the cluster key with which the other listens."""
    keys = node.diagnostics.get("client_port_keys")
    other_keys = other_node.diagnostics.get("client_port_keys") if other_node else None
    return bool(keys and other_keys and (keys[0] not in other_keys or other_keys[0] not in keys))


def check_cluster_keys(survey: Survey) -> list[Finding]:
    """Report members that have missed a step of a key rotation, or the replacement of admin.key."""
    nodes = [node for node in survey.nodes if node.diagnostics.get("client_port_keys")]
    if not nodes:
        return []

    port_keys = {node.name: tuple(node.diagnostics["client_port_keys"]) for node in nodes}
    admin_keys = {node.name: tuple(node.diagnostics["admin_keys"]) for node in nodes}
    if len(set(port_keys.values())) > 1:
        text = f"the members have different cluster keys ({describe_keys(port_keys)})"
        if any(has_key_mismatch(node, other_node) for node in nodes for other_node in nodes):
            return [Finding(PROBLEM, f"{text}, so some cannot connect to each other", ROLL_OUT_ADVICE)]
        return [Finding(WARNING, text, ROLL_OUT_ADVICE)]
    if len(set(admin_keys.values())) > 1:
        text = f"the members accept different admin.key files ({describe_keys(admin_keys)})"
        return [Finding(WARNING, text, ROLL_OUT_ADVICE)]

    if unchecked_names := [node.name for node in survey.nodes if node.member and node.name not in port_keys]:
        text = f"the cluster keys of {', '.join(unchecked_names)} were not checked"
        return [Finding(NOTE, text, "the check requires a responding node")]
    if len(port_keys[nodes[0].name]) > 1:
        advice = "complete the rotation: see docs/operate/secure.md#rotate-the-cluster-key"
        return [Finding(NOTE, "all members have the same two cluster keys", advice)]
    return [Finding(OK, "all members have the same cluster key")]
