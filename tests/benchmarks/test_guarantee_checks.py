"""The checks of `broker-day`, `danube`, `slow-watcher` and `big-delete` detect violated guarantees."""

import pytest

from danube_raft import Event, Record
from danube_raft.client.value import JSON
from tests.benchmarks.background_clients import Write, latencies_between
from tests.benchmarks.broker_failover import TopicOwners
from tests.benchmarks.broker_load import VersionTracker
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.slow_watcher import check_slow_watcher_output


def make_event(kind, key, version=1):
    return Event(kind, Record(key, b"1", 1, 7, version, 0, 0, JSON), None)


PUT, DELETE = make_event("put", "/topics/broker2/t1"), make_event("delete", "/topics/broker1/t1")


def initial_owners():
    """Broker 1 owns the topic t1."""
    owners = TopicOwners()
    owners.apply([make_event("put", "/topics/broker1/t1"), make_event("put", "/brokers/broker1")])
    return owners


def test_topic_owner_check_accepts_owner_change_within_one_revision():
    owners = initial_owners()
    owners.apply([DELETE, PUT])
    assert (owners.count("broker1"), owners.count("broker2")) == (0, 1)


@pytest.mark.parametrize("event", [PUT, DELETE])
def test_topic_owner_check_rejects_topic_with_two_owners_or_none(event):
    """A move with a separate put and delete would produce such a revision."""
    with pytest.raises(GuaranteeViolation, match="revision 7"):
        initial_owners().apply([event])


@pytest.mark.parametrize(
    "bad_event", [make_event("put", "/a", 2), make_event("put", "/a", 4), make_event("delete", "/b")]
)
def test_version_tracker_rejects_repeated_or_skipped_change(bad_event):
    tracker = VersionTracker([make_event("put", "/a", 1).record])
    tracker.apply(make_event("put", "/a", 2))
    with pytest.raises(GuaranteeViolation, match=f"of {bad_event.key}, a watch"):
        tracker.apply(bad_event)


def test_version_tracker_expects_version_1_for_recreated_key():
    tracker = VersionTracker([make_event("put", "/a", 5).record])
    tracker.apply(make_event("delete", "/a"))
    tracker.apply(make_event("put", "/a", 1))
    assert tracker.versions == {"/a": 1}


def test_slow_watcher_check_allows_missing_revisions_only_if_compacted():
    assert check_slow_watcher_output(["event 2", "event 3", "compacted 8", "event 9"]) == (3, 1)
    with pytest.raises(GuaranteeViolation, match="revision 9, but 8"):
        check_slow_watcher_output(["event 2", "compacted 7", "event 9"])


def test_latency_window_includes_write_in_flight_when_window_starts():
    writes = [Write(1.0, 0.5, 7), Write(1.9, 3.0, 8), Write(2.5, 0.1, 9), Write(3.0, 0.2, 10)]
    assert latencies_between(writes, started_at=2.0, ended_at=3.0) == [0.1, 3.0]
