"""The driver for the command line of either store. `../drivers.py` describes its protocol.

Before STORE, it takes the measured checkout for danube-raft, and the paths of `EtcdTool`'s programs for etcd.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from tests.benchmarks.features.command_line.tools import DanubeTool, EtcdTool
from tests.benchmarks.features.command_line.workloads import WORKLOADS
from tests.benchmarks.features.drivers import Job
from tests.benchmarks.systems import ETCD


def main() -> None:
    """Run the jobs of the standard input."""
    *paths, store, endpoints = sys.argv[1:]
    tool_class = EtcdTool if store == ETCD else DanubeTool
    tool = tool_class(*map(Path, paths), endpoints)
    # The first command reads its program from the disk.
    tool.call(*tool.members)
    print(json.dumps(list(WORKLOADS)), flush=True)
    for line in sys.stdin:
        job = Job(**json.loads(line))
        timing = WORKLOADS[job.feature](tool, job)
        print(json.dumps(timing._asdict()), flush=True)


if __name__ == "__main__":
    main()
