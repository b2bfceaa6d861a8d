"""The syntax `host:port`, in which settings and messages name a node."""

from __future__ import annotations

from typing import NamedTuple


class HostPort(NamedTuple):
    """The parts of `host:port` as written, so an IPv6 host keeps its brackets."""

    host: str
    port: str


def split_host_port(address: str) -> HostPort:
    """Split `address` at its last colon, without validation. If it has no colon, the host is empty."""
    host, _, port = address.rpartition(":")
    return HostPort(host, port)
