"""The calls that this port does not serve: the reason for each, and what to use instead.

All of them end with UNIMPLEMENTED, which clients take as final. A method that etcd also lacks gets gRPC's standard
error text.
"""

from __future__ import annotations

from typing import Final

from danube_raft.etcd.api.messages import METHODS

_DOWNGRADE_REASON: Final = (
    "Downgrade is not supported: danube-raft has feature levels instead of etcd's storage versions; "
    "see docs/operate/upgrade.md"
)
_REFLECTION_REASON: Final = "gRPC reflection is not supported, as in etcd; give the client etcd's .proto files"

_REASONS_BY_METHOD: Final = {
    "/etcdserverpb.Maintenance/Downgrade": _DOWNGRADE_REASON,
    "/grpc.reflection.": _REFLECTION_REASON,
}
"""By prefix of a gRPC path."""
_KNOWN_SERVICES: Final = frozenset(path.split("/")[1] for path in METHODS)
MAX_PATH_CHARACTERS: Final = 200
"""How much of an unknown path is repeated in the error, which must fit into one frame."""


def explain_method(path: str) -> str:
    """Why the gRPC method at this path is not served."""
    service, _, method = path[1:MAX_PATH_CHARACTERS].rpartition("/")
    for prefix, reason in _REASONS_BY_METHOD.items():
        if path.startswith(prefix):
            return reason
    if service in _KNOWN_SERVICES:
        return f"unknown method {method} for service {service}"
    return f"unknown service {service}"


def explain_route(path: str) -> str | None:
    """Why this path of etcd's JSON gateway is not served; None if etcd lacks it too."""
    return _DOWNGRADE_REASON if path.startswith("/v3/maintenance/downgrade") else None
