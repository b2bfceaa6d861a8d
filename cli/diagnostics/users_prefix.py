"""The check for an application whose keys share the prefix /users/ with the copies of user records."""

from __future__ import annotations

from .remark import NOTE, Remark
from .survey import Survey

COPIES_LEVEL = 4
"""The feature level from which the copies can be turned off."""


def users_prefix(survey: Survey) -> list[Remark]:
    """Suggest turning off the copies if other keys exist beside them."""
    nodes = [node for node in survey.answering if "user_copies" in node.diagnostics]
    if not nodes:
        return []
    newest = max(nodes, key=lambda node: node.status.get("applied_index", 0))
    copies, others = newest.diagnostics["user_copies"], newest.diagnostics["other_users_keys"]
    if not (copies and others):
        return []
    text = f"/users/ is shared by copies of user records ({copies:,}) and an application's keys ({others:,})"
    step = "unless clients of release 0.1.0 list the users, run `danube-raft user copies disable`"
    if newest.status.get("feature_level", 1) < COPIES_LEVEL:
        step += f" once the cluster has reached feature level {COPIES_LEVEL}"
    return [Remark(NOTE, text, step)]
