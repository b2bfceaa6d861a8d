"""Validates the constraints on settings that go beyond the range of a single value.

An error message starts with the name of the setting, so that `sources.py` can append the source of its value.
Each block under `guard` is one check. `problems.py` describes how a failed check silences those that depend on it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import TypeAlias

from danube_raft.config.addresses import (
    WILDCARD_HOSTS,
    is_loopback,
    is_same_address,
    split_address,
    split_listen_address,
)
from danube_raft.config.broker_dir import check_is_not_broker_dir
from danube_raft.config.etcd_port import check_etcd_access, check_etcd_addresses
from danube_raft.config.native_ports import check_native_ports, has_other_seeds
from danube_raft.config.peer_urls import check_member_settings
from danube_raft.config.problems import Problems
from danube_raft.config.settings import DEFAULT_HISTORY_MAX_EVENTS, FRAME_OVERHEAD_BYTES, Config
from danube_raft.config.values import PATH_SETTINGS, is_url, split_names
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_file_access import describe_read_error
from danube_raft.wire.limits import MIN_QUOTA_BYTES

MAX_SEEDS = 7
"""The maximum number of voters in a cluster."""

_PEER_FILES = tuple(name for name in PATH_SETTINGS if name.startswith("raft_"))
_PEER_NAME_LISTS = ("raft_allowed_cns", "raft_allowed_hostnames")
_ETCD_FILES = ("etcd_cert_file", "etcd_key_file", "etcd_client_ca_file", "etcd_client_crl_file")


def _require(condition: object, error_message: str) -> None:
    if not condition:
        raise ConfigInvalid(error_message)


Guard: TypeAlias = Callable[[], AbstractContextManager[None]]
"""Encloses a step on which later steps do not depend. A guard that records the step's error lets them continue."""


def find_problems(config: Config, problems: Problems) -> None:
    """Add the errors of the settings as a whole. The files come last, because many checks ask whether they are set."""
    config = problems.watch(config)
    for check in (
        _check_directories,
        _check_addresses,
        _check_bootstrap,
        check_member_settings,
        _check_key_settings,
        _check_open_ports,
        check_etcd_access,
        _check_history_retention,
        _check_limits,
        _check_logging,
        _check_cluster_key,
        _check_peer_certificates,
        _check_etcd_certificates,
    ):
        with problems.guard():
            check(config, problems)


def _check_directories(config: Config, problems: Problems) -> None:
    with problems.guard("data_dir"):
        _require(bool(config.data_dir), "data_dir must not be empty")
        check_is_not_broker_dir("data_dir =", config.data_dir)
    if config.backup_dir and not is_url(config.backup_dir):
        with suppress(ValueError):  # A path cannot be encoded.
            _require(
                not Path(os.path.realpath(config.backup_dir)).is_relative_to(os.path.realpath(config.data_dir)),
                f"backup_dir = {config.backup_dir!r} is inside data_dir and would be lost with it: use a directory on "
                "another disk",
            )


def _check_bootstrap(config: Config, problems: Problems) -> None:
    with problems.guard("seed_nodes"):
        is_only_seed = len(config.seed_nodes) == 1 and config.seed_nodes[0] == config.raft_address
        if not is_only_seed:
            _check_seeds(config.seed_nodes)
    _require(
        not config.join or has_other_seeds(config),
        "join = True needs seed_nodes with the Raft address of a member of the cluster to join",
    )


def _check_limits(config: Config, problems: Problems) -> None:
    with problems.guard():
        _require(
            not 0 < config.quota_bytes < MIN_QUOTA_BYTES,
            f"quota_bytes = {config.quota_bytes} must be at least {MIN_QUOTA_BYTES >> 20} MiB, or 0",
        )

    for min_name, max_name in (("election_min_ms", "election_max_ms"), ("retry_min_ms", "retry_max_ms")):
        with problems.guard():
            minimum = getattr(config, min_name)
            maximum = getattr(config, max_name)
            _require(minimum < maximum, f"{min_name} = {minimum} must be below {max_name} = {maximum}")

    with problems.guard():
        heartbeat_ms = config.heartbeat_ms
        election_min_ms = config.election_min_ms
        _require(
            heartbeat_ms * 3 <= election_min_ms,
            f"heartbeat_ms = {heartbeat_ms} must be at most a third of election_min_ms = {election_min_ms}",
        )

    for name in ("consensus_stuck_ms", "kv_stuck_ms", "log_stuck_ms"):
        with problems.guard():
            stuck_timeout_ms = getattr(config, name)
            progress_interval_ms = config.progress_ms
            _require(
                stuck_timeout_ms >= 3 * progress_interval_ms,
                f"{name} = {stuck_timeout_ms} must be at least three times progress_ms = {progress_interval_ms}",
            )

    for name in ("append_max_bytes", "batch_max_bytes", "snapshot_chunk_bytes"):
        with problems.guard():
            size = getattr(config, name)
            frame_max_bytes = config.peer_frame_max_bytes
            _require(
                size + FRAME_OVERHEAD_BYTES <= frame_max_bytes,
                f"{name} = {size} does not fit into peer_frame_max_bytes = {frame_max_bytes}",
            )


def _check_logging(config: Config, problems: Problems) -> None:
    with problems.guard():
        _require(
            config.log_level in ("debug", "info", "warning", "error"),
            f"log_level = {config.log_level!r}: expected debug, info, warning or error",
        )
    _require(config.log_format in ("text", "json"), f"log_format = {config.log_format!r}: expected text or json")


def _check_history_retention(config: Config, problems: Problems) -> None:
    with problems.guard("history_max_events"):
        max_events = config.history_max_events
        _require(not 0 < max_events < 10, f"history_max_events = {max_events} must be at least 10, or 0 for no limit")

    with problems.guard("history_retention_ms"):
        age_ms = config.history_retention_ms
        _require(
            not 0 < age_ms < 1_000,
            f"history_retention_ms = {age_ms} must be at least 1s, or 0: specify a unit, as in 24h",
        )

    max_events = config.history_max_events
    _require(
        not config.has_history_retention or max_events in (0, DEFAULT_HISTORY_MAX_EVENTS),
        f"history_max_events = {max_events} has no effect with history_retention_ms or history_retention_revisions: "
        "remove it, and limit the history with history_max_bytes",
    )


def _check_seeds(seeds: tuple[str, ...]) -> None:
    hosts = [split_address("seed_nodes", seed)[0] for seed in seeds]
    for seed, host in zip(seeds, hosts, strict=True):
        _require(
            host not in WILDCARD_HOSTS,
            f"seed_nodes = {seed!r} is a wildcard, which means this host, but another seed is not a loopback address: "
            "specify the address that other nodes connect to",
        )
        _require(sum(is_same_address(seed, other) for other in seeds) == 1, f"seed_nodes lists {seed!r} more than once")
    _require(
        len(seeds) <= MAX_SEEDS,
        f"seed_nodes lists {len(seeds)} nodes: at most {MAX_SEEDS} can bootstrap a cluster",
    )


def _check_key_settings(config: Config, problems: Problems) -> None:
    """Check that the settings select at most one of `insecure`, a key file and key delivery."""
    for name in (*_PEER_FILES[1:], *_PEER_NAME_LISTS):
        with problems.guard("raft_cert_file"):
            _require(not getattr(config, name) or config.raft_cert_file, f"{name} needs raft_cert_file")
    with problems.guard():
        _require(
            not (config.cluster_key_file and config.insecure), "insecure and cluster_key_file are mutually exclusive"
        )

    if not config.has_key_delivery:
        return
    enabling_setting = "raft_cert_file" if config.raft_cert_file else "raft_auto_tls"
    with problems.guard():
        for name in ("insecure", "cluster_key_file"):
            _require(not getattr(config, name), f"{name} and {enabling_setting} are mutually exclusive")
    with problems.guard():
        _require(
            not config.raft_cert_file or config.raft_ca_file or config.access_policy.trusts_system_cas,
            "raft_cert_file needs raft_ca_file: specify the CA that issues the certificates of the nodes",
        )
    _require(
        config.raft_client_cert_file or not config.raft_client_key_file,
        "raft_client_key_file needs raft_client_cert_file",
    )


def _check_cluster_key(config: Config, _problems: Problems) -> None:
    if config.cluster_key_file:
        from danube_raft.wire import credentials  # noqa: PLC0415 -- only the supervisor reads files

        # A pipe can be read only once, and the node must read the cluster key at startup.
        if not stat.S_ISFIFO(_file_mode("cluster_key_file", config.cluster_key_file)):
            try:
                credentials.read_file(config.cluster_key_file, credentials.ClusterKey)
            except ValueError:  # The path cannot be encoded.
                raise ConfigInvalid(f"cluster_key_file = {config.cluster_key_file!r}: no such file") from None
            except ConfigInvalid as error:
                raise ConfigInvalid(f"cluster_key_file: {error.message}") from None


def _check_peer_certificates(config: Config, problems: Problems) -> None:
    if not config.has_key_delivery:
        return
    from danube_raft.config.tls import peer_certificates, tls_context  # noqa: PLC0415 -- importing ssl takes 10 ms

    if config.raft_cert_file:
        for name in _PEER_NAME_LISTS:
            with problems.guard():
                names = getattr(config, name)
                _require(not names or split_names(names), f"{name} = {names!r} lists no name")
        _check_files_exist(config, problems, _PEER_FILES)
        with problems.guard():
            tls_context.read_revoked_serials(config, "raft_crl_file")
    _check_tls_parts(config, problems, ("raft", "raft_client"), "raft_ca_file")
    for is_listener in (True, False):
        peer_certificates.build_peer_context(config, is_listener=is_listener)


def _check_etcd_certificates(config: Config, problems: Problems) -> None:
    if not config.etcd_listen:
        return
    has_certificate = config.has_etcd_certificate
    _check_files_exist(config, problems, _ETCD_FILES)
    if has_certificate:
        from danube_raft.config.tls import certificates, tls_context  # noqa: PLC0415 -- importing ssl takes 10 ms

        with problems.guard():
            tls_context.read_revoked_serials(config, "etcd_client_crl_file")
        _check_tls_parts(config, problems, ("etcd",), "etcd_client_ca_file")
        certificates.server_context(config)


def _check_files_exist(config: Config, problems: Problems, names: tuple[str, ...]) -> None:
    for name in names:
        with problems.guard(name):
            path = getattr(config, name)
            _require(not path or stat.S_ISREG(_file_mode(name, path)), f"{name} = {path!r}: no such file")


def _check_tls_parts(config: Config, problems: Problems, prefixes: tuple[str, ...], ca_setting: str) -> None:
    """Try each part of a TLS context separately, because building the whole stops at the first error."""
    import ssl  # noqa: PLC0415 -- it takes 10 ms

    from danube_raft.config.tls.tls_context import TlsContext  # noqa: PLC0415
    from danube_raft.config.tls.tls_policy import restrict_context  # noqa: PLC0415

    for name in ("tls_min_version", "tls_max_version", "tls_cipher_suites"):
        with problems.guard(name):
            restrict_context(TlsContext(ssl.PROTOCOL_TLS_SERVER), Config(**{name: getattr(config, name)}))

    for prefix in prefixes:
        with problems.guard():
            if getattr(config, f"{prefix}_cert_file"):
                TlsContext(ssl.PROTOCOL_TLS_SERVER).load_certificate(config, prefix)
    with problems.guard():
        if getattr(config, ca_setting):
            TlsContext(ssl.PROTOCOL_TLS_SERVER).require_certificate(config, ca_setting)


def _file_mode(setting_name: str, path: str) -> int:
    """Return the mode of the file that the setting `setting_name` specifies, or 0 if it does not exist.

    Raises ConfigInvalid.
    """
    try:
        return Path(path).stat().st_mode
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return 0
    except OSError as error:
        raise ConfigInvalid(
            f"{setting_name} = {path!r}: cannot access the file: {describe_read_error(error, path)}"
        ) from None


def _check_addresses(config: Config, problems: Problems) -> None:
    check_native_ports(config, problems)
    with problems.guard("health_listen"):
        if config.health_listen:
            split_address("health_listen", config.health_listen)

    listeners = _list_native_listeners(config, problems) + check_etcd_addresses(config, problems)
    for index, (name, address) in enumerate(listeners):
        for earlier_name, earlier_address in listeners[:index]:
            if is_same_address(earlier_address, address) and not earlier_address.endswith(":0"):
                problems.add(f"{earlier_name} and {name} are both {earlier_address}")
                break


def _list_native_listeners(config: Config, problems: Problems) -> list[tuple[str, str]]:
    """Return the setting and address of each TCP listener, except those of the etcd port and the malformed ones."""
    listeners = []
    with problems.guard():
        if config.health_listen:
            listeners.append(("health_listen", config.health_listen))
    with problems.guard():
        listeners += [("raft_listen", address) for address in config.raft_listen_addresses]
    with problems.guard():
        if config.has_client_port:
            listeners.append(("client_listen", config.client_listen))
    return listeners


def _check_open_ports(config: Config, problems: Problems) -> None:
    """One key, or `insecure`, is the remedy for all ports, so only the first is reported."""
    for name, address in _list_native_listeners(config, problems):
        with problems.guard("insecure"):
            _require(
                is_loopback(split_listen_address(name, address)[0])
                or config.insecure
                or config.has_cluster_key
                or (name == "raft_listen" and config.access_policy.allows_open_raft_port),
                f"{name} = {address!r} is not a loopback address: set cluster_key_file (see `danube-raft key new`), or "
                "set insecure: true to give everyone on the network full access",
            )
