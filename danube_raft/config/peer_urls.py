"""Parses etcd's peer URLs, and validates the settings that name this node to etcd's clients."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from danube_raft.config.addresses import (
    decode_zone,
    is_address,
    normalize_address,
    normalize_addresses,
    split_listen_address,
)
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.config.problems import Problems
from danube_raft.config.settings import Config
from danube_raft.config.values import split_names
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.entry import MAX_ETCD_MEMBER_BYTES, Configuration, EtcdMember

MAX_DIAL_ADDRESSES = 4
"""How many of one member's addresses a node tries."""

MemberUrls: TypeAlias = Sequence[Sequence[str]]
"""The peer URLs of each member."""


def peer_url_address(url: str) -> str:
    """Return the `host:port` of a peer URL in lower case; empty unless it is `http[s]://host:port`."""
    scheme, _, url_address = url.partition("://")
    host, percent_sign, zone_and_port = decode_zone(url_address).partition("%")
    address = host.lower() + percent_sign + zone_and_port
    try:
        split_listen_address("", address)
    except ConfigInvalid:
        return ""
    return address if scheme.lower() in ("http", "https") else ""


def peer_url_addresses(urls: Iterable[str]) -> set[str]:
    """Return the Raft addresses that these peer URLs name."""
    return set(map(peer_url_address, urls)) - {""}


def first_peer_address(urls: Iterable[str]) -> str:
    """Return the Raft address of a member with these peer URLs; empty if none of them uses TCP."""
    return next(filter(None, map(peer_url_address, urls)), "")


def has_peer_url(urls: Iterable[str], raft_address: str) -> bool:
    """Whether one of these peer URLs names the address, in any spelling."""
    return normalize_address(raft_address) in normalize_addresses(peer_url_addresses(urls))


def list_dial_addresses(address: str, member_urls: MemberUrls) -> tuple[str, ...]:
    """Return `address`, followed by the other addresses of the member that lists it."""
    urls = next((urls for urls in member_urls if has_peer_url(urls, address)), ())
    spellings = {normalize_address(address): address}
    for other_address in filter(is_address, map(peer_url_address, urls)):
        spellings.setdefault(normalize_address(other_address), other_address)
    return tuple(spellings.values())[:MAX_DIAL_ADDRESSES]


def rows_with_several_urls(configuration: Configuration) -> tuple[EtcdMember, ...]:
    """Return the rows of the members and reservations that may be reachable at another than their Raft address."""
    return tuple(row for row in configuration.etcd_members if len(row.peer_urls) > 1)


def find_reservation(configuration: Configuration, raft_address: str) -> EtcdMember | None:
    """Return the reservation that has a peer URL with this address, or None."""
    return next((row for row in configuration.reservations if has_peer_url(row.peer_urls, raft_address)), None)


def configured_etcd_member(config: Config, node_id: int) -> EtcdMember:
    """Return the name and URLs with which the node's settings describe it. The member ID is the node ID."""
    return EtcdMember(node_id, node_id, config.member_name, tuple(split_names(config.etcd_peer_urls)), config.etcd_urls)


def check_member_settings(config: Config, problems: Problems) -> None:
    """Validate `member_name`, `etcd_peer_urls` and the size of the member's description. Raises ConfigInvalid."""
    with problems.guard("member_name"):
        if not config.member_name.isprintable():
            raise ConfigInvalid(f"member_name = {config.member_name!r} contains a character that is not printable")
    with problems.guard("etcd_peer_urls"):
        for url in split_names(config.etcd_peer_urls):
            if not peer_url_address(url):
                raise ConfigInvalid(f"etcd_peer_urls = {url!r}: expected http://host:port or https://host:port")

    member = configured_etcd_member(config, node_id=0)
    if not member.is_within_size_limit:
        raise ConfigInvalid(
            f"member_name, etcd_peer_urls and etcd_advertise take {member.size_bytes} bytes together, over the limit "
            f"of {MAX_ETCD_MEMBER_BYTES}"
        )


def check_can_start_empty(config: Config) -> None:
    """Raise ConfigInvalid if a node without a cluster may not bootstrap a cluster and has no cluster to join."""
    if not config.may_bootstrap and not has_other_seeds(config):
        raise ConfigInvalid(
            f"may_bootstrap = False (etcd's cluster state `existing`), but data_dir = {config.data_dir!r} belongs to "
            "no cluster and seed_nodes names no other node: list the members of the cluster to join, or check that "
            "the data volume is mounted"
        )
