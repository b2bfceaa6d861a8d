"""Converts etcd's options to the settings of a node.

The result has the lowest precedence, so `DANUBE_RAFT_*` variables reach every setting. Values that etcd accepts but a
setting's range excludes are moved into the range, with a warning if that changes what clients see.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from danube_raft.config import ENV_PREFIX, Config, load
from danube_raft.config.checks import Guard
from danube_raft.config.file import FileSettings, read_config_file
from danube_raft.config.problems import Problems, collect_problems
from danube_raft.config.sources import parse_path
from danube_raft.config.values import parse_setting
from danube_raft.config.variables import read_config_variable
from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.launch.stored_addresses import StoredAddresses, read_stored_addresses
from danube_raft.node.rejoin import format_recover_command
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.wire.limits import MAX_QUOTA_BYTES, MIN_QUOTA_BYTES

from .flags import FLAGS, RECOVER_COMMAND, Scope, Treatment
from .options import EtcdOptions
from .topology import member_name, translate_client_urls, translate_peer_urls
from .values import LIST, NS_PER_HOUR, NS_PER_MS, parse_duration_ns

FIXED_SETTINGS = {
    "client_listen": "local",
    "health_listen": "",
    "etcd_access_rules": True,
    "convert_etcd_data": True,
}
"""What makes a node behave like etcd whatever the flags: two ports, etcd's access rules and etcd's data directory."""
MAX_ELECTION_TIMEOUT_MS = 50_000
DEFAULT_JWT_TTL = "5m"
DEFAULT_SIMPLE_TOKEN_TTL_S = 300
_DURATION_RANGES_MS = {
    "watch-progress-notify-interval": (100, 1 << 40),
    "warning-unary-request-duration": (1, 3_600_000),
    "corrupt-check-time": (1_000, 1 << 40),
}
_LOG_LEVELS = {"": "info", "debug": "debug", "info": "info", "warn": "warning"}


def build_config(options: EtcdOptions, guard: Guard | None = None) -> Config:
    """Return the validated settings, and add what the user should know to `options.warnings`. Raises Fatal.

    The addresses are the effective ones. This changes no file and takes no lock, so etcd may still be running. With a
    `guard`, each error is raised inside it, and the settings are returned unless a value could not be read.
    """
    problems = Problems()
    config = draft_config(options, problems)
    if guard is not None:
        if problems.has_unreadable_values:
            messages = problems.messages[:-1]
            problems.messages = problems.messages[-1:]
        else:
            messages = problems.messages
            problems.messages = []
        for message in messages:
            with guard():
                raise ConfigInvalid(message)
    problems.raise_if_any()
    return config


def draft_config(options: EtcdOptions, problems: Problems) -> Config:
    """Return the settings, and add their errors to `problems`. Raises Undecidable if an essential flag is doubtful."""
    data_dir = options["data-dir"] or f"{member_name(options)}.etcd"
    own_file = read_config_variable()
    file_settings = read_config_file(parse_path("configuration file", own_file)) if own_file else FileSettings({}, {})

    is_new_member = False
    stored = None
    with problems.guard():
        is_new_member, stored = _inspect_data_dir(
            options,
            _effective_path("data_dir", data_dir, file_settings, problems),
            _effective_path("etcd_wal_dir", options["wal-dir"], file_settings, problems),
        )

    settings = translate(options, is_new_member, problems, stored)
    settings["data_dir"] = data_dir
    config = load(own_file, base_values=settings, file_settings=file_settings, problems=problems)

    if "force-new-cluster" in options.values and problems.doubtful_settings.isdisjoint(("data_dir", "raft_advertise")):
        command = format_recover_command(config, Path(config.data_dir))
        problems.messages = [message.replace(RECOVER_COMMAND, command) for message in problems.messages]

    for name in options.values:
        setting = FLAGS[name].setting
        variable = ENV_PREFIX + setting.upper()
        if setting and variable in os.environ:
            options.warnings.append(f"{options.origin(name)} is overridden by the environment variable {variable}")
        elif own_file and setting in settings and _is_overridden(config, setting, settings[setting]):
            options.warnings.append(f"{options.origin(name)} is overridden by {setting} in {own_file}")
    return config


def _is_overridden(config: Config, setting: str, value: Any) -> bool:
    with suppress(ValueError):
        value = parse_setting(setting, Config.__annotations__[setting], value)
    return bool(getattr(config, setting) != value)


def _effective_path(setting: str, flag_value: str, file_settings: FileSettings, problems: Problems) -> str:
    value = os.environ.get(ENV_PREFIX + setting.upper(), file_settings.values.get(setting, flag_value))
    try:
        return str(parse_setting(setting, "str", value))
    except ValueError as error:
        problems.doubtful_settings.add(setting)
        problems.has_unreadable_values = True
        raise ConfigInvalid(f"{setting} = {value!r}: {error}") from None


def _inspect_data_dir(options: EtcdOptions, data_dir: str, wal_dir: str) -> tuple[bool, StoredAddresses | None]:
    """Return whether the member is new, and the addresses that it has stored."""
    if ConvertedDir(data_dir).is_new_member():
        return True, None
    try:
        return False, read_stored_addresses(data_dir, wal_dir)
    except Fatal as error:
        # The node's start repairs the directory or rejects it, with the remedy.
        options.warnings.append(f"cannot read the stored peer URLs, so the --initial-* flags apply: {error.message}")
        return False, None


def translate(
    options: EtcdOptions, is_new_member: bool, problems: Problems | None = None, stored: StoredAddresses | None = None
) -> dict[str, Any]:
    """Return the value of each setting that the options determine, except `data_dir`.

    Raises ConfigInvalid, unless `problems` receives the errors.
    """
    scopes = _active_scopes(options, is_new_member)
    settings: dict[str, Any] = dict(FIXED_SETTINGS)
    fallible_steps: tuple[tuple[Callable[[EtcdOptions], dict[str, Any]], tuple[str, ...]], ...] = (
        (translate_client_urls, ("etcd_listen",)),
        (
            lambda options: translate_peer_urls(options, is_new_member, stored or StoredAddresses()),
            ("raft_listen", "raft_advertise", "seed_nodes"),
        ),
        (_translate_timing, ("heartbeat_ms", "election_min_ms", "election_max_ms")),
        (_translate_compaction, ()),
        (_translate_tokens, ()),
        (_translate_limits, ()),
        (_translate_logging, ()),
    )

    with collect_problems(problems) as found:
        with found.guard():
            _check_rejected_flags(options, scopes)
        _check_certificate_flags(options, scopes, found)
        with found.guard():
            _warn_about_ignored_flags(options, scopes)
        for step, results in fallible_steps:
            with found.guard():
                settings |= step(options)
            found.doubtful_settings |= set(results) - settings.keys()

    verifies_dialers = options["peer-trusted-ca-file"] or options.values.get("peer-client-cert-auth")
    if Scope.PEER_TLS in scopes and options["peer-cert-file"] and not verifies_dialers:
        # etcd requests no certificate of a dialer then, so the certificates need not name the source addresses.
        settings["raft_skip_client_san"] = True
    return settings | _copy_flags(options, scopes)


def _translate_tokens(options: EtcdOptions) -> dict[str, Any]:
    is_simple = options["auth-token"].partition(",")[0] == "simple"
    return {"etcd_token_ttl_ms": _token_ttl_ms(options), "etcd_token_renewal": is_simple}


def _translate_limits(options: EtcdOptions) -> dict[str, Any]:
    limits = {FLAGS[name].setting: options[name] for name in ("max-request-bytes", "max-txn-ops") if options[name]}
    return _translate_quota(options) | limits


def _translate_logging(options: EtcdOptions) -> dict[str, str]:
    return {
        "log_level": "debug" if options["debug"] else _LOG_LEVELS.get(options["log-level"], "error"),
        "log_format": "text" if options["log-format"] == "console" else "json",
    }


def name_flags_in_error(options: EtcdOptions, message: str) -> str:
    """Append the flags that determine the settings which an error message mentions."""
    sources = []
    for setting in dict.fromkeys(re.findall(r"\b[a-z]+(?:_[a-z]+)+\b", message)):
        flag_names = [flag.name for flag in FLAGS.values() if flag.setting == setting and not flag.current_name]
        specified_names = [name for name in flag_names if name in options.values]
        if flag_names and ENV_PREFIX + setting.upper() not in os.environ:
            sources.append(
                f"{setting} comes from {' and '.join(map(options.origin, specified_names or flag_names[:1]))}"
            )
    return f"{message} [{'; '.join(sources)}]" if sources else message


def _active_scopes(options: EtcdOptions, is_new_member: bool) -> set[Scope]:
    client_flags = ("listen-client-urls", "listen-client-http-urls", "listen-metrics-urls")
    is_active = {
        Scope.ALWAYS: True,
        Scope.NEW_MEMBER: is_new_member,
        Scope.CLIENT_TLS: any(url.uses_tls for name in client_flags for url in options[name]),
        Scope.PEER_TLS: any(url.uses_tls for url in options["listen-peer-urls"]),
    }
    return {scope for scope in Scope if is_active[scope]}


def _check_rejected_flags(options: EtcdOptions, scopes: Collection[Scope]) -> None:
    problems = []
    for name, value in options.values.items():
        flag = FLAGS[name]
        if flag.treatment is Treatment.REJECTED and flag.scope in scopes and not flag.is_harmless(value):
            problems.append(f"{options.origin(name)} is not supported. {flag.note}")
    if problems:
        raise ConfigInvalid(" ".join(problems))


def _warn_about_ignored_flags(options: EtcdOptions, scopes: Collection[Scope]) -> None:
    """Name each flag without its value, which may be a password."""
    for name, value in options.values.items():
        flag = FLAGS[name]
        origin = options.origin(name)
        if flag.limit and value > flag.limit:
            options.warnings.append(f"{origin} is above the fixed limit of {flag.limit:,}, beyond which requests fail")
        elif name == "peer-client-cert-auth" and Scope.PEER_TLS in scopes and options["peer-cert-file"]:
            options.notices.append(f"peer certificates are always required, with or without {origin}")
        elif name == "peer-client-cert-auth" and value:
            cause = "generated certificates prove no identity" if Scope.PEER_TLS in scopes else "no peer URL uses TLS"
            options.warnings.append(f"{origin} is ignored, because {cause}")
        elif name == "initial-cluster-token" and Scope.NEW_MEMBER not in scopes:
            options.notices.append(f"{origin} has no effect, as in etcd, because the member keeps its cluster ID")
        elif flag.treatment is not Treatment.TRANSLATED:
            options.notices.append(f"{origin} is ignored. {flag.note}")
        elif value and flag.scope not in scopes:
            kind = "peer" if flag.scope is Scope.PEER_TLS else "client"
            options.warnings.append(f"{origin} is ignored, as in etcd, because no {kind} URL uses TLS")


def _check_certificate_flags(options: EtcdOptions, scopes: Collection[Scope], problems: Problems) -> None:
    for scope, prefix, kind in ((Scope.CLIENT_TLS, "", "client"), (Scope.PEER_TLS, "peer-", "peer")):
        with problems.guard(FLAGS[f"{prefix}cert-file"].setting, FLAGS[f"{prefix}key-file"].setting):
            files = options[f"{prefix}cert-file"], options[f"{prefix}key-file"]
            if scope in scopes and not all(files) and (any(files) or not options[f"{prefix}auto-tls"]):
                raise ConfigInvalid(f"a {kind} URL uses TLS, which requires --{prefix}cert-file and --{prefix}key-file")
    with problems.guard("etcd_client_ca_file"):
        if Scope.CLIENT_TLS in scopes and options["client-cert-auth"] and not options["trusted-ca-file"]:
            raise ConfigInvalid(
                f"{options.origin('client-cert-auth')} requires --trusted-ca-file, because any public CA could "
                "otherwise issue the certificate of a user"
            )


def _copy_flags(options: EtcdOptions, scopes: Collection[Scope]) -> dict[str, Any]:
    """Of these settings, only `etcd_certificate_users` has another default than its flag."""
    settings: dict[str, Any] = {"etcd_certificate_users": False}
    for name, value in options.values.items():
        flag = FLAGS[name]
        if flag.is_copied and flag.scope in scopes and value != flag.type.parse(flag.default):
            settings[flag.setting] = ",".join(value) if flag.type is LIST else value
    return settings


def _translate_timing(options: EtcdOptions) -> dict[str, int]:
    heartbeat_ms = options["heartbeat-interval"]
    election_ms = options["election-timeout"]
    heartbeat_origin = options.origin("heartbeat-interval")
    election_origin = options.origin("election-timeout")
    if heartbeat_ms == 0:
        raise ConfigInvalid(f"{heartbeat_origin} must be greater than 0")
    if not 5 * heartbeat_ms <= election_ms <= MAX_ELECTION_TIMEOUT_MS:
        raise ConfigInvalid(
            f"{election_origin} ({election_ms} ms) must be at least 5 times {heartbeat_origin} ({heartbeat_ms} ms), "
            f"and at most {MAX_ELECTION_TIMEOUT_MS} ms"
        )

    election_ms = max(election_ms, 50)
    settings = {
        "heartbeat_ms": max(heartbeat_ms, 10),
        "election_min_ms": election_ms,
        "election_max_ms": 2 * election_ms,
    }

    for name, (low_ms, high_ms) in _DURATION_RANGES_MS.items():
        if options[name] > 0:
            settings[FLAGS[name].setting] = min(max(options[name] // NS_PER_MS, low_ms), high_ms)
    return settings


def _translate_quota(options: EtcdOptions) -> dict[str, Any]:
    requested_bytes = options["quota-backend-bytes"]
    if requested_bytes == 0:
        return {}
    # A negative value disables etcd's quota.
    if requested_bytes < 0:
        quota_bytes = MAX_QUOTA_BYTES
    else:
        quota_bytes = min(max(requested_bytes, MIN_QUOTA_BYTES), MAX_QUOTA_BYTES)
    if requested_bytes > 0 and quota_bytes != requested_bytes:
        options.warnings.append(
            f"{options.origin('quota-backend-bytes')} is outside the supported range: the quota is {quota_bytes} bytes"
        )
    return {"quota_bytes": quota_bytes, "set_quota_at_start": True}


def _translate_compaction(options: EtcdOptions) -> dict[str, int]:
    """A bare number means hours or revisions. In the mode `revision`, etcd counts the nanoseconds of a duration."""
    text = options["auto-compaction-retention"] or "0"
    is_by_revision = options["auto-compaction-mode"] == "revision"
    try:
        if re.fullmatch(r"\+?[0-9]{1,18}", text):
            retention = int(text) * (1 if is_by_revision else NS_PER_HOUR)
        else:
            retention = parse_duration_ns(text)
    except ValueError:
        retention = -1

    if not 0 <= retention < 1 << 63:
        raise ConfigInvalid(
            f"invalid value {text!r} for {options.origin('auto-compaction-retention')}: expected a number of "
            f"{'revisions' if is_by_revision else 'hours, or a duration such as 30m'}"
        )

    if retention == 0:
        return {"history_max_events": 0}
    if is_by_revision:
        return {"history_retention_revisions": retention}
    return {"history_retention_ms": max(retention // NS_PER_MS, 1_000)}


def _token_ttl_ms(options: EtcdOptions) -> int:
    """Return the lifetime of a token. Raises ConfigInvalid."""
    token_type, *items = options["auth-token"].split(",")
    token_options = {name: value for name, _, value in (item.partition("=") for item in items)}
    origin = options.origin("auth-token")
    if token_type == "simple":  # noqa: S105 -- not a secret
        return (int(options["auth-token-ttl"]) or DEFAULT_SIMPLE_TOKEN_TTL_S) * 1_000
    if token_type != "jwt":  # noqa: S105
        raise ConfigInvalid(f"{origin} must start with simple or jwt")

    if "priv-key" not in token_options:
        raise ConfigInvalid(
            f"{origin} without priv-key is not supported, because tokens of another issuer are rejected"
        )
    options.notices.append(f"the keys in {origin} are not used, because the nodes sign tokens with their own secrets")
    try:
        return max(parse_duration_ns(token_options.get("ttl", DEFAULT_JWT_TTL)) // NS_PER_MS, 1)
    except ValueError as error:
        raise ConfigInvalid(f"invalid option ttl in {origin}: {error}") from None
