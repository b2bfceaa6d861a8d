"""Rejects writes that the cluster's feature level does not include yet.

Until the level rises, some nodes may still run an older release, which would treat a newer command as invalid. An
operation declares the level that it needs. `level_1.py` and `level_2.py` also restrict arguments, and the former
explains why the error is ProtocolVersion.
"""

from __future__ import annotations

from danube_raft.errors import ProtocolVersion
from danube_raft.wire.client import Request, parse_operation
from danube_raft.wire.declarations import Declaration
from danube_raft.wire.user_operations import UserSetOp


def check_operation(declaration: Declaration, feature_level: int) -> None:
    """Raise ProtocolVersion if the operation needs a higher level than `feature_level`."""
    if declaration.feature_level > feature_level:
        raise feature_level_error(f"the operation {declaration.name}", declaration.feature_level)


def check_level_4_arguments(request: Request) -> None:
    """Raise ProtocolVersion if the write has an argument that release 0.3.0 rejects."""
    op = parse_operation(request)
    if isinstance(op, UserSetOp) and op.snapshot:
        raise feature_level_error("the snapshot permission", 4)


def feature_level_error(feature: str, needed_level: int) -> ProtocolVersion:
    """Build the error for a feature that needs level 3 or higher."""
    return ProtocolVersion(
        f"{feature} needs feature level {needed_level}, which the cluster reaches after all nodes run this version; "
        "`danube-raft node status -o simple` shows the level"
    )
