"""Snapshots of a real node: a background job writes them while the node serves, and a restart loads them."""

import signal

import pytest

from danube_raft import MetadataStore
from tests.support.nodes.real_node import RealNode, embedded_node, until
from tests.support.storage.snapshot_store import flip_bit

pytestmark = pytest.mark.process

SMALL_SNAPSHOTS = {"snapshot_log_bytes": 20_000, "snapshot_backoff_max_ms": 200, "snapshot_tail_entries": 5}


def snapshots(node):
    return sorted((node.data_dir / "snapshots").glob("*.snap"))


def write(node, first, last):
    with node.store() as store:
        for number in range(first, last):
            store.put(f"/k{number % 10}", {"n": number, "padding": "x" * 2_000})


def write_until(node, first, condition):
    """Write until `condition` holds, and return the next number.

    On a fast machine, a fixed number of writes could all fall into one snapshot.
    """
    last = first

    def write_and_check():
        nonlocal last
        write(node, last, last + 10)
        last += 10
        return condition()

    until(write_and_check, "snapshots of what is written")
    return last


def assert_latest_values(node, last):
    with node.store() as store:
        assert sorted(record.value["n"] for record in store.get_prefix("/k")) == list(range(last - 10, last))


def test_node_restarts_from_snapshot_after_kill_or_corruption(tmp_path):
    """The log is purged by then. A corrupt snapshot is logged, and the previous snapshot is loaded."""
    with RealNode(tmp_path / "data", **SMALL_SNAPSHOTS) as node:
        last = write_until(node, 0, lambda: len(snapshots(node)) == 2)
        before = snapshots(node)
        last = write_until(node, last, lambda: snapshots(node) > before)
        node.kill_all()
        node.start()
        assert_latest_values(node, last)
        # A kill between the rename of a snapshot and the deletion of the oldest leaves three until the next snapshot.
        last = write_until(node, last, lambda: len(snapshots(node)) == 2)
        node.stop()
        newest = snapshots(node)[-1]
        flip_bit(newest, newest.stat().st_size // 2)
        node.start()
        assert_latest_values(node, last)
        assert node.count_in_log(f"snapshot {newest.name} cannot be used") == 1
        write(node, last, last + 30)
        assert_latest_values(node, last + 30)


def test_embedded_node_works_with_sigchld_ignored(tmp_path):
    """Regression: the kv-server inherited the setting, missed the exit of its snapshot child, and crashed."""
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        with embedded_node(tmp_path, threads=False, **SMALL_SNAPSHOTS) as node, MetadataStore(node.endpoint) as store:
            epoch = store.status()["boot_epoch"]

            def has_two_snapshots():
                for _ in range(10):
                    store.put("/k", "x" * 5_000)
                return len(list((tmp_path / "snapshots").glob("*.snap"))) == 2

            until(has_two_snapshots, "two snapshots")
            assert store.status()["boot_epoch"] == epoch
    finally:
        signal.signal(signal.SIGCHLD, before)
