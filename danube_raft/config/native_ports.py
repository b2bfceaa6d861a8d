"""Validates the addresses of the Raft port and the client port.

Other nodes connect to the advertised Raft address, so it needs a host and a fixed port. A node without peers is exempt,
because nothing connects to it. Consensus keeps such a node from gaining peers
(`node/consensus/membership/discovery.py`).
"""

from __future__ import annotations

from contextlib import suppress

from danube_raft.config.addresses import (
    LOOPBACK_HOST,
    WILDCARD_HOSTS,
    is_on_this_host,
    is_same_address,
    normalize_host,
    split_address,
    split_listen_address,
)
from danube_raft.config.problems import Problems, Undecidable
from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.address import split_host_port


def has_other_seeds(config: Config) -> bool:
    """Whether `seed_nodes` names any node except this one."""
    return any(not is_same_address(seed, config.raft_address) for seed in config.seed_nodes)


def resolve_wildcard_seeds(config: Config) -> tuple[str, ...]:
    """Return the seeds with loopback in place of each wildcard, which means this host.

    A wildcard stays if another seed is remote, because it would mean a different node on each host. It also stays if it
    is the address of a node without peers.
    """
    if not has_other_seeds(config) or not all(map(is_on_this_host, config.seed_nodes)):
        return config.seed_nodes
    seeds = []
    for seed in config.seed_nodes:
        host, port = split_host_port(seed)
        seeds.append(f"{LOOPBACK_HOST}:{port}" if normalize_host(host) in WILDCARD_HOSTS else seed)
    return tuple(seeds)


def check_native_ports(config: Config, problems: Problems) -> None:
    """Add the errors of the listen addresses and the advertised addresses."""
    with problems.guard("raft_listen"):
        for address in config.raft_listen_addresses:
            split_listen_address("raft_listen", address)
    with problems.guard():
        _check_raft_address(config)
    with problems.guard("client_listen"):
        if config.has_client_port:
            split_address("client_listen", config.client_listen)
    with problems.guard():
        _check_client_address(config)


def _check_raft_address(config: Config) -> None:
    if config.raft_advertise:
        split_listen_address("raft_advertise", config.raft_advertise)
        if has_other_seeds(config):
            _check_advertised_address("raft_advertise", config.raft_advertise)
        return
    host, port = split_listen_address("raft_listen", config.raft_address)
    if host in WILDCARD_HOSTS:
        raise _wildcard_listen_error(config, "raft", config.raft_listen)
    if not port and has_other_seeds(config):
        raise ConfigInvalid(f"raft_listen = {config.raft_listen!r}: a node with peers needs a fixed port")


def _check_client_address(config: Config) -> None:
    if not config.client_advertise:
        if config.has_client_port and split_address("client_listen", config.client_listen)[0] in WILDCARD_HOSTS:
            raise _wildcard_listen_error(config, "client", config.client_listen)
    elif config.has_client_port:
        _check_advertised_address("client_advertise", config.client_advertise)
    else:
        raise ConfigInvalid("client_advertise must be empty with client_listen = local, which opens no port")


def _check_advertised_address(setting_name: str, address: str) -> None:
    if split_address(setting_name, address)[0] in WILDCARD_HOSTS:
        raise ConfigInvalid(
            f"{setting_name} = {address!r} is a wildcard: specify the address at which this node is reachable"
        )


def _wildcard_listen_error(config: Config, port_name: str, address: str) -> ConfigInvalid:
    is_local_cluster = False
    with suppress(Undecidable):
        is_local_cluster = bool(config.seed_nodes) and all(map(is_on_this_host, config.seed_nodes))

    alternative = f", or listen on {LOOPBACK_HOST}, as all seeds are on this host" if is_local_cluster else ""
    return ConfigInvalid(
        f"{port_name}_listen = {address!r} is a wildcard: set {port_name}_advertise to the address at which this node "
        f"is reachable{alternative}"
    )
