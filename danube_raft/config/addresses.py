"""Parses and classifies the `host:port` addresses of settings and members."""

from __future__ import annotations

import ipaddress

from danube_raft.errors import ConfigInvalid

WILDCARD_HOSTS = ("0.0.0.0", "*", "[::]")  # noqa: S104 -- listed in order to be rejected

_INVALID_HOST_CHARS = frozenset("/, @<>(){}$'\"")
"""Characters that indicate a URL, a list, quotes, or an unexpanded placeholder."""


def is_loopback(host: str) -> bool:
    """Whether `host` is reachable only from this machine."""
    try:
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def is_address(address: str) -> bool:
    """Whether `address` is valid and not a wildcard, so that others can connect to it."""
    try:
        return split_address("", address)[0] not in WILDCARD_HOSTS
    except ConfigInvalid:
        return False


def split_address(setting_name: str, address: str) -> tuple[str, int]:
    """Split `host:port`. Raises ConfigInvalid."""
    host, colon, port = address.rpartition(":")
    is_malformed = (
        not host.isascii() or not _INVALID_HOST_CHARS.isdisjoint(host) or (":" in host and not host.startswith("["))
    )
    if not colon or not host or is_malformed or not (port.isascii() and port.isdigit()) or not 1 <= int(port) <= 65535:
        raise ConfigInvalid(f"{setting_name} = {address!r}: expected host:port with a port from 1 to 65535")
    return host, int(port)
