"""Migrations from and to a real etcd lose nothing silently."""

import shlex
from base64 import b64decode

import pytest

from danube_raft.client.value import RAW
from danube_raft.errors import RequestTooLarge
from danube_raft.etcd.files.reader import PUT_OVERHEAD_BYTES
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from tests.etcd.api.calls import ALL_KEYS, call, call_ok, start_call
from tests.etcd.api.single_servers import running_etcd, running_node
from tests.support.etcd.etcd_files import write_snapshot_file
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.kv.random_stores import KEY_MARK, VALUE_MARK, RandomStore
from tests.support.nodes.real_node import RealNode, run_command
from tests.support.suite.seeds import series

pytestmark = pytest.mark.process
LAST_KEY = b"/last"


def to_model_record(kv):
    numbers = (int(kv.get(name, 0)) for name in ("create_revision", "mod_revision", "version"))
    return b64decode(kv["key"]), b64decode(kv["value"]) if "value" in kv else None, *numbers


def watch_from(address, revision):
    """The events before the put of `LAST_KEY`, or None if the revision is compacted."""
    events = []
    with start_call(address, "Watch/Watch", {"create_request": {**ALL_KEYS, "start_revision": revision}}) as watch:
        while not events or events[-1][0] != LAST_KEY:
            response = watch.receive()
            if "compact_revision" in response:
                return None
            events += [to_model_record(event["kv"]) for event in response.get("events", [])]
    return events[:-1]


@pytest.mark.parametrize("seed", series(2, long=10))
def test_etcd_restored_from_exported_random_store_matches_model(tmp_path, seed):
    store = RandomStore(seed, commands=20)
    with running_etcd(tmp_path / "etcd", write_snapshot_file(tmp_path, store.driver.machine)) as address:
        assert int(call_ok(address, "KV/Put", {"key": LAST_KEY})["header"]["revision"]) > store.revision
        for revision in range(max(1, store.compacted), store.compacted + 4):
            expected_events = store.events_from(revision) if revision > store.compacted else None
            if revision <= store.revision + 1:
                assert watch_from(address, revision) == expected_events
        for revision in range(1, max(store.revision, store.compacted + 1) + 1):
            response = call(address, "KV/Range", {**ALL_KEYS, "revision": revision})
            if revision > store.compacted:
                assert list(map(to_model_record, response.get("kvs", []))) == store.records(revision)
            else:
                assert "compacted" in response["message"]

        call_ok(address, "KV/DeleteRange", ALL_KEYS)
        revision = call_ok(address, "KV/Put", {"key": LAST_KEY})["header"]["revision"]
        call_ok(address, "KV/Compact", {"revision": revision, "physical": True})
        call_ok(address, "Maintenance/Defragment", {})
        data = (tmp_path / "etcd/m0/member/snap/db").read_bytes()
    assert (KEY_MARK in data, VALUE_MARK in data) == (False, False)


def test_loading_db_of_lagging_etcd_member_warns_of_missing_writes(tmp_path):
    with real_etcd(tmp_path, 3) as etcd:
        etcd[0].stop()
        call_ok(etcd.addresses[1], "KV/Put", {"key": LAST_KEY})
        etcd.stop()
    databases = [host.data_dir / "member/snap/db" for host in etcd]
    early_member, *other_members = map(load_native_or_etcd_snapshot, databases)
    assert "/last" not in early_member.machine.history.records
    assert "even after a clean shutdown" in early_member.warnings[0]
    assert "/last" in max(early_member, *other_members, key=lambda each: each.meta.index).machine.history.records


def test_node_rejects_etcd_directory_and_suggests_valid_command(tmp_path):
    store = RandomStore(3)
    restored = tmp_path / "etcd dir"
    snapshot = write_snapshot_file(tmp_path, store.driver.machine)
    assert (
        run_command(
            installed_program("bin/etcdutl"), "snapshot", "restore", snapshot, "--data-dir", restored
        ).returncode
        == 0
    )
    node = RealNode(restored)
    addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
    result = node.run("node", "start", "--data-dir", restored, *addresses)
    assert (result.returncode, [file.name for file in restored.iterdir()]) == (2, ["member"])
    _, *command = shlex.split(result.stderr.split("`")[1].replace("NEW_DIRECTORY", str(tmp_path / "new")))
    assert f"revision: {store.revision}\n" in node.run(*command, check=True).stdout


def test_oversized_imported_value_is_readable_not_rewritable(tmp_path):
    values = {"/fits": bytes(DEFAULT_MAX_REQUEST_BYTES - PUT_OVERHEAD_BYTES - len("/fits")), "/large": bytes(1_900_000)}
    with running_etcd(tmp_path / "etcd", options=["--max-request-bytes=4000000"]) as address:
        for key, value in values.items():
            call_ok(address, "KV/Put", {"key": key.encode(), "value": value})
        run_command(installed_program("bin/etcdctl"), f"--endpoints={address}", "snapshot", "save", tmp_path / "db")
    (warning,) = load_native_or_etcd_snapshot(tmp_path / "db").list_warnings(DEFAULT_MAX_REQUEST_BYTES)
    assert "'/large' has 1900000 bytes" in warning
    with (
        running_node(tmp_path, tmp_path / "db", ["--bump-revision=0"]) as (node, address),
        node.store(codec=RAW) as store,
    ):
        call_ok(address, "KV/Put", {"key": b"/fits", "value": values["/fits"]})
        store.put("/fits", values["/fits"])
        (record,) = call_ok(address, "KV/Range", {"key": b"/large"})["kvs"]
        assert b64decode(record["value"]) == values["/large"]
        with pytest.raises(RequestTooLarge):
            store.put("/large", values["/large"])
        assert call_ok(address, "KV/DeleteRange", {"key": b"/large"})["deleted"] == "1"
