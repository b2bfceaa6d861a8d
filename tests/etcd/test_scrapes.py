"""How the etcd process fetches metrics from a simulated supervisor."""

import asyncio
from types import SimpleNamespace

from danube_raft.node.etcd import scrapes
from danube_raft.wire.local import MetricsReply, MetricsRequest


def supervised():
    """A function that scrapes, the messages to the supervisor, and the frames from it."""
    sent, frames = [], []
    source = scrapes.MetricsFetcher(SimpleNamespace(send=sent.extend, receive=lambda: frames.pop() if frames else None))

    def scrape():
        result = asyncio.get_running_loop().create_future()
        source.fetch(result.set_result)
        return result

    return scrape, sent, frames


async def test_many_scrapes_share_one_request(monkeypatch):
    monkeypatch.setattr(scrapes, "CACHE_S", 600)
    scrape, sent, frames = supervised()
    results = [scrape() for _ in range(scrapes.WAITING_MAX + 1)]
    frames.append([MetricsReply(b"up 1")])
    assert await asyncio.gather(*results) == [b"up 1"] * scrapes.WAITING_MAX + [None]
    assert await scrape() == b"up 1"
    assert sent == [MetricsRequest()]


async def test_a_stalled_supervisor_gets_one_request_and_its_late_reply_is_discarded(monkeypatch):
    monkeypatch.setattr(scrapes, "CACHE_S", 0)
    monkeypatch.setattr(scrapes, "TIMEOUT_S", 0)
    scrape, sent, frames = supervised()
    assert [await scrape(), await scrape(), len(sent)] == [None, None, 1]
    frames.append([MetricsReply(b"stale")])
    assert [await scrape(), len(sent)] == [None, 2]
