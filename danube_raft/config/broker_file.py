"""What the configuration file of a Danube broker means for a node.

The settings in the block `meta_store` count as top-level settings (`file.py`). The broker's other sections are ignored
by name, so that a misspelled setting is still reported. The exception is the section `broker`, which has the Raft
address of Danube's embedded store. It provides only defaults, which every setting overrides.

Danube's files listen on 0.0.0.0 even for a cluster on one host. A node uses `broker.host` only if a seed or
`raft_advertise` names a non-loopback address, and then needs a cluster key or `insecure` as usual.

A broker with `meta_store.endpoints` is a client of danube-raft, and keeps its own ID in `meta_store.data_dir`.
`meta_store.key_file` is then its access key, which a node ignores.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from danube_raft.config.addresses import (
    LOOPBACK_HOST,
    is_address,
    is_loopback,
    is_on_this_host,
    normalize_address,
    normalize_addresses,
    split_listen_address,
)
from danube_raft.config.problems import Problems
from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.address import split_host_port

BLOCK_NAME = "meta_store"
BROKER_SECTIONS = frozenset(
    ("cluster_name", "broker", "bootstrap_namespaces", "auto_create_topics", "policies", "storage", "auth", "admin_tls",
     "load_manager", "dispatch")
)  # fmt: skip
"""The other top-level names of Danube 0.15.1."""

_DEFAULTS = Config()
_DEFAULT_RAFT_PORT = split_listen_address("raft_listen", _DEFAULTS.raft_listen)[1]


class Broker(NamedTuple):
    """The values in a broker's file that affect a node without being its settings."""

    host: str
    raft_port: str
    advertised_host: str
    endpoint_count: int


def read_broker(section: Any, endpoints: Any) -> Broker:
    """Read the section `broker` and `meta_store.endpoints`, which may be None. The addresses are validated later."""
    url = str(_look_up(section, "advertised_listeners", "broker_url") or "")
    return Broker(
        host=str(_look_up(section, "host") or LOOPBACK_HOST),
        raft_port=str(_look_up(section, "ports", "raft") or _DEFAULT_RAFT_PORT),
        advertised_host=split_host_port(url.rpartition("://")[2]).host,
        endpoint_count=_count_endpoints(endpoints),
    )


def _count_endpoints(endpoints: Any) -> int:
    if not endpoints:
        return 0
    if isinstance(endpoints, list):
        return len(endpoints)
    return len(str(endpoints).split(","))


def _look_up(value: Any, *names: str) -> Any:
    for name in names:
        value = value.get(name) if isinstance(value, dict) else None
    return value


def check_required_settings(broker: Broker, specified_names: Collection[str], problems: Problems) -> None:
    """Add an error for each setting that the node needs, and that the file of a broker with `endpoints` leaves open."""
    if broker.endpoint_count and "data_dir" not in specified_names:
        problems.add(
            "data_dir is not set, because a broker with meta_store.endpoints keeps its ID in meta_store.data_dir: "
            "specify the node's directory with --data-dir, or with data_dir at the top level of the file",
            "data_dir",
        )
    if broker.endpoint_count > 1 and "seed_nodes" not in specified_names:
        problems.add(
            f"seed_nodes is not set, but meta_store.endpoints lists {broker.endpoint_count} nodes, each of which would "
            "bootstrap a separate cluster: specify their Raft addresses with --seed-nodes, or with seed_nodes",
            "seed_nodes",
        )


def derive_addresses(broker: Broker, specified: Mapping[str, Any]) -> dict[str, str]:
    """Return the defaults of the node's addresses, given the settings that were specified."""
    seeds = specified.get("seed_nodes", ())
    advertised_addresses = filter(None, (*seeds, specified.get("raft_advertise")))
    host = broker.host
    if all(map(is_on_this_host, advertised_addresses)) and not is_loopback(host):
        host = LOOPBACK_HOST
    addresses = {"raft_listen": f"{host}:{broker.raft_port}"}

    # `find_problems` reports a malformed address.
    with suppress(ConfigInvalid):
        raft_listen = specified.get("raft_listen", addresses["raft_listen"])
        _, raft_port = split_listen_address("", raft_listen.split(",")[0])
        advertised_address = f"{broker.advertised_host}:{raft_port}"
        if is_address(advertised_address) and normalize_address(advertised_address) in normalize_addresses(seeds):
            addresses["raft_advertise"] = advertised_address

        # The file has no other port of the node. These follow the Raft port, so that nodes can share a host.
        if raft_port:
            for name in ("client_listen", "health_listen"):
                _, default_port = split_listen_address(name, getattr(_DEFAULTS, name))
                addresses[name] = f"{LOOPBACK_HOST}:{default_port + raft_port - _DEFAULT_RAFT_PORT}"
    return addresses
