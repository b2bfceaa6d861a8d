"""`import --from-etcd` copies a running etcd and follows it until Ctrl-C. The source is a node's etcd port."""

import json
import signal
import threading
from contextlib import closing

import pytest

from danube_raft import MetadataStore
from danube_raft_cli.copying.revision_order import KeyChange
from danube_raft_cli.migrate import etcd_copy, live_import
from danube_raft_cli.migrate.etcd_server import EtcdRequestError
from danube_raft_cli.migrate.etcd_source import EtcdSource
from danube_raft_cli.migrate.lease_copy import LeaseCopy
from danube_raft_cli.progress import ProgressBar
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import embedded_node, until

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    """The etcd address of a cluster, and a store for its keys."""
    (port,) = free_ports(1)
    with (
        embedded_node(tmp_path_factory.mktemp("etcd") / "data", threads=False, etcd_listen=f"127.0.0.1:{port}") as node,
        MetadataStore(node.endpoint, raw=True) as store,
    ):
        source = EtcdSource(f"127.0.0.1:{port}", 5_000)

        def probe_revision():
            try:
                return source.revision()
            except EtcdRequestError:
                return 0

        until(probe_revision, "the port for etcd's clients")
        yield f"127.0.0.1:{port}", store, node.endpoint
        source.close()


@pytest.fixture
def import_parts(live_node, etcd):
    """The source, the target store and the copy of an import that has not started."""
    with (
        closing(EtcdSource(etcd[0], 5_000)) as source,
        MetadataStore(live_node.endpoint, raw=True) as target_store,
        LeaseCopy(source, target_store) as leases,
    ):
        yield source, target_store, etcd_copy.KeyCopy(source, target_store, leases, ProgressBar(""))


def test_keys_and_leases_are_copied(run_live, live_node, etcd):
    address, source_store, _ = etcd
    lease, empty_lease = (
        source_store.lease_grant(60_000, lease=1 << 60),
        source_store.lease_grant(50_000, lease=1 << 61),
    )
    source_store.put("/ie/ü", b"1")
    source_store.put(b"/ie/\xff", b"\x00")
    source_store.put("/ie/leased", b"", lease=lease)
    for number in range(300):
        source_store.put(f"/ie/many/{number}", b"x")
    result = run_live("import", "--from-etcd", f"http://{address}", "-o", "json")
    assert (result.code, result.json["keys"], result.json["leases"]) == (0, source_store.count(""), 2)
    assert result.json["revision"] == source_store.revision()
    with MetadataStore(live_node.endpoint, raw=True) as target_store:
        assert [(each.key, each.raw, each.lease) for each in target_store.get_prefix("/ie/")] == [
            (each.key, each.raw, each.lease) for each in source_store.get_prefix("/ie/")
        ]
        assert target_store.lease_keys(lease) == ["/ie/leased"]
        assert [target_store.lease_time_to_live(each).ttl_ms for each in (lease, empty_lease)] == [60_000, 50_000]


def test_follow_option_copies_etcd_changes_until_ctrl_c(spawn_cli, live_node, etcd):
    address, source_store, _ = etcd
    source_store.put("/if/a", b"1")
    source_store.put("/if/b", b"1")
    process = spawn_cli("import", "--from-etcd", address, "--follow", "--endpoints", live_node.endpoint, "-o", "json")
    assert json.loads(process.stdout.readline())["state"] == "in step with etcd"
    source_store.put("/if/a", b"2")
    source_store.delete("/if/b")
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=30)
    last_status = json.loads(out.splitlines()[-1])
    assert (process.returncode, err, last_status["revision"]) == (0, "", source_store.revision())
    with MetadataStore(live_node.endpoint, raw=True) as target_store:
        assert [(each.key, each.raw) for each in target_store.get_prefix("/if/")] == [("/if/a", b"2")]


def test_role_that_is_not_copied_fails_the_import(run_live, live_node, etcd):
    address, source_store, _ = etcd
    source_store.add_role("taken")
    try:
        with MetadataStore(live_node.endpoint) as target_store:
            target_store.add_role("taken")
            target_store.grant_permission("taken", "read", "/other")
        result = run_live("import", "--from-etcd", address)
        assert (result.code, "everything is here but some users or roles" in result.out) == (1, True)
        assert run_live("import", "--from-etcd", address, "--skip-unsupported").code == 0
    finally:
        source_store.remove_role("taken")


def test_import_from_the_same_cluster_is_rejected(run, etcd):
    address, _, endpoint = etcd
    result = run("import", "--from-etcd", address, "--follow", "--endpoints", endpoint)
    assert (result.code, "this cluster itself" in result.err) == (1, True)


def test_import_recopies_lease_revoked_in_destination_cluster(import_parts, etcd):
    source, target_store, copy = import_parts
    source_store = etcd[1]
    lease = source_store.lease_grant(60_000, lease=1 << 59)
    source_store.put("/ih/leased", b"etcd", lease=lease)
    with closing(live_import.EtcdFollower(source, copy)) as follower:
        follower.catch_up_and_verify()
        target_store.lease_revoke(lease)
        follower.catch_up_and_verify()
    assert (target_store.get("/ih/leased").raw, target_store.get("/ih/leased").lease) == (b"etcd", lease)
    source_store.lease_revoke(lease)


def test_import_fails_if_copied_key_is_deleted_in_destination_cluster(import_parts, etcd):
    source, target_store, copy = import_parts
    etcd[1].put("/ih/deleted", b"etcd")
    with closing(live_import.EtcdFollower(source, copy)) as follower:
        follower.catch_up_and_verify()
        target_store.delete("/ih/deleted")
        with pytest.raises(EtcdRequestError, match="another client changed copied keys"):
            follower.catch_up_and_verify()
    assert target_store.get("/ih/deleted") is None
    etcd[1].delete("/ih/deleted")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--from-etcd", "a b:1"], "expected HOST:PORT"),
        (["--from-etcd", "host:port"], "expected HOST:PORT"),
        (["--from-etcd", "127.0.0.1:1", "keys.json"], "takes no file"),
        (["keys.json", "--follow"], "--follow requires --from-etcd"),
        ([], "specify a file or --from-etcd HOST:PORT"),
    ],
)
def test_invalid_options_are_usage_errors(run_live, arguments, message):
    result = run_live("import", *arguments)
    assert (result.code, message in result.err) == (2, True), result.err


def test_unreachable_etcd_is_named_in_error(run_live, live_node):
    (port,) = free_ports(1)
    result = run_live("import", "--from-etcd", f"127.0.0.1:{port}")
    assert (result.code, result.err) == (
        1,
        f"error: etcd: no response from 127.0.0.1:{port}: Connection refused\n",
    )


def test_import_deletes_copied_key_if_target_rejects_its_new_value(import_parts):
    _, target_store, copy = import_parts
    copy.apply([KeyChange(b"/ir/a", b"old")])
    copy.apply([KeyChange(b"/ir/a", bytes(3 << 20))])
    assert (target_store.count("/ir/"), list(copy.rejected), copy.keys) == (0, ["/ir/a"], set())
    copy.apply([KeyChange(b"/ir/a", None)])
    assert copy.rejected == {}


def test_stalled_etcd_watch_raises_error_and_stops_its_thread(import_parts, etcd, monkeypatch):
    source, _, copy = import_parts
    follower = live_import.EtcdFollower(source, copy)
    follower.catch_up_and_verify()
    follower.close()
    monkeypatch.setattr(live_import, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(live_import, "STALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(source, "revision", lambda: etcd[1].revision() + 1)
    threads_before = set(threading.enumerate())
    with pytest.raises(EtcdRequestError, match="stalled"):
        follower.catch_up(0)
    until(lambda: set(threading.enumerate()) <= threads_before, "the thread to exit")
