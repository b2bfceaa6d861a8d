"""Processes of both clients use each recipe, while they and the nodes are killed and frozen.

The checks use the revisions of the processes' fenced writes. Run with `-rP` to see the totals.
"""

import random
import subprocess
import sys
from collections import defaultdict
from contextlib import closing

import pytest

from danube_raft.recipes import TaskQueue
from tests.recipes import participant
from tests.recipes.participant import NAME, SIZE
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

CLIENTS = ("threads", "tasks", "threads", "tasks")
PROGRESS_WRITES = 20

pytestmark = pytest.mark.parametrize("seed", series(1, long=10))


class Scenario:
    """Injects each fault once, and waits for progress during and after it."""

    def __init__(self, cluster, store, kind, seed, add_work=lambda: None):
        self._cluster = cluster
        self._store = store
        self._kind = kind
        self._rng = random.Random(seed)
        self._add_work = add_work
        self._processes = [self._start(client) for client in CLIENTS]

    def run(self):
        faults = [self._kill_processes, self._freeze_processes, self._kill_leader, self._freeze_leader]
        self._rng.shuffle(faults)
        for inject_fault in faults:
            self._wait_for_progress()
            inject_fault()
        self._wait_for_progress()
        assert [process.poll() for process in self._processes] == [None] * len(CLIENTS)

    def close(self):
        self._cluster.thaw()
        for process in self._processes:
            process.kill()
            process.wait()

    def _start(self, client):
        return subprocess.Popen([sys.executable, participant.__file__, self._cluster.endpoints, self._kind, client])

    def _wait_for_progress(self):
        target = self._store.count("/log/") + PROGRESS_WRITES

        def has_progressed():
            self._add_work()
            return self._store.count("/log/") >= target

        until(has_progressed, "progress")

    def _wait_for_expiry(self):
        """Wait until the keys of the faulty processes are gone, and the other processes continue."""
        revision = self._store.revision()

        def has_no_old_key():
            self._add_work()
            records = self._store.get_prefix(NAME, keys_only=True)
            return not any(record.lease and record.create_revision <= revision for record in records)

        until(has_no_old_key, "the leases to expire")
        self._wait_for_progress()

    def _kill_processes(self):
        for process in self._processes[:2]:
            process.kill()
            process.wait()
        self._wait_for_expiry()
        self._processes = [*self._processes[2:], *map(self._start, CLIENTS[:2])]

    def _freeze_processes(self):
        self._cluster.freeze(*[process.pid for process in self._processes[:2]])
        self._wait_for_expiry()
        self._cluster.thaw()

    def _kill_leader(self):
        leader = self._cluster.leader()
        self._cluster.kill(leader)
        self._wait_for_progress()
        self._cluster.start(leader)

    def _freeze_leader(self):
        self._cluster.freeze(self._cluster.leader())
        self._wait_for_progress()
        self._cluster.thaw()


@pytest.fixture
def store(danube_cluster):
    with danube_cluster.store(timeout_ms=30_000) as store:
        yield store


def record_blocks(cluster, store, kind, seed):
    """Run the scenario, and return the revisions of the fenced writes by role and key."""
    with closing(Scenario(cluster, store, kind, seed)) as scenario:
        scenario.run()
    revisions_by_block = defaultdict(list)
    for record in store.get_prefix("/log/"):
        revisions_by_block[tuple(record.value)].append(record.create_revision)
    return revisions_by_block


def list_concurrent_roles(revisions_by_block):
    """Return the roles of all holders at the first write of each block."""
    spans = [(min(revisions), max(revisions), role) for (role, _), revisions in revisions_by_block.items()]
    return [[role for first, last, role in spans if first <= start <= last] for start, _, _ in spans]


def test_semaphore_keeps_its_limit_through_faults(danube_cluster, store, seed):
    samples = list_concurrent_roles(record_blocks(danube_cluster, store, "Semaphore", seed))
    assert max(map(len, samples)) == SIZE
    print(f"{len(samples)} blocks, with at most {SIZE} holders")


def test_writer_is_alone_through_faults(danube_cluster, store, seed):
    samples = list_concurrent_roles(record_blocks(danube_cluster, store, "ReadWriteLock", seed))
    assert {tuple(sample) for sample in samples if "writer" in sample} == {("writer",)}
    print(f"{len(samples)} blocks, of which {samples.count(['writer'])} had a writer, always alone")


def test_barrier_releases_whole_groups_through_faults(danube_cluster, store, seed):
    revisions_by_block = record_blocks(danube_cluster, store, "Barrier", seed)
    last_write_by_key = {key: max(revisions) for (_, key), revisions in revisions_by_block.items()}
    left_at_by_key = {record.value: record.create_revision for record in store.get_prefix("/left/")}

    groups = []
    last_revision = store.revision()
    with store.watch(NAME, from_revision=1, keys_only=True) as watch:
        while events := watch.changes(up_to=last_revision):
            if released_keys := [event.key for event in events if event.kind == "put" and event.record.version > 1]:
                groups.append(released_keys)
    assert {len(group) for group in groups} == {SIZE}
    assert last_write_by_key.keys() <= {key for group in groups for key in group}
    for group in groups:
        last_write = max(last_write_by_key.get(key, 0) for key in group)
        assert all(left_at_by_key[key] > last_write for key in group if key in left_at_by_key)
    print(f"{len(groups)} groups of {SIZE}, and no participant left before its group had finished")


def test_queue_loses_no_task_through_faults(danube_cluster, store, seed):
    queue = TaskQueue(store, NAME)
    ids_by_value = {"good": [], "bad": []}

    def add_work():
        if queue.count() < 40:
            for value in ["bad", *["good"] * 19]:
                ids_by_value[value].append(queue.put(value))

    with closing(Scenario(danube_cluster, store, "TaskQueue", seed, add_work)) as scenario:
        scenario.run()
        until(lambda: queue.count() == 0, "an empty queue")

    results = store.get_prefix("/log/")
    assert [record.key for record in results] == [f"/log/{task_id}" for task_id in ids_by_value["good"]]
    assert {record.version for record in results} == {1}
    assert [letter.id for letter in queue.dead_letters()] == ids_by_value["bad"]
    retried_count = sum(record.value > 1 for record in results)
    print(f"{len(results)} tasks completed once ({retried_count} retried), {len(ids_by_value['bad'])} dead letters")
