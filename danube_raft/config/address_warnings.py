"""Warnings about addresses that are valid, but usually a mistake in a configuration copied from another host.

None of them is an error, because a proxy in front of the node can make each correct.
"""

from __future__ import annotations

from danube_raft.config.addresses import is_loopback, is_on_this_host, normalize_host
from danube_raft.config.settings import Config
from danube_raft.wire.address import split_host_port


def list_address_warnings(config: Config) -> list[str]:
    """Return a log line for each suspicious address of a valid configuration."""
    warnings = [
        _describe_loopback_listener("raft", config.raft_listen_addresses, config.raft_advertise),
        _describe_loopback_listener("client", (config.client_listen,), config.client_advertise),
        _describe_foreign_client_address(config),
    ]
    return [warning for warning in warnings if warning]


def _host_of(address: str) -> str:
    return normalize_host(split_host_port(address).host)


def _describe_loopback_listener(port_name: str, listen_addresses: tuple[str, ...], advertised_address: str) -> str:
    if not advertised_address or is_on_this_host(advertised_address):
        return ""
    if not all(is_loopback(_host_of(address)) for address in listen_addresses):
        return ""
    return (
        f"{port_name}_listen = {','.join(listen_addresses)} accepts connections only from this host, but "
        f"{port_name}_advertise = {advertised_address}: unless a proxy forwards that address, "
        f"set {port_name}_listen to 0.0.0.0:{split_host_port(advertised_address).port}"
    )


def _describe_foreign_client_address(config: Config) -> str:
    if not config.client_advertise or is_on_this_host(config.client_advertise):
        return ""
    host = _host_of(config.client_advertise)
    if host == _host_of(config.raft_address) or host not in map(_host_of, config.seed_nodes):
        return ""
    return (
        f"client_advertise = {config.client_advertise} names the host of a seed node, but this node is "
        f"{config.raft_address}: unless a proxy forwards that address, set client_advertise to this host's address"
    )
