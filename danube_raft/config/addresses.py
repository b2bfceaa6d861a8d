"""Parses and classifies the `host:port` addresses of settings and members."""

from __future__ import annotations

import ipaddress
from pathlib import Path

from danube_raft.errors import ConfigInvalid

WILDCARD_HOSTS = ("0.0.0.0", "*", "[::]")  # noqa: S104 -- listed in order to be rejected

LOCAL = "local"
"""The value of `client_listen` that replaces the TCP port with a Unix socket in the data directory."""
RUN_DIR = "run"
"""Subdirectory of the data directory for the socket files of a running node."""
LOCAL_SOCKET_NAME = "clients"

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


def are_member_addresses(raft_address: str, client_address: str) -> bool:
    """Whether a member of a cluster of several nodes may have these addresses. It may have no client address."""
    return is_address(raft_address) and (not client_address or is_address(client_address))


def local_socket_path(data_dir: str | Path) -> Path:
    """Return the absolute path of the socket on which a node with `client_listen = local` serves clients."""
    return Path(data_dir, RUN_DIR, LOCAL_SOCKET_NAME).absolute()


def split_listen_address(setting_name: str, address: str) -> tuple[str, int]:
    """Split `host:port`, where port 0 means any free port. Raises ConfigInvalid."""
    host, _, port = address.rpartition(":")
    if port == "0" and (host in WILDCARD_HOSTS or is_address(f"{host}:1")):
        return host, 0
    return split_address(setting_name, address)


def split_address(setting_name: str, address: str) -> tuple[str, int]:
    """Split `host:port`. Raises ConfigInvalid."""
    host, colon, port = address.rpartition(":")
    is_malformed = (
        not host.isascii() or not _INVALID_HOST_CHARS.isdisjoint(host) or (":" in host and not host.startswith("["))
    )
    if not colon or not host or is_malformed or not (port.isascii() and port.isdigit()) or not 1 <= int(port) <= 65535:
        raise ConfigInvalid(f"{setting_name} = {address!r}: expected host:port with a port from 1 to 65535")
    return host, int(port)
