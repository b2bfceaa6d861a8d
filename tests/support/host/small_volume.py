"""A small file system that can really be filled."""

import contextlib
import re
import subprocess

import pytest

from tests.support.nodes.real_node import WAIT_S
from tests.support.suite.skip_policy import NO_MOUNT


@contextlib.contextmanager
def small_volume(mount_point, size_mib):
    """Mount a file system of its own, where nothing else uses or frees space."""
    mount_point.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", str(mount_point)],
        capture_output=True,
        timeout=WAIT_S,
        check=False,
    )
    if re.search(rb"permission denied|superuser|not permitted", result.stderr, re.IGNORECASE):
        pytest.skip(NO_MOUNT)
    assert result.returncode == 0, result.stderr
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "-l", str(mount_point)], timeout=WAIT_S, check=True)


def fill_disk(mount_point):
    """Use up the free space, as another process would."""
    with contextlib.suppress(OSError), (mount_point / "other").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(64 << 10))
