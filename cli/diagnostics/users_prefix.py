"""The check for an application whose keys share the prefix /users/ with the copies of user records."""

from __future__ import annotations

from danube_raft.wire import features

from .finding import NOTE, Finding
from .survey import Survey


def check_users_prefix(survey: Survey) -> list[Finding]:
    """Suggest turning off the copies if other keys exist beside them."""
    nodes = [node for node in survey.nodes_with_state if "user_copies" in node.diagnostics]
    if not nodes:
        return []
    node = max(nodes, key=lambda node: node.status.get("applied_index", 0))
    user_copy_count = node.diagnostics["user_copies"]
    application_key_count = node.diagnostics["other_users_keys"]
    if not (user_copy_count and application_key_count):
        return []

    text = (
        f"/users/ is shared by copies of user records ({user_copy_count:,}) and "
        f"an application's keys ({application_key_count:,})"
    )
    advice = "unless clients of release 0.1.0 list the users, run `danube-raft user copies disable`"
    if node.status.get("feature_level", features.BASE) < features.OPTIONAL_USER_COPIES:
        advice += f" once the cluster has reached feature level {features.OPTIONAL_USER_COPIES}"
    return [Finding(NOTE, text, advice)]
