"""Invalid arguments raise InvalidArgument before anything is sent."""

import pytest
from fake_node import DROP

from danube_raft import MetaOptions, errors
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession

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
def test_a_store_with_wrong_settings_is_refused_at_once(settings, make):
    with pytest.raises(errors.InvalidArgument):
        make(**{"endpoints": "127.0.0.1:1", **settings})


def test_endpoints_may_be_a_sequence(node, make):
    for endpoints in ([node.endpoint], (node.endpoint, "127.0.0.1:1")):
        with make(endpoints) as store:
            assert store.put("/a", 1)


@pytest.mark.parametrize(
    "use",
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
def test_wrong_arguments_are_refused_before_anything_is_sent(node, store, use):
    with pytest.raises(errors.InvalidArgument):
        use(store)
    assert not node.requests
    store.put("/a", 1, MetaOptions.WITH_PREV_KEY)


def test_silence_from_a_port_that_never_answered_asks_whether_it_is_one_for_clients(node, make):
    node.script += [DROP] * 99
    with make(node.endpoint, timeout_ms=150) as store:
        with pytest.raises(errors.Timeout, match=r"check that the endpoints are client ports$"):
            store.get("/a")
        with pytest.raises(errors.Uncertain, match=r"has a leader and that the endpoints are client ports$"):
            store.put("/a", 1)
        node.script.clear()
        store.put("/a", 1)
        node.script += [DROP] * 99
        with pytest.raises(errors.Timeout) as caught:
            store.get("/a")
        assert "client port" not in caught.value.message


def test_a_process_without_room_for_a_socket_is_told(monkeypatch, make):
    monkeypatch.setattr("danube_raft.client.core.link.SOCKETS_MAX", 1)
    with make("127.0.0.1:1") as store:
        with pytest.raises(errors.Overloaded, match="Too many open files"):
            store.put("/a", 1)
        with pytest.raises(errors.Overloaded, match="Too many open files"):
            next(store.watch("/a", from_revision=1))


def test_a_write_that_was_sent_stays_uncertain_when_this_side_cannot_go_on():
    refused = errors.Overloaded("no room")
    call = Call(ClientSession(), Endpoints.parse("127.0.0.1:1"), "put", ("/a", b"1"), now=0)
    assert call.classify_local_error(refused) is refused
    assert call.next_attempt(0)
    call.on_sent(0)
    assert isinstance(call.classify_local_error(refused), errors.Uncertain)
