"""Invalid arguments raise InvalidArgument before anything is sent."""

import pytest

from danube_raft import MetaOptions, errors
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from tests.support.client.blocking_store import set_timeout
from tests.support.client.fake_node import DROP

SURROGATE = "\udcff"


@pytest.mark.parametrize(
    "settings",
    [
        {"consistency": "bogus"},
        {"consistency": 250},
        {"timeout_ms": "5"},
        {"timeout_ms": 0},
        {"timeout_ms": 2**53},
        {"timeout_ms": None},
        {"timeout_ms": True},
        {"endpoints": None},
        {"endpoints": 7750},
        {"endpoints": b"127.0.0.1:7750"},
        {"endpoints": []},
        {"endpoints": [None]},
        {"endpoints": ["127.0.0.1:1,127.0.0.1:2"]},
        {"endpoints": "tcp://127.0.0.1:7750"},
        {"endpoints": f"{SURROGATE}:7750"},
        {"endpoints": "127.0.0.1:" + "9" * 5000},
    ],
    ids=lambda settings: str(settings)[:60],
)
def test_invalid_store_settings_raise_on_open(settings, open_store):
    with pytest.raises(errors.InvalidArgument):
        open_store(**{"endpoints": "127.0.0.1:1", **settings})


def test_endpoints_accept_list_or_tuple(node, open_store):
    for endpoints in ([node.endpoint], (node.endpoint, "127.0.0.1:1")):
        with open_store(endpoints) as store:
            assert store.put("/a", 1)


@pytest.mark.parametrize(
    "operation",
    [
        lambda store: store.put(SURROGATE, 1),
        lambda store: store.put(SURROGATE * 2000, 1),
        lambda store: store.put("/a", SURROGATE),
        lambda store: store.put_with_ttl(SURROGATE, 1, 1000),
        lambda store: store.compare_and_swap(SURROGATE, 1, 2),
        lambda store: store.get(SURROGATE),
        lambda store: store.get_prefix(SURROGATE),
        lambda store: store.range("/a", SURROGATE),
        lambda store: store.get_children(SURROGATE),
        lambda store: store.get_bulk(SURROGATE),
        lambda store: store.delete(SURROGATE),
        lambda store: store.allocate_monotonic_id(SURROGATE),
        lambda store: store.watch(SURROGATE),
        lambda store: store.watch(["/a", SURROGATE]),
        lambda store: store.watch(None),
        lambda store: store.watch("/a", puts=False, deletes=False),
        lambda store: store.watch("/a", from_revision=0),
        lambda store: store.get("/a", option="with_prefix"),
        lambda store: store.put("/a", 1, "with_prev_key"),
        lambda store: store.status(7750),
    ],
)
def test_invalid_arguments_are_rejected_before_sending(node, store, operation):
    with pytest.raises(errors.InvalidArgument):
        operation(store)
    assert not node.requests
    store.put("/a", 1, MetaOptions.WITH_PREV_KEY)


@pytest.mark.slow
def test_timeout_without_any_response_hints_at_wrong_port(node, open_store):
    node.script += [DROP] * 99
    with open_store(node.endpoint, timeout_ms=600) as store:
        with pytest.raises(errors.Timeout, match=r"check that the endpoints are client ports$"):
            store.get("/a")
        set_timeout(store, 300)
        with pytest.raises(errors.Uncertain, match=r"has a leader and that the endpoints are client ports$"):
            store.put("/a", 1)
        node.script.clear()
        set_timeout(store, 20_000)
        store.put("/a", 1)
        set_timeout(store, 300)
        node.script += [DROP] * 99
        with pytest.raises(errors.Timeout) as caught:
            store.get("/a")
        assert "client port" not in caught.value.message


def test_socket_limit_raises_overloaded(monkeypatch, open_store):
    monkeypatch.setattr("danube_raft.client.core.link.MAX_SOCKETS", 1)
    with open_store("127.0.0.1:1") as store:
        with pytest.raises(errors.Overloaded, match="Too many open files"):
            store.put("/a", 1)
        with pytest.raises(errors.Overloaded, match="Too many open files"):
            next(store.watch("/a", from_revision=1))


def test_local_failure_after_send_makes_write_uncertain():
    local_error = errors.Overloaded("no room")
    call = Call(ClientSession(), Endpoints.parse("127.0.0.1:1"), "put", ("/a", b"1"), now=0)
    assert call.classify_local_error(local_error) is local_error
    assert call.next_attempt(0)
    call.on_sent(0)
    assert isinstance(call.classify_local_error(local_error), errors.Uncertain)
