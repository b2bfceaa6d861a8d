"""Derives codes from the messages of nodes up to 0.6.0, which send only text.

The survey passes every response through this module, so the checks read only codes. A code that a node has sent always
takes precedence. The phrases are those of the released nodes, so they must not follow a change of wording.
"""

from __future__ import annotations

from danube_raft.errors import DanubeRaftError
from danube_raft.node.readiness import SPACE_AVAILABLE
from danube_raft.wire.status import KILLED, OTHER_CAUSE, OUT_OF_MEMORY, PLANNED_TRANSFER, NodeDiagnostics

_OUT_OF_MEMORY_SUFFIX = "; raise the memory limit and restart the node, then delete keys or keep the higher limit"


def add_missing_codes(diagnostics: NodeDiagnostics) -> NodeDiagnostics:
    """Return the report with a code for each text that lacks its code."""
    codes: NodeDiagnostics = {}
    if "elections" in diagnostics:
        codes["election_codes"] = [_parse_election(text) for _, _, _, text in diagnostics["elections"]]
    if "restart_reason" in diagnostics:
        codes["restart_code"] = _parse_restart(diagnostics["restart_reason"])
    if "etcd_unready" in diagnostics:
        _, separator, remedy = diagnostics["etcd_unready"].rpartition("; ")
        codes["etcd_unready_remedy"] = remedy if separator else ""
    if "backup_error" in diagnostics:
        codes["backup_retention_failed"] = diagnostics["backup_error"].startswith("cannot delete old backups: ")
    return codes | diagnostics


def is_out_of_memory_rejection(error: DanubeRaftError) -> bool:
    """Whether a node has rejected a request because its core processes ran out of memory."""
    return error.details == OUT_OF_MEMORY or (error.details is None and _OUT_OF_MEMORY_SUFFIX in error.message)


def _parse_election(text: str) -> tuple[str, bool]:
    is_planned = "handed over" in text and "because it was slow" not in text
    cause_code = PLANNED_TRANSFER if is_planned else OTHER_CAUSE
    is_own_leadership = text.startswith("this node")
    return cause_code, is_own_leadership


def _parse_restart(text: str) -> str:
    if text.endswith(_OUT_OF_MEMORY_SUFFIX):
        return OUT_OF_MEMORY
    if text == "disk space is available again":
        return SPACE_AVAILABLE
    # If an error follows the signal, the supervisor has killed the process because of that error.
    return KILLED if text.endswith("SIGKILL") else OTHER_CAUSE
