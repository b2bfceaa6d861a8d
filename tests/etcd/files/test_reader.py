"""Reading the files of real etcd releases, intact and corrupt."""

import fcntl
import os
import random

import pytest

from danube_raft.errors import Corrupt, DataDirInUse, NewerFormat
from danube_raft.etcd.files import buckets, protobuf
from danube_raft.etcd.files.bolt_pages import BRANCH_PAGE, META_BYTES, PAGE_HEADER, SHA256_BYTES, BoltMeta
from danube_raft.etcd.files.bolt_writer import PAGE_BYTES, write_bolt
from danube_raft.etcd.files.reader import MAX_KEYS_IN_WARNINGS, PUT_OVERHEAD_BYTES, read_etcd_file, shortened_key_hint
from danube_raft.kv.accounts import Permission
from danube_raft.kv.restorer import restore
from danube_raft.offline.recover import read_snapshot
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from danube_raft.wire.passwords import verify_password
from tests.support.etcd.etcd_files import NAMES, EditableFile, extract_real_file, write_snapshot_file
from tests.support.kv.kv_driver import dump, list_chains
from tests.support.kv.kv_snapshots import encode_snapshot

LEASE = 2**64 - 2
FUZZ_ROUNDS = 300


@pytest.mark.parametrize("name", NAMES)
def test_file_of_each_etcd_release_is_read_completely(tmp_path, name):
    loaded = load_native_or_etcd_snapshot(extract_real_file(tmp_path, name))
    machine, history = loaded.machine, loaded.machine.history
    assert (loaded.is_from_etcd, loaded.unsupported) == (True, ())
    assert len(loaded.warnings) == name.endswith(".db")
    assert (history.revision, history.compaction_revision, len(history.records)) == (11, 4, 123)
    assert history.records["/a"][:6] == ("/a", b"3", 2, 6, 3, 0)
    assert history.records["/big"][1] == b"x" * 9_000
    assert (history.record_at("/a", 5)[1], history.record_at("/b", 9)[1], history.record_at("/b", 10)) == (
        b"2",
        b"1",
        None,
    )
    # etcd 3.4.23 drops a delete at its compaction revision, and later releases keep it.
    oldest_revisions = [] if name.startswith("3.4.") else [5]
    assert [event[3] for event in history.events] == [*oldest_revisions, 6, 7, 8, 9, 10, *[11] * 120]
    (lease,) = machine.leases.all()
    assert (lease.id, lease.ttl_ms, lease.deadline_ms) == (LEASE, 600_000, 600_000)
    assert list(lease.keys) == [b"\xff\0"]
    accounts = machine.users.accounts
    assert accounts.is_enabled
    assert accounts.roles["app"] == (
        Permission(b"/a", b"", "read"),
        Permission(b"/app/", b"/app0", "readwrite"),
    )
    assert (accounts.by_name["alice"].roles, accounts.by_name["cert"].password_hash) == (("app",), None)
    assert verify_password(b"alicepw", accounts.by_name["alice"].password_hash)
    assert len({account.secret for account in accounts.by_name.values()}) == 3
    assert dump(restore([encode_snapshot(machine)])) == dump(machine)


def test_unusable_password_hash_causes_warning(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    costly_hash = b"$2a$16$" + b"." * 53
    file[buckets.USERS][b"slow"] = protobuf.encode(b"slow", costly_hash)
    loaded = load_native_or_etcd_snapshot(file.save())
    (warning,) = [text for text in loaded.warnings if "cannot log in" in text]
    assert "slow" in warning
    assert "$2a$" not in warning
    assert loaded.machine.users.accounts.by_name["slow"].password_hash == costly_hash


def test_values_above_the_request_limit_are_kept_with_warnings(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"/fits", bytes(DEFAULT_MAX_REQUEST_BYTES - PUT_OVERHEAD_BYTES - len(b"/fits")))
    file.put(b"/shrunk", bytes(DEFAULT_MAX_REQUEST_BYTES))
    file.put(b"/shrunk", b"1")
    for number in range(MAX_KEYS_IN_WARNINGS + 2):
        file.put(b"/large/%02d" % number, bytes(DEFAULT_MAX_REQUEST_BYTES))
    loaded = load_native_or_etcd_snapshot(file.save())
    *key_warnings, summary_warning = loaded.list_warnings(DEFAULT_MAX_REQUEST_BYTES)[len(loaded.warnings) :]
    assert [text.split("'")[1] for text in key_warnings] == [
        f"/large/{number:02}" for number in range(MAX_KEYS_IN_WARNINGS)
    ]
    assert "2 more keys" in summary_warning
    required_bytes = int(summary_warning.rpartition(" ")[2])
    assert read_snapshot(file.path, max_request_bytes=required_bytes).warnings == loaded.warnings
    assert not any("not rewritten" in text for text in loaded.warnings)
    assert len(loaded.machine.history.records["/large/11"][1]) == DEFAULT_MAX_REQUEST_BYTES


def test_state_has_the_requested_feature_level(tmp_path):
    with extract_real_file(tmp_path, "3.7.4.db").open("rb") as file:
        assert read_etcd_file(file.fileno(), feature_level=4).machine.feature_level == 4


def test_file_locked_by_etcd_is_rejected(tmp_path):
    path = extract_real_file(tmp_path, "3.7.4.db")
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(DataDirInUse, match="stop etcd"):
            load_native_or_etcd_snapshot(path)


@pytest.mark.parametrize("page", [0, 1])
def test_file_with_only_one_valid_meta_page_is_readable(tmp_path, page):
    path = extract_real_file(tmp_path, "3.4.23.db")
    data = bytearray(path.read_bytes())
    data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = bytes(PAGE_BYTES)
    path.write_bytes(data)
    loaded = load_native_or_etcd_snapshot(path)
    assert "one meta page is corrupt" in loaded.warnings[1]
    assert loaded.machine.history.records["/a"][1] == b"3"


@pytest.mark.parametrize("newer_page", [0, 1])
def test_meta_page_with_higher_transaction_id_is_used(tmp_path, newer_page):
    path = EditableFile(extract_real_file(tmp_path)).save()
    data = bytearray(path.read_bytes())
    meta = BoltMeta.unpack(bytes(data[PAGE_HEADER.size : PAGE_HEADER.size + META_BYTES]))
    for page, fields in ((newer_page, {"transaction_id": 8}), (1 - newer_page, {"transaction_id": 7, "root_page": 0})):
        start = page * PAGE_BYTES + PAGE_HEADER.size
        data[start : start + META_BYTES] = meta._replace(**fields).pack()
    path.write_bytes(data)
    assert load_native_or_etcd_snapshot(path).machine.revision == 11


def test_reader_honors_etcdutl_bump_revision_and_mark_compacted(tmp_path):
    """This is what `etcdutl snapshot restore --bump-revision --mark-compacted` leaves."""
    file = EditableFile(extract_real_file(tmp_path))
    file[buckets.KEYS][buckets.pack_revision(1_011)] = b""
    file[buckets.META][buckets.SCHEDULED_COMPACTION_KEY] = buckets.pack_revision(1_011)
    history = load_native_or_etcd_snapshot(file.save()).machine.history
    assert (history.revision, history.compaction_revision, len(history.records)) == (1_011, 1_010, 123)
    assert (history.events, list_chains(history)) == ([], {})


def test_checkpointed_lease_keeps_its_remaining_ttl(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file[buckets.LEASES][LEASE.to_bytes(8)] = protobuf.encode(LEASE, 600, 45)
    lease = load_native_or_etcd_snapshot(file.save()).machine.leases.get(LEASE)
    assert (lease.ttl_ms, lease.deadline_ms) == (600_000, 45_000)


def test_key_with_missing_lease_is_rewritten_without_lease(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"/orphan", b"1", lease=77)
    loaded = load_native_or_etcd_snapshot(file.save())
    assert loaded.machine.history.records["/orphan"][1:6] == (b"1", 12, 13, 2, 0)
    assert "'/orphan' is rewritten without its lease" in loaded.warnings[-1]


def test_revision_that_changes_a_key_twice_is_compacted(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"/a", b"4")
    file.delete(b"/a", position=1)
    file.put(b"/later", b"1")
    loaded = load_native_or_etcd_snapshot(file.save())
    history = loaded.machine.history
    assert (history.compaction_revision, history.revision, history.record_at("/a", 12)) == (12, 13, None)
    assert "from revision 12" in loaded.warnings[-1]


def test_unsupported_keys_users_and_roles_are_listed(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"p" * 4_097, b"past")
    file.delete(b"p" * 4_097)
    file.put(b"k" * 4_096, b"fits")
    file.put(b"k" * 4_097, b"1")
    file.put(b"/danube-raft/users/eve", b'{"admin": true, "keys": {}, "read": [], "write": []}')
    file[buckets.USERS][b"\xff"] = protobuf.encode(b"\xff")
    file[buckets.ROLES][b"wide"] = protobuf.encode(b"wide", [protobuf.encode(0, b"k" * 5_000)])
    loaded = load_native_or_etcd_snapshot(file.save())
    assert [text.rpartition(": ")[2] for text in loaded.unsupported] == [
        "it is longer than 4096 bytes",
        "its prefix is reserved",
        "it is longer than 4097 bytes",
        "its name is not UTF-8 or is longer than 512 bytes",
    ]
    assert "reserved keys: 1 in all" in loaded.warnings[-1]
    assert [bool(shortened_key_hint([key])) for key in sorted(loaded.unsupported_keys)] == [False, True]
    assert loaded.machine.users.names() == ["alice", "cert", "root"]
    assert (loaded.machine.revision, len(loaded.machine.history.records)) == (16, 124)
    assert load_native_or_etcd_snapshot(write_snapshot_file(tmp_path, loaded.machine)).machine.revision == 16


def test_file_that_exceeds_the_memory_loses_history_but_no_key(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    for _ in range(40):
        file.put(b"/a", bytes(5_000))
    machine = load_native_or_etcd_snapshot(file.save(), max_state_bytes=100_000).machine
    assert 11 < machine.history.compaction_revision < machine.revision == 51
    assert (machine.state_bytes < 100_000, len(machine.history.records)) == (True, 123)
    history = load_native_or_etcd_snapshot(file.path, max_state_bytes=50_000).machine.history
    assert (len(history.events), len(history.records)) == (0, 123)


def test_non_etcd_database_and_newer_version_are_rejected(tmp_path):
    file = EditableFile(extract_real_file(tmp_path))
    file[buckets.META][buckets.STORAGE_VERSION_KEY] = b"3.10.0"
    with pytest.raises(NewerFormat, match=r"storage version 3\.10"):
        load_native_or_etcd_snapshot(file.save())
    file.path.write_bytes(b"".join(write_bolt({b"other": tuple})[1]))
    with pytest.raises(Corrupt, match="without etcd's buckets"):
        load_native_or_etcd_snapshot(file.path)


def test_page_cycle_is_reported_as_corrupt(tmp_path):
    path = EditableFile(extract_real_file(tmp_path)).save()
    data = bytearray(path.read_bytes())
    start = next(
        offset for offset in range(0, len(data), PAGE_BYTES) if PAGE_HEADER.unpack_from(data, offset)[1] == BRANCH_PAGE
    )
    data[start + PAGE_HEADER.size + 8 : start + PAGE_HEADER.size + 16] = data[start : start + 8]
    path.write_bytes(data)
    with pytest.raises(Corrupt, match="referenced twice"):
        load_native_or_etcd_snapshot(path)


def test_snapshot_truncation_and_bit_flips_are_detected(tmp_path):
    path = extract_real_file(tmp_path)
    data, rng = path.read_bytes(), random.Random(1)
    # Without exactly its hash, a snapshot is an intact database.
    sizes = {*range(0, len(data), 2_048), *range(SHA256_BYTES, len(data), 2_048)} - {len(data) - SHA256_BYTES}
    corrupt_variants = [data[:size] for size in sizes]
    corrupt_variants += [
        data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :] for offset in rng.sample(range(len(data)), 100)
    ]
    for variant in corrupt_variants:
        path.write_bytes(variant)
        with pytest.raises(Corrupt, match=path.name):
            load_native_or_etcd_snapshot(path)


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["etcd", "danube-raft"])
def test_fuzzed_database_is_rejected_or_consistent(tmp_path, monkeypatch, origin):
    path = extract_real_file(tmp_path, "3.4.23.db")
    if origin == "danube-raft":
        path = EditableFile(write_snapshot_file(tmp_path, load_native_or_etcd_snapshot(path).machine)).save()
    data, rng, rejected_count = path.read_bytes(), random.Random(41), 0
    used_offsets = [offset for offset, byte in enumerate(data) if byte not in b"\0x"]
    headers = [start + offset for start in range(0, len(data), PAGE_BYTES) for offset in range(64)]
    pread = os.pread

    def bounded_pread(descriptor, size, start):
        """`pread` allocates its buffer first, and is the only allocation whose size the file chooses."""
        assert size <= len(data)
        return pread(descriptor, size, start)

    monkeypatch.setattr(os, "pread", bounded_pread)
    for _ in range(FUZZ_ROUNDS):
        fuzzed_data = bytearray(data)
        for offset in rng.sample(rng.choice((used_offsets, headers)), rng.choice((1, 1, 4))):
            fuzzed_data[offset] = rng.choice((0, 0xFF, fuzzed_data[offset] ^ 1 << rng.randrange(8)))
        path.write_bytes(fuzzed_data)
        try:
            machine = load_native_or_etcd_snapshot(path).machine
        except Corrupt:
            rejected_count += 1
        else:
            assert dump(restore([encode_snapshot(machine)])) == dump(machine)
    assert FUZZ_ROUNDS // 10 < rejected_count < FUZZ_ROUNDS
