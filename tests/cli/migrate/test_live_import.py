"""`import --from-etcd` copies a running etcd and follows it until Ctrl-C. The source is a node's etcd port."""

import json
import signal
import threading
from contextlib import closing

import pytest
from ports import free_ports
from real_node import own_node, until

from danube_raft import MetadataStore
from danube_raft_cli.migrate import etcd_copy, live_import
from danube_raft_cli.migrate.etcd_server import EtcdFailed
from danube_raft_cli.migrate.etcd_source import EtcdSource
from danube_raft_cli.migrate.lease_copy import LeaseCopy
from danube_raft_cli.migrate.revision_order import KeyChange
from danube_raft_cli.progress import ProgressBar


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    """The etcd address of a cluster, and a store for its keys."""
    (port,) = free_ports(1)
    with (
        own_node(tmp_path_factory.mktemp("etcd") / "data", threads=False, etcd_listen=f"127.0.0.1:{port}") as node,
        MetadataStore(node.endpoint, raw=True) as store,
    ):
        source = EtcdSource(f"127.0.0.1:{port}", 5_000)

        def answers():
            try:
                return source.revision()
            except EtcdFailed:
                return 0

        until(answers, "the port for etcd's clients")
        yield f"127.0.0.1:{port}", store, node.endpoint
        source.close()


@pytest.fixture
def parts(live, etcd):
    """The source, the target store and the copy of an import that has not started."""
    with (
        closing(EtcdSource(etcd[0], 5_000)) as source,
        MetadataStore(live.endpoint, raw=True) as here,
        LeaseCopy(source, here) as leases,
    ):
        yield source, here, etcd_copy.KeyCopy(source, here, leases, ProgressBar(""))


def test_keys_and_leases_are_copied(tell, live, etcd):
    address, there, _ = etcd
    lease, empty = there.lease_grant(60_000, lease=1 << 60), there.lease_grant(50_000, lease=1 << 61)
    there.put("/ie/ü", b"1")
    there.put(b"/ie/\xff", b"\x00")
    there.put("/ie/leased", b"", lease=lease)
    for number in range(300):
        there.put(f"/ie/many/{number}", b"x")
    done = tell("import", "--from-etcd", f"http://{address}", "-o", "json")
    assert (done.code, done.json["keys"], done.json["leases"]) == (0, there.count(""), 2)
    assert done.json["revision"] == there.revision()
    with MetadataStore(live.endpoint, raw=True) as here:
        assert [(each.key, each.raw, each.lease) for each in here.get_prefix("/ie/")] == [
            (each.key, each.raw, each.lease) for each in there.get_prefix("/ie/")
        ]
        assert here.lease_keys(lease) == ["/ie/leased"]
        assert [here.lease_time_to_live(each).ttl_ms for each in (lease, empty)] == [60_000, 50_000]


def test_changes_follow_until_ctrl_c(start, live, etcd):
    address, there, _ = etcd
    there.put("/if/a", b"1")
    there.put("/if/b", b"1")
    process = start("import", "--from-etcd", address, "--follow", "--endpoints", live.endpoint, "-o", "json")
    assert json.loads(process.stdout.readline())["state"] == "in step with etcd"
    there.put("/if/a", b"2")
    there.delete("/if/b")
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=30)
    last = json.loads(out.splitlines()[-1])
    assert (process.returncode, err, last["revision"]) == (0, "", there.revision())
    with MetadataStore(live.endpoint, raw=True) as here:
        assert [(each.key, each.raw) for each in here.get_prefix("/if/")] == [("/if/a", b"2")]


def test_a_cluster_is_not_copied_into_itself(run, etcd):
    address, _, endpoint = etcd
    done = run("import", "--from-etcd", address, "--follow", "--endpoints", endpoint)
    assert (done.code, "this cluster itself" in done.err) == (1, True)


def test_a_lease_that_is_lost_here_is_copied_again_before_success(parts, etcd):
    source, here, copy = parts
    there = etcd[1]
    lease = there.lease_grant(60_000, lease=1 << 59)
    there.put("/ih/leased", b"etcd", lease=lease)
    with closing(live_import.EtcdFollower(source, copy)) as follower:
        follower.complete_copy()
        here.lease_revoke(lease)
        follower.complete_copy()
    assert (here.get("/ih/leased").raw, here.get("/ih/leased").lease) == (b"etcd", lease)
    there.lease_revoke(lease)


def test_a_key_that_a_client_deletes_here_fails_the_import_and_stays_deleted(parts, etcd):
    source, here, copy = parts
    etcd[1].put("/ih/deleted", b"etcd")
    with closing(live_import.EtcdFollower(source, copy)) as follower:
        follower.complete_copy()
        here.delete("/ih/deleted")
        with pytest.raises(EtcdFailed, match="another client changed copied keys"):
            follower.complete_copy()
    assert here.get("/ih/deleted") is None
    etcd[1].delete("/ih/deleted")


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        (["--from-etcd", "a b:1"], "expected HOST:PORT"),
        (["--from-etcd", "host:port"], "expected HOST:PORT"),
        (["--from-etcd", "127.0.0.1:1", "keys.json"], "takes no file"),
        (["keys.json", "--follow"], "--follow requires --from-etcd"),
        ([], "specify a file or --from-etcd HOST:PORT"),
    ],
)
def test_wrong_usage_is_explained(tell, arguments, what):
    done = tell("import", *arguments)
    assert (done.code, what in done.err) == (2, True), done.err


def test_what_is_no_etcd_is_named(tell, live):
    (port,) = free_ports(1)
    done = tell("import", "--from-etcd", f"127.0.0.1:{port}")
    assert (done.code, done.err) == (
        1,
        f"error: etcd: no response from 127.0.0.1:{port}: Connection refused\n",
    )


@pytest.mark.parametrize("who", ["program", "cluster"])
def test_a_refused_update_removes_the_old_value(parts, monkeypatch, who):
    _, here, copy = parts
    if who == "cluster":
        monkeypatch.setattr(etcd_copy, "rejection_reason", lambda *_: None)
    copy.apply([KeyChange(b"/ir/a", b"old")])
    copy.apply([KeyChange(b"/ir/a", bytes(3 << 20))])
    assert (here.count("/ir/"), list(copy.rejected), copy.keys) == (0, ["/ir/a"], set())
    copy.apply([KeyChange(b"/ir/a", None)])
    assert copy.rejected == {}


def test_a_watch_that_is_given_up_ends_its_thread(parts, etcd, monkeypatch):
    source, _, copy = parts
    follower = live_import.EtcdFollower(source, copy)
    follower.complete_copy()
    follower.close()
    monkeypatch.setattr(live_import, "POLL_S", 0.01)
    monkeypatch.setattr(live_import, "STALLED_S", 0.05)
    monkeypatch.setattr(source, "revision", lambda: etcd[1].revision() + 1)
    before = set(threading.enumerate())
    with pytest.raises(EtcdFailed, match="stalled"):
        follower.catch_up(0)
    until(lambda: set(threading.enumerate()) <= before, "the thread to end", 5)
