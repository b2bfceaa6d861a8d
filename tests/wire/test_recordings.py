"""Every version starts on the data of earlier ones, and understands their messages.

`tests/data/RELEASE/` holds the data directory of a node of that release, and a frame of every peer message, client
request and reply (see `compatibility_fixtures.py`). A test that fails here shows an upgrade that would lose data or
split a cluster.
"""

import shutil
from unittest.mock import patch

import pytest
from compatibility_fixtures import (
    CHECKSUMS,
    CURRENT_FIXTURE,
    FIXTURES_DIR,
    IDS,
    LEASED_KEY,
    VALUES,
    find_modified_fixtures,
    fixture_dirs,
    pack_samples,
    read_frames,
    released_versions,
)
from real_node import embedded_node

from danube_raft import MetadataStore
from danube_raft.client.core.operation import SnapshotInfo
from danube_raft.errors import DanubeRaftError, from_wire
from danube_raft.wire import client, codec, peer
from danube_raft.wire.operations import OPERATIONS

every_recording = pytest.mark.parametrize("recording", fixture_dirs(), ids=lambda path: path.name)

CALLS = (
    lambda store: store.put("/a", 1), lambda store: store.put_with_ttl("/a", 1, 5), lambda store: store.delete("/a"),
    lambda store: store.delete_prefix("/a"), lambda store: store.compare_and_swap("/a", 1, 2),
    lambda store: store.allocate_monotonic_id("t", 9), lambda store: store.compact(300), lambda store: store.get("/a"),
    lambda store: store.get_prefix("/a"), lambda store: store.get_children("/"), lambda store: store.get_bulk("/a"),
    lambda store: store.status(), lambda store: store.members(), lambda store: store.digest(),
    lambda store: store.member_history(), lambda store: store.remove_member("a:1"),
    lambda store: store.digest_reports(7), lambda store: store.snapshot_take(7),
    lambda store: store.set_user("u", "/a"), lambda store: store.remove_user("u"), lambda store: store.whoami(),
    lambda store: store.add_user_key("u", "h", "k" * 40), lambda store: store.remove_user_key("u", "h"),
    lambda store: store.snapshot_chunk(SnapshotInfo(7, 2, 100, b""), 0),
)  # fmt: skip


class Unsent(Exception):
    """Aborts a call before it is sent."""


def readers():
    """How a client reads the result of each operation."""
    found = {}

    def call(request, *_, **__):
        found[request.op] = request.decode
        raise Unsent

    with MetadataStore("127.0.0.1:1") as store, patch.object(store, "_call", call):
        for method in CALLS:
            with pytest.raises(Unsent):
                method(store)
    return found


def test_the_recording_of_a_release_never_changes():
    if said := find_modified_fixtures():
        pytest.fail("\n".join(said), pytrace=False)


def test_each_change_to_the_recording_of_a_release_has_its_sentence(tmp_path):
    shutil.copy(FIXTURES_DIR / CHECKSUMS, tmp_path)
    folder = shutil.copytree(FIXTURES_DIR / "0.1.0", tmp_path / "0.1.0")
    (tmp_path / "9.0.0").mkdir()
    (tmp_path / "9.0.0" / "frames.txt").touch()
    assert released_versions(tmp_path) == released_versions()
    assert [said for said in find_modified_fixtures(tmp_path) if "0.1.0" in said] == []
    (folder / "frames.txt").write_text("")
    (folder / "node" / "format.json").unlink()
    (folder / "node" / "new").touch()
    assert [said.partition(":")[0] for said in find_modified_fixtures(tmp_path) if "0.1.0" in said] == [
        "tests/data/0.1.0/frames.txt has changed, but 0.1.0 is released",
        "tests/data/0.1.0/node/format.json is gone, but 0.1.0 is released",
        "tests/data/0.1.0/node/new was added, but 0.1.0 is released",
    ]


@every_recording
def test_a_node_starts_on_the_data_directory_and_serves_what_is_in_it(recording, tmp_path):
    data_dir = shutil.copytree(recording / "node", tmp_path / "data")
    with embedded_node(data_dir) as node, MetadataStore(node.endpoint) as store:
        assert {record.key: record.value for record in store.get_prefix("/recorded/")} == VALUES
        leased = store.get(LEASED_KEY)
        assert leased.lease > 0
        assert store.allocate_monotonic_id("recorded") == IDS + 1
        assert store.status()["purged_index"] > 0, "it began with the snapshot"


@every_recording
def test_the_frames_are_understood(recording):
    read_result = readers()
    for (kind, name), frame in read_frames(recording).items():
        if kind == "peer":
            _, message = peer.unpack(frame)
            assert type(message).__name__ == name
        elif kind == "request":
            assert client.check(codec.unpack(frame))[client.OP] == name
        else:
            for reply in client.unpack_replies(frame):
                status, result = reply[client.R_STATUS], reply[client.R_RESULT :]
                if status:
                    assert isinstance(from_wire(status, *result), DanubeRaftError)
                elif name in read_result:
                    read_result[name](result)


@every_recording
def test_the_maps_of_a_node_keep_their_fields(recording, danube_store):
    """Clients and monitoring systems look them up by name."""
    frames = read_frames(recording)
    (member, *_) = danube_store.members()
    for op, now in (
        ("status", danube_store.status()),
        ("whoami", danube_store.whoami()),
        ("members", member),
    ):
        (reply,) = client.unpack_replies(frames["reply", op])
        was = reply[client.R_RESULT][0] if op == "members" else reply[client.R_RESULT]
        assert was.keys() - now.keys() == set(), f"{op} had these fields in {recording.name}, and lacks them now"


def test_no_message_changes_by_accident():
    """Nodes and clients of other versions would misread it. After a change on purpose, run `scripts/record` with the number of the
    next release."""
    recorded = {key: frame for key, frame in read_frames(CURRENT_FIXTURE).items() if key[0] != "reply"}
    now = pack_samples()
    assert [name for kind, name in now if kind == "peer"] == [message.__name__ for message in peer.KINDS]
    assert {name for kind, name in now if kind == "request"} == set(OPERATIONS)
    assert now == recorded
