"""Parses, classifies and compares the `host:port` addresses of settings and members.

An address is stored, sent and resolved as it was spelled, because a trailing dot matters to DNS. Two spellings are the
same address if they have the same normal form, which `normalize_host` defines:

    Node-1.Example.:02380     node-1.example:2380
    [2001:DB8:0:0::1]:2380    [2001:db8::1]:2380
    [::ffff:10.0.0.1]:2380    10.0.0.1:2380
    [FE80::1%Eth0]:2380       [fe80::1%Eth0]:2380
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.wire.address import split_host_port

WILDCARD_HOSTS = ("0.0.0.0", "*", "[::]")  # noqa: S104 -- listed in order to be recognized
LOOPBACK_HOST = "127.0.0.1"

LOCAL = "local"
"""The value of `client_listen` that replaces the TCP port with a Unix socket in the data directory."""
RUN_DIR = "run"
"""Subdirectory of the data directory for the socket files of a running node."""
LOCAL_SOCKET_NAME = "clients"

_INVALID_HOST_CHARS = frozenset("/, @<>(){}$'\"")
"""Characters that indicate a URL, a list, quotes, or an unexpanded placeholder."""


@lru_cache(maxsize=256)
def normalize_host(host: str) -> str:
    """Return the normal form of a host name or an IP address. An IPv6 address gets brackets."""
    literal, percent_sign, zone = host.strip("[]").partition("%")
    try:
        ip = ipaddress.ip_address(literal)
    except ValueError:
        return host.lower().removesuffix(".")
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return f"[{ip}{percent_sign}{zone}]" if isinstance(ip, ipaddress.IPv6Address) else str(ip)


@lru_cache(maxsize=256)
def normalize_address(address: str) -> str:
    """Return the normal form of `host:port`. Text without a colon stays as it is."""
    if ":" not in address:
        return address
    host, port = split_host_port(address.removesuffix("/"))
    return f"{normalize_host(host)}:{port.lstrip('0') or '0'}"


def normalize_addresses(addresses: Iterable[str]) -> set[str]:
    """Return the normal forms of these addresses."""
    return set(map(normalize_address, addresses))


def is_same_address(address: str, other_address: str) -> bool:
    """Whether two addresses differ at most in spelling."""
    return normalize_address(address) == normalize_address(other_address)


def certificate_name(address: str) -> str:
    """Return the name or IP address for which the certificate at `host:port` must be valid."""
    return normalize_host(split_host_port(address).host).strip("[]").partition("%")[0]


def decode_zone(url_address: str) -> str:
    """Return the `host:port` of a URL as sockets spell it. A URL has `%25` before the zone of an IPv6 address."""
    return url_address.replace("%25", "%", 1) if url_address.startswith("[") else url_address


def is_loopback(host: str) -> bool:
    """Whether `host` is reachable only from this machine."""
    host = normalize_host(host)
    try:
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def is_on_this_host(address: str) -> bool:
    """Whether the host of `host:port` is a loopback address or a wildcard."""
    host = normalize_host(split_host_port(address).host)
    return host in WILDCARD_HOSTS or is_loopback(host)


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
    host, port = split_host_port(address)
    if port == "0" and (normalize_host(host) in WILDCARD_HOSTS or is_address(f"{host}:1")):
        return split_address(setting_name, f"{host}:1")[0], 0
    return split_address(setting_name, address)


def split_address(setting_name: str, address: str) -> tuple[str, int]:
    """Split `host:port`. The host is in its normal form, except for a trailing dot. Raises ConfigInvalid."""
    host, port = split_host_port(address)
    lacks_brackets = ":" in host and not host.startswith("[")
    is_host_valid = host != "" and host.isascii() and _INVALID_HOST_CHARS.isdisjoint(host) and not lacks_brackets
    is_port_number = port.isascii() and port.isdigit()
    if not (is_host_valid and is_port_number and 1 <= int(port) <= 65535):
        raise ConfigInvalid(f"{setting_name} = {address!r}: expected host:port with a port from 1 to 65535")

    normal_host = host.lower() if host.endswith(".") else normalize_host(host)
    return normal_host, int(port)
