"""A broker's use of the store against a real node, and the guarantees for an application that embeds a node.

`tests/kv/` tests the semantics of each operation.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from ports import free_ports
from real_node import WAIT_S, own_node, until

from danube_raft import MetadataStore, MetaOptions, Node, errors

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with own_node(tmp_path_factory.mktemp("node") / "data", threads=False) as node:
        yield node


@pytest.fixture
def store(node):
    with MetadataStore(node.endpoint) as store:
        yield store
        for prefix in ("/", "a"):
            store.delete_prefix(prefix)


def put_all(store, keys, value):
    """From many threads, which share batches and syncs."""
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda key: store.put(key, value), keys))


def test_a_prefix_read_returns_every_match(store):
    wanted = [f"/many/{n:05}" for n in range(6_000)]
    put_all(store, wanted, 1)
    found = store.get("/many/", MetaOptions.WITH_PREFIX)
    assert [record.key for record in found] == wanted, "more than a page"
    assert store.count("/many/") == len(wanted)


def test_a_brokers_start_up(store):
    """Cluster, namespaces, topics, registration, an unassigned topic that somebody watches for, and the clean-up."""
    assert store.compare_and_swap("/cluster", None, {"name": "main"})
    assert not store.compare_and_swap("/cluster", None, {"name": "other"})
    store.put("/namespaces/default/policy", {"max": 10})
    store.put("/topics/default/orders", {"partitions": 3})
    store.put_with_ttl("/cluster/register/b1", {"url": "b1:6650"}, ttl_ms=32_000)
    with store.watch("/cluster/unassigned/") as watch:
        store.put("/cluster/unassigned/default/orders", None)
        event = next(watch)
        assert event.key == "/cluster/unassigned/default/orders"
        store.put("/cluster/brokers/b1/default/orders", None)
        assert store.delete(event.key) == 1
        assert next(watch).kind == "delete"
    assert store.get_childrens("/cluster/brokers/b1") == ["/cluster/brokers/b1/default/orders"]
    assert store.delete_prefix("/cluster/brokers/b1") == 1
    assert store.get_childrens("/cluster/brokers/b1") == []
    assert store.get("/cluster").value == {"name": "main"}


def test_load_reports_are_posted_and_read_in_bulk(store):
    report = {"topics": ["t" * 50] * 4_000}
    for broker in range(6):
        store.put(f"/cluster/load/{broker}", {**report, "broker": broker})
    found = store.get_bulk("/cluster/load/")
    assert [match.key for match in found] == [f"/cluster/load/{broker}" for broker in range(6)]
    assert all(match.version == 1 and len(match.value) > 200_000 for match in found)


def test_a_large_delete_is_one_revision_and_reaches_a_watch_whole(store):
    put_all(store, [f"/many/{n:05}" for n in range(3_000)], "x" * 300)
    with store.watch("/many/", prev=True) as watch:
        assert store.delete_prefix("/many/") == 3_000
        changes = watch.changes(timeout_ms=10_000)
    assert len(changes) == 3_000
    assert len({event.revision for event in changes}) == 1
    assert all(event.kind == "delete" and event.previous.value == "x" * 300 for event in changes)


# ---------------------------------------------------------------- a node of one's own


@pytest.mark.parametrize("threads", [True, False], ids=["threads", "processes"])
def test_a_restarted_node_has_everything(tmp_path, threads):
    for round_ in range(2):
        with own_node(tmp_path / "data", threads) as node, MetadataStore(node.endpoint) as store:
            assert store.put("/rounds", round_).version == round_ + 1
            assert store.allocate_monotonic_id("ids", 10) == 1 + 10 * round_


@pytest.mark.parametrize("threads", [True, False], ids=["threads", "processes"])
def test_a_node_that_cannot_start_raises_the_reason(tmp_path, threads):
    with own_node(tmp_path / "data", threads):
        other = own_node(tmp_path / "data", threads)
        with pytest.raises(errors.DataDirInUse):
            other.start()
        other.stop()


@pytest.mark.parametrize(("threads", "taken"), [(True, "raft_listen"), (False, "client_listen")])
def test_a_taken_port_is_the_reason_and_nothing_is_left_behind(tmp_path, threads, taken):
    node = own_node(tmp_path / "data", threads)
    host, port = getattr(node.config, taken).split(":")
    with socket.socket() as holder:
        holder.bind((host, int(port)))
        holder.listen()
        with pytest.raises(errors.PortInUse):
            node.start()
        node.stop()
    with own_node(tmp_path / "data", threads) as again, MetadataStore(again.endpoint) as store:
        store.put("/a", 1)


def test_a_child_that_the_program_forked_does_not_keep_the_node_alive(tmp_path):
    node = own_node(tmp_path / "data", threads=False)
    node.start()
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    try:
        begun = time.monotonic()
        node.stop()
        assert time.monotonic() - begun < 2
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_a_bad_setting_is_refused_at_once():
    with pytest.raises(errors.ConfigInvalid, match="heartbeat"):
        Node(heartbeat=5)


def test_a_node_ends_with_the_program_that_started_it(tmp_path):
    client, raft = free_ports(2)
    code = (
        "from danube_raft import Node; import sys\n"
        f"node = Node(data_dir={str(tmp_path / 'data')!r}, client_listen='127.0.0.1:{client}', "
        f"raft_listen='127.0.0.1:{raft}', log_level='warning').start()\n"
        "print('up', flush=True); sys.stdin.read()\n"
    )
    program = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stdin=subprocess.PIPE)
    assert program.stdout.readline() == b"up\n"
    with MetadataStore(f"127.0.0.1:{client}") as store:
        pids = store.status()["pids"]
        os.kill(program.pid, signal.SIGKILL)
        program.wait(WAIT_S)
        program.stdout.close()
        program.stdin.close()
        until(lambda: not any(map(_lives, pids.values())), "the node to end")


def _lives(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False
