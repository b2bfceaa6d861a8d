"""A broker's use of the store against a real node, and the guarantees for an application that embeds a node.

`tests/kv/` tests the semantics of each operation.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from danube_raft import MetadataStore, MetaOptions, Node, errors
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, embedded_node, until

pytestmark = [pytest.mark.process, pytest.mark.basic]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with embedded_node(tmp_path_factory.mktemp("node") / "data", threads=False) as node:
        yield node


@pytest.fixture
def store(node):
    with MetadataStore(node.endpoint) as store:
        yield store
        for prefix in ("/", "a"):
            store.delete_prefix(prefix)


def test_prefix_read_returns_every_match(store):
    keys = [f"/many/{n:05}" for n in range(6_000)]
    store.put_many(dict.fromkeys(keys, 1))
    records = store.get("/many/", MetaOptions.WITH_PREFIX)
    assert [record.key for record in records] == keys, "more than a page"
    assert store.count("/many/") == len(keys)


def test_swap_keeps_or_drops_a_lease_as_it_says(store):
    lease = store.lease_grant(60_000)
    store.put_many({"/leased": 1, "/permanent": 1}, lease=lease)
    assert store.compare_and_swap("/leased", 1, 2, lease=lease)
    assert store.compare_and_swap("/permanent", 1, 2, keep_lease=False)
    assert store.lease_keys(lease) == ["/leased"]
    store.lease_revoke(lease)


def test_store_serves_danube_broker_startup_sequence(store):
    """Cluster, namespaces, topics, registration, a watch for unassigned topics, and cleanup."""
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


def test_broker_load_reports_are_posted_and_read_in_bulk(store):
    report = {"topics": ["t" * 50] * 4_000}
    for broker in range(6):
        store.put(f"/cluster/load/{broker}", {**report, "broker": broker})
    records = store.get_bulk("/cluster/load/")
    assert [match.key for match in records] == [f"/cluster/load/{broker}" for broker in range(6)]
    assert all(match.version == 1 and len(match.value) > 200_000 for match in records)


def test_large_delete_reaches_watch_as_one_revision(store):
    store.put_many({f"/many/{n:05}": "x" * 300 for n in range(3_000)})
    with store.watch("/many/", prev=True) as watch:
        assert store.delete_prefix("/many/") == 3_000
        changes = watch.changes(timeout_ms=10_000)
    assert len(changes) == 3_000
    assert len({event.revision for event in changes}) == 1
    assert all(event.kind == "delete" and event.previous.value == "x" * 300 for event in changes)


# ---------------------------------------------------------------- an embedded node


@pytest.mark.parametrize("threads", [True, False], ids=["threads", "processes"])
def test_restarted_embedded_node_keeps_its_data(tmp_path, threads):
    for boot in range(2):
        with embedded_node(tmp_path / "data", threads) as node, MetadataStore(node.endpoint) as store:
            assert store.put("/rounds", boot).version == boot + 1
            assert store.allocate_monotonic_id("ids", 10) == 1 + 10 * boot


@pytest.mark.parametrize("threads", [True, False], ids=["threads", "processes"])
def test_second_embedded_node_raises_data_dir_in_use(tmp_path, threads):
    with embedded_node(tmp_path / "data", threads):
        other = embedded_node(tmp_path / "data", threads)
        with pytest.raises(errors.DataDirInUse):
            other.start()
        other.stop()


@pytest.mark.parametrize(("threads", "setting"), [(True, "raft_listen"), (False, "client_listen")])
def test_occupied_port_raises_and_releases_data_dir(tmp_path, threads, setting):
    node = embedded_node(tmp_path / "data", threads)
    host, port = getattr(node.config, setting).split(":")
    with socket.socket() as occupant:
        occupant.bind((host, int(port)))
        occupant.listen()
        with pytest.raises(errors.PortInUse):
            node.start()
        node.stop()
    with embedded_node(tmp_path / "data", threads) as restarted, MetadataStore(restarted.endpoint) as store:
        store.put("/a", 1)


def test_forked_child_does_not_delay_node_stop(tmp_path):
    node = embedded_node(tmp_path / "data", threads=False, stop_timeout_ms=60_000)
    node.start()
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    try:
        started_at = time.monotonic()
        node.stop()
        assert time.monotonic() - started_at < 30, "the stop waited for stop_timeout_ms"
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_unknown_setting_raises_config_invalid():
    with pytest.raises(errors.ConfigInvalid, match="heartbeat"):
        Node(heartbeat=5)


def test_embedded_node_exits_with_its_application(tmp_path):
    client, raft = free_ports(2)
    code = (
        "from danube_raft import Node; import sys\n"
        f"node = Node(data_dir={str(tmp_path / 'data')!r}, client_listen='127.0.0.1:{client}', "
        f"raft_listen='127.0.0.1:{raft}', log_level='warning').start()\n"
        "print('up', flush=True); sys.stdin.read()\n"
    )
    application = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stdin=subprocess.PIPE)
    assert application.stdout.readline() == b"up\n"
    with MetadataStore(f"127.0.0.1:{client}") as store:
        pids = store.status()["pids"]
        os.kill(application.pid, signal.SIGKILL)
        application.wait(WAIT_S)
        application.stdout.close()
        application.stdin.close()
        until(lambda: not any(map(_is_alive, pids.values())), "the node to exit")


def _is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False
