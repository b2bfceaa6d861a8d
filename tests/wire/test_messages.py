"""Messages between processes and between nodes: how decoders handle other versions and garbage.

The golden bytes of local messages are in this file, and the bytes of peer messages in `tests/data/` (see
`test_compatibility_fixtures.py`). A test fails if any kind of message lacks them.
"""

import random

import pytest

from danube_raft.wire import local, peer
from danube_raft.wire.codec import Malformed, pack, unpack, unpack_stream
from danube_raft.wire.entry import (
    LEARNER,
    VOTER,
    Configuration,
    HardState,
    Member,
    MemberChangeRecord,
    pack_configuration,
    unpack_configuration,
)
from tests.support.compatibility.wire_samples import ENTRY, HEADER, PEER

CONFIGURATION = Configuration(
    (Member(1, VOTER, "a:1", "a:2"), Member(2, LEARNER, "b:1", "b:2")),
    (3,),
    (MemberChangeRecord(5, "removed", 4, "c:1", "why"),),
)

LOCAL_MESSAGES = [
    local.Propose(1, b"x"),
    local.ReadIndex(4),
    local.Applied(9),
    local.SnapshotDone(9, 3, b"c", 100, b"s", 70, b"k"),
    local.RequestSnapshot(9),
    local.StatusRequest(6),
    local.Committed((ENTRY,), 900),
    local.ProposeRejected(1, "no-leader", 0, True),
    local.ReadReady(4, -1),
    local.Role("leader", 3, 1, 10, 20, 8),
    local.SnapshotInstalled(9, 3),
    local.StatusReply(6, {"role": "leader"}),
    local.Write(1, 0, (ENTRY,), HardState(3, 1)),
    local.ReadLog(1, 9, 100),
    local.Purge(9, 70, b"k"),
    local.InstallPoint(2, 9, 3, b"c", 70, b"k"),
    local.Recovered(HardState(3, 1), 0, 0, 9, 1_000, ((1, 3),), ((1, b"c"),), 44),
    local.Durable(2),
    local.LogChunk(1, ()),
    local.Ready("kv", 44),
    local.ProgressReport(8, "checking the log"),
    local.StatusReport({}),
    local.FailureReport(151, "bad"),
    local.Stop(),
    local.CheckSnapshot(9, 3),
    local.SnapshotUnusable(9, 3),
    local.SnapshotsFound(((9, 3), (4, 2)), "v2", "x"),
    local.GetChain(9),
    local.LoadSnapshot(9, 3),
    local.ReadChunk(9, 3, 4, 100),
    local.StageChunk(9, 3, b"c", 100, b"s", 4, b"data"),
    local.Chain(9, 3, b"c"),
    local.Chunk(9, 3, 4, b"data"),
    local.ChunkStaged(9, 3, 8, False),
    local.SpaceStatus(True, 9),
    local.FreeSpace(9),
    local.FileCheck("mark"),
    local.LeaderRequest(9, ("remove", 4)),
    local.LeaderResult(9, (0, "x")),
    local.TransferLeadership(),
    local.TransferLeadershipReply(True),
    local.CommitIndex(9),
    local.SupervisorReport({"restarts": 1}),
    local.MetricsRequest(),
    local.MetricsReply(b"up 1"),
    local.GetOutline(2, 6, 9),
    local.Outline(2, 6, 9, b"t", 10, b"c"),
    local.Unused47(),
    local.Unused48(),
    local.FetchReport(9, 7, "status"),
    local.PackedReport((7, 2, 9), b"\x80"),
    local.BuildReport((7, 2, 9), "status", {"term": 3}),
    local.MemoryCapacity(9, 4),
    local.KeyRecipients(("a:1", "b:2")),
    local.DiskTest(),
    local.Faults(((1, ("mark",)),), True),
    local.Received(1),
]  # fmt: skip


def test_every_local_message_round_trips():
    assert [type(message) for message in LOCAL_MESSAGES] == list(local.KINDS)
    assert local.unpack(local.pack(5, LOCAL_MESSAGES, 7)) == (5, LOCAL_MESSAGES, 7)


@pytest.mark.parametrize("message", PEER, ids=lambda message: type(message).__name__)
def test_peer_decoder_ignores_unknown_trailing_fields(message):
    """Otherwise all other nodes would reject the first node of a rolling upgrade."""
    frame = peer.pack(HEADER, message)
    assert peer.unpack(frame) == (HEADER, message)
    assert peer.unpack(pack((*unpack(frame), 7, ("new", (b"", None))))) == (HEADER, message)


@pytest.mark.parametrize("message", [peer.Heartbeat(5, 7, 1_000), peer.HeartbeatReply(5, 9, 4, True)])
def test_omitted_peer_message_fields_get_defaults(message):
    """Otherwise all other nodes would reject the last node of a rolling upgrade. `low_space` acts as a new field."""
    older_fields = unpack(peer.pack(HEADER, message))[: -len(message._field_defaults)]
    assert peer.unpack(pack(older_fields)) == (HEADER, message)
    with pytest.raises(Malformed):
        peer.unpack(pack(older_fields[:-1]))


def test_configuration_round_trips_and_rejects_invalid_payloads():
    packed = pack_configuration(CONFIGURATION)
    assert unpack_configuration(packed) == CONFIGURATION
    assert CONFIGURATION.voters == (1,)
    extended_fields = [
        [[*member, "new"] for member in CONFIGURATION.members],
        CONFIGURATION.outgoing,
        [[*change, "new"] for change in CONFIGURATION.history],
        7,
    ]
    assert unpack_configuration(pack(extended_fields)) == CONFIGURATION
    for invalid_payload in (
        b"",
        b"\x90",
        pack([[[1, "king", "a", "b"]], [], []]),
        pack([[], ["x"], []]),
        pack([[], [], [4]]),
        pack(7),
    ):
        with pytest.raises(Malformed):
            unpack_configuration(invalid_payload)


@pytest.mark.parametrize(
    "fields",
    [
        (2, 0, 77, 1, 2, 3, 4, 4, 9, 3),
        (1, 0, 77, 1, 2, 3, 4, 4, 9),
        (1, 0, 77, 1, 2, 3, 4, 4, 9, "3"),
        (1, 0, 77, 1, 2, 3, -4, 4, 9, 3),
        (1, 99, 77, 1, 2, 3, 4),
        (1, -1, 77, 1, 2, 3, 4),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 3, 1, 1, 1, [7, 2, 5], "text"]]),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 3, 1, 1, 1, [7, 2], b""]]),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[10, 3, 1, 1, 1, [7, 2, 5], b""]]),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 2, 1, 1, 1, [7, 2, 5], b""]]),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 4, 1, 1, 1, [7, 2, 5], b""]]),
        (1, 4, 77, 1, 2, 3, 4, -8, 3, 7, 1_000, []),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 3, 2, 1, 1, [7, 2, 5], b"x"]]),
        (1, 6, 77, 1, 2, 1 << 53, 4, 9, 8, 7),
        (1, 3, 77, 1, 2, 3, 4, 1),
        (1, 13, 77, 1, 2, 3, 4, [7, 2, -5]),
        (1, 13, 77, 1, 2, 3, 4, [7, 2, 1 << 63]),
        (1, 14, 77, 1, 2, 3, 4, [7, 2, 5], 1 << 63),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 3, 1, 1, 1, [7, 2, 5], b"", "new"]]),
        (1, 4, 77, 1, 2, 3, 4, 8, 3, 7, 1_000, [[9, 3, 1, 1 << 63, 1, [7, 2, 5], b""]]),
        ("1", 0),
        7,
    ],
)
def test_invalid_peer_message_is_rejected(fields):
    with pytest.raises(Malformed):
        peer.unpack(pack(fields))


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x92\x01", b"\x01\x01", b"\xa2\xff\xff", b"\x91" * 3_000 + b"\x01",
                                  b"\xd4\x05\x00", b"\xd6\xff\x00\x00\x00\x00", b"\x81\x91\x01\x01"])  # fmt: skip
def test_unpack_rejects_anything_but_one_plain_msgpack_object(data):
    with pytest.raises(Malformed):
        unpack(data)
    if data not in (b"", b"\x01\x01"):
        with pytest.raises(Malformed):
            list(unpack_stream(data))


def test_deeply_nested_peer_version_is_malformed():
    """An error message that quoted the value would crash the process with a RecursionError."""
    with pytest.raises(Malformed):
        peer.unpack(b"\x97" + b"\x91" * 1_015 + b"\x01" * 7)


@pytest.mark.slow
def test_random_and_corrupt_frames_raise_only_malformed():
    """10^5 inputs: pure noise, and well-formed frames with a few bytes changed or cut."""
    rng = random.Random(20261123)
    frames = [local.pack(5, [message]) for message in LOCAL_MESSAGES] + [peer.pack(HEADER, message) for message in PEER]
    rejected_count = 0
    for iteration in range(100_000):
        if iteration % 4 == 0:
            data = rng.randbytes(rng.randrange(40))
        else:
            corrupt_frame = bytearray(rng.choice(frames))
            for _ in range(rng.randrange(1, 4)):
                corrupt_frame[rng.randrange(len(corrupt_frame))] = rng.randrange(256)
            data = bytes(corrupt_frame[: rng.randrange(1, len(corrupt_frame) + 1)])
        try:
            peer.unpack(data)
        except Malformed:
            rejected_count += 1
    assert rejected_count > 50_000


@pytest.mark.parametrize("message", PEER, ids=lambda message: type(message).__name__)
def test_boot_nonce_follows_all_fields_of_any_version(message):
    header, fields = HEADER._replace(boot_nonce=99), peer.to_array(HEADER, message)
    assert peer.pack(header, message) == pack((*fields, None, 99))
    for later_fields in ((), ("a later field", 5)):
        assert peer.unpack(pack((*fields, *later_fields, None, 99))) == (header, message)


def test_local_frame_without_messages_is_valid():
    """An idle edge sends it as a keep-alive."""
    assert local.unpack(local.pack(3, [], 7)) == (3, [], 7)
