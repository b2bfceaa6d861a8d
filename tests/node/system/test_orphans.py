"""The reaper of process 1 takes no exit status that the node needs."""

import subprocess
import sys

from tests.support.host.namespaces import needs_namespaces
from tests.support.nodes.real_node import START_S

PROGRAM = """
import os
from danube_raft.node.system import child_process, fork_server, orphans

children = [
    child_process.start_child("missing_module"),
    fork_server.ForkedProcess(child_process.fork_child(lambda: 7), None),
]
orphan_pid = child_process.fork_child(lambda: 0)
for pid in (orphan_pid, *(child.pid for child in children)):
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
orphans.REAP_INTERVAL_S = 0.01
orphans.start_orphan_reaper()
while os.path.exists(f"/proc/{orphan_pid}"):
    os.sched_yield()
print(*(child.wait() for child in children))
"""


@needs_namespaces
def test_reaper_spares_own_children():
    command = ["unshare", "--pid", "--kill-child", "--mount-proc", sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, text=True, timeout=START_S) == "1 7\n"
