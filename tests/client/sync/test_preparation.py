"""The preparation of a request leaves it enough time on a slow link. The tests run in virtual time."""

import random
from types import SimpleNamespace

import pytest

from danube_raft import MetadataStore
from danube_raft.client.core import operation
from danube_raft.client.sync import requests
from danube_raft.errors import Uncertain
from danube_raft.wire.key_operations import PutOp
from tests.support.suite.seeds import series

TIMEOUT_MS = 500
WRITE = operation.build_request_without_result(PutOp(key="/k", value=b""))
READ = operation.empty_read()


@pytest.fixture
def try_request(node, monkeypatch):
    """A function that waits, sends a request with the given round-trip time, and returns whether that succeeded."""
    link = SimpleNamespace(now=1.0, round_trip_ms=0)

    def run(_pool, endpoints, op, _args, timeout_ms, *_, **__):
        link.now += min(link.round_trip_ms, timeout_ms)
        if link.round_trip_ms > timeout_ms or op == "members":
            raise Uncertain
        endpoints.record_success(0, 0, op == "put", link.round_trip_ms, link.now)

    def try_request(idle_ms, round_trip_ms, request=WRITE):
        link.now, link.round_trip_ms = link.now + idle_ms, round_trip_ms
        try:
            store._call(request)
        except Uncertain:
            return False
        return True

    with MetadataStore(node.endpoint, timeout_ms=TIMEOUT_MS) as store:
        monkeypatch.setattr(requests, "now_ms", lambda: link.now)
        monkeypatch.setattr(type(store._pool), "run", run)
        yield try_request


@pytest.mark.parametrize("seed", series(3, long=100))
def test_requests_on_slow_link_succeed_after_any_idle_time(try_request, seed):
    rng = random.Random(seed)
    round_trip_ms = rng.uniform(0.5, 0.95) * TIMEOUT_MS
    for request in rng.choices((READ, WRITE), k=40):
        assert try_request(rng.choice((0, 11_000, 62_000)), round_trip_ms, request)


def test_link_that_slows_down_while_idle_fails_only_one_write(try_request):
    assert try_request(0, 1)
    try_request(62_000, 300)
    assert all(try_request(0, 300) for _ in range(40))
