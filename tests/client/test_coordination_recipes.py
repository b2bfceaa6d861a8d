"""The semaphore, read-write lock and barrier of the documentation, run from their own text."""

import ast
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from danube_raft import Key, MetadataStore, errors, when
from tests.support.nodes.real_node import until
from tests.support.suite.doc_pages import ROOT, code_blocks

NAME = "/recipe"
LIMIT_S = 20
SHORT_TTL_MS = 1_000
EXPIRY_MARGIN_S = 2
"""A TTL can expire late, and the machine may be busy."""


def load_recipes(store):
    """The imports and functions of the page's queue recipes, without their usage examples."""
    names = {"store": store, "errors": errors}
    for block in code_blocks(ROOT / "docs/build/recipes.md"):
        if "wait_in_queue" in block.code:
            body = [node for node in ast.parse(block.code).body if isinstance(node, ast.ImportFrom | ast.FunctionDef)]
            exec(compile(ast.Module(body, []), block.location, "exec"), names)
    return SimpleNamespace(**names)


@pytest.fixture
def pool(danube_store):
    with ThreadPoolExecutor(8) as pool:
        yield pool
        danube_store.close()  # ends the waits that a failed test has left


@pytest.fixture
def recipes(danube_store):
    return load_recipes(danube_store)


@pytest.fixture
def victim(danube_node, pool):
    """The recipes with a second client. Closing that client stops its renewals and revokes nothing, as a crash does."""
    with MetadataStore(danube_node.endpoint, key_file="") as store:
        yield load_recipes(store)


@pytest.fixture
def start(danube_store, pool):
    """Enter a recipe in a thread, which stays in the block until `leave` is set. Returns once its key is written."""
    clients = []

    def start(recipe):
        client = SimpleNamespace(entered=threading.Event(), leave=threading.Event())

        def hold():
            with recipe as client.lease:
                client.entered.set()
                assert client.leave.wait(LIMIT_S)

        with danube_store.watch(f"{NAME}/") as watch:
            client.result = pool.submit(hold)
            client.record = next(event.record for event in watch if event.record.version == 1)
        clients.append(client)
        return client

    yield start
    for client in clients:
        client.leave.set()


def assert_holders_in_turn(clients, *turns):
    """Each turn lists the clients that are in the block together. Its first client then leaves."""
    left = set()
    for turn in turns:
        assert all(clients[index].entered.wait(LIMIT_S) for index in turn)
        assert {index for index, client in enumerate(clients) if client.entered.is_set()} - left == set(turn)
        clients[turn[0]].leave.set()
        clients[turn[0]].result.result(LIMIT_S)
        left.add(turn[0])


def record_holders(store, pool, plans):
    """Run each plan of `(label, recipe)` in a thread, and return the labels of the holders at each entry."""
    holders, samples, mutex = [], [], threading.Lock()

    def run(plan):
        for label, recipe in plan:
            with recipe:
                with mutex:
                    holders.append(label)
                    samples.append(list(holders))
                store.put("/work", label)
                with mutex:
                    holders.remove(label)

    list(pool.map(run, plans, timeout=LIMIT_S))
    assert store.keys(f"{NAME}/") == []
    return samples


def test_semaphore_keeps_its_limit_under_contention(danube_store, recipes, pool):
    plans = [[("slot", recipes.semaphore(NAME, 2)) for _ in range(5)] for _ in range(6)]
    assert max(map(len, record_holders(danube_store, pool, plans))) <= 2


def test_writer_is_alone_under_contention(danube_store, recipes, pool):
    rng = random.Random(149)
    modes = [[rng.random() < 0.4 for _ in range(5)] for _ in range(6)]
    plans = [[(write, recipes.read_write_lock(NAME, write=write)) for write in plan] for plan in modes]
    samples = record_holders(danube_store, pool, plans)
    assert [sample for sample in samples if any(sample)] == [[True]] * sum(map(sum, modes))


def test_semaphore_admits_in_request_order(danube_store, recipes, start):
    for _ in range(7):  # The lease IDs pass 10, so the order of the keys is not the order of the requests.
        danube_store.lease_grant(60_000)
    clients = [start(recipes.semaphore(NAME, 2)) for _ in range(5)]
    assert_holders_in_turn(clients, [1, 0], [0, 2], [3, 2], [2, 4], [4])


def test_readers_share_the_lock_but_do_not_overtake_a_writer(recipes, start):
    clients = [start(recipes.read_write_lock(NAME, write=mode == "w")) for mode in "rrwrrw"]
    assert_holders_in_turn(clients, [1, 0], [0], [2], [3, 4], [4], [5])


def test_barrier_keeps_participants_in_the_same_round(danube_store, recipes, pool):
    steps = []

    def run(participant):
        for number in range(4):
            steps.append(("arrive", number))
            with recipes.barrier(NAME, 4):
                assert steps.count(("arrive", number)) == 4
                for _ in range(5 * participant):
                    danube_store.put("/work", participant)
                steps.append(("work", number))
            assert steps.count(("work", number)) == 4

    list(pool.map(run, range(4), timeout=LIMIT_S))


@pytest.mark.parametrize(
    ("held", "wanted"),
    [({"limit": 1}, {"limit": 1}), ({"write": True}, {"write": False}), ({"write": False}, {"write": True})],
    ids=["semaphore", "writer", "reader"],
)
def test_crashed_holder_blocks_only_until_its_ttl_expires(danube_store, recipes, victim, start, held, wanted):
    function = "semaphore" if "limit" in held else "read_write_lock"
    holder = start(getattr(victim, function)(NAME, **held, ttl_ms=SHORT_TTL_MS))
    assert holder.entered.wait(LIMIT_S)
    waiter = start(getattr(recipes, function)(NAME, **wanted))
    assert not waiter.entered.is_set()
    fenced_write = when(Key(f"{NAME}/{holder.lease.id}").exists()).then(Key("/work").put(1))
    assert danube_store.txn(fenced_write).held

    victim.store.close()
    assert waiter.entered.wait(SHORT_TTL_MS / 1_000 + EXPIRY_MARGIN_S)
    assert not danube_store.txn(fenced_write).held


def test_crashed_participant_delays_barrier_only_until_its_ttl_expires(danube_store, recipes, victim, start):
    crashed = start(victim.barrier(NAME, 2, ttl_ms=SHORT_TTL_MS))
    survivor = start(recipes.barrier(NAME, 2))
    assert crashed.entered.wait(LIMIT_S)
    victim.store.close()
    survivor.leave.set()
    survivor.result.result(SHORT_TTL_MS / 1_000 + EXPIRY_MARGIN_S)
    assert danube_store.keys(f"{NAME}/") == []


def test_barrier_waits_for_replacement_of_expired_participant(danube_store, recipes, start):
    expired, first = start(recipes.barrier(NAME, 3)), start(recipes.barrier(NAME, 3))
    danube_store.lease_revoke(expired.record.lease)
    second = start(recipes.barrier(NAME, 3))
    assert isinstance(expired.result.exception(LIMIT_S), errors.LeaseNotFound)
    assert not any(client.entered.is_set() for client in (expired, first, second))
    replacement = start(recipes.barrier(NAME, 3))
    assert all(client.entered.wait(LIMIT_S) for client in (first, second, replacement))


def test_late_participant_does_not_delay_end_of_barrier(danube_store, recipes, start):
    first, second = start(recipes.barrier(NAME, 3)), start(recipes.barrier(NAME, 3))
    third = start(recipes.barrier(NAME, 3))
    first.leave.set()
    second.leave.set()
    until(lambda: [record.value for record in danube_store.get_prefix(f"{NAME}/")].count("done") == 2, "two to finish")
    late = start(recipes.barrier(NAME, 3))
    third.leave.set()
    for client in (first, second, third):
        client.result.result(LIMIT_S)
    assert not late.entered.is_set()


def test_waiter_fails_when_its_client_is_closed(recipes, victim, start):
    start(recipes.semaphore(NAME, 1))
    waiter = start(victim.semaphore(NAME, 1))
    victim.store.close()
    assert isinstance(waiter.result.exception(LIMIT_S), errors.DanubeRaftError)
    assert not waiter.entered.is_set()
