"""`update` applies its function atomically, and at most once."""

import random

import pytest

from danube_raft import errors
from danube_raft.client.core import comparison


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
        if model["value"] and rng.random() < 0.3:
            danube_store.delete("/list")
            model.update(value=[], lease=0)
            return
        model.update(value=[rng.random()], lease=rng.choice([0, lease]))
        danube_store.put("/list", model["value"], lease=model["lease"], keep_lease=False)

    def append(items):
        assert items == model["value"]
        if rng.random() < 0.4:
            interfere()
        items.append("mine")
        return items

    default = []
    for _ in range(30):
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
        return comparison.choose_backoff_ms(random.Random(0), attempt_ms, 4_000, conflict_count)

    assert pause(5, 1) > pause(5, 2) > pause(5, 20) > 0
    assert pause(1_000, 1) <= 1_000


def test_update_does_not_repeat_an_uncertain_write(client, monkeypatch):
    replace_record = comparison.replace_record

    def lose_response(_values):
        raise errors.Uncertain

    monkeypatch.setattr(
        comparison, "replace_record", lambda *args: replace_record(*args)._replace(decode=lose_response)
    )
    with pytest.raises(errors.Uncertain):
        client.update("/count", lambda count: count + 1, default=0)
    assert client.get("/count").value == 1
