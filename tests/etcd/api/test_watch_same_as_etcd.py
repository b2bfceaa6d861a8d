"""One script of watch requests gets the same responses from a node as from a real etcd, also after quorum loss."""

from base64 import b64encode
from contextlib import closing

import pytest

from tests.etcd.api.calls import GrpcCall
from tests.etcd.api.etcd_cluster import NODES
from tests.etcd.api.gateway import post_json, reported_leader
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.nodes.real_node import START_S, until

pytestmark = pytest.mark.process
LONG_KEY = b"k" * 4_096
MAX_INT64 = 2**63 - 1


def run_watch_script(address, lose_quorum):
    """Yields the responses. A response that should be absent would appear instead of a later one."""

    def put(key, value=b"v"):
        assert post_json(address, "kv/put", key=b64encode(key).decode(), value=b64encode(value).decode())["header"]

    def watch(responses, progress=0, **create):
        call.send({"create_request": create})
        actual = [call.receive() for _ in range(responses)]
        if progress:
            call.send({"progress_request": {}})
            actual.append(call.receive())
        if actual[0].get("watch_id") != "-1":
            call.send({"cancel_request": {"watch_id": actual[0].get("watch_id", 0)}})
            actual.append(call.receive())
        return actual

    for key in (b"a", b"a", b"\0", LONG_KEY, b"z"):
        put(key)
    with closing(GrpcCall(address, "Watch/Watch")) as call:
        yield watch(1, progress=1, key=b"a")
        yield watch(2, progress=1, key=b"a", start_revision=1, prev_kv=True, filters=[7, 1])
        yield watch(2, key=b"", start_revision=1, watch_id=MAX_INT64)
        yield watch(2, key=b"", range_end=b"\0", start_revision=3, watch_id=-MAX_INT64 - 1)
        yield watch(1, key=b"a", start_revision=MAX_INT64)
        yield watch(1, key=b"a", start_revision=-MAX_INT64 - 1)
        yield watch(1, progress=1, key=LONG_KEY + b"k")
        yield watch(1, progress=1, key=LONG_KEY + b"k", range_end=LONG_KEY + b"l")
        yield watch(2, key=LONG_KEY, range_end=LONG_KEY + b"kk", start_revision=1)
        yield watch(2, key=LONG_KEY + b"k", range_end=b"\0", start_revision=1)
        assert post_json(address, "kv/compaction", revision=2)["header"]
        yield watch(2, key=b"a", start_revision=1)
        yield watch(2, key=b"a", start_revision=2)
        for _ in range(4):
            put(b"large", bytes(100_000))
        yield watch(2, key=b"large", start_revision=2, fragment=True)
        assert post_json(address, "kv/compaction", revision=8)["header"]
        yield watch(2, key=b"large", start_revision=8, prev_kv=True)
        put(b"a")
        lose_quorum()
        until(lambda: not reported_leader(address), "the node to lose its leader", START_S)
        yield watch(1, progress=1, key=b"a")
        yield watch(2, progress=1, key=b"a", start_revision=8)


def test_watch_responses_match_etcd(cluster, tmp_path):
    ours = list(run_watch_script(cluster.addresses[0], lambda: [cluster.kill(node) for node in cluster.nodes[1:]]))
    with real_etcd(tmp_path, NODES) as etcd:
        theirs = list(run_watch_script(etcd.addresses[0], etcd.lose_quorum))
    for step, (actual, expected) in enumerate(zip(ours, theirs, strict=True)):
        assert actual == expected, step
