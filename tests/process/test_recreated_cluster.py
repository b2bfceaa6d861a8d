"""All nodes lose their data and bootstrap a new cluster while an application keeps running."""

import shutil

import pytest

from danube_raft import State
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

TTL_MS = 15_000


def test_lock_is_lost_when_cluster_is_recreated(tmp_path):
    node = RealNode(tmp_path / "data")
    with node.store() as first, node.store() as second:
        with node:
            old = first.lock("/locks/a", ttl_ms=TTL_MS).open()
        shutil.rmtree(node.data_dir)
        # The new cluster assigns the same IDs again.
        with node, second.lock("/locks/a", ttl_ms=TTL_MS) as new:
            assert (new.key, new.token) == (old.key, old.token)
            until(lambda: old.state is State.LOST, "the first holder to notice")
            old.close()
            assert second.get(new.key) is not None, "the first holder must not release the new lock"
