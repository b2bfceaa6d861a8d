"""Real nodes that are all restored from one backup. tests/simulator/test_restores.py draws orders and faults."""

import contextlib
import gzip
import shutil
import signal
import socket
from functools import partial
from itertools import permutations

import pytest

from danube_raft import MetadataStore, Node
from danube_raft.errors import DanubeRaftError, NoLeader
from danube_raft.node.bootstrap.restored import REPLY_WAIT_MS
from danube_raft.node.key_delivery.listeners import fetch_origin_tag
from danube_raft.node.transport import first_start
from danube_raft.node.transport.origin_tag import NOT_RESTORED
from danube_raft.storage.cluster_key_file import save_delivered_keys
from danube_raft.wire.credentials import ClusterKey
from tests.cli.procedures.data_directories import ETCD_SNAPSHOT
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode
from tests.support.nodes.real_cluster import RealCluster, hold_for
from tests.support.nodes.real_node import START_S, RealNode, until
from tests.support.stepped.stepped_kv import machine_after, members, plant_snapshot, put

pytestmark = pytest.mark.process

AT_ONCE = ((0, 1, 2),)
ONE_BY_ONE = [tuple((number,) for number in order) for order in permutations(range(3))]
ORDERS = [
    AT_ONCE,
    ONE_BY_ONE[3],
    *(pytest.param(each, marks=pytest.mark.nightly) for each in ONE_BY_ONE[:3] + ONE_BY_ONE[4:]),
]


def name_order(order):
    return "-".join("".join(map(str, group)) for group in order)


def plant_backup(directory, value=b"1"):
    plant_snapshot(directory, machine_after(members(1, 1, 2, 3), put(2, "/a", value)))
    (file,) = directory.glob("*.snap")
    return str(file)


def new_cluster(tmp_path, protection, **options):
    """Its clients use the Unix sockets, which need no access key. No node may start with an empty directory."""
    cluster = RealCluster(tmp_path, expect_data=True, **options)
    key_file = tmp_path / "cluster.key"
    ca = PeerCa(tmp_path / "ca") if protection == "certificates" else None
    if protection == "key":
        cluster.nodes[0].run("key", "new", cwd=tmp_path, check=True)
    for node in cluster.nodes:
        settings = ca.issue(node.name) if ca else {"cluster_key_file": key_file} if protection == "key" else {}
        node.environment |= {f"DANUBE_RAFT_{name.upper()}": str(value) for name, value in settings.items()}
        node.endpoint = "local"
    return contextlib.closing(cluster)


def restore(node, backup, check=True):
    options = ("--data-dir", str(node.data_dir), "--raft-listen", node.raft_endpoint, "--client-listen", "local")
    return node.run("node", "recover", *options, *node.arguments, "--from", backup, check=check)


def call(cluster, node, request):
    """Retry `request(store)` until its result is true."""

    def attempt():
        with contextlib.suppress(DanubeRaftError), MetadataStore(f"unix:{node.data_dir}/run/clients") as store:
            return request(store)

    return cluster.until(attempt, f"a response of {node.name}")


def await_one_cluster(cluster, nodes):
    def has_voters(store):
        return {row["node_id"] for row in store.members() if row["kind"] == "voter"} == {each.node_id for each in nodes}

    for node in nodes:
        call(cluster, node, has_voters)
        assert call(cluster, node, lambda store: store.get("/a")).raw == b"1"


@pytest.mark.parametrize("order", ORDERS, ids=name_order)
@pytest.mark.parametrize("protection", ["none", "key", "certificates"])
def test_restored_nodes_form_one_cluster(tmp_path, protection, order):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, protection) as cluster:
        for node in cluster.nodes:
            restore(node, backup)
        started_nodes = []
        for group in order:
            started_nodes += (nodes := [cluster.nodes[number] for number in group])
            cluster.restart(*nodes)
            await_one_cluster(cluster, started_nodes)
            call(cluster, nodes[0], lambda store, name=nodes[0].name: store.put(f"/after/{name}", 1))

        assert len(call(cluster, started_nodes[-1], lambda store: store.get_prefix("/after/"))) == len(order)
        assert sum((node.data_dir / "set-aside/snapshots").exists() for node in cluster.nodes) == 2
        cluster.kill_everything()
        cluster.restart(*cluster.nodes)
        await_one_cluster(cluster, cluster.nodes)


def is_listening(node):
    host, port = node.raft_endpoint.split(":")
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, int(port)), START_S):
        return True
    return False


@pytest.mark.parametrize("protection", ["none", "certificates"])
def test_node_waits_for_a_sibling_that_starts_its_processes_slowly(tmp_path, protection):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, protection, nodes=2) as cluster:
        slow, other = cluster.nodes
        for node in cluster.nodes:
            restore(node, backup)
        slow.spawn()
        slow.signal(signal.SIGSTOP, "fork-server")
        cluster.until(lambda: slow.count_in_log("this node serves it"), "the decision of the first node")
        assert is_listening(slow)

        other.spawn()
        cluster.until(lambda: is_listening(other), "the port of the second node")
        hold_for(1.5 * REPLY_WAIT_MS / 1_000)
        slow.resume()
        await_one_cluster(cluster, [node.await_ready() for node in cluster.nodes])
        assert not other.count_in_log("this node serves it")


@pytest.fixture
def _endless_waits(monkeypatch):
    """Applies to a node that runs in this process."""
    for name in (
        "bootstrap.restored.REPLY_WAIT_MS",
        "key_delivery.restored.REPLY_WAIT_S",
        "transport.first_start.STARTING_SILENCE_S",
    ):
        monkeypatch.setattr(f"danube_raft.node.{name}", 1_000 * START_S)


def serve_in_this_process(cluster, node):
    variables = {name.lower().removeprefix("danube_raft_"): value for name, value in node.environment.items()}
    settings = {name: value for name, value in variables.items() if name.startswith(("raft_", "cluster_key_"))}
    settings |= {"raft_listen": node.raft_endpoint, "seed_nodes": [each.raft_endpoint for each in cluster.nodes]}
    with Node(data_dir=str(node.data_dir), client_listen="local", threads=True, **settings):
        assert call(cluster, node, lambda store: store.get("/a")).raw == b"1"
    assert not is_listening(node)


@pytest.mark.usefixtures("_endless_waits")
@pytest.mark.parametrize("protection", ["none", "certificates"])
def test_restore_does_not_wait_for_seeds_that_are_down_or_empty(tmp_path, monkeypatch, protection):
    monkeypatch.setattr(first_start, "SILENCE_S", 1_000 * START_S)
    with new_cluster(tmp_path, protection) as cluster:
        node, empty, _ = cluster.nodes
        restore(node, plant_backup(tmp_path / "saved"))
        del empty.environment["DANUBE_RAFT_EXPECT_DATA"]
        empty.spawn()
        cluster.until(lambda: is_listening(empty), "the port of the empty node")
        serve_in_this_process(cluster, node)


@pytest.mark.usefixtures("_endless_waits")
@pytest.mark.parametrize("protection", ["key", "certificates"])
def test_restore_does_not_wait_for_a_frozen_seed_or_another_cluster(tmp_path, protection):
    with new_cluster(tmp_path, protection) as cluster:
        node, *strangers = cluster.nodes
        restore(node, plant_backup(tmp_path / "saved"))
        for stranger in strangers:
            del stranger.environment["DANUBE_RAFT_EXPECT_DATA"]
            stranger.arguments = ()
            if protection == "key":
                (directory := tmp_path / f"{stranger.name}-key").mkdir()
                RealNode(directory).run("key", "new", cwd=directory, check=True)
                stranger.environment["DANUBE_RAFT_CLUSTER_KEY_FILE"] = str(directory / "cluster.key")
            stranger.start()
        strangers[0].pause()
        serve_in_this_process(cluster, node)


@pytest.mark.parametrize("is_restored", [True, False], ids=["restored", "new"])
def test_added_member_shows_the_origin_of_its_cluster(tmp_path, is_restored):
    with new_cluster(tmp_path, "key", nodes=2) as cluster:
        founder, added = cluster.nodes
        for node in cluster.nodes:
            del node.environment["DANUBE_RAFT_EXPECT_DATA"]
        founder.arguments = ()
        if is_restored:
            restore(founder, plant_backup(tmp_path / "saved"))
        founder.start().stop()
        founder.arguments = added.arguments
        founder.start()
        origin_tag = fetch_origin_tag(founder.raft_endpoint)
        assert (origin_tag != NOT_RESTORED) == is_restored

        added.spawn()
        endpoint = f"unix:{founder.data_dir}/run/clients"
        founder.run("members", "add", added.raft_endpoint, "--endpoints", endpoint, check=True)
        assert fetch_origin_tag(added.raft_endpoint) == origin_tag

        added.stop()
        shutil.rmtree(added.data_dir)
        added.spawn()
        cluster.until(lambda: fetch_origin_tag(added.raft_endpoint) == origin_tag, "the tag of the replacement")


def test_doctor_reports_two_restores_with_different_keys(tmp_path):
    with new_cluster(tmp_path, "certificates") as cluster:
        first, second, stranger = cluster.nodes
        restore(first, plant_backup(tmp_path / "saved"))
        restore(second, plant_backup(tmp_path / "saved-again"))
        del stranger.environment["DANUBE_RAFT_EXPECT_DATA"]
        stranger.arguments = ()
        stranger.start()
        second.start().stop()
        first.start()
        second.start()

        cluster.until(lambda: first.count_in_log("another restore of the same cluster"), "the warning")
        run_doctor = partial(first.run, "doctor", "--endpoints", f"unix:{first.data_dir}/run/clients")
        cluster.until(lambda: f"cluster key to {second.raft_endpoint}" in run_doctor().stdout, "the finding")
        result = run_doctor()
        assert result.returncode == 1
        assert f"cluster key to {stranger.raft_endpoint}" not in result.stdout


def test_key_of_an_interrupted_first_start_gives_way(tmp_path):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, "certificates", nodes=2) as cluster:
        interrupted, other = cluster.nodes
        for node in cluster.nodes:
            restore(node, backup)
        save_delivered_keys(interrupted.data_dir, (ClusterKey(bytes(range(32)), bytes(range(32))),))
        other.start()
        interrupted.start()
        await_one_cluster(cluster, cluster.nodes)


def test_running_restore_accepts_only_a_new_host_with_its_backup(tmp_path):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, "key") as cluster:
        first, second, third = cluster.nodes
        restore(first, backup)
        await_one_cluster(cluster, [first.start()])
        assert "has a leader" in restore(second, plant_backup(tmp_path / "other", b"2"), check=False).stderr
        for node, started_nodes in ((second, [first, second]), (third, cluster.nodes)):
            assert "joins: cluster" in restore(node, backup).stdout
            assert not (node.data_dir / "log").exists(), "it must be unable to serve a cluster of its own"
            node.start()
            await_one_cluster(cluster, started_nodes)

        # Joining would not reset the cluster to the backup, as the operator expects.
        third.stop()
        third.data_dir = tmp_path / "again"
        call(cluster, first, lambda store: store.put("/b", 1))
        assert "stop all its nodes first" in restore(third, backup, check=False).stderr


def await_log(cluster, node, text):
    cluster.until(lambda: node.count_in_log(text), f"{text!r} in the log of {node.name}")


def await_rejections(cluster, node):
    call(cluster, node, lambda store: store.status().get("blocked_by_other_cluster"))
    with MetadataStore(f"unix:{node.data_dir}/run/clients", timeout_ms=500) as store:
        for request in (partial(store.get, "/a"), partial(store.put, "/a", 2)):
            with pytest.raises(NoLeader, match="runs another cluster"):
                request()


@pytest.mark.parametrize("other_value", [b"1", b"2"], ids=["same-backup", "other-backup"])
def test_two_restores_keep_their_writes_after_a_partition(tmp_path, other_value):
    with new_cluster(tmp_path, "key", nodes=2, proxied=True) as cluster:
        earlier, later = cluster.nodes
        cluster.isolate(later)
        restore(earlier, plant_backup(tmp_path / "saved"))
        restore(later, plant_backup(tmp_path / "other", other_value))
        cluster.restart(earlier, later)
        for node in cluster.nodes:
            call(cluster, node, lambda store, name=node.name: store.put("/owner", name))

        cluster.heal()
        for node in cluster.nodes:
            await_rejections(cluster, node)
            assert call(cluster, node, lambda store: store.get("/owner", consistency="stale")).value == node.name
        endpoint = f"unix:{later.data_dir}/run/clients"
        later.run(
            "snapshot",
            "save",
            str(tmp_path / "later.snap"),
            "--consistency",
            "stale",
            "--endpoints",
            endpoint,
            check=True,
        )
        later.stop()
        earlier.stop()
        earlier.start()
        assert call(cluster, earlier, lambda store: store.get("/owner")).value == earlier.name


@pytest.mark.parametrize("protection", ["key", "certificates"])
def test_restore_with_wrong_credentials_waits_and_then_joins(tmp_path, protection):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, protection, nodes=2) as cluster:
        first, second = cluster.nodes
        for node in cluster.nodes:
            restore(node, backup)
        call(cluster, first.start(), lambda store: store.put("/b", 1))

        environment = dict(second.environment)
        (directory := tmp_path / "wrong").mkdir()
        if protection == "key":
            second.run("key", "new", cwd=directory, check=True)
            settings = {"cluster_key_file": directory / "cluster.key"}
        else:
            settings = PeerCa(directory / "ca").issue(second.name)
        second.environment |= {f"DANUBE_RAFT_{name.upper()}": str(value) for name, value in settings.items()}
        second.spawn()
        await_log(cluster, second, "a restore of the same cluster, but")
        second.stop()
        assert not second.count_in_log("this node serves it")

        second.environment = environment
        await_one_cluster(cluster, [first, second.start()])
        assert call(cluster, second, lambda store: store.get("/b")).value == 1


@pytest.mark.parametrize("protection", ["none", "certificates"])
def test_restores_of_different_backups_wait_for_the_operator(tmp_path, protection):
    backup = plant_backup(tmp_path / "saved")
    with new_cluster(tmp_path, protection, nodes=2) as cluster:
        first, second = cluster.nodes
        restore(first, backup)
        restore(second, plant_backup(tmp_path / "other", b"2"))
        first.start()
        second.spawn()
        await_log(cluster, second, "To serve this backup instead")
        assert not second.count_in_log("this node serves it")
        await_one_cluster(cluster, [first])


def test_host_that_the_backup_records_as_removed_needs_an_admin(tmp_path):
    backup = str(tmp_path / "backup.snap")
    with new_cluster(tmp_path, "key") as cluster:
        first, second, removed = cluster.nodes
        for node in cluster.nodes:
            del node.environment["DANUBE_RAFT_EXPECT_DATA"]
        cluster.restart(*cluster.nodes)
        endpoint = "--endpoints", f"unix:{first.data_dir}/run/clients"
        call(cluster, first, lambda store: store.put("/a", 1))
        removed.stop()
        first.run("members", "remove", removed.raft_endpoint, *endpoint, check=True)
        first.run("snapshot", "save", backup, *endpoint, check=True)
        for node in (first, second):
            node.stop()
        for node in cluster.nodes:
            shutil.rmtree(node.data_dir)
            result = restore(node, backup)
            assert ("as removed" in result.stderr) == (node is removed)
            assert ("joins" in result.stdout) == (node is not removed)

        cluster.restart(first, second)
        await_one_cluster(cluster, [first, second])
        removed.spawn()
        await_log(cluster, removed, "needs an admin to join")
        removed.stop()
        shutil.rmtree(removed.data_dir)
        assert "has a leader" in restore(removed, backup, check=False).stderr
        await_one_cluster(cluster, [first, second])

        removed.spawn()
        first.run("members", "add", removed.raft_endpoint, *endpoint, check=True)
        await_one_cluster(cluster, [first, second, removed.await_ready()])


@pytest.mark.parametrize("order", ORDERS, ids=name_order)
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_restored_members_with_etcds_flags_form_one_cluster(tmp_path, scheme, order):
    backup = plant_backup(tmp_path / "saved")
    with Hosts(tmp_path, 3, scheme) as hosts:
        files = PeerCa(tmp_path / "ca").issue("peer").values()
        for host in hosts:
            if scheme == "https":
                host.use_certificate(*files, "peer-")
            recover_for_etcds_flags(host, backup)

        def has_published(host, started_hosts):
            return sorted(row.get("name", "") for row in host.list_members()) == sorted(h.name for h in started_hosts)

        started_hosts = []
        for group in order:
            started_hosts += [hosts[number] for number in group]
            for number in group:
                hosts[number].start(*DANUBE_RAFT)
            for host in started_hosts:
                host.await_serving()
                until(partial(has_published, host, started_hosts), "the members' names", START_S)
            if len(started_hosts) == 1:
                # After a restart, the stored members replace `--initial-cluster`.
                host.stop()
                host.start(*DANUBE_RAFT)
                host.await_serving()

        hosts[0].put("/b", "2")
        for host in hosts:
            assert [record["key"] for record in host.read_state()[3]] == [encode("/a"), encode("/b")]


def recover_for_etcds_flags(host, backup, *arguments):
    options = "--data-dir", str(host.data_dir), "--raft-advertise", host.peer_address, "--client-listen", "local"
    return (
        RealNode(host.data_dir).run("node", "recover", *options, *arguments, "--from", str(backup), check=True).stdout
    )


def test_host_with_etcds_flags_joins_as_printed(tmp_path):
    backup = plant_backup(tmp_path / "saved")
    with Hosts(tmp_path, 2, "http") as hosts:
        first, second = hosts
        recover_for_etcds_flags(first, backup)
        first.start(*DANUBE_RAFT)
        first.await_serving()
        seeds = "--seed-nodes", f"{first.peer_address},{second.peer_address}", "--insecure"
        assert "joins: cluster" in recover_for_etcds_flags(second, backup, *seeds)
        second.start(*DANUBE_RAFT)
        second.await_serving()
        until(lambda: {row.get("name") for row in first.list_members()} == {first.name, second.name}, "two members")


def test_host_that_is_rebuilt_from_etcds_snapshot_stops_no_node(tmp_path):
    (snapshot := tmp_path / "etcd.db").write_bytes(gzip.decompress(ETCD_SNAPSHOT.read_bytes()))
    with new_cluster(tmp_path, "key") as cluster:
        *intact, rebuilt = cluster.nodes
        for node in cluster.nodes:
            restore(node, str(snapshot))
        cluster.restart(*cluster.nodes)
        call(cluster, rebuilt, lambda store: [row["kind"] for row in store.members()] == ["voter"] * 3)
        call(cluster, rebuilt, lambda store: store.put("/b", 1))
        cluster.kill_everything()

        shutil.rmtree(rebuilt.data_dir)
        assert "replaces NOTHING" in restore(rebuilt, str(snapshot)).stdout
        rebuilt.start()
        cluster.restart(*intact)
        await_rejections(cluster, rebuilt)
        for node in intact:
            assert call(cluster, node, lambda store: store.get("/b")).value == 1
