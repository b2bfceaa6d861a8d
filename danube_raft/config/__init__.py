"""The settings of a node: what there is, where values come from, and what they mean as people write them.

settings.py    all settings, with default, meaning and range
sources.py     `load`: merge a file, variables and options
file.py        read the file
values.py      read one value: `10s`, `64MiB`, `~/data`
variables.py   which environment variables nobody reads
checks.py      what the settings must fulfil together
certificates.py  the TLS context of the etcd port
addresses.py   `host:port`
"""

from __future__ import annotations

from danube_raft.config.addresses import WILDCARDS, is_address, is_loopback, split_address
from danube_raft.config.checks import SEEDS_MAX
from danube_raft.config.settings import FRAME_ROOM_BYTES, MIB, NEVER, Config, documentation
from danube_raft.config.sources import load, named_path
from danube_raft.config.variables import PREFIX as ENV_PREFIX
from danube_raft.config.variables import unread as unread_variables

__all__ = [
    "ENV_PREFIX",
    "FRAME_ROOM_BYTES",
    "MIB",
    "NEVER",
    "SEEDS_MAX",
    "WILDCARDS",
    "Config",
    "documentation",
    "is_address",
    "is_loopback",
    "load",
    "named_path",
    "split_address",
    "unread_variables",
]
