"""Two mechanisms keep a node's processes from outliving their supervisor, and each must work alone. The kernel's
parent-death signal is missed if the supervisor exits too early, and another process may hold the pipe open.
"""

import sys

import pytest

from tests.support.nodes.real_node import WAIT_S, RealNode, is_running, until

pytestmark = pytest.mark.process

PIPE_ONLY = "prctl.die_with_parent = lambda parent: None"
SIGNAL_ONLY = """
die_with_parent = prctl.die_with_parent
def with_a_pipe_that_stays_open(parent):
    os.dup(0)
    os.dup2(os.pipe()[0], 0)
    die_with_parent(parent)
prctl.die_with_parent = with_a_pipe_that_stays_open
"""

NODE_SCRIPT = """
import os, sys
from danube_raft.node.system import prctl
from danube_raft_cli.main import main
{}
sys.argv[0] = "danube-raft"
main()
"""


class PatchedNode(RealNode):
    """A node that runs `patch` first. Its children inherit the patch, which disables one mechanism."""

    patch = ""

    def command(self, *arguments):
        """Return a command line that patches the child processes."""
        return [sys.executable, "-c", NODE_SCRIPT.format(self.patch), *arguments]


@pytest.mark.parametrize("patch", [PIPE_ONLY, SIGNAL_ONLY], ids=["pipe", "signal"])
def test_orphaned_children_exit_on_either_closed_pipe_or_parent_death_signal(tmp_path, patch):
    node = PatchedNode(tmp_path / "data")
    node.patch = patch
    with node:
        children = node.processes()[1:]
        assert len(children) >= 3
        node.process.kill()
        node.process.wait(WAIT_S)
        until(lambda: not any(map(is_running, children)), "the children to exit", wait_s=5)
