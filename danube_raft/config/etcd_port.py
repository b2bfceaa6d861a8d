"""Validates the settings of the etcd port. Whether its certificate files exist is checked in `checks.py`."""

from __future__ import annotations

import importlib.util
import re
from itertools import combinations

from danube_raft.config.etcd_urls import LISTEN_SETTINGS, EtcdUrl
from danube_raft.config.problems import Problems
from danube_raft.config.settings import Config
from danube_raft.errors import ConfigInvalid


def check_etcd_addresses(config: Config, problems: Problems) -> list[tuple[str, str]]:
    """Add the errors of the URLs, and return the setting and address of each TCP listener."""
    listeners: list[tuple[str, EtcdUrl]] = []
    with problems.guard():
        if not config.etcd_listen:
            for name in LISTEN_SETTINGS:
                if getattr(config, name):
                    raise ConfigInvalid(f"{name} needs etcd_listen")
            return []

        if not _are_modules_installed("google.protobuf", "hpack", "h11"):
            problems.add("etcd_listen requires the etcd extra: pip install 'danube-raft[etcd]'")
        with problems.guard():
            mode = config.etcd_socket_mode
            if not re.fullmatch(r"(0?[0-7]{3})?", mode):
                raise ConfigInvalid(f"etcd_socket_mode = {mode!r}: expected three octal digits, such as 660")
        listeners = _list_listeners(config, problems)
        _check_advertised_urls(config)

    for (name, url), (other_name, other_url) in combinations(listeners, 2):
        if url.is_unix and name != other_name and url.address == other_url.address:
            problems.add(f"{name} and {other_name} are both {url.address}")
    # One setting may list an address with both schemes.
    return list(dict.fromkeys((name, url.address) for name, url in listeners if not url.is_unix))


def check_etcd_access(config: Config, problems: Problems) -> None:
    """Add the errors of the certificate settings, and of listeners that lack the protection that they need."""
    if not config.etcd_listen:
        return
    listeners = _list_listeners(config, problems)
    _check_certificate_settings(config, problems)
    for name, url in listeners:
        with problems.guard("etcd_cert_file"):
            if url.uses_tls and not config.has_etcd_certificate:
                raise ConfigInvalid(f"{name} = {url.text!r} uses TLS, which needs etcd_cert_file")
    # The listeners share the remedy, so only the first is reported.
    for name, url in listeners:
        _check_listener(config, name, url)


def _list_listeners(config: Config, problems: Problems) -> list[tuple[str, EtcdUrl]]:
    """Return the URLs of each setting that is well-formed. Every reader of another one gets the same error."""
    listeners = []
    for name in LISTEN_SETTINGS:
        with problems.guard():
            listeners += [(name, url) for url in config.parse_etcd_urls(name)]
    return listeners


def _are_modules_installed(*modules: str) -> bool:
    try:
        return all(importlib.util.find_spec(module) for module in modules)
    except ModuleNotFoundError:
        return False


def _check_advertised_urls(config: Config) -> None:
    """A wildcard is advertised only if a URL says so, because the launchers of etcd often do that."""
    for url in config.parse_etcd_urls("etcd_advertise"):
        if url.is_wildcard and not url.has_scheme:
            raise ConfigInvalid(
                f"etcd_advertise = {url.text!r} is a wildcard: specify the address at which this node is reachable"
            )
    for url in config.parse_etcd_urls("etcd_listen"):
        if url.is_wildcard and not config.etcd_advertise:
            raise ConfigInvalid(
                f"etcd_listen = {url.text!r} is a wildcard: set etcd_advertise to the address at which this node is "
                "reachable"
            )


def _check_certificate_settings(config: Config, problems: Problems) -> None:
    with problems.guard("etcd_cert_file"):
        if not config.has_etcd_certificate and (config.etcd_key_file or config.etcd_client_ca_file):
            raise ConfigInvalid("etcd_cert_file must be set if etcd_key_file or etcd_client_ca_file is set")

    with problems.guard():
        if config.etcd_allowed_hostnames and not config.etcd_client_ca_file:
            raise ConfigInvalid(
                "etcd_allowed_hostnames needs etcd_client_ca_file, or no client would send a certificate"
            )
        if config.etcd_certificates_admin and not config.etcd_client_ca_file:
            raise ConfigInvalid(
                "etcd_certificates_admin = True needs etcd_client_ca_file: the CA whose certificates get all "
                "permissions"
            )


def _check_listener(config: Config, name: str, url: EtcdUrl) -> None:
    """Unless etcd's rules apply, a listener must not bypass the authentication that a cluster key enables."""
    if url.is_local or config.access_policy.allows_open_etcd_port:
        return
    if not config.insecure and not config.has_cluster_key:
        raise ConfigInvalid(
            f"{name} = {url.text!r} is not a loopback address: set cluster_key_file (see `danube-raft key new`), or "
            "set insecure: true to give everyone on the network full access"
        )

    has_way_to_authenticate = url.uses_tls or config.access_policy.accepts_plaintext_passwords
    if config.has_cluster_key and not has_way_to_authenticate and name != "etcd_metrics_listen":
        remedy = "use https" if config.has_etcd_certificate else "set etcd_cert_file"
        raise ConfigInvalid(
            f"{name} = {url.text!r} is not a loopback address, so with a cluster key its clients must authenticate: "
            f"{remedy} for passwords over TLS, also etcd_client_ca_file for client certificates, or "
            "etcd_plaintext_passwords on a trusted network"
        )
