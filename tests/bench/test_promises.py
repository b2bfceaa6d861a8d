"""The checks of `broker-day`, `danube`, `slow-watcher` and `big-delete` detect the violations that they are meant to
detect.
"""

import pytest

from danube_raft import Event, Record
from danube_raft.client.value import JSON
from tests.bench.broker_day import Owners
from tests.bench.broker_mix import Seen
from tests.bench.bystanders import Write, waits_between
from tests.bench.promises import BrokenPromise
from tests.bench.slow_watcher import check_slow


def change(kind, key, version=1):
    return Event(kind, Record(key, b"1", 1, 7, version, 0, 0, JSON), None)


PUT, DELETE = change("put", "/topics/broker2/t1"), change("delete", "/topics/broker1/t1")


def owners():
    """Broker 1 owns the topic t1."""
    known = Owners()
    known.take([change("put", "/topics/broker1/t1"), change("put", "/brokers/broker1")])
    return known


def test_a_topic_changes_its_owner_in_one_revision():
    known = owners()
    known.take([DELETE, PUT])
    assert (known.count("broker1"), known.count("broker2")) == (0, 1)


@pytest.mark.parametrize("half", [PUT, DELETE])
def test_a_topic_with_two_owners_or_none_is_noticed(half):
    """As if it were moved by a put and a delete."""
    with pytest.raises(BrokenPromise, match="revision 7"):
        owners().take([half])


@pytest.mark.parametrize("wrong", [change("put", "/a", 2), change("put", "/a", 4), change("delete", "/b")])
def test_a_watch_that_repeats_or_skips_a_change_is_noticed(wrong):
    seen = Seen([change("put", "/a", 1).record])
    seen.take(change("put", "/a", 2))
    with pytest.raises(BrokenPromise, match=f"of {wrong.key}, a watch"):
        seen.take(wrong)


def test_a_key_begins_anew_after_its_end():
    seen = Seen([change("put", "/a", 5).record])
    seen.take(change("delete", "/a"))
    seen.take(change("put", "/a", 1))
    assert seen.versions == {"/a": 1}


def test_a_slow_watcher_may_miss_only_what_it_is_told():
    assert check_slow(["event 2", "event 3", "compacted 8", "event 9"]) == (3, 1)
    with pytest.raises(BrokenPromise, match="revision 9, but 8"):
        check_slow(["event 2", "compacted 7", "event 9"])


def test_a_write_that_was_sent_before_a_large_delete_waits_for_it_too():
    writes = [Write(1.0, 0.5, 7), Write(1.9, 3.0, 8), Write(2.5, 0.1, 9), Write(3.0, 0.2, 10)]
    assert waits_between(writes, began=2.0, ended=3.0) == [0.1, 3.0]
