"""What writes may contain while the cluster's feature level is below 4.

Some nodes may still run release 0.3.0 then, and they would apply a newer command as an invalid one. The node that
receives such a request rejects it. The error is ProtocolVersion for the reason given in `level_1.py`.
"""

from __future__ import annotations

from danube_raft.errors import ProtocolVersion
from danube_raft.wire.client import OP, Request
from danube_raft.wire.operations import OPERATIONS


def check(request: Request) -> None:
    """Raise ProtocolVersion if a node of release 0.3.0 would not accept this write."""
    if OPERATIONS[request[OP]].feature_level == 4:
        raise ProtocolVersion(
            f"the operation {request[OP]} needs feature level 4, which the cluster reaches after all nodes run this "
            "version; `danube-raft node status -o simple` shows the level"
        )
