"""The defaults of the `node` commands in the container image. Every other source of settings overrides them.

The Containerfile writes `image.json`, which names the image's configuration file and volume, into the installation.
Without that file, nothing here applies. The defaults depend on the other settings, so no file could hold them:

- The image's configuration file applies unless the user names another.
- The ports stay on loopback, as on a host, until the node has a cluster key or `insecure`.
- No port opens on all interfaces if the user restricts any port to an address. Without a cluster key, an advertised
  address restricts its port too, because `insecure` may be meant for a private network.
- No default contains the container's host name or IP address, because the next container has others.
- A container must find data in `./danube-data`, as stored by releases up to 0.5.0, and not start empty beside it.

Where these rules leave an advertised port unreachable, or a choice between two stores, the command fails.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from danube_raft.config import WILDCARD_HOSTS, Config, is_address, load, split_address
from danube_raft.config.addresses import LOOPBACK_HOST, is_on_this_host, normalize_host
from danube_raft.config.etcd_urls import LISTEN_SETTINGS
from danube_raft.config.variables import setting_for_variable
from danube_raft.errors import ConfigInvalid, Fatal
from danube_raft.wire.address import split_host_port

IMAGE_FILE = Path(sys.prefix, "image.json")

_DECLARED = Config()


def load_in_image(file: str | None, flags: Mapping[str, Any]) -> Config:
    """Like `load`, but with the image's defaults. If `file` is None, the image's configuration file applies."""
    image = json.loads(IMAGE_FILE.read_bytes())
    is_image_file = file is None and Path(image["config"]).exists()
    config = load(image["config"] if is_image_file else file, flags, derive_defaults=partial(_derive_defaults, image))

    is_data_dir_overridden = "data_dir" in (*flags, *map(setting_for_variable, os.environ))
    if is_image_file and not is_data_dir_overridden:
        _check_no_store_is_abandoned(config.data_dir)
    return config


def _derive_defaults(image: Mapping[str, str], specified: Mapping[str, Any]) -> dict[str, str]:
    data_dir = specified.get("data_dir") or _choose_data_dir(image["volume"])
    config = Config(**specified)
    is_open = config.has_cluster_key or (config.insecure and not _requires_login(data_dir))
    defaults = _open_ports(config, specified) if is_open else {}

    # Validation reports a malformed address.
    with suppress(ConfigInvalid):
        host, port = split_address("", defaults.get("client_listen", config.client_listen))
        if host in WILDCARD_HOSTS:
            raft_host = split_host_port(config.raft_advertise).host if is_address(config.raft_advertise) else ""
            defaults["client_advertise"] = f"{raft_host or LOOPBACK_HOST}:{port}"
    return defaults | {"data_dir": data_dir}


def _open_ports(config: Config, specified: Mapping[str, Any]) -> dict[str, str]:
    """Return the wildcard address of each unspecified port, or none if a setting restricts the node."""
    has_remote_peers = bool(config.raft_advertise) or not all(map(is_on_this_host, config.seed_nodes))
    wildcards = {
        name: getattr(_DECLARED, name).replace(LOOPBACK_HOST, WILDCARD_HOSTS[0])
        for name in ("raft_listen", "client_listen", "health_listen")
        if name not in specified and (name != "raft_listen" or has_remote_peers)
    }
    advertised_ports = [name for name in wildcards if specified.get(name.replace("_listen", "_advertise"))]

    if restricted_setting := _find_restricted_setting(specified):
        cause = f"{restricted_setting} is restricted to an address"
    elif advertised_ports and not config.has_cluster_key:
        cause = "the node has no cluster key"
    else:
        return wildcards

    if advertised_ports:
        raise ConfigInvalid(
            f"set {' and '.join(advertised_ports)}: the image opens no advertised port by default, because {cause}. "
            f"Specify one interface's address, or {' and '.join(map(wildcards.__getitem__, advertised_ports))} for all"
        )
    return {}


def _find_restricted_setting(specified: Mapping[str, Any]) -> str | None:
    """Return a listen setting that was specified without a wildcard. A Unix socket counts, a disabled port does not."""
    for name in ("raft_listen", "client_listen", "health_listen", *LISTEN_SETTINGS):
        if addresses := specified.get(name):
            hosts = (split_host_port(address.strip().split("://")[-1]).host for address in addresses.split(","))
            if not any(normalize_host(host) in WILDCARD_HOSTS for host in hosts):
                return name
    return None


def _choose_data_dir(volume: str) -> str:
    """Return the directory that has a store. If neither has one, a mounted `./danube-data` counts too."""
    if _has_store(volume):
        _check_no_store_is_abandoned(volume)
        return volume
    directory = Path(_DECLARED.data_dir).absolute()
    is_provided = directory.is_dir() or any(map(os.path.ismount, directory.parents[:-1]))
    return _DECLARED.data_dir if is_provided else volume


def _check_no_store_is_abandoned(data_dir: str) -> None:
    old_directory = Path(_DECLARED.data_dir).resolve()
    if _has_store(_DECLARED.data_dir) and old_directory != Path(data_dir).resolve():
        raise ConfigInvalid(
            f"the node's data may be in {data_dir} or in {old_directory}: choose with --data-dir or "
            "DANUBE_RAFT_DATA_DIR"
        )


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
