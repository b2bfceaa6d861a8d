"""The programs of etcd 3.4 to 3.7, which `tests/etcd/install` installs."""

import os
from pathlib import Path

import pytest

ETCD_VERSIONS = ("3.4", "3.5", "3.6", "3.7")
CACHE_DIR = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "danube-raft"


def etcd_program(version, name="etcd"):
    """The path of `etcd`, `etcdutl` or `etcdctl` for a version. Skips the test if the program is not installed.

    Version 3.4 has no `etcdutl`, and its `etcdctl` restores snapshots. 3.5 and 3.6 use the `etcdctl` of 3.7.
    """
    if version == "3.4":
        path = CACHE_DIR / "etcd-versions" / version / "bin" / ("etcd" if name == "etcd" else "etcdctl")
    else:
        is_newest = version == ETCD_VERSIONS[-1] or name == "etcdctl"
        directory = CACHE_DIR / "etcd-clients" if is_newest else CACHE_DIR / "etcd-versions" / version
        path = directory / "bin" / ("server" if name == "etcd" else name)
    if not path.exists():
        pytest.skip(f"{name} {version} is not installed; run tests/etcd/install")
    return str(path)
