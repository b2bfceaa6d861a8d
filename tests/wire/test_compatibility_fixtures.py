"""Every version starts on the data of all releases, and understands the messages of those that it can run beside.

`compatibility_fixtures.py` describes the recordings in `tests/data/RELEASE/`. A test that fails here shows an upgrade
that would lose data or split a cluster.
"""

import shutil
from unittest.mock import patch

import pytest

from danube_raft import MetadataStore
from danube_raft.client.core.operation import SnapshotInfo
from danube_raft.errors import DanubeRaftError, from_wire
from danube_raft.wire import client, codec, peer
from danube_raft.wire.operations import OPERATIONS
from tests.support.compatibility.compatibility_fixtures import (
    CHECKSUMS,
    CURRENT_FIXTURE,
    FIXTURES_DIR,
    IDS,
    LEASED_KEY,
    VALUES,
    current_formats,
    find_modified_fixtures,
    fixture_dirs,
    interface_dirs,
    pack_samples,
    read_frames,
    recorded_formats,
    released_versions,
)
from tests.support.compatibility.converted_fixture import (
    ARCHIVE,
    LEASE_ID,
    NODE_VALUES,
    OLD_REVISION,
    unpack_converted_dir,
)
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode
from tests.support.nodes.real_node import embedded_node

every_recording = pytest.mark.parametrize("recording", interface_dirs(), ids=lambda path: path.name)

CLIENT_CALLS = (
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


class CallAborted(Exception):
    """Aborts a call before it is sent."""


def collect_result_decoders():
    """Return the client's result decoder for each operation."""
    decoders = {}

    def call(request, *_, **__):
        decoders[request.op] = request.decode
        raise CallAborted

    with MetadataStore("127.0.0.1:1") as store, patch.object(store, "_call", call):
        for method in CLIENT_CALLS:
            with pytest.raises(CallAborted):
                method(store)
    return decoders


def test_released_fixtures_are_unchanged():
    if problems := find_modified_fixtures():
        pytest.fail("\n".join(problems), pytrace=False)


def test_fixture_check_reports_changed_missing_and_added_files(tmp_path):
    shutil.copy(FIXTURES_DIR / CHECKSUMS, tmp_path)
    directory = shutil.copytree(FIXTURES_DIR / "0.11.0", tmp_path / "0.11.0")
    (tmp_path / "9.0.0").mkdir()
    (tmp_path / "9.0.0" / "frames.txt").touch()
    assert released_versions(tmp_path) == released_versions()
    assert [problem for problem in find_modified_fixtures(tmp_path) if "0.11.0" in problem] == []
    (directory / "frames.txt").write_text("")
    (directory / "node" / "format.json").unlink()
    (directory / "node" / "new").touch()
    assert [problem.partition(":")[0] for problem in find_modified_fixtures(tmp_path) if "0.11.0" in problem] == [
        "tests/data/0.11.0/frames.txt has changed, but 0.11.0 is released",
        "tests/data/0.11.0/node/format.json is gone, but 0.11.0 is released",
        "tests/data/0.11.0/node/new was added, but 0.11.0 is released",
    ]


@pytest.mark.parametrize(
    "recording", [path for path in fixture_dirs() if (path / "node").exists()], ids=lambda path: path.name
)
def test_node_starts_on_released_data_directory_and_serves_it(recording, tmp_path):
    data_dir = shutil.copytree(recording / "node", tmp_path / "data")
    with embedded_node(data_dir) as node, MetadataStore(node.endpoint) as store:
        assert {record.key: record.value for record in store.get_prefix("/recorded/")} == VALUES
        leased_record = store.get(LEASED_KEY)
        assert leased_record.lease > 0
        assert store.allocate_monotonic_id("recorded") == IDS + 1
        assert store.status()["purged_index"] > 0, "the node started from the snapshot"


@pytest.mark.process
@pytest.mark.parametrize(
    "recording", [path for path in fixture_dirs() if (path / ARCHIVE).exists()], ids=lambda path: path.name
)
def test_node_serves_directory_that_a_release_converted_from_etcd(recording, tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        unpack_converted_dir(recording, host.data_dir)
        hosts.run(*DANUBE_RAFT)
        *_, records = host.read_state()
        assert {record["key"]: record["value"] for record in records} == {
            encode(key): encode(value) for key, value in NODE_VALUES.items()
        }
        assert host.call("kv/range", key=encode("key"), revision=OLD_REVISION)["kvs"][0]["value"] == encode("old")
        assert host.call("lease/timetolive", ID=LEASE_ID, keys=True)["keys"] == [encode("leased")]
        assert host.call("auth/user/list")["users"] == ["root"]


@every_recording
def test_recorded_frames_are_decoded(recording):
    result_decoders = collect_result_decoders()
    for (kind, name), frame in read_frames(recording).items():
        if kind == "peer":
            _, message = peer.unpack(frame)
            assert type(message).__name__ == name or name in ("MeasureLatency", "LatencyReport", "PingReply")
            assert not (isinstance(message, peer.NodeInfo) and message.is_too_old)
        elif kind == "request":
            assert client.check(codec.unpack(frame))[client.OP] == name
        else:
            for reply in client.unpack_replies(frame):
                status, result = reply[client.REPLY_STATUS], reply[client.REPLY_RESULT :]
                if status:
                    assert isinstance(from_wire(status, *result), DanubeRaftError)
                elif name in result_decoders:
                    result_decoders[name](result)


@every_recording
def test_status_maps_keep_fields_of_earlier_releases(recording, danube_store):
    """Clients and monitoring systems read the fields by name."""
    frames = read_frames(recording)
    (member, *_) = danube_store.members()
    for op, current_map in (
        ("status", danube_store.status()),
        ("whoami", danube_store.whoami()),
        ("members", member),
    ):
        (reply,) = client.unpack_replies(frames["reply", op])
        recorded_map = reply[client.REPLY_RESULT][0] if op == "members" else reply[client.REPLY_RESULT]
        assert recorded_map.keys() - current_map.keys() == set(), (
            f"{op} had these fields in {recording.name}, and lacks them now"
        )


def test_message_encodings_match_current_compatibility_fixture():
    """Other versions would misread a changed message. After an intended change, run `scripts/record NEXT_RELEASE`."""
    recorded_frames = {key: frame for key, frame in read_frames(CURRENT_FIXTURE).items() if key[0] != "reply"}
    current_frames = pack_samples()
    assert [name for kind, name in current_frames if kind == "peer"] == [message.__name__ for message in peer.KINDS]
    assert {name for kind, name in current_frames if kind == "request"} == set(OPERATIONS)
    assert current_frames == recorded_frames


def test_stored_data_is_recorded_for_current_formats_and_feature_level():
    assert recorded_formats() == current_formats(), "run `scripts/record NEXT_RELEASE`"
