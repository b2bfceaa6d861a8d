"""A disk that returns EIO. strace attaches to a running process and makes its fsync calls fail.

This does not model what the kernel would do to the file's pages. tests/storage covers such files.
"""

import contextlib
import signal
import subprocess
from functools import cache

import pytest

from tests.support.nodes.real_node import WAIT_S, until
from tests.support.suite.optional_tools import require_tool
from tests.support.suite.skip_policy import NO_TRACING


@cache
def require_tracing():
    """Skip the test unless processes can be traced here."""
    command = [require_tool("strace"), "-qq", "-e", "trace=none", "true"]
    if subprocess.run(command, capture_output=True, timeout=WAIT_S, check=False).returncode:
        pytest.skip(NO_TRACING)


@contextlib.contextmanager
def failing_sync(node, error="EIO", role="log-writer"):
    """Fail every fdatasync and fsync of that process and its children from now on."""
    process = until(lambda: node.child(role), f"a {role}")
    calls = "fdatasync,fsync"
    # Trace only these calls. Nothing reads strace's output, and a full pipe would block the traced process.
    options = ("-e", f"trace={calls}", "-e", "signal=none", "-e", f"inject={calls}:error={error}:when=1+")
    tracer = subprocess.Popen(["strace", "-f", "-p", str(process.pid), *options], stderr=subprocess.PIPE, text=True)
    try:
        assert "attached" in tracer.stderr.readline()
        yield
    finally:
        tracer.send_signal(signal.SIGINT)
        try:
            tracer.communicate(timeout=WAIT_S)
        except subprocess.TimeoutExpired:
            tracer.kill()
            tracer.communicate()
