"""Validates the constraints on settings that go beyond the range of a single value.

An error message starts with the name of the setting, so that `sources.py` can append the source of its value.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import combinations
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
from danube_raft.config.etcd_port import check_etcd_port
from danube_raft.config.native_ports import check_native_ports, has_other_seeds
from danube_raft.config.peer_urls import check_member_settings
from danube_raft.config.settings import DEFAULT_HISTORY_MAX_EVENTS, FRAME_OVERHEAD_BYTES, Config
from danube_raft.config.values import is_url
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_file_access import describe_read_error
from danube_raft.wire.limits import MIN_QUOTA_BYTES

MAX_SEEDS = 7
"""The maximum number of voters in a cluster."""


def _require(condition: object, error_message: str) -> None:
    if not condition:
        raise ConfigInvalid(error_message)


Guard: TypeAlias = Callable[[], AbstractContextManager[None]]
"""Encloses a step on which later steps do not depend. A guard that records the step's error lets them continue."""


def validate_config(config: Config, guard: Guard = nullcontext) -> None:
    """Validate the settings as a whole. Raises ConfigInvalid."""
    _require(bool(config.data_dir), "data_dir must not be empty")
    check_is_not_broker_dir("data_dir =", config.data_dir)
    if config.seed_nodes != (config.raft_address,):
        _check_seeds(config.seed_nodes)
    _require(
        not config.join or has_other_seeds(config),
        "join = True needs seed_nodes with the Raft address of a member of the cluster to join",
    )
    _check_cluster_key(config)
    with guard():
        _check_key_delivery(config)
    with guard():
        _check_addresses(config)
    check_member_settings(config)
    _check_history_retention(config)
    _require(
        not 0 < config.quota_bytes < MIN_QUOTA_BYTES,
        f"quota_bytes = {config.quota_bytes} must be at least {MIN_QUOTA_BYTES >> 20} MiB, or 0",
    )
    for min_setting_name, max_setting_name in (
        ("election_min_ms", "election_max_ms"),
        ("retry_min_ms", "retry_max_ms"),
    ):
        min_setting_value, max_setting_value = getattr(config, min_setting_name), getattr(config, max_setting_name)
        _require(
            min_setting_value < max_setting_value,
            f"{min_setting_name} = {min_setting_value} must be below {max_setting_name} = {max_setting_value}",
        )
    _require(
        config.heartbeat_ms * 3 <= config.election_min_ms,
        f"heartbeat_ms = {config.heartbeat_ms} must be at most a third of election_min_ms = {config.election_min_ms}",
    )
    for name in ("consensus_stuck_ms", "kv_stuck_ms", "log_stuck_ms"):
        stuck_timeout_ms, progress_interval_ms = getattr(config, name), config.progress_ms
        _require(
            stuck_timeout_ms >= 3 * progress_interval_ms,
            f"{name} = {stuck_timeout_ms} must be at least three times progress_ms = {progress_interval_ms}",
        )
    for name in ("append_max_bytes", "batch_max_bytes", "snapshot_chunk_bytes"):
        size, frame_max_bytes = getattr(config, name), config.peer_frame_max_bytes
        _require(
            size + FRAME_OVERHEAD_BYTES <= frame_max_bytes,
            f"{name} = {size} does not fit into peer_frame_max_bytes = {frame_max_bytes}",
        )
    log_level, log_format = config.log_level, config.log_format
    _require(
        log_level in ("debug", "info", "warning", "error"),
        f"log_level = {log_level!r}: expected debug, info, warning or error",
    )
    _require(log_format in ("text", "json"), f"log_format = {log_format!r}: expected text or json")
    _require(
        not config.backup_dir
        or is_url(config.backup_dir)
        or not Path(config.backup_dir).resolve().is_relative_to(Path(config.data_dir).resolve()),
        f"backup_dir = {config.backup_dir!r} is inside data_dir and would be lost with it: use a directory on another "
        "disk",
    )


def _check_history_retention(config: Config) -> None:
    max_events, age_ms = config.history_max_events, config.history_retention_ms
    _require(not 0 < max_events < 10, f"history_max_events = {max_events} must be at least 10, or 0 for no limit")
    _require(
        not 0 < age_ms < 1_000,
        f"history_retention_ms = {age_ms} must be at least 1s, or 0: specify a unit, as in 24h",
    )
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


def _check_cluster_key(config: Config) -> None:
    if config.cluster_key_file:
        from danube_raft.wire import credentials  # noqa: PLC0415 -- only the supervisor reads files

        _require(not config.insecure, "insecure and cluster_key_file are mutually exclusive")
        # A pipe can be read only once, and the node must read the cluster key at startup.
        if not stat.S_ISFIFO(_file_mode("cluster_key_file", config.cluster_key_file)):
            credentials.read_file(config.cluster_key_file, credentials.ClusterKey)


def _check_key_delivery(config: Config) -> None:
    certificate_files = (
        "raft_key_file",
        "raft_ca_file",
        "raft_client_cert_file",
        "raft_client_key_file",
        "raft_crl_file",
    )
    for name in (*certificate_files, "raft_allowed_cns", "raft_allowed_hostnames"):
        _require(config.raft_cert_file or not getattr(config, name), f"{name} needs raft_cert_file")
    if not config.has_key_delivery:
        return
    from danube_raft.config import peer_certificates  # noqa: PLC0415 -- importing ssl takes 10 ms

    enabling_setting = "raft_cert_file" if config.raft_cert_file else "raft_auto_tls"
    for name in ("insecure", "cluster_key_file"):
        _require(not getattr(config, name), f"{name} and {enabling_setting} are mutually exclusive")
    _require(
        config.raft_client_cert_file or not config.raft_client_key_file,
        "raft_client_key_file needs raft_client_cert_file",
    )
    for name in ("raft_cert_file", *certificate_files):
        path = getattr(config, name)
        _require(not path or stat.S_ISREG(_file_mode(name, path)), f"{name} = {path!r}: no such file")
    for name in ("raft_allowed_cns", "raft_allowed_hostnames"):
        names = getattr(config, name)
        _require(not names or peer_certificates.split_names(names), f"{name} = {names!r} lists no name")
    for is_listener in (True, False):
        peer_certificates.build_peer_context(config, is_listener=is_listener)
    peer_certificates.read_revoked_serials(config)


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


def _check_etcd_certificates(config: Config) -> None:
    for name in ("etcd_cert_file", "etcd_key_file", "etcd_client_ca_file", "etcd_client_crl_file"):
        path = getattr(config, name)
        _require(not path or stat.S_ISREG(_file_mode(name, path)), f"{name} = {path!r}: no such file")
    if config.has_etcd_certificate:
        from danube_raft.config import certificates  # noqa: PLC0415 -- importing ssl takes 10 ms

        certificates.server_context(config)
        certificates.read_revoked_client_serials(config)


def _check_addresses(config: Config) -> None:
    listeners = check_native_ports(config)
    if config.health_listen:
        split_address("health_listen", config.health_listen)
        listeners.insert(0, ("health_listen", config.health_listen))
    for name, address in listeners:
        may_be_open = config.insecure or (name == "raft_listen" and config.access_policy.allows_open_raft_port)
        _require(
            may_be_open or config.has_cluster_key or is_loopback(split_listen_address(name, address)[0]),
            f"{name} = {address!r} is not a loopback address: set cluster_key_file (see `danube-raft key new`), or set "
            "insecure: true to give everyone on the network full access",
        )
    listeners += check_etcd_port(config)
    if config.etcd_listen:
        _check_etcd_certificates(config)
    for (name_a, address), (name_b, other_address) in combinations(listeners, 2):
        _require(
            not is_same_address(address, other_address) or address.endswith(":0"),
            f"{name_a} and {name_b} are both {address}",
        )
