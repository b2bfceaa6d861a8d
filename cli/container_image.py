"""The defaults of the `node` commands in the container image. Every other source of settings overrides them.

The Containerfile writes `image.json`, which names the image's configuration file and volume, into the installation.
Without that file, nothing here applies. The defaults depend on the other settings, so no file could hold them:

- The ports stay on loopback until the node has a cluster key or `insecure`.
- If the user restricts any port to an address, no other port opens on all interfaces, because `insecure` may be meant
  for a private network. `_relies_on_wildcards` has the only exception.
- No default contains the container's host name or IP address, because the next container has others.
- Up to release 0.5.0, only the image's own configuration file had defaults. Any other command stored its data in
  `./danube-data` and listened on loopback. Such a container must find its store, and must still start.
- That release read a mounted configuration file only with `--config`. A command that has its own data directory worked
  without the file, which may contradict it, so it still does not read the file.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from danube_raft.config import WILDCARD_HOSTS, Config, is_address, load, parse_path, split_address
from danube_raft.config.addresses import LOOPBACK_HOST, is_on_this_host, normalize_host
from danube_raft.config.etcd_urls import LISTEN_SETTINGS
from danube_raft.config.file import FileSettings, read_config_file
from danube_raft.config.variables import setting_for_variable
from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.wire.address import split_host_port

from .output import warn

IMAGE_FILE = Path(sys.prefix, "image.json")

_DECLARED = Config()


def load_in_image(file: str | None, flags: Mapping[str, Any]) -> Config:
    """Like `load`, but with the image's defaults. If `file` is None, the image's configuration file may apply."""
    image = json.loads(IMAGE_FILE.read_bytes())
    image_config = Path(image["config"])
    path = image_config if file is None else parse_path("configuration file", file)

    settings = FileSettings({}, {})
    if file is None and _has_own_data_dir(flags, image["volume"]):
        with suppress(ConfigInvalid):
            if read_config_file(path).values:
                warn(f"{path} is not read, because this command has its own data directory: add `--config {path}`")
    elif file is not None or path.exists():
        settings = read_config_file(path)

    is_default_command = file is not None and path == image_config and not settings.values
    ignored_file = os.environ.get("DANUBE_RAFT_CONFIG", file)
    if is_default_command and ignored_file not in (file, ""):
        warn(f"{ignored_file} is not read, because --config overrides DANUBE_RAFT_CONFIG: use the command `node start`")
    derive_defaults = partial(_derive_defaults, image["volume"], is_default_command)
    return load(path, flags, file_settings=settings, derive_defaults=derive_defaults)


def _has_own_data_dir(flags: Mapping[str, Any], volume: str) -> bool:
    """Whether a flag or a variable specifies the data directory, or the container provides `./danube-data`."""
    is_specified = "data_dir" in (*flags, *map(setting_for_variable, os.environ))
    return is_specified or _choose_data_dir(volume, is_default_command=False) != volume


def _derive_defaults(volume: str, is_default_command: bool, specified: Mapping[str, Any]) -> dict[str, str]:
    data_dir = specified.get("data_dir") or _choose_data_dir(volume, is_default_command)
    config = Config(**specified)
    is_open = config.has_cluster_key or (config.insecure and (is_default_command or not _requires_login(data_dir)))
    # Validation asks for the missing key, which is better than a node that its peers and clients cannot reach.
    may_open = is_open or is_default_command
    is_reachable_by_setting = {
        "raft_listen": may_open and (config.raft_advertise or not all(map(is_on_this_host, config.seed_nodes))),
        "client_listen": is_open or (may_open and config.client_advertise),
        "health_listen": is_open,
    }

    defaults = {
        name: getattr(_DECLARED, name).replace(LOOPBACK_HOST, WILDCARD_HOSTS[0])
        for name, is_reachable in is_reachable_by_setting.items()
        if is_reachable and name not in specified
    }

    restricted_setting = _find_restricted_setting(specified)
    if is_open and restricted_setting and not (is_default_command and _relies_on_wildcards(specified)):
        defaults = {name: _choose_restricted_address(name, specified) for name in defaults}
        for name, address in defaults.items():
            warn(f"{name} defaults to {address}, because {restricted_setting} is not a wildcard: set it if necessary")

    # Validation reports a malformed address.
    with suppress(ConfigInvalid):
        host, port = split_address("", {**defaults, **specified}.get("client_listen", _DECLARED.client_listen))
        if host in WILDCARD_HOSTS:
            raft_host = split_host_port(config.raft_advertise).host if is_address(config.raft_advertise) else ""
            defaults["client_advertise"] = f"{raft_host or LOOPBACK_HOST}:{port}"
    return defaults | {"data_dir": data_dir}


def _find_restricted_setting(specified: Mapping[str, Any]) -> str | None:
    """Return a listen setting that was specified without a wildcard. A Unix socket counts, a disabled port does not."""
    for name in ("raft_listen", "client_listen", "health_listen", *LISTEN_SETTINGS):
        if addresses := specified.get(name):
            hosts = (split_host_port(address.strip().split("://")[-1]).host for address in addresses.split(","))
            if not any(normalize_host(host) in WILDCARD_HOSTS for host in hosts):
                return name
    return None


def _relies_on_wildcards(specified: Mapping[str, Any]) -> bool:
    """Whether the Raft port and the client port each have an address, as release 0.5.0's default command required.

    Every release runs that command with its other ports on all interfaces, so peers and health checks depend on them.
    """
    return all(specified.get(f"{port}_listen") or specified.get(f"{port}_advertise") for port in ("raft", "client"))


def _choose_restricted_address(listen_setting: str, specified: Mapping[str, Any]) -> str:
    """Return the default port on the host that is advertised for it, or else on loopback."""
    loopback_address: str = getattr(_DECLARED, listen_setting)
    advertised_address = specified.get(listen_setting.replace("_listen", "_advertise"), "")
    host = split_host_port(advertised_address).host
    if is_on_this_host(advertised_address) or not is_address(advertised_address) or _is_other_host(host):
        return loopback_address
    return loopback_address.replace(LOOPBACK_HOST, host)


def _is_other_host(host: str) -> bool:
    """Whether no interface has this address, as with a proxy. False if the lookup fails, which the node reports."""
    try:
        with socket.socket(socket.AF_INET6 if host.startswith("[") else socket.AF_INET) as test_socket:
            test_socket.bind((host.strip("[]"), 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _choose_data_dir(volume: str, is_default_command: bool) -> str:
    """Return the directory that has a store. If both or neither have one, a mounted `./danube-data` counts too."""
    directory = Path(_DECLARED.data_dir).absolute()
    has_store = _has_store(_DECLARED.data_dir)
    if has_store != _has_store(volume):
        return _DECLARED.data_dir if has_store else volume
    is_provided = has_store or directory.is_dir() or any(map(os.path.ismount, directory.parents[:-1]))
    return _DECLARED.data_dir if is_provided and not is_default_command else volume


def _has_store(data_dir: str) -> bool:
    """An unreadable directory counts, so that the node reports it instead of starting empty elsewhere."""
    from danube_raft.storage.data_dir import DataDir, locate_store

    try:
        return not DataDir(locate_store(data_dir)).is_new()
    except Fatal:
        return True


def _requires_login(data_dir: str) -> bool:
    """Whether the store has authentication enabled, with which a node rejects a port that is open without a key."""
    from danube_raft.storage.auth_marker import AuthMarker
    from danube_raft.storage.data_dir import locate_store

    try:
        return bool(AuthMarker(locate_store(data_dir)).read())
    except Fatal:
        return False
