"""A process that listens on a port, forks a snapshot child, and runs until it is killed.

    python snapshot_parent.py DIRECTORY

Prints the child's PID and the port. The child waits for a snapshot point that never arrives.
"""

import signal
import socket
import sys
from collections import Counter
from functools import partial
from pathlib import Path

from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.snapshot_scheduler import SNAPSHOT_PROCESS_NAME, write_snapshot
from danube_raft.node.system.forked_job import ForkedJob
from danube_raft.storage.snapshot_store import SnapshotDir


def main():
    files = SnapshotFiles(SnapshotDir(Path(sys.argv[1]), 7), Counter())
    files.open()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        job = ForkedJob(SNAPSHOT_PROCESS_NAME, partial(write_snapshot, files, Machine()))
        print(job.pid, listener.getsockname()[1], flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
