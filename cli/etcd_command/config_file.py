"""Reads etcd's configuration file, which is YAML or JSON. It replaces all flags and `ETCD_*` variables.

The file must mean what it means to etcd, because a key that only one of the two programs honors could select another
data directory or other access rules:

- Keys are the names of the flags in any letter case, except that the TLS flags are in two nested sections.
- An unknown key has no effect. etcd is silent about it, and this command logs a warning.
- The last occurrence of a key wins. A key without a value keeps the default.
- A duration is a number of nanoseconds.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

from danube_raft.config.file import read_yaml
from danube_raft.config.problems import Problems, collect_problems
from danube_raft.errors import ConfigInvalid

from .flags import FLAGS, Flag
from .options import EtcdOptions
from .values import BOOL, DURATION, INT, LIST, UINT, UINT32, URLS

_TLS_KEYS = ("cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file")
FLAG_BY_SECTION_KEY = {
    "client-transport-security": {
        **{key: key for key in (*_TLS_KEYS, "auto-tls")},
        "allowed-hostname": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in (*_TLS_KEYS, "auto-tls")},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
    "discovery-config": {"endpoints": "discovery-endpoints", "token": "discovery-token"},
}
_NESTED_FLAGS = {name for section in FLAG_BY_SECTION_KEY.values() for name in section.values()}
_FLAGS_WITHOUT_KEY = {"config-file", "version", "client-crl-file", "peer-crl-file"}
_FLAG_BY_KEY = {name: name for name in FLAGS.keys() - _NESTED_FLAGS - _FLAGS_WITHOUT_KEY} | {
    "experimental-snapshot-catch-up-entries": "experimental-snapshot-catchup-entries"
}
_UNSUPPORTED_KEYS = ("client-transport-security.allowed-cn", "clienttlsinfo", "peertlsinfo")
"""Keys that restrict access in etcd and correspond to no flag."""
_FLAGS_WITH_EMPTY_DEFAULT = ("initial-cluster-state", "proxy", "discovery-fallback")
"""An empty string selects the default in the file, although the flag rejects it."""
_YAML_BOOLEANS = dict.fromkeys(("y", "yes", "on"), "true") | dict.fromkeys(("n", "no", "off"), "false")
_YAML_FLOAT_PATTERN = re.compile(r"[+-]?[0-9]{1,30}(\.[0-9]{0,30}([eE][+-]?[0-9]{1,2})?|[eE][+-]?[0-9]{1,2})")


def read_options_file(path: Path, problems: Problems | None = None) -> EtcdOptions:
    """Read the file. Raises ConfigInvalid. If given, `problems` receives the errors of single keys instead."""
    content = read_yaml(path, like_etcd=True)
    if not isinstance(content, dict | None):
        raise ConfigInvalid(f"configuration file {path} must contain lines of the form `key: value`")

    options = EtcdOptions(is_from_file=True)
    unknown_keys = []
    with collect_problems(problems) as found:
        for key, flag_name, value in _flatten(path, content or {}):
            if value in (None, []):
                continue
            origin = f"{key} in {path}"
            if key.lower() in _UNSUPPORTED_KEYS:
                found.add(f"{origin} is not supported, and ignoring it would let more clients connect")
            elif flag_name is None:
                unknown_keys.append(key)
            elif not _selects_default(flag_name, value):
                try:
                    options.assign(FLAGS[flag_name], _to_flag_syntax(FLAGS[flag_name], value, origin), origin, found)
                except ValueError as error:
                    options.reject(FLAGS[flag_name], str(error), found)

    if unknown_keys:
        options.warnings.append(f"unknown keys in {path} have no effect, as in etcd: {', '.join(unknown_keys)}")
    return options


def _selects_default(flag_name: str, value: Any) -> bool:
    """Whether the value is an empty string that etcd replaces with the flag's default."""
    return value == "" and (FLAGS[flag_name].type is URLS or flag_name in _FLAGS_WITH_EMPTY_DEFAULT)


def _flatten(path: Path, content: Mapping[Any, Any]) -> Iterator[tuple[str, str | None, Any]]:
    """Yield each key, as `section.key` if it is nested, with the name of its flag and its value."""
    for key, value in content.items():
        section = FLAG_BY_SECTION_KEY.get(str(key).lower())
        if section is None:
            yield str(key), _FLAG_BY_KEY.get(str(key).lower()), value
        elif isinstance(value, dict):
            for nested_key, nested_value in value.items():
                yield f"{key}.{nested_key}", section.get(str(nested_key).lower()), nested_value
        elif value is not None:
            raise ConfigInvalid(f"{key} in {path} must be a section of indented `key: value` lines")


def _to_flag_syntax(flag: Flag, value: Any, origin: str) -> str:
    """Rewrite a YAML value as it would be written on the command line. Raises ValueError."""
    if "-allowed-" in flag.name:
        if isinstance(value, list):
            names = value
        elif value:
            names = [value]
        else:
            names = []
        if not all(name and "," not in name for name in map(str, names)):
            # Splitting or dropping such a name would admit certificates that etcd rejects.
            raise ValueError(f"invalid value for {origin}: expected a list with one name per item, without commas")

    if flag.type is LIST and isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ",".join(value)
    if not isinstance(value, str):
        expectation = "a list of words" if flag.type is LIST else "one value, with commas between several URLs"
        raise ValueError(f"invalid value for {origin}: expected {expectation}")  # noqa: TRY004 -- the user's mistake

    if flag.type is BOOL:
        return _YAML_BOOLEANS.get(value.lower(), value)
    if flag.type in (INT, UINT, UINT32, DURATION) and _YAML_FLOAT_PATTERN.fullmatch(value) and _is_whole(value):
        value = str(int(Decimal(value)))
    if flag.type is DURATION:
        with suppress(ValueError):
            return f"{INT.parse(value)}ns"
    return str(value)


def _is_whole(number_text: str) -> bool:
    return Decimal(number_text) == int(Decimal(number_text))
