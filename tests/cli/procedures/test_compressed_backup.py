"""The guide's commands for a compressed backup create a private file, and keep it if a later run fails."""

import os
import subprocess

import pytest

from tests.cli.procedures.guide_script import GUIDES
from tests.support.suite.doc_pages import BLOCK_TIMEOUT_S, code_blocks


@pytest.mark.parametrize(
    "failure",
    ["export DANUBE_RAFT_ENDPOINTS=127.0.0.1:1 DANUBE_RAFT_TIMEOUT=100ms", "gzip() { echo > backup.part.gz; false; }"],
    ids=["save", "gzip"],
)
def test_failed_backup_keeps_previous_private_file(live_node, warm_cli, tmp_path, failure):
    (code,) = (block.code for block in code_blocks(GUIDES / "operate/back-up.md") if "gzip" in block.code)
    path = f"{warm_cli.path.parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "DANUBE_RAFT_ENDPOINTS": live_node.endpoint}

    def run_block(prelude=""):
        command = ["bash", "-c", f"umask 022\n{prelude}\n{code}"]
        return subprocess.run(command, cwd=tmp_path, env=environment, timeout=BLOCK_TIMEOUT_S, check=False).returncode

    backup = tmp_path / "backup.snap.gz"
    assert run_block() == 0
    content = backup.read_bytes()
    assert run_block(failure) != 0
    assert backup.read_bytes() == content

    assert run_block() == 0
    assert list(tmp_path.iterdir()) == [backup]
    assert backup.stat().st_mode & 0o777 == 0o600
