"""The keep-alive calls of idle clients start their rounds together, in virtual time."""

import copy
import random
from types import SimpleNamespace

import pytest

from danube_raft.etcd.api import lease as lease_service
from tests.etcd.api.fake_link import FakeNodeCall, reply
from tests.support.etcd.http2_client import REQUEST, Client
from tests.support.suite.seeds import series

PATH = "/etcdserverpb.Lease/LeaseKeepAlive"


class Fleet:
    """Calls that have each renewed a lease at time 0, and their event loop. The node responds immediately."""

    def __init__(self, monkeypatch, ttl_s=10, shares_connection=False, size=20):
        monkeypatch.setattr(lease_service, "monotonic", lambda: self.now)
        monkeypatch.setattr(lease_service, "asyncio", SimpleNamespace(get_running_loop=lambda: self))
        self.now, self.ttl_s, self.timer, self.renewed_at = 0, ttl_s, [], {}
        first_call = FakeNodeCall(PATH)
        self.requests = first_call.link.requests
        self.calls = {lease: copy.copy(first_call) for lease in range(1, size + 1)}
        for lease, call in self.calls.items():
            call.client = call.client if shares_connection else Client(call.router.serve)
            call.stream_id = call.client.request(headers=tuple((dict(REQUEST) | {":path": PATH}).items()), end=False)
            self.renew(lease, 0)

    def call_later(self, delay_s, callback):
        assert not self.timer
        self.timer += [(self.now + delay_s, callback)]
        return SimpleNamespace(cancel=self.timer.clear)

    def call_soon(self, callback):
        return self.call_later(0, callback)

    def run_until(self, end):
        while self.timer and self.timer[0][0] <= end:
            self.now, callback = self.timer.pop()
            callback()
            while self.requests:
                _, op, on_reply = self.requests.pop()
                self.renewed_at |= dict.fromkeys(op.leases, self.now)
                on_reply(reply((1_000 * self.ttl_s,) * len(op.leases)))
        self.now = end

    def renew(self, lease, at):
        self.run_until(at)
        self.calls[lease].send(ID=lease)
        self.run_until(at)


@pytest.mark.parametrize("seed", series(3, long=50))
async def test_idle_calls_share_rounds_with_bounded_delay(monkeypatch, seed):
    fleet, rng = Fleet(monkeypatch), random.Random(seed)
    sent_at = dict(enumerate(sorted(rng.uniform(3.2, 3.8) for _ in fleet.calls), 1))
    for lease, at in sent_at.items():
        fleet.renew(lease, at)
    fleet.run_until(5)
    assert len(set(fleet.renewed_at.values())) <= 3
    for lease, call in fleet.calls.items():
        assert 0 <= fleet.renewed_at[lease] - sent_at[lease] <= lease_service.ROUND_INTERVAL_S
        assert [response.TTL for response in call.take_responses()] == [10, 10]


@pytest.mark.parametrize(("at", "options"), [(0.4, {}), (3, {"shares_connection": True}), (0.7, {"ttl_s": 2}), (5, {})])
async def test_closed_loop_and_urgent_renewals_do_not_wait(monkeypatch, at, options):
    fleet = Fleet(monkeypatch, **options)
    for lease in fleet.calls:
        fleet.renew(lease, at)
        assert fleet.renewed_at[lease] == at


async def test_closed_loop_over_many_connections_recovers_from_a_pause(monkeypatch):
    fleet = Fleet(monkeypatch, ttl_s=600, size=50)
    fleet.run_until(5)
    for lease in [*fleet.calls] * 3:
        fleet.renew(lease, fleet.now + 0.001)
        if fleet.timer:
            fleet.run_until(fleet.timer[0][0])
    assert 5 < min(fleet.renewed_at.values()) < fleet.now < 5.8
