"""Reads of a history that was imported from etcd."""

import pytest
from kv_driver import Driver

from danube_raft.etcd_file import protobuf, revisions
from danube_raft.etcd_file.buckets import TOMBSTONE, pack_revision
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import encode


def put(key, created, revision, version, value=b"v"):
    return pack_revision(revision), protobuf.encode(key, created, revision, version, value, 0)


def delete(key, revision):
    return pack_revision(revision) + TOMBSTONE, protobuf.encode(key)


@pytest.mark.parametrize(
    ("compaction_revision", "items"),
    [
        (0, [put(b"/k", 3, 3, 1), put(b"/k", 3, 4, 2, b"too large"), put(b"/k", 3, 5, 3)]),
        (4, [put(b"/k", 3, 5, 3)]),
        (4, [delete(b"/k", 5)]),
    ],
    ids=["skipped version", "oldest event is an update", "oldest event is a delete"],
)
def test_past_counts_match_the_records_if_a_previous_version_is_missing(
    monkeypatch, compaction_revision, items
):
    monkeypatch.setattr(revisions, "MAX_VALUE_BYTES", 5)
    store = Driver()
    items = [put(b"/a", 2, 2, 1), *items, put(b"/z", 6, 6, 1)]
    store.machine.history = revisions.RevisionReader(0, {}).read(items, compaction_revision)
    store.machine = restore(encode(store.machine))
    for revision in range(max(compaction_revision, 1), 7):
        records = store.read("range", "/", None, None, revision)[0]
        assert store.read("range", "/", None, None, revision, False, True)[3] == len(records), revision
