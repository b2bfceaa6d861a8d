"""The `doctor` check for data directories that will be deleted with their container."""

from __future__ import annotations

from .finding import WARNING, Finding
from .survey import Survey


def check_volumes(survey: Survey) -> list[Finding]:
    """Warn about each node whose data directory is on its container's writable layer."""
    return [
        Finding(
            WARNING,
            f"{node.name} keeps its data on the container's writable layer, which is deleted with the container",
            "stop the node, copy its data directory to a volume, and mount that volume at data_dir in a new container",
        )
        for node in survey.responding_nodes
        if node.status.get("on_container_layer")
    ]
