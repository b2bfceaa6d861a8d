"""`update` applies its function atomically, and at most once."""

import asyncio
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import AsyncMetadataStore, Key, MetadataStore, Txn, errors
from danube_raft.client.core import update
from tests.support.nodes.real_node import run_command, until


@pytest.fixture
def client(danube_node, open_store):
    with open_store(danube_node.endpoint, timeout_ms=20_000) as store:
        yield store


def test_concurrent_updates_lose_no_increment(client, threads):
    def increment(_):
        return [client.update("/count", lambda count: count + 1, default=0) for _ in range(10)]

    results = [count for counts in threads.map(increment, range(8)) for count in counts]
    assert sorted(results) == list(range(1, 81))
    assert client.get("/count").value == 80


@pytest.mark.parametrize("seed", range(2))
def test_update_matches_model_while_others_write_between_its_read_and_write(client, danube_store, seed):
    rng = random.Random(seed)
    lease = danube_store.lease_grant(60_000)
    model = {"value": [], "lease": 0}

    def interfere():
        if model["value"] and not model["was_leased"] and rng.random() < 0.3:
            danube_store.delete("/list")
            model.update(value=[], lease=0)
            return
        model.update(value=[rng.random()], lease=rng.choice([0, lease]))
        danube_store.put("/list", model["value"], lease=model["lease"], keep_lease=False)

    def append(items):
        assert items == model["value"]
        model["was_leased"] |= model["lease"] != 0
        if rng.random() < 0.4:
            interfere()
        items.append("mine")
        return items

    default = []
    for _ in range(30):
        model["was_leased"] = False
        assert client.update("/list", append, default=default) == [*model["value"], "mine"]
        model["value"].append("mine")
        record = danube_store.get("/list")
        assert (record.value, record.lease, default) == (model["value"], model["lease"], [])


def test_update_keeps_ttl(client):
    client.put_with_ttl("/beat", 1, ttl_ms=60_000)
    lease = client.get("/beat").lease
    client.update("/beat", lambda count: count + 1)
    assert (client.get("/beat").value, client.get("/beat").lease) == (2, lease)


def test_update_writes_nothing_if_function_raises_or_returns_no_value(client):
    async def later(value):
        return value

    revision = client.put("/config", {"a": 1}).revision
    with pytest.raises(KeyError):
        client.update("/config", lambda config: config["b"])
    for function in (lambda config: config.update(b=2), later):
        with pytest.raises(errors.InvalidArgument, match="must return the new value"):
            client.update("/config", function)
    assert client.revision() == revision


def test_update_gives_up_under_endless_conflicts(danube_node, danube_store, open_store):
    with open_store(danube_node.endpoint, timeout_ms=1_000) as client, pytest.raises(errors.Timeout, match="nothing"):
        client.update("/busy", lambda _: danube_store.put("/busy", "theirs") and "mine")
    assert danube_store.get("/busy").value == "theirs"


def test_backoff_favors_the_oldest_call_and_leaves_time_after_a_slow_function():
    def pause(attempt_ms, conflict_count):
        return update.choose_backoff_ms(random.Random(0), attempt_ms, 4_000, conflict_count)

    assert pause(5, 1) > pause(5, 2) > pause(5, 20) > 0
    assert pause(1_000, 1) <= 1_000


def test_update_does_not_repeat_an_uncertain_write(client, monkeypatch):
    def lose_response(*_):
        raise errors.Uncertain

    monkeypatch.setattr(Txn, "outcome", lose_response)
    with pytest.raises(errors.Uncertain):
        client.update("/count", lambda count: count + 1, default=0)
    assert client.get("/count").value == 1


# ---------------------------------------------------------------- leases and TTLs


def increment(count):
    return count + 1


def revoke_once(store, lease):
    """Return a function that increments, and whose first call revokes the lease."""
    leases = [lease]

    def function(count):
        if leases:
            store.lease_revoke(leases.pop())
        return count + 1

    return function


def test_key_that_expires_during_the_call_is_not_recreated(client, danube_store):
    def outlive_key(count):
        until(lambda: danube_store.get("/beat") is None, "the expiry")
        return count + 1

    client.put("/beat", 5, ttl_ms=60_000)
    with pytest.raises(errors.LeaseNotFound, match="pass ttl_ms or lease"):
        client.update("/beat", lambda count: danube_store.put("/beat", 5, ttl_ms=100) and outlive_key(count), default=0)
    assert client.get("/beat") is None
    assert client.update("/beat", increment, default=0) == 1


@pytest.mark.parametrize("option", ["ttl_ms", "lease"])
def test_call_that_names_a_lifetime_recreates_the_key_with_it(client, danube_store, option):
    options = {option: 70_000 if option == "ttl_ms" else client.lease_grant(70_000)}
    old_lease = client.lease_grant(60_000)
    client.put("/beat", 5, lease=old_lease)
    assert client.update("/beat", revoke_once(danube_store, old_lease), default=0, **options) == 1
    assert client.lease_time_to_live(client.get("/beat").lease).ttl_ms == 70_000

    client.put("/beat", 5, ttl_ms=60_000)
    assert client.update("/beat", increment, **options) == 6
    assert client.lease_time_to_live(client.get("/beat").lease).ttl_ms == 70_000


async def test_calls_that_wait_while_the_key_expires_do_not_recreate_it(danube_node, danube_store):
    lease = danube_store.lease_grant(60_000)
    danube_store.put("/beat", 5, lease=lease)
    function = revoke_once(danube_store, lease)
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=20_000) as store:
        calls = [store.update("/beat", function, default=0) for _ in range(3)]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(result) for result in results] == [errors.LeaseNotFound] * 3
    assert danube_store.get("/beat") is None


@pytest.mark.parametrize(
    "options", [{"ttl_ms": 0}, {"ttl_ms": 500, "lease": 7}, {"ttl_ms": 500, "conditions": Key("/a").exists()}]
)
def test_invalid_ttl_is_rejected_before_the_function_runs(store, options):
    with pytest.raises(errors.InvalidArgument, match="ttl_ms"):
        store.update("/beat", pytest.fail, **options)


# ---------------------------------------------------------------- conditions


def test_fenced_update_retries_a_conflict_but_not_a_lost_lock(client, danube_store):
    lease = danube_store.lease_grant(60_000)
    fence = Key(f"/leader/{lease}").has(create_revision=danube_store.try_lock("/leader", lease).token)
    seen_counts = []

    def interfere(count):
        seen_counts.append(count)
        if count == 0:
            danube_store.put("/count", 10)
        if count == 11:
            danube_store.lease_revoke(lease)
        return count + 1

    assert client.update("/count", interfere, default=0, conditions=iter(fence)) == 11
    with pytest.raises(errors.ConditionFailed, match="nothing was written"):
        client.update("/count", interfere, conditions=fence)
    assert (seen_counts, client.get("/count").value) == ([0, 10, 11], 11)


def test_condition_compares_json_by_value(client):
    client.with_options(raw=True).put("/mode", b'{ "open": true }')
    assert client.update("/count", increment, default=0, conditions=Key("/mode").has(value={"open": True})) == 1
    with pytest.raises(errors.ConditionFailed):
        client.update("/count", increment, conditions=Key("/mode").value == {"open": False})


# ---------------------------------------------------------------- turns


async def test_tasks_take_turns_in_order_for_longer_than_the_timeout(danube_node, monkeypatch):
    clock_offset_ms = 0
    real_now_ms = update.now_ms
    monkeypatch.setattr(update, "now_ms", lambda: real_now_ms() + clock_offset_ms)

    def increment_slowly(count):
        nonlocal clock_offset_ms
        clock_offset_ms += 1_000
        return count + 1

    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=20_000) as store:
        keys = ["/count", b"/count"] * 100
        results = await asyncio.gather(*[store.with_options().update(key, increment_slowly, default=0) for key in keys])
        assert results == list(range(1, 201))
        assert clock_offset_ms == 200 * 1_000
        assert not store._update_queues


def test_threads_take_turns(danube_node):
    seen_counts = []

    def record_and_increment(count):
        if not seen_counts:
            until(lambda: len(store._update_queues["/count"].waiters) == 200, "that all threads wait")
        seen_counts.append(count)
        return count + 1

    with MetadataStore(danube_node.endpoint, timeout_ms=60_000) as store, ThreadPoolExecutor(200) as executor:
        results = executor.map(lambda _: store.update("/count", record_and_increment, default=0), range(200))
        assert sorted(results) == list(range(1, 201))
        assert seen_counts == list(range(200))
        assert not store._update_queues


async def test_cancelled_and_failed_calls_pass_the_turn_on(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=600_000) as store:
        functions = [increment, increment, increment, lambda count: count / 0, increment]
        tasks = [asyncio.create_task(store.update("/count", function, default=0)) for function in functions]
        await asyncio.wait(tasks, timeout=0)
        tasks[0].cancel()
        tasks[1].cancel()
        results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 20)
        assert [result for result in results if isinstance(result, int)] == [1, 2]
        assert not store._update_queues


@pytest.mark.parametrize("is_signal_handler", [False, True])
def test_nested_call_does_not_wait_for_its_own_thread(danube_node, is_signal_handler):
    def add_ten(*_):
        store.update("/count", lambda count: count + 10, default=0)

    def nest(count):
        if count == 0:
            signal.raise_signal(signal.SIGUSR1) if is_signal_handler else add_ten()
        return count + 1

    old_handler = signal.signal(signal.SIGUSR1, add_ten)
    try:
        with MetadataStore(danube_node.endpoint, timeout_ms=600_000) as store:
            assert store.update("/count", nest, default=0) == 11
            assert not store._update_queues
    finally:
        signal.signal(signal.SIGUSR1, old_handler)


def test_function_may_wait_for_an_update_of_another_thread(danube_node, threads):
    def delegate(count):
        if count == 0:
            threads.submit(store.with_options(timeout_ms=2_000).update, "/count", increment, default=10).result(20)
        return count + 1

    with MetadataStore(danube_node.endpoint, timeout_ms=20_000) as store:
        assert store.update("/count", delegate, default=0) == 12
        assert not store._update_queues


def test_turn_that_an_interrupt_has_left_behind_delays_only_one_call(danube_node, threads, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with MetadataStore(danube_node.endpoint, timeout_ms=2_000) as store:
        with monkeypatch.context() as patch:
            patch.setattr(update.Turn, "__exit__", interrupt)
            with pytest.raises(KeyboardInterrupt):
                store.update("/count", increment, default=0)
        assert threads.submit(store.update, "/count", increment).result(20) == 2
        assert not store._update_queues


async def test_outage_does_not_cost_a_timeout_for_each_waiting_call(danube_node, threads):
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=500) as store:
        await asyncio.wrap_future(threads.submit(danube_node.stop))
        calls = [store.update("/count", increment, default=0) for _ in range(100)]
        results = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20)
        assert {type(result) for result in results} == {errors.NoConnection}
        assert not store._update_queues


GREENLET_SCRIPT = """
from gevent import monkey; monkey.patch_all()
import sys, gevent
from danube_raft import MetadataStore

seen_counts = []
with MetadataStore(sys.argv[1], timeout_ms=20_000) as store:
    increment = lambda count: seen_counts.append(count) or count + 1
    greenlets = [gevent.spawn(store.update, "/count", increment, default=0) for _ in range(51)]
    gevent.sleep(0)
    greenlets.pop(20).kill()
    gevent.joinall(greenlets, raise_error=True)
print(seen_counts == list(range(50)))
"""


def test_greenlets_take_turns(danube_node):
    process = run_command(sys.executable, "-c", GREENLET_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.stderr) == ("True\n", "")
