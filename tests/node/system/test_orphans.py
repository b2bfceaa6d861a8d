"""The reaper of process 1 takes no exit status that the node needs."""

import os
from pathlib import Path

import pytest

from danube_raft.node.system import child_process, fork_server, orphans
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces
from tests.support.nodes.real_node import START_S, until


@pytest.mark.slow
@needs_namespaces
def test_reaper_spares_own_children(tmp_path):
    assert run_in_namespaces(__file__, tmp_path, START_S).split() == ["1", "7"]


def main():
    children = [
        child_process.start_child("missing_module"),
        fork_server.ForkedProcess(child_process.fork_child(lambda: 7), None),
    ]
    orphan_pid = child_process.fork_child(lambda: 0)
    for pid in (orphan_pid, *(child.pid for child in children)):
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    orphans.REAP_INTERVAL_S = 0.01
    orphans.start_orphan_reaper()
    until(lambda: not Path(f"/proc/{orphan_pid}").exists(), "the orphan to be reaped")
    print(*(child.wait() for child in children))


if __name__ == "__main__":
    main()
