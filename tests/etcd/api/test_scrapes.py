"""How the etcd process fetches metrics from a simulated supervisor."""

import asyncio
from types import SimpleNamespace

from danube_raft.etcd.api import scrapes
from danube_raft.wire.local import MetricsReply, MetricsRequest


def fake_supervisor():
    """A function that scrapes, the messages to the supervisor, and the frames from it."""
    sent, frames = [], []
    fetcher = scrapes.MetricsFetcher(
        SimpleNamespace(send=sent.extend, receive=lambda: frames.pop() if frames else None)
    )

    def scrape():
        result = asyncio.get_running_loop().create_future()
        fetcher.fetch(result.set_result)
        return result

    return scrape, sent, frames


async def test_concurrent_scrapes_share_one_request(monkeypatch):
    monkeypatch.setattr(scrapes, "CACHE_TTL_S", 600)
    scrape, sent, frames = fake_supervisor()
    results = [scrape() for _ in range(scrapes.MAX_WAITING_SCRAPES + 1)]
    frames.append([MetricsReply(b"up 1")])
    assert await asyncio.gather(*results) == [b"up 1"] * scrapes.MAX_WAITING_SCRAPES + [None]
    assert await scrape() == b"up 1"
    assert sent == [MetricsRequest()]


async def test_scrapes_of_stalled_supervisor_send_one_request_and_no_stale_metrics(monkeypatch):
    monkeypatch.setattr(scrapes, "CACHE_TTL_S", 0)
    monkeypatch.setattr(scrapes, "TIMEOUT_S", 0)
    scrape, sent, frames = fake_supervisor()
    assert [await scrape(), await scrape(), len(sent)] == [None, None, 1]
    frames.append([MetricsReply(b"stale")])
    assert [await scrape(), len(sent)] == [None, 2]
