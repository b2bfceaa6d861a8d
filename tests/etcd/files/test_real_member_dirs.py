"""The decision on directories that a real etcd has written under load, after a clean stop and after a kill.

With `-s`, the test prints its decisions.
"""

import itertools
import math
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from danube_raft.etcd.files import buckets, protobuf
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.comparison import compare_databases, list_ranges_to_hash
from danube_raft.etcd.files.completeness import decide_completeness
from danube_raft.etcd.files.hashes import hash_database
from danube_raft.etcd.files.member_dir import inspect_member_dir
from danube_raft.etcd.files.reader import read_meta_integer
from tests.support.etcd.hosts import Hosts, encode
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, OLDEST_AND_NEWEST, etcd_program
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import series

ROUND_COUNT = len(series(1, long=3))
SHORT_CASES = ((ETCD_VERSIONS[0], 1), (ETCD_VERSIONS[-1], 1), (ETCD_VERSIONS[-1], 3))
WRITES_PER_STOP = 40
FAILURE_PAUSE_S = 0.2
FLAGS = {
    "snapshot-count": 25,
    "heartbeat-interval": 30,
    "election-timeout": 300,
    "backend-batch-interval": "20ms",
    "bcrypt-cost": 4,
}

pytestmark = pytest.mark.process


class Workload:
    """Clients that record each acknowledged write as a fact, which no later write undoes."""

    def __init__(self, hosts):
        self.hosts, self.facts, self._numbers = hosts, [], itertools.count(1)

    @contextmanager
    def running(self):
        self.facts, stop = [], threading.Event()

        def run_client(host):
            while not stop.is_set():
                if not self._write_everything(host, next(self._numbers)):
                    stop.wait(FAILURE_PAUSE_S)

        with ThreadPoolExecutor(3) as pool:
            clients = [pool.submit(run_client, self.hosts[number % len(self.hosts)]) for number in range(3)]
            try:
                until(lambda: len(self.facts) >= WRITES_PER_STOP, "acknowledged writes", START_S)
                yield
            finally:
                stop.set()
            for client in clients:
                client.result()

    def _write(self, host, fact, path, **fields):
        if header := host.request(path, **fields).get("header"):
            self.facts.append(fact)
        return header

    def _write_everything(self, host, number):
        """Returns whether the host still acknowledges writes."""
        name = f"n{number}"
        never = {"key": encode("absent"), "target": "VERSION", "version": 1}
        host.request("kv/txn", compare=[never], success=[{"request_put": {"key": encode("absent")}}])
        puts = [{"request_put": {"key": encode(f"{name}/{part}"), "value": encode("v" * 600)}} for part in "ab"]
        self._write(host, ("key", f"{name}/b"), "kv/txn", success=puts)
        self._write(host, ("lease", 2 * number), "lease/grant", ID=2 * number, TTL=3_600)
        host.request("lease/grant", ID=2 * number + 1, TTL=3_600)
        host.request("kv/put", key=encode(f"{name}/leased"), lease=2 * number + 1)
        self._write(host, ("revoked", 2 * number + 1), "lease/revoke", ID=2 * number + 1)
        self._write(host, ("user", name), "auth/user/add", name=name, password="secret")
        if header := self._write(host, ("key", name), "kv/put", key=encode(name)):
            self._write(host, ("compacted", int(header["revision"])), "kv/compaction", revision=header["revision"])
        return bool(header)

    def finish(self):
        """Wait for the requests in flight. The last entries are those for which etcd 3.4 stores no index."""
        self.hosts[0].put("last", "")
        self.facts.append(("lease", int(self.hosts[0].call("lease/grant", TTL=3_600)["ID"])))
        self.hosts[0].call("auth/user/list")
        self.hosts.read_states()

    def find_lost_writes(self, database_path):
        with database_path.open("rb") as file:
            reader = BoltReader(file.fileno())
            keys = {dict(protobuf.iter_fields(record))[1].decode() for _, record in reader.items(buckets.KEYS)}
            leases = {int.from_bytes(lease_id) for lease_id, _ in reader.items(buckets.LEASES)}
            users = {name.decode() for name, _ in reader.items(buckets.USERS)}
            compacted = read_meta_integer(dict(reader.items(buckets.META)), buckets.SCHEDULED_COMPACTION_KEY)
        stored = {"key": keys, "lease": leases, "user": users, "compacted": range(compacted + 1)}
        return [
            (kind, value)
            for kind, value in self.facts
            if (value in leases if kind == "revoked" else value not in stored[kind])
        ]


def assert_databases_agree(reports, decision):
    hashes = {}
    for member_dir, report in reports.items():
        with (member_dir / "snap" / report.database_name).open("rb") as file:
            hashes[report] = hash_database(BoltReader(file.fileno()), list_ranges_to_hash(report, reports.values()))
    complete_indexes = (report.applied_index for report in hashes if report.member_id in decision.complete_ids)
    assert compare_databases(hashes, min(complete_indexes, default=math.inf)) == ""


def decide(hosts):
    """The decision, and the paths of the complete databases."""
    reports = {host.data_dir / "member": inspect_member_dir(host.data_dir / "member") for host in hosts}
    decision = decide_completeness(reports.values())
    assert_databases_agree(reports, decision)
    return decision, [
        member_dir / "snap" / report.database_name
        for member_dir, report in reports.items()
        if report.member_id in decision.complete_ids
    ]


def kill_at_once(hosts):
    for host in hosts:
        host.process.send_signal(signal.SIGKILL)
    hosts.stop(signal.SIGKILL)


def stop_cleanly(workload):
    with workload.running():
        pass
    workload.finish()
    workload.hosts.stop()


def stop_under_load(workload):
    with workload.running():
        workload.hosts.stop()


def kill_under_load(workload):
    with workload.running():
        kill_at_once(workload.hosts)


def kill_after_database_commit(workload):
    with workload.running():
        pass
    workload.hosts[0].put("last", "")
    workload.hosts.read_states()
    workload.hosts[0].request("maintenance/defragment")
    kill_at_once(workload.hosts)


@pytest.mark.parametrize(
    ("version", "member_count"),
    [
        pytest.param(*case, marks=[] if case in SHORT_CASES else [pytest.mark.nightly])
        for case in itertools.product(ETCD_VERSIONS, (1, 3))
    ],
)
def test_complete_database_holds_every_acknowledged_write(tmp_path, version, member_count):
    """The clean stop comes last, because it is the remedy for a refusal."""
    with Hosts(tmp_path, member_count) as hosts:
        for host in hosts:
            host.flags |= FLAGS
        workload = Workload(hosts)
        for stop in (kill_after_database_commit, stop_under_load, kill_under_load, stop_cleanly) * ROUND_COUNT:
            hosts.run(etcd_program(version))
            stop(workload)
            decision, complete_databases = decide(hosts)
            print(f"\n{version}, {member_count} members, {stop.__name__}: {decision.refusal or 'accepted'}")
            assert sorted(member.name for member in decision.members) == [host.name for host in hosts]
            if stop in (stop_cleanly, kill_after_database_commit):
                assert complete_databases, decision.refusal
            else:
                assert complete_databases or "provably holds every acknowledged write" in decision.refusal
            for path in complete_databases:
                lost_writes = workload.find_lost_writes(path)
                if lost_writes and (version, member_count, stop) == ("3.4", 1, kill_under_load):
                    # A single etcd 3.4 responds before its fsync, so it can lose these writes itself.
                    hosts.run(etcd_program(version))
                    hosts.stop()
                    assert workload.find_lost_writes(path) == lost_writes
                else:
                    assert lost_writes == []


@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_forced_new_cluster_with_authentication_is_accepted(tmp_path, version):
    """`--force-new-cluster` overwrites the end of the log, and a login is a Raft entry."""
    with Hosts(tmp_path, 2) as hosts:
        for host in hosts:
            host.flags |= FLAGS
        survivor = hosts[0]
        hosts.run(etcd_program(version))
        survivor.put("key", "value")
        hosts.stop()
        assert "is missing" in decide([survivor])[0].refusal
        survivor.start(etcd_program(version), "--force-new-cluster")
        survivor.await_serving()
        survivor.call("auth/user/add", name="root", password="secret")
        survivor.call("auth/role/add", name="root")
        survivor.call("auth/user/grant", user="root", role="root")
        survivor.call("auth/enable")
        survivor.call("auth/authenticate", name="root", password="secret")
        survivor.stop()
        decision, complete_databases = decide([survivor])
        assert complete_databases, decision.refusal
        assert [member.name for member in decision.members] == [survivor.name]
        assert "was removed" in decide(hosts)[0].refusal
