"""A really full disk, on a small tmpfs: the node is read-only until space is available again."""

import contextlib
import json
import shutil
import threading
from http.client import HTTPConnection, HTTPException

import pytest

from danube_raft.errors import DanubeRaftError, NoSpace
from danube_raft.node.supervisor.restarts import NO_SPACE_RETRY_MS
from tests.support.host.small_volume import fill_disk, small_volume
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, RealNode, until

pytestmark = pytest.mark.process

MIB = 1 << 20
SIZE_MIB = 80
BALLAST_BYTES = 8 * MIB


@pytest.fixture
def small_disk(tmp_path):
    with small_volume(tmp_path / "small", SIZE_MIB) as mount_point:
        yield mount_point


def unready_reasons(node):
    """The reasons of /ready; "" if the node is ready."""
    host, port = node.environment["DANUBE_RAFT_HEALTH_LISTEN"].rsplit(":", 1)
    connection = HTTPConnection(host, int(port), timeout=10)
    try:
        connection.request("GET", "/ready")
        return " ".join(json.loads(connection.getresponse().read())["reasons"])
    except (OSError, HTTPException):
        return "no answer"
    finally:
        connection.close()


def put_until_rejected(store):
    """Write until the node rejects a write. Returns the number of the last acknowledged write."""
    for number in range(10, 10_000):
        try:
            store.put(f"/k{number}", "v" * (64 << 10))
        except DanubeRaftError:
            return number - 1
    raise AssertionError("the disk is never full")


def try_put(store):
    """Return whether the node accepts a write now."""
    try:
        store.put("/new", 1)
    except DanubeRaftError:
        return False
    return True


@pytest.mark.nightly
def test_space_freed_by_deleting_the_log_causes_no_restart(small_disk, tmp_path):
    node = RealNode(small_disk / "data", low_space_bytes=16 * MIB, ballast_bytes=BALLAST_BYTES, space_check_ms=60_000)
    node.log_path = tmp_path / "node.log"
    with node, node.store(timeout_ms=2_000) as writer, node.store(timeout_ms=int(WAIT_S * 1_000)) as store:
        store.put("/kept", 1)
        fill_disk(small_disk)
        until(lambda: put_until_rejected(writer) and store.status()["read_only"], "the read-only start")
        shutil.rmtree(node.data_dir / "log")
        (small_disk / "other").unlink()
        until(lambda: store.status().get("lost_file"), "the node to notice")
        node.run("snapshot", "save", str(tmp_path / "saved.snap"), "--endpoints", node.endpoint, check=True)
        assert store.get("/kept").value == 1


def test_full_disk_makes_node_read_only_until_space_frees(small_disk, tmp_path):
    (port,) = free_ports(1)
    node = RealNode(
        small_disk / "data", low_space_bytes=0, ballast_bytes=BALLAST_BYTES, health_listen=f"127.0.0.1:{port}"
    )
    node.log_path = tmp_path / "node.log"
    # The write that fails lasts its whole timeout. A read may have to wait for the kv-server, which can still be
    # starting when /ready reports the full disk.
    with node, node.store(timeout_ms=2_000) as writer, node.store(timeout_ms=int(WAIT_S * 1_000)) as store:
        for number in range(10):
            writer.put(f"/k{number}", number)
        assert (node.data_dir / "ballast").stat().st_size == BALLAST_BYTES
        fill_disk(small_disk)
        acknowledged = put_until_rejected(writer)
        until(lambda: "read-only" in node.log_path.read_text(), "the node to notice")
        until(lambda: "the disk is full" in unready_reasons(node), "/ready to report the full disk")
        assert not (node.data_dir / "ballast").exists()
        assert until(lambda: store.get("/k3", consistency="stale"), "a read").value == 3
        assert store.get(f"/k{acknowledged}", consistency="stale") is not None
        for rejected_write in (lambda: store.put("/new", 1), lambda: store.delete("/k1")):
            with pytest.raises(NoSpace):
                rejected_write()
        epoch = store.status()["boot_epoch"]
        assert store.status()["read_only"] is True
        (small_disk / "other").unlink()
        until(lambda: unready_reasons(node) == "", "the node to be ready again")
        assert store.get("/k3").value == 3
        store.put("/new", 1)
        assert store.status()["boot_epoch"] > epoch
        assert (node.data_dir / "ballast").stat().st_size == BALLAST_BYTES
        assert not node.count_in_log("Traceback")


def test_node_starts_read_only_on_full_disk(small_disk, tmp_path):
    """Until the node deletes its ballast, it cannot even write its boot epoch."""
    node = RealNode(small_disk / "data", low_space_bytes=0, ballast_bytes=BALLAST_BYTES)
    node.log_path = tmp_path / "node.log"
    with node, node.store() as store:
        store.put("/k", 1)
        node.stop()
    fill_disk(small_disk)
    # A request may have to wait for a restart of the core processes.
    with node, node.store(timeout_ms=int(WAIT_S * 1_000)) as store:
        assert until(lambda: store.get("/k", consistency="stale"), "a read").value == 1
        assert store.status()["read_only"] is True
        assert not (node.data_dir / "ballast").exists()
        (small_disk / "other").unlink()
        until(lambda: store.status()["read_only"] is False, "the node to write again")
        store.put("/k", 2)


@contextlib.contextmanager
def keep_disk_full(mount_point):
    """Use all disk space as soon as it becomes free. The space is released on exit."""
    stop_event = threading.Event()

    def keep_filling():
        while not stop_event.wait(0.001):
            with contextlib.suppress(OSError), (mount_point / "other").open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(4 << 10))

    thread = threading.Thread(target=keep_filling)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()
        (mount_point / "other").unlink()


def test_node_survives_disk_that_is_refilled_continuously(small_disk, tmp_path):
    """The space of the ballast file is used up too, so that not even a read-only node can start."""
    node = RealNode(small_disk / "data", low_space_bytes=0, ballast_bytes=BALLAST_BYTES)
    node.log_path = tmp_path / "node.log"
    with node, node.store(timeout_ms=2_000) as store:
        store.put("/k", 1)
        with keep_disk_full(small_disk):
            put_until_rejected(store)
            until(
                lambda: node.count_in_log(f"restarting the core processes in {NO_SPACE_RETRY_MS} ms"),
                "a node without any disk space",
            )
        assert node.process.poll() is None
        until(lambda: try_put(store), "the node to write again")
        assert store.get("/k").value == 1
