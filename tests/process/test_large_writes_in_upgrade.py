"""Writes above the Raft port's frame limit, during and after an upgrade from 0.5.0, which sends them as one frame."""

import random
from contextlib import closing

from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.wire import features
from danube_raft.wire.arguments import HOLD_FEATURE_LEVEL_KEY
from tests.support.compatibility.release import load_release
from tests.support.nodes.frame_limit import can_send_large_frame
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S

VALUE_BYTES = Config().peer_frame_max_bytes + 1_000
TIMEOUT_MS = round(1_000 * START_S)


def check_replication(writer, readers, rng):
    value = rng.randbytes(VALUE_BYTES // 2).hex()
    with writer.store(timeout_ms=TIMEOUT_MS) as store:
        store.put("/large", value)
    check_value(readers, value)
    return value


def check_value(nodes, value):
    for node in nodes:
        with node.store(timeout_ms=TIMEOUT_MS) as store:
            is_intact = store.get("/large", consistency="linearizable").value == value
        assert is_intact, node.name


def await_level(cluster, level):
    cluster.until(
        lambda: all(cluster.await_status(node)["feature_level"] == level for node in cluster.nodes), f"level {level}"
    )


def test_large_writes_replicate_at_each_step_of_an_upgrade(tmp_path):
    release, rng = load_release("0.5.0"), random.Random(0)
    with closing(RealCluster(tmp_path, max_request_bytes=2 * VALUE_BYTES)) as cluster:
        old, new, other = nodes = cluster.nodes
        old.release = release.variables
        cluster.start()
        await_level(cluster, features.LARGE_REQUESTS)
        with cluster.store(1, timeout_ms=TIMEOUT_MS) as store:
            store.put(HOLD_FEATURE_LEVEL_KEY, True)
            for leader, writer in ((old, new), (new, old)):
                if cluster.await_leader() is not leader:
                    store.transfer_leadership(leader.node_id)
                check_replication(writer, nodes, rng)
                cluster.await_converged()

            old.stop()
            missed_value = check_replication(other, [new], rng)
            old.release = {}
            old.start()
            cluster.await_converged()
            check_value([old], missed_value)
            assert not can_send_large_frame(old.raft_endpoint)
            cluster.until(lambda: can_send_large_frame(new.raft_endpoint), "a raised frame limit")

            store.delete(HOLD_FEATURE_LEVEL_KEY)
            store.digest()
        await_level(cluster, FEATURE_LEVEL)
        for node in (new, other):
            cluster.until(lambda node=node: node.count_in_log("to set the frame limit") != 1, "a lowered frame limit")
            assert not can_send_large_frame(node.raft_endpoint)
        check_replication(other, nodes, rng)
        cluster.await_converged()
