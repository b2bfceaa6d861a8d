"""An unprivileged user, for tests of file ownership. Only root can switch to it, so other users skip those tests."""

import os
import pwd
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

USER = pwd.getpwnam("nobody")

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="this user is not root")


@contextmanager
def public_directory():
    """A temporary directory of root that every user may enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="danube-raft-", dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@contextmanager
def as_user():
    """Make USER the effective user of this process."""
    os.seteuid(USER.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
