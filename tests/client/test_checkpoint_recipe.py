"""The checkpoint recipe of the documentation, run from its own text."""

import time
from unittest.mock import Mock

import pytest

from danube_raft import errors
from tests.support.suite.doc_pages import ROOT, code_blocks

CHECKPOINT = "/checkpoints/payments"


@pytest.fixture
def consume(danube_store):
    (code,) = [block.code for block in code_blocks(ROOT / "docs/build/recipes.md") if "def consume" in block.code]
    names = {"store": danube_store, "errors": errors}
    exec(code, names)

    def consume_until(condition):
        events, deadline = [], time.monotonic() + 20
        names["consume"](
            "/payments/", CHECKPOINT, events.append, lambda: condition(events) or time.monotonic() > deadline
        )
        return [event.key for event in events]

    return consume_until


def test_consumer_of_quiet_prefix_resumes_after_compaction(danube_store, consume):
    revision = max(danube_store.put("/busy", number).revision for number in range(5))
    assert consume(lambda _: danube_store.get(CHECKPOINT).value >= revision) == []
    danube_store.put("/payments/2", "paid")
    danube_store.compact(revision)
    assert consume(bool) == ["/payments/2"]


def test_consumer_does_not_write_to_idle_store(danube_store, consume):
    revision, stops = danube_store.revision(), iter([False, True])
    consume(lambda _: next(stops))
    assert danube_store.revision() == revision


def test_consumer_of_quiet_prefix_retries_failed_save(danube_store, consume, monkeypatch):
    danube_store.put("/busy", 1)
    monkeypatch.setattr(danube_store, "put", put := Mock(side_effect=errors.Uncertain("an outage")))
    consume(lambda _: put.call_count == 2)
    assert put.call_count == 2
