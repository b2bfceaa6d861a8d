"""Which keys are the waiters of a lock, and how the client reads their values."""

import pickle
from pathlib import Path

import pytest

from danube_raft.client.record import Record, sort_lock_queue
from danube_raft.client.value import JSON, RAW
from danube_raft.wire.byte_key import ByteKey
from danube_raft.wire.lock_keys import ends_with_lease_id, is_waiter


def test_waiters_match_table_shared_with_rust_client():
    lines = Path(__file__).with_name("lock_keys.txt").read_text(encoding="utf-8").splitlines()
    rows = [line.split(" ") for line in lines if not line.startswith("#")]
    assert {result for result, _, _ in rows} == {"waiter", "other"}
    for result, key, lease in rows:
        assert is_waiter("/a/", key, int(lease)) == (result == "waiter"), (key, lease)


def test_key_that_is_not_utf8_is_waiter_only_of_such_a_name():
    assert not is_waiter("/a/", ByteKey(b"/a/\xff"), 255)
    assert ends_with_lease_id(ByteKey(b"/\xff/ff"), 255)
    assert not ends_with_lease_id("ff", 255)


@pytest.mark.parametrize(
    ("codec", "raw", "value"),
    [(JSON, b'"b1"', "b1"), (JSON, b"b1", "b1"), (JSON, b"", None), (JSON, b"\xff", b"\xff"), (RAW, b"", b"")],
)
def test_value_of_any_waiter_can_be_read(codec, raw, value):
    record = Record("/a/b1", raw, 2, 2, 1, 0xB1, 0, codec)
    (leader,) = sort_lock_queue("/a", [record])
    assert (leader, leader.value, pickle.loads(pickle.dumps(leader)).value) == (record, value, value)
