"""Malformed snapshots are rejected with a reason.

On-disk corruption does not reach this layer, because the file's checksums detect it (see
`tests/storage/test_snapshot_file.py`).
"""

import random

import pytest
from kv_snapshots import encode_snapshot, populated_machine

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.kv import restorer, snapshot
from danube_raft.kv.alarms import Alarms
from danube_raft.kv.restorer import restore
from danube_raft.wire import codec
from danube_raft.wire.user_operations import RoleAddOp, UserCreateOp


@pytest.fixture(scope="module")
def rich():
    """A snapshot that has items in every section."""
    machine = populated_machine()
    machine.set_feature_level(3)
    machine.alarms = Alarms((member, "nospace") for member in range(3))
    for name in "abc":
        machine.users.change_accounts(UserCreateOp(name, b"hash", b"s" * 32))
        machine.users.change_accounts(RoleAddOp(name))
    data = encode_snapshot(machine)
    assert min(next(codec.unpack_stream(data[1:]))[-1]) > 2
    return data


def changed(data, field, value):
    """Return the same snapshot with a changed header field."""
    fields, *blocks = codec.unpack_stream(data[1:])
    header = snapshot.SnapshotHeader(*fields)._replace(**{field: value})
    return data[:1] + b"".join(map(codec.pack, (header, *blocks)))


def test_a_snapshot_that_is_cut_short_anywhere_is_refused(rich):
    for size in range(0, len(rich), 7):
        with pytest.raises(Corrupt):
            restore([rich[:size]])
    with pytest.raises(Corrupt, match="corrupt at byte"):
        restore([rich, b"\xc1"])


def test_a_newer_format_is_told_apart_from_damage(rich):
    with pytest.raises(NewerFormat, match="format 2, but this version reads only up to 1"):
        restore([b"\x02" + rich[1:]])
    with pytest.raises(Corrupt, match="zeroed"):
        restore([b"\0" + rich[1:]])


@pytest.mark.parametrize("section", range(len(snapshot.SECTIONS)))
def test_a_section_with_too_few_or_too_many_items_is_named(rich, section):
    counts = list(next(codec.unpack_stream(rich[1:]))[-1])
    name = snapshot.SECTIONS[section]
    for more in (1, -2):
        counts[section] += more
        with pytest.raises(Corrupt, match=rf"section '{name}' has \d+ items, not {counts[section]}$"):
            restore([changed(rich, "counts", tuple(counts))])


@pytest.mark.parametrize("field", ["state_bytes", "event_bytes", "cached_result_bytes"])
def test_a_state_of_another_size_than_the_header_says_is_refused(rich, field):
    with pytest.raises(Corrupt, match="the sizes of the state are"):
        restore([changed(rich, field, 1)])


def test_whatever_else_is_no_state_is_corrupt_and_not_a_crash(rich):
    """A node that finds a snapshot corrupt loads the previous snapshot."""
    rng = random.Random(5)
    refused = 0
    for _ in range(500):
        data = bytearray(rich)
        data[rng.randrange(1, len(data))] = rng.randrange(256)
        try:
            restore([bytes(data)])
        except (Corrupt, NewerFormat):
            refused += 1
    assert refused > 100
    for body in (b"", b"\x05", b"\x90", b"\x80", b"\x91" * 100_000):
        with pytest.raises(Corrupt):
            restore([rich[:1], body])


def test_nothing_is_built_before_the_last_checksum_has_matched(rich, monkeypatch):
    def read():
        yield rich
        raise Corrupt("the file does not match its SHA-256")

    monkeypatch.setattr(restorer, "_restore_machine", None)
    with pytest.raises(Corrupt, match="does not match its SHA-256"):
        restore(read())
