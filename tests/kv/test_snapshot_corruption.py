"""Malformed snapshots are rejected with a reason.

On-disk corruption does not reach this layer, because the file's checksums detect it (see
`tests/storage/test_snapshot_file.py`).
"""

import random

import pytest

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.kv import snapshot
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.audit import Audit, Block
from danube_raft.kv.expired_sessions import ExpiredSessions
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.restorer import restore
from danube_raft.wire import codec
from danube_raft.wire.user_operations import RoleAddOp, UserCreateOp
from tests.support.kv.kv_snapshots import encode_snapshot, populated_machine


@pytest.fixture(scope="module")
def full_snapshot():
    """A snapshot that has items in every section."""
    machine = populated_machine()
    machine.set_feature_level(FEATURE_LEVEL)
    machine.sessions.expired = ExpiredSessions((client_id, 1, 2, 1) for client_id in range(100, 103))
    machine.audit = Audit(Block.pack([(revision, revision, 5, 0, b"local app")]) for revision in range(2, 5))
    machine.alarms = Alarms((member, "nospace") for member in range(3))
    for name in "abc":
        machine.users.change_accounts(UserCreateOp(name, b"hash", b"s" * 32))
        machine.users.change_accounts(RoleAddOp(name))
    data = encode_snapshot(machine)
    assert min(next(codec.unpack_stream(data[1:]))[-1]) > 2
    return data


def with_header_field(data, field, value):
    """Return the same snapshot with a changed header field."""
    fields, *blocks = codec.unpack_stream(data[1:])
    header = snapshot.SnapshotHeader(*fields)._replace(**{field: value})
    return data[:1] + b"".join(map(codec.pack, (header, *blocks)))


def test_truncated_snapshot_is_rejected(full_snapshot):
    for size in range(0, len(full_snapshot), 7):
        with pytest.raises(Corrupt):
            restore([full_snapshot[:size]])
    with pytest.raises(Corrupt, match="corrupt at byte"):
        restore([full_snapshot, b"\xc1"])


def test_newer_format_is_distinguished_from_corruption(full_snapshot):
    with pytest.raises(NewerFormat, match="format 2, but this version reads only up to 1"):
        restore([b"\x02" + full_snapshot[1:]])
    with pytest.raises(Corrupt, match="zeroed"):
        restore([b"\0" + full_snapshot[1:]])


@pytest.mark.parametrize("section", range(len(snapshot.SECTION_NAMES)))
def test_wrong_item_count_error_names_section(full_snapshot, section):
    counts = list(next(codec.unpack_stream(full_snapshot[1:]))[-1])
    name = snapshot.SECTION_NAMES[section]
    for delta in (1, -2):
        counts[section] += delta
        with pytest.raises(Corrupt, match=rf"section '{name}' has \d+ items, not {counts[section]}$"):
            restore([with_header_field(full_snapshot, "counts", tuple(counts))])


@pytest.mark.parametrize("field", ["state_bytes", "event_bytes", "cached_result_bytes"])
def test_state_size_mismatch_is_rejected(full_snapshot, field):
    with pytest.raises(Corrupt, match="the sizes of the state are"):
        restore([with_header_field(full_snapshot, field, 1)])


@pytest.mark.slow
def test_random_corruption_raises_only_corrupt_or_newer_format(full_snapshot):
    """A node that finds a snapshot corrupt loads the previous snapshot."""
    rng = random.Random(5)
    rejected_count = 0
    for _ in range(500):
        data = bytearray(full_snapshot)
        data[rng.randrange(1, len(data))] = rng.randrange(256)
        try:
            restore([bytes(data)])
        except (Corrupt, NewerFormat):
            rejected_count += 1
    assert rejected_count > 100
    for body in (b"", b"\x05", b"\x90", b"\x80", b"\x91" * 100_000):
        with pytest.raises(Corrupt):
            restore([full_snapshot[:1], body])


@pytest.mark.parametrize("change", [("cluster_ms", 1), ("counts", ()), ("feature_level", 1_000)])
def test_restore_has_no_outcome_before_file_checksum_is_verified(full_snapshot, change):
    def read():
        yield with_header_field(full_snapshot, *change)
        raise Corrupt("the file does not match its SHA-256")

    with pytest.raises(Corrupt, match="does not match its SHA-256"):
        restore(read())


def test_block_after_the_last_section_is_rejected(full_snapshot):
    with pytest.raises(Corrupt, match="section 0 is out of order"):
        restore([full_snapshot, codec.pack((0, ()))])
