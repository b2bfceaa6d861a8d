"""Replicas agree byte for byte, regardless of which node created a batch and of the process's hash seed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent
REPLICA_SCRIPT = ROOT / "tests" / "support" / "kv" / "kv_replica.py"


@pytest.mark.slow
def test_replicas_agree_regardless_of_python_hash_seed_and_proposer():
    """Depending on set order, or a result that differs between the origin and other nodes, would cause divergence."""
    processes = [
        subprocess.Popen(
            [sys.executable, str(REPLICA_SCRIPT), role],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
        )
        for role, seed in (("origin", "0"), ("other", "1"), ("other", "4711"))
    ]
    digests = {process.communicate(timeout=60)[0] for process in processes}
    assert all(process.returncode == 0 for process in processes)
    assert len(digests) == 1
    assert len(digests.pop()) == 64
