"""Migrations from and to a real etcd lose nothing silently."""

import shlex
from base64 import b64decode

import pytest
from etcd_files import write_snapshot_file
from random_stores import KEY_MARK, VALUE_MARK, RandomStore
from real_node import RealNode

from danube_raft.client.value import RAW
from danube_raft.errors import RequestTooLarge
from danube_raft.etcd_file.reader import REWRITABLE_BYTES
from danube_raft.offline.saved_snapshot import load_any
from tests.etcd.calls import call, start
from tests.etcd.real_etcd import RealEtcd
from tests.etcd.test_snapshot import EVERYTHING, etcd_at, node_at, run, succeed

pytestmark = pytest.mark.process
LAST = b"/last"


def as_model(kv):
    numbers = (int(kv.get(name, 0)) for name in ("create_revision", "mod_revision", "version"))
    return b64decode(kv["key"]), b64decode(kv["value"]) if "value" in kv else None, *numbers


def watch_from(address, revision):
    """The events before the put of `LAST`, or None if the revision is compacted."""
    events = []
    with start(address, "Watch/Watch", {"create_request": {**EVERYTHING, "start_revision": revision}}) as watch:
        while not events or events[-1][0] != LAST:
            response = watch.receive()
            if "compact_revision" in response:
                return None
            events += [as_model(event["kv"]) for event in response.get("events", [])]
    return events[:-1]


@pytest.mark.parametrize("seed", range(4))
def test_etcd_serves_a_random_store_like_the_model(program, tmp_path, seed):
    store = RandomStore(seed, commands=20)
    with etcd_at(program, tmp_path / "etcd", write_snapshot_file(tmp_path, store.driver.machine)) as address:
        assert int(succeed(address, "KV/Put", {"key": LAST})["header"]["revision"]) > store.revision
        for revision in range(max(1, store.compacted), store.compacted + 4):
            wanted = store.events_from(revision) if revision > store.compacted else None
            if revision <= store.revision + 1:
                assert watch_from(address, revision) == wanted
        for revision in range(1, max(store.revision, store.compacted + 1) + 1):
            response = call(address, "KV/Range", {**EVERYTHING, "revision": revision})
            if revision > store.compacted:
                assert list(map(as_model, response.get("kvs", []))) == store.records(revision)
            else:
                assert "compacted" in response["message"]

        succeed(address, "KV/DeleteRange", EVERYTHING)
        revision = succeed(address, "KV/Put", {"key": LAST})["header"]["revision"]
        succeed(address, "KV/Compact", {"revision": revision, "physical": True})
        succeed(address, "Maintenance/Defragment", {})
        data = (tmp_path / "etcd" / "member" / "snap" / "db").read_bytes()
    assert (KEY_MARK in data, VALUE_MARK in data) == (False, False)


def test_database_of_a_member_that_stopped_early_gets_a_warning(program, tmp_path):
    with RealEtcd(program("bin/server"), tmp_path, 3) as etcd:
        databases = [etcd.stop_member(0)]
        succeed(etcd.addresses[1], "KV/Put", {"key": LAST})
        databases += [etcd.stop_member(1), etcd.stop_member(2)]
    early, *others = map(load_any, databases)
    assert "/last" not in early.machine.history.records
    assert "even after a clean shutdown" in early.warnings[0]
    assert "/last" in max(early, *others, key=lambda each: each.meta.index).machine.history.records


def test_node_rejects_etcd_directory_and_names_a_command_that_works(program, tmp_path):
    store = RandomStore(3)
    restored = tmp_path / "etcd dir"
    snapshot = write_snapshot_file(tmp_path, store.driver.machine)
    assert run(program("bin/etcdutl"), "snapshot", "restore", snapshot, "--data-dir", restored).returncode == 0
    node = RealNode(restored)
    addresses = "--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint
    done = node.run("node", "start", "--data-dir", restored, *addresses)
    assert (done.returncode, [file.name for file in restored.iterdir()]) == (2, ["member"])
    _, *command = shlex.split(done.stderr.split("`")[1].replace("NEW_DIRECTORY", str(tmp_path / "new")))
    assert f"revision: {store.revision}\n" in node.run(*command, check=True).stdout


def test_oversized_value_behaves_as_the_warning_says(program, tmp_path):
    values = {"/fits": bytes(REWRITABLE_BYTES - len("/fits")), "/large": bytes(1_900_000)}
    with etcd_at(program, tmp_path / "etcd", options=["--max-request-bytes=4000000"]) as address:
        for key, value in values.items():
            succeed(address, "KV/Put", {"key": key.encode(), "value": value})
        run(program("bin/etcdctl"), f"--endpoints={address}", "snapshot", "save", tmp_path / "db")
    (warning,) = load_any(tmp_path / "db").warnings
    assert "'/large' has 1900000 bytes" in warning
    with node_at(tmp_path, tmp_path / "db") as (node, address), node.store(codec=RAW) as store:
        succeed(address, "KV/Put", {"key": b"/fits", "value": values["/fits"]})
        store.put("/fits", values["/fits"])
        (found,) = succeed(address, "KV/Range", {"key": b"/large"})["kvs"]
        assert b64decode(found["value"]) == values["/large"]
        with pytest.raises(RequestTooLarge):
            store.put("/large", values["/large"])
        assert succeed(address, "KV/DeleteRange", {"key": b"/large"})["deleted"] == "1"
