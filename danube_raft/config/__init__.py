"""Node configuration: declares the settings, loads them from their sources, and validates them.

settings.py      all settings, with default, range and description
sources.py       `load`: merges the configuration file, environment variables and flags
file.py          parses the YAML file
broker_file.py   interprets the file of a Danube broker
broker_dir.py    rejects the directory of a Danube broker
values.py        parses a single value: `10s`, `64MiB`, `~/data`
volume.py        scales defaults to a small volume
thresholds.py    the thresholds of the fault detectors
variables.py     detects misspelled environment variables
checks.py        validates constraints that span several settings
problems.py      collects all errors, without those that follow from another
native_ports.py  validates the addresses of the Raft port and the client port
peer_urls.py     parses etcd's peer URLs
etcd_port.py     validates the settings of the etcd port
etcd_urls.py     parses the URLs of the etcd port
tls/             builds TLS contexts from the settings
addresses.py     parses and compares `host:port`
"""

from __future__ import annotations

from danube_raft.config.addresses import (
    WILDCARD_HOSTS,
    are_member_addresses,
    is_address,
    is_loopback,
    is_same_address,
    normalize_address,
    normalize_addresses,
    split_address,
    split_listen_address,
)
from danube_raft.config.checks import MAX_SEEDS
from danube_raft.config.settings import (
    FRAME_OVERHEAD_BYTES,
    MIB,
    NEVER,
    Config,
    scale_snapshot_limit,
    setting_descriptions,
)
from danube_raft.config.sources import load, parse_path
from danube_raft.config.variables import PREFIX as ENV_PREFIX
from danube_raft.config.variables import unknown_variable_warnings

__all__ = [
    "ENV_PREFIX",
    "FRAME_OVERHEAD_BYTES",
    "MAX_SEEDS",
    "MIB",
    "NEVER",
    "WILDCARD_HOSTS",
    "Config",
    "are_member_addresses",
    "is_address",
    "is_loopback",
    "is_same_address",
    "load",
    "normalize_address",
    "normalize_addresses",
    "parse_path",
    "scale_snapshot_limit",
    "setting_descriptions",
    "split_address",
    "split_listen_address",
    "unknown_variable_warnings",
]
