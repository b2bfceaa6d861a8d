"""Services that coordinate through the client keep their invariants while they and the nodes fail.

The cluster and its faults are those of the `danube_cluster` fixture, which applications use too. Each round of a test
combines a fault of the Raft leader with a fault of service processes, and lasts until the others have made progress.
"""

import itertools
import random
import signal
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.server_process import ServerProcess
from tests.support.suite.doc_pages import ROOT
from tests.support.suite.seeds import series

pytestmark = pytest.mark.process

FAULTS = ("kill", "freeze", "partition")
BROKER_SPEED = "12"
"""A broker's TTL is then 2.7 s."""
QUEUES = ("/leader/", "/locks/offload/")
WORKER_COUNT = 20
WORKER = """
import os, random, sys, threading

from danube_raft import MetadataStore, errors

name, endpoints = sys.argv[1:]
rng = random.Random(name)

def report(outcome):
    os.write(1, f"{outcome}\\n".encode())

def increment(tallies):
    return {**tallies, name: tallies.get(name, 0) + 1}

report("started")
with MetadataStore(endpoints, key_file="", timeout_ms=2_000) as store:
    while not os.path.exists("stop"):
        try:
            report(store.update("/counter", increment, default={})[name])
        except errors.Uncertain:
            report("uncertain")
        except errors.Rejected:
            report("rejected")
        # Without other work, the workers would take all CPU time from the nodes.
        threading.Event().wait(rng.uniform(0, 0.5))
"""
"""Increments its own tally in the shared value, and prints the new tally or the kind of failure."""


class Service(ServerProcess):
    """A Python program that the test can restart."""

    def __init__(self, directory, name, *arguments):
        super().__init__(directory / f"{name}.log")
        self._command = [sys.executable, *arguments]
        self.start()

    def start(self):
        self.spawn(self._command)


def plan_rounds(rng):
    """Pairs of a node's fault and a service's fault, in which each fault occurs once on each side."""
    return zip(rng.sample(FAULTS, len(FAULTS)), rng.sample(FAULTS, len(FAULTS)), strict=True)


@contextmanager
def failing(cluster, node_fault, service_fault, services):
    """Fail the services and the Raft leader during the block. A killed service restarts at once."""
    node = cluster.leader()
    for service in services:
        if service_fault == "kill":
            service.stop(signal.SIGKILL)
            service.start()
        else:
            getattr(cluster, service_fault)(service.process.pid)
    getattr(cluster, node_fault)(node)
    assert cluster.leader() is not node

    yield

    cluster.thaw()
    cluster.heal()
    if node_fault == "kill":
        cluster.start(node)


def replay_history(store, prefixes):
    """Yield the events of each revision so far, and the records after it."""
    last_revision = store.put("/end", None).revision
    records = {}
    with store.watch([*prefixes, "/end"], from_revision=1) as watch:
        history = list(itertools.takewhile(lambda event: event.revision < last_revision, watch))
    for _, group in itertools.groupby(history, lambda event: event.revision):
        events = list(group)
        for event in events:
            if event.kind == "delete":
                del records[event.key]
            else:
                records[event.key] = event.record
        yield events, records


def find_holder(records, queue):
    waiters = [record for key, record in records.items() if key.startswith(queue)]
    return min(waiters, key=lambda record: record.create_revision, default=None)


def check_broker_history(store):
    """Check every revision, and return the leases that have held each queue."""
    holders = {queue: set() for queue in QUEUES}
    for events, records in replay_history(store, ["/brokers/", "/offloads/", *QUEUES]):
        for record in (record for key, record in records.items() if key.startswith(QUEUES)):
            registration = records.get(f"/brokers/{record.value['broker']}")
            assert registration is not None, f"{record} is unregistered after {events}"
            assert registration.lease == record.lease, f"{record} has lost its registration after {events}"
        for event in events:
            if event.key.startswith("/offloads/"):
                assert event.key == f"/offloads/{find_holder(records, '/locks/offload/').value['broker']}"
            elif event.key.startswith("/leader/") and event.kind == "put" and "manages" in event.value:
                assert event.key == find_holder(records, "/leader/").key
        for queue in QUEUES:
            if holder := find_holder(records, queue):
                holders[queue].add(holder.lease)
    return holders


@pytest.mark.parametrize("seed", series(1, long=10))
def test_broker_never_leads_or_holds_lock_while_unregistered(danube_cluster, tmp_path, seed):
    rng = random.Random(seed)
    with danube_cluster.store(timeout_ms=30_000) as store, ExitStack() as stack:
        brokers = {
            name: stack.enter_context(
                Service(tmp_path, name, str(ROOT / "examples/broker.py"), name, danube_cluster.endpoints, BROKER_SPEED)
            )
            for name in ("b1", "b2", "b3")
        }

        def await_leader(old_lease=0):
            def find_leader():
                leader = store.election("/leader").leader()
                return leader if leader and leader.lease != old_lease and "manages" in leader.value else None

            return until(find_leader, "a new leader among the brokers", START_S)

        def await_all_brokers():
            revision = store.revision()
            until(
                lambda: (
                    sum(record.mod_revision > revision for record in store.get_prefix("/offloads/")) == len(brokers)
                ),
                "every broker to get the lock",
                START_S,
            )

        for node_fault, broker_fault in plan_rounds(rng):
            await_all_brokers()
            leader = await_leader()
            name = leader.value["broker"]
            store.put(f"/topics/{name}/{broker_fault}", "assigned")
            with failing(danube_cluster, node_fault, broker_fault, [brokers[name]]):
                await_leader(leader.lease)
        await_all_brokers()

        def do_all_see_leader():
            value = str(await_leader().value)
            return all(broker.log.rpartition("sees the leader ")[2].startswith(value) for broker in brokers.values())

        until(do_all_see_leader, "every broker to observe the leader", START_S)
        holders = check_broker_history(store)
        assert all(len(leases) > len(FAULTS) for leases in holders.values())
        assert sorted(key.split("/")[3] for key in store.keys("/topics/")) == sorted(FAULTS)
        assert [broker.process.poll() for broker in brokers.values()] == [None] * len(brokers)


def check_tally(outcomes, final_tally):
    """Each success adds one to a worker's tally, each uncertain update at most one, and a rejected update nothing."""
    tally = uncertain_count = 0
    for outcome in outcomes[1:]:
        # A restart follows a kill, which may have interrupted an update.
        if outcome in ("uncertain", "started"):
            uncertain_count += 1
        elif outcome != "rejected":
            assert 1 <= int(outcome) - tally <= 1 + uncertain_count, outcomes
            tally = int(outcome)
            uncertain_count = 0
    assert 0 <= final_tally - tally <= uncertain_count, outcomes


@pytest.mark.parametrize("seed", series(1, long=10))
def test_concurrent_updates_lose_no_increment_and_apply_none_twice(danube_cluster, tmp_path, seed):
    rng = random.Random(seed)
    with danube_cluster.store(timeout_ms=30_000) as store, ExitStack() as stack:
        workers = {
            name: stack.enter_context(Service(tmp_path, name, "-c", WORKER, name, danube_cluster.endpoints))
            for name in (f"w{number}" for number in range(WORKER_COUNT))
        }

        def await_increments():
            revision = store.revision() + 2 * WORKER_COUNT
            until(lambda: store.revision() >= revision, "more increments", START_S)

        until(lambda: all(worker.log for worker in workers.values()), "the workers to start", START_S)
        for node_fault, worker_fault in plan_rounds(rng):
            await_increments()
            with failing(danube_cluster, node_fault, worker_fault, rng.sample(list(workers.values()), 4)):
                await_increments()
        await_increments()

        (tmp_path / "stop").touch()
        assert [worker.process.wait(START_S) for worker in workers.values()] == [0] * WORKER_COUNT

        counter = store.get("/counter")
        assert sum(counter.value.values()) == counter.version
        for name, worker in workers.items():
            check_tally(worker.log_path.read_text().split(), counter.value.get(name, 0))
