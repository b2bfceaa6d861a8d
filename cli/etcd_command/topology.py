"""The URLs of this member and the addresses of its peers, with etcd's defaults and checks.

As in etcd, the `--initial-*` flags apply only while the data directory holds no member. Afterwards they are often stale
or missing, and the stored addresses replace them. The flags then supply only what the directory does not store.
"""

from __future__ import annotations

import ipaddress
import socket
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from danube_raft.config import MAX_SEEDS, WILDCARD_HOSTS, is_address, normalize_address, split_address
from danube_raft.config.addresses import normalize_host
from danube_raft.config.peer_urls import MemberUrls, has_peer_url, peer_url_address
from danube_raft.errors import ConfigInvalid
from danube_raft.launch.stored_addresses import StoredAddresses
from danube_raft.net import is_ip_address, parse_host, resolvable_host
from danube_raft.node.siblings import list_awaited_seeds

from .flags import FLAGS
from .options import EtcdOptions
from .values import Url, parse_url

IPV4_WILDCARD = "0.0.0.0"  # noqa: S104 -- compared, not bound
ROUTE_TABLE = Path("/proc/self/net/route")


def translate_client_urls(options: EtcdOptions) -> dict[str, Any]:
    """Return the settings for the client and metrics URLs. Raises ConfigInvalid."""
    listen_urls = _listen_urls(options, "listen-client-urls")
    lacks_advertised_urls = "listen-client-urls" in options.values and "advertise-client-urls" not in options.values
    if lacks_advertised_urls and not options.is_from_file:
        raise ConfigInvalid("--advertise-client-urls is required when --listen-client-urls is set explicitly")
    return {
        "etcd_listen": _join(listen_urls),
        "etcd_http_listen": _join(_listen_urls(options, "listen-client-http-urls")),
        "etcd_advertise": _join(_advertised_urls(options, "advertise-client-urls", listen_urls)),
        "etcd_metrics_listen": _join(_listen_urls(options, "listen-metrics-urls")),
    }


def translate_peer_urls(options: EtcdOptions, is_new_member: bool, stored: StoredAddresses) -> dict[str, Any]:
    """Return the settings for the peer port and the bootstrap. Raises ConfigInvalid."""
    listen_urls = _listen_urls(options, "listen-peer-urls")
    if {url.scheme for url in listen_urls} not in ({"http"}, {"https"}):
        raise ConfigInvalid(
            f"{options.origin('listen-peer-urls')} must have only http URLs or only https URLs, because all peers use "
            "TCP and one kind of protection"
        )

    advertised_urls = _advertised_urls(options, "initial-advertise-peer-urls", listen_urls)
    name = member_name(options)
    may_bootstrap = options["initial-cluster-state"] == "new"
    try:
        urls_by_member = _read_initial_cluster(options, advertised_urls)
    except ConfigInvalid:
        if is_new_member:
            raise
        urls_by_member = {}

    listed_urls = urls_by_member.get(name, ())
    if listed_urls == advertised_urls or (listed_urls and _resolve(listed_urls) == _resolve(advertised_urls)):
        # The other members know this member by the listed spelling.
        advertised_urls = listed_urls
    elif is_new_member and (may_bootstrap or not listed_urls):
        raise _mismatch_error(options, listed_urls, advertised_urls)

    peer_urls = [urls[0] for member, urls in urls_by_member.items() if member != name]
    if is_new_member:
        _check_peers(options, [advertised_urls[0], *peer_urls] if peer_urls else [], listen_urls[0].scheme)

    own_address, own_urls = _choose_own_address(stored, listen_urls, advertised_urls)
    if "initial-advertise-peer-urls" in options.values and own_urls != _join(advertised_urls):
        options.notices.append(
            f"{options.origin('initial-advertise-peer-urls')} has no effect, as in etcd, because the member has the "
            f"stored peer URLs {own_urls}. To change them, run `etcdctl member update`"
        )

    other_addresses = list(stored.other_addresses)
    if not stored.peer_urls:
        other_addresses += [url.address for url in peer_urls]
    elif stored.restored_configuration and has_peer_url([url.text for url in listed_urls], own_address):
        # The other restores of the backup may start after this member has restarted.
        other_addresses += list_awaited_seeds(stored.restored_configuration, [url.address for url in peer_urls])
    seeds = [own_address]
    for address in other_addresses:
        if normalize_address(address) not in map(normalize_address, seeds):
            seeds.append(address)
    if not (is_new_member and may_bootstrap):
        # These seeds only locate an existing cluster, so dropping some does not change the membership.
        seeds = list(filter(is_address, seeds))[:MAX_SEEDS]

    return {
        "member_name": name,
        "raft_listen": ",".join(_bind_address(url, listen_urls) for url in listen_urls),
        "raft_advertise": own_address,
        "etcd_peer_urls": own_urls,
        "seed_nodes": seeds if other_addresses else [],
        "may_bootstrap": may_bootstrap,
        # For this setting, 0 would mean no limit.
        "etcd_max_learners": max(options["max-learners"], 1),
    }


def list_initial_member_urls(options: EtcdOptions) -> MemberUrls:
    """Return the peer URLs in `--initial-cluster`, which may be invalid after the bootstrap."""
    try:
        return [[url.text for url in urls] for urls in _read_initial_cluster(options, ()).values()]
    except ConfigInvalid:
        return ()


def _choose_own_address(
    stored: StoredAddresses, listen_urls: tuple[Url, ...], advertised_urls: tuple[Url, ...]
) -> tuple[str, str]:
    """Return the member's Raft address and its peer URLs."""
    urls = [url for url in stored.peer_urls if is_address(peer_url_address(url))]
    if has_peer_url(urls, stored.raft_address):
        return stored.raft_address, ",".join(urls)
    is_at_old_address = is_address(stored.raft_address) and _may_receive(listen_urls, stored.raft_address)
    if urls:
        # After `etcdctl member update`, a member may restart before its listen URLs have changed.
        address = peer_url_address(urls[0])
        has_moved = not is_at_old_address or _may_receive(listen_urls, address)
        own_address = address if has_moved else stored.raft_address
        return own_address, ",".join(urls)
    # A node stores no URLs until it has received the converted data, or after it has lost its log.
    if is_at_old_address and stored.other_addresses and advertised_urls[0].address != stored.raft_address:
        return stored.raft_address, f"{listen_urls[0].scheme}://{stored.raft_address.replace('%', '%25')}"
    return advertised_urls[0].address, _join(advertised_urls)


def _may_receive(listen_urls: tuple[Url, ...], address: str) -> bool:
    """Whether a connection to `address` may arrive at one of the URLs without address translation.

    A host name is not resolved, so only its port is compared.
    """
    host, port = split_address("", address)
    hosts = {"127.0.0.1" if url.host == "localhost" else url.host for url in listen_urls if int(url.port or 0) == port}
    if is_ip_address(address):
        return not hosts.isdisjoint((host, *WILDCARD_HOSTS))
    return bool(hosts)


def _bind_address(url: Url, listen_urls: tuple[Url, ...]) -> str:
    """As in Go, a wildcard stands for both IP families, unless another URL needs its port for an IPv6 address."""
    has_ipv6_url = any(other.host.startswith("[") and other.port == url.port for other in listen_urls)
    host = "[::]" if url.host in WILDCARD_HOSTS and not has_ipv6_url else url.host
    return f"{host}:{url.port}"


def member_name(options: EtcdOptions) -> str:
    """Return the name of this member."""
    return str(options["name"] or FLAGS["name"].default)


def _join(urls: tuple[Url, ...]) -> str:
    return ",".join(url.text for url in urls)


def _urls_or_default(options: EtcdOptions, flag_name: str) -> tuple[Url, ...]:
    """Like etcd, treat an empty list as the default."""
    return tuple(options[flag_name] or EtcdOptions()[flag_name])


def _listen_urls(options: EtcdOptions, flag_name: str) -> tuple[Url, ...]:
    urls = _urls_or_default(options, flag_name)
    for url in urls:
        if not url.is_unix and not url.address.startswith("localhost:"):
            try:
                ipaddress.ip_address(parse_host(url.address))
            except ValueError:
                raise ConfigInvalid(
                    f"{options.origin(flag_name)}: expected IP in URL for binding ({url.text})"
                ) from None
    return urls


def _advertised_urls(options: EtcdOptions, flag_name: str, listen_urls: tuple[Url, ...]) -> tuple[Url, ...]:
    """Return the flag's URLs. A member that listens on 0.0.0.0 replaces the default with the host's address."""
    urls = _urls_or_default(options, flag_name)
    for url in urls:
        if not url.is_unix and not url.host:
            raise ConfigInvalid(f"{options.origin(flag_name)}: unexpected empty host ({url.text})")
    if _join(urls) == FLAGS[flag_name].default and listen_urls[0].host == IPV4_WILDCARD:
        host = _default_host()
        if host:
            return (parse_url(f"http://{host}:{listen_urls[0].port}"),)
    return urls


def _default_host() -> str | None:
    """Return the IPv4 address of the interface that has the default route, if there is one."""
    import psutil

    with suppress(OSError):
        addresses_by_interface = psutil.net_if_addrs()
        for interface, destination, *_ in map(str.split, ROUTE_TABLE.read_text().splitlines()):
            for address in addresses_by_interface.get(interface, ()):
                if destination == "00000000" and address.family == socket.AF_INET:
                    return address.address
    return None


def _read_initial_cluster(options: EtcdOptions, advertised_urls: tuple[Url, ...]) -> dict[str, tuple[Url, ...]]:
    """Return the sorted peer URLs of each listed member. Raises ConfigInvalid."""
    text = options["initial-cluster"]
    name = member_name(options)
    if text == FLAGS["initial-cluster"].default and name != FLAGS["name"].default:
        return {name: advertised_urls}

    origin = options.origin("initial-cluster")
    urls_by_member = defaultdict(list)
    listed_urls = set()
    for item in filter(None, text.split(",")):
        member, _, url_text = item.partition("=")
        try:
            url = parse_url(url_text)
        except ValueError as error:
            raise ConfigInvalid(f"{origin} has the item {item!r}, which is not NAME=URL: {error}") from None
        if url in listed_urls:
            raise ConfigInvalid(f"{origin} has the duplicate URL {url.text}")
        listed_urls.add(url)
        urls_by_member[member].append(url)
    return {member: tuple(sorted(urls)) for member, urls in urls_by_member.items()}


def _resolve(urls: tuple[Url, ...]) -> list[tuple[str, str, str]]:
    """Replace host names with addresses, so that two spellings of the same URLs are equal."""
    resolved_urls = []
    for url in urls:
        host = url.host
        with suppress(OSError, ValueError):
            addresses = socket.getaddrinfo(resolvable_host(parse_host(url.address)), None, type=socket.SOCK_STREAM)
            preferred_address = min(addresses, key=lambda address: address[0] != socket.AF_INET)  # IPv4 first
            host = normalize_host(str(preferred_address[4][0]))
        resolved_urls.append((url.scheme, host, url.port.lstrip("0")))
    return sorted(resolved_urls)


def _mismatch_error(
    options: EtcdOptions, listed_urls: tuple[Url, ...], advertised_urls: tuple[Url, ...]
) -> ConfigInvalid:
    name = member_name(options)
    cluster_origin = options.origin("initial-cluster")
    if not listed_urls:
        return ConfigInvalid(
            f'couldn\'t find local name "{name}" in the initial cluster configuration ({cluster_origin})'
        )
    return ConfigInvalid(
        f"{cluster_origin} lists {name} with {_join(listed_urls)}, but {options.origin('initial-advertise-peer-urls')} "
        f"is {_join(advertised_urls)}: specify the same URLs in both"
    )


def _check_peers(options: EtcdOptions, urls: list[Url], listen_scheme: str) -> None:
    """The listen URLs decide whether peers use TLS, so a member that is listed with https must not get plaintext."""
    for url in urls:
        if url.scheme != listen_scheme:
            raise ConfigInvalid(
                f"{options.origin('initial-cluster')} lists {url.text}, but {options.origin('listen-peer-urls')} uses "
                f"{listen_scheme}: the peer URLs of all members must have the same scheme"
            )
