"""A transaction is ordered among the client's writes, even if it only reads."""

import pytest

from danube_raft import Key, when
from danube_raft.client.core.call import Call

KEY = Key("/a")


@pytest.fixture
def client(danube_node, open_store):
    with open_store(danube_node.endpoint, timeout_ms=20_000, consistency="stale") as store:
        store.put("/a", 1)
        yield store


@pytest.fixture
def requests(client, monkeypatch):
    """The operation and the consistency level of each later request, except those that discover members."""
    sent = []
    create_call = Call.__init__

    def record(call, session, endpoints, op, args, now, timeout_ms, consistency=None, *others, **options):
        if op != "members":
            sent.append((op, consistency))
        create_call(call, session, endpoints, op, args, now, timeout_ms, consistency, *others, **options)

    monkeypatch.setattr(Call, "__init__", record)
    return sent


def test_transaction_without_writes_keeps_its_place_among_the_writes(client, requests):
    assert client.txn(when(KEY.exists()).then(KEY.get())).held
    assert [op for op, _ in requests] == ["txn"]
