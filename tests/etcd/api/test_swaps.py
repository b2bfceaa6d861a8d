"""Which transactions the etcd port sends to the node as a compare-and-swap. A real etcd is not needed."""

import pytest

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.txn import txn
from danube_raft.wire.key_operations import CompareAndSwapOp

KEY = b"/registry/pods/a"


def first_operation(compare=None, put=None):
    request = messages.TxnRequest(
        compare=[{"key": KEY, "target": 2, "mod_revision": 7, **(compare or {})}],
        success=[{"request_put": {"key": KEY, "value": b"v", **(put or {})}}],
        failure=[{"request_range": {"key": KEY}}],
    )
    return next(txn(request))[0]


def test_update_of_kubernetes_is_a_swap():
    assert first_operation() == CompareAndSwapOp(KEY, 7, b"v", ttl_ms=None)


@pytest.mark.parametrize(
    "change",
    [
        {"put": {"lease": 5}},
        {"put": {"prev_kv": True}},
        {"put": {"key": b"other"}},
        {"compare": {"result": 1}},
        {"compare": {"range_end": b"z"}},
    ],
    ids=str,
)
def test_similar_transaction_is_no_swap(change):
    assert not isinstance(first_operation(**change), CompareAndSwapOp)
