"""The programs of etcd 3.4 to 3.7 and etcd's clients, which `tests/etcd/install` installs."""

import pytest

from tests.support.suite.optional_tools import require_cached_tool

ETCD_VERSIONS = ("3.4", "3.5", "3.6", "3.7")
OLDEST_AND_NEWEST = [
    pytest.param(version, marks=[pytest.mark.nightly] if version in ETCD_VERSIONS[1:-1] else [])
    for version in ETCD_VERSIONS
]
"""The parameters of a costly test: all versions, of which those in between run only with `--seeds`."""
INSTALL_SCRIPT = "tests/etcd/install"
TOOL_BY_PATH = {
    **dict.fromkeys(("bin/server", "bin/etcdctl", "bin/etcdutl"), f"etcd {ETCD_VERSIONS[-1]}"),
    "bin/recipes": "etcd's Go client",
    "python/bin/python": "the environment of etcd's Python clients",
}


def installed_program(path):
    """The absolute path of a client or of the newest etcd, such as `bin/etcdctl`. Skips the test if it is missing."""
    name = TOOL_BY_PATH.get(path, path.rpartition("/")[2])
    return require_cached_tool(name, f"etcd-clients/{path}", INSTALL_SCRIPT)


def etcd_program(version, name="etcd"):
    """The path of `etcd`, `etcdutl` or `etcdctl` for a version. Skips the test if the program is not installed.

    Version 3.4 has no `etcdutl`, and its `etcdctl` restores snapshots. 3.5 and 3.6 use the `etcdctl` of 3.7.
    """
    if version == "3.4":
        file_name = "etcd" if name == "etcd" else "etcdctl"
    else:
        file_name = "server" if name == "etcd" else name
        if version == ETCD_VERSIONS[-1] or name == "etcdctl":
            return installed_program(f"bin/{file_name}")
    return require_cached_tool(f"etcd {version}", f"etcd-versions/{version}/bin/{file_name}", INSTALL_SCRIPT)
