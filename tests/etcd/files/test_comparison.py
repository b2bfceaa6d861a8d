"""The comparison of databases, against a model of etcd's history and of its compaction in batches."""

import random
from typing import NamedTuple

import pytest

from danube_raft.etcd.files import buckets, protobuf
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.bolt_writer import write_bolt
from danube_raft.etcd.files.comparison import compare_databases, find_confirmed_revision, list_ranges_to_hash
from danube_raft.etcd.files.completeness import decide_completeness
from danube_raft.etcd.files.hashes import DatabaseHashes, hash_database
from danube_raft.etcd.files.member_dir import EtcdLogPosition, MemberDirReport
from danube_raft.etcd.files.membership import StoredMember
from danube_raft.wire import codec

SEEDS = range(200)
PASSWORD_HASH = b"$2a$10$" + b"s" * 22 + b"h" * 31


class Version(NamedTuple):
    revision: int
    position: int
    key: bytes
    value: bytes | None

    def encode(self):
        revision_key = buckets.pack_revision(self.revision, self.position)
        if self.value is None:
            return revision_key + buckets.TOMBSTONE_SUFFIX, protobuf.encode(self.key)
        return revision_key, protobuf.encode(self.key, 2, self.revision, 1, self.value)


class Database(NamedTuple):
    versions: list
    compaction_revision: int = 0
    revision: int = 1
    other_buckets: dict | None = None
    is_learner: bool = False

    def read_at(self, revision):
        """What a client reads at this revision."""
        latest = {version.key: version for version in self.versions if version.revision <= revision}
        return {version for version in latest.values() if version.value is not None}

    def observe(self, start, end):
        """What a client reads at `start`, and then watches until `end`."""
        return self.read_at(start), [version for version in self.versions if start < version.revision <= end]


def create_report(member_id, databases):
    members = tuple(StoredMember(n, f"m{n}", is_learner=one.is_learner) for n, one in enumerate(databases))
    _, compaction_revision, index, *_ = databases[member_id]
    return MemberDirReport(
        1, member_id, 2, members, (), index, index, 2, EtcdLogPosition(index, 2), EtcdLogPosition(), index, 0, index,
        b"", compaction_revision=compaction_revision,
    )  # fmt: skip


@pytest.fixture
def compare(tmp_path):
    def compare(*databases):
        reports = [create_report(member_id, databases) for member_id in range(len(databases))]
        hashes = {}
        for report, database in zip(reports, databases, strict=True):
            content = {buckets.KEYS: dict(map(Version.encode, database.versions)), **(database.other_buckets or {})}
            _, chunks = write_bolt({name: sorted(items.items()).copy for name, items in content.items()})
            (tmp_path / "db").write_bytes(b"".join(chunks))
            with (tmp_path / "db").open("rb") as file:
                packed = hash_database(BoltReader(file.fileno()), list_ranges_to_hash(report, reports)).pack()
            hashes[report] = DatabaseHashes.unpack(packed)
        return compare_databases(hashes, max(report.applied_index for report in reports))

    return compare


def generate_databases(generator):
    """Members of one history. Each lags, and has run its last compaction up to some version."""
    history, last_revision = [], generator.randint(2, 25)
    for revision in range(2, last_revision + 1):
        for position in range(generator.randint(1, 3)):
            value = None if generator.random() < 0.35 else generator.randbytes(generator.randrange(3))
            history.append(Version(revision, position, b"k%d" % generator.randrange(6), value))
    databases = []
    for _ in range(generator.randint(2, 5)):
        revision = generator.choice((last_revision, generator.randint(1, last_revision)))
        compaction_revision = generator.choice((0, revision, generator.randint(0, revision)))
        database = Database([one for one in history if one.revision <= revision], compaction_revision, revision)
        kept = database.read_at(compaction_revision)
        if generator.random() < 0.5:
            kept |= {one for one in history if one.revision == compaction_revision and one.value is None}
        progress = generator.choice((len(history), generator.randint(0, len(history))))
        versions = [
            one
            for offset, one in enumerate(database.versions)
            if one in kept or one.revision > compaction_revision or offset >= progress
        ]
        databases.append(database._replace(versions=versions))
    return databases


def corrupt(generator, database):
    versions = list(database.versions)
    offset = generator.randrange(len(versions))
    version = versions[offset]
    versions[offset : offset + 1] = generator.choice(
        (
            [],
            [version._replace(value=b"corrupt")],
            [version._replace(value=None)],
            [version._replace(key=b"k%d" % generator.randrange(7))],
            [version, version._replace(position=9, key=b"extra", value=b"")],
        )
    )
    return database._replace(versions=sorted(versions, key=lambda one: one[:2]))


def differs_for_clients(one, other):
    start, end = max(one.compaction_revision, other.compaction_revision), min(one.revision, other.revision)
    return any(one.observe(revision, end) != other.observe(revision, end) for revision in range(start, end + 1))


@pytest.mark.slow
def test_intact_members_agree_despite_lag_and_compactions(compare):
    for seed in SEEDS:
        assert compare(*generate_databases(random.Random(seed))) == "", seed


@pytest.mark.slow
def test_every_difference_that_clients_can_see_is_reported(compare):
    named_count = 0
    for seed in SEEDS:
        generator = random.Random(seed)
        databases = generate_databases(generator)
        victim = generator.randrange(len(databases))
        if databases[victim].versions:
            databases[victim] = corrupt(generator, databases[victim])
        message = compare(*databases)
        assert bool(message) == any(differs_for_clients(databases[victim], other) for other in databases), seed
        blamed = [number for number in range(len(databases)) if f"m{number} ({number}) is corrupt" in message]
        assert blamed in ([], [victim]), seed
        assert not message or f"m{victim} ({victim})" in message, seed
        named_count += len(blamed)
    assert named_count > len(SEEDS) // 10


def with_balance(value, revision=3):
    versions = [Version(2, 0, b"name", b"x"), Version(3, 0, b"balance", value)]
    return Database(versions[: revision - 1], 0, revision)


def test_majority_names_corrupt_voter_or_learner(compare):
    good, bad = with_balance(b"1000"), with_balance(b"9000")
    for databases in ((bad, good, good), (bad._replace(is_learner=True), good, good)):
        assert "Move `member/*` out of the data directory of m0 (0)" in compare(*databases)
    message = compare(bad, good, good._replace(is_learner=True))
    assert "m0 (0) is corrupt" in message
    assert "no quorum, so restore member/snap/db of member m1" in message
    assert message.endswith("ends at revision 3")


def test_member_that_lacks_the_revision_breaks_no_tie(compare):
    good, bad = with_balance(b"1000"), with_balance(b"9000")
    for databases in ((bad, good), (bad, good, with_balance(b"", revision=2))):
        assert "m0 (0) at revision 3 and m1 (1) at revision 3 have different keys" in compare(*databases)


def test_confirmed_revision_is_the_end_of_the_longest_shared_range():
    databases = [Database([], 5, 9), Database([], 0, 7), Database([], 0, 4)]
    source, near, far = (create_report(number, databases) for number in range(3))
    assert find_confirmed_revision(source, [source, near, far]) == 7
    assert find_confirmed_revision(source, [source, far]) == 0


def test_member_that_has_skipped_a_write_is_named():
    reports = [create_report(number, [with_balance(b"")] * 3) for number in range(3)]
    reports[1] = reports[1]._replace(revision=2)
    assert "member m1 (1) is corrupt" in decide_completeness(reports).refusal


def with_accounts(lease=(7, 600), password=PASSWORD_HASH, roles=(b"app",), path=b"/a", enabled=b"\0", auth_revision=5):
    root = protobuf.encode(b"root", PASSWORD_HASH, [b"root"])
    return with_balance(b"1000")._replace(
        other_buckets={
            buckets.LEASES: {lease[0].to_bytes(8): protobuf.encode(*lease)},
            buckets.USERS: {b"root": root, b"user": protobuf.encode(b"user", password, list(roles))},
            buckets.ROLES: {b"app": protobuf.encode(b"app", [protobuf.encode(0, path)])},
            buckets.AUTH: {buckets.AUTH_ENABLED_KEY: enabled, buckets.AUTH_REVISION_KEY: auth_revision.to_bytes(8)},
        }
    )


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        ({"lease": (8, 600)}, "leases"),
        ({"lease": (7, 6_000)}, "leases"),
        ({"roles": (b"app", b"root")}, "users or roles"),
        ({"path": b"/b"}, "users or roles"),
        ({"enabled": b"\1"}, "users or roles"),
        ({"password": PASSWORD_HASH[:-1] + b"x"}, "passwords"),
    ],
)
def test_leases_and_accounts_are_compared_unless_member_lags(compare, change, subject):
    good, bad = with_accounts(), with_accounts(**change)
    assert f"m1 (1) is corrupt: its {subject} differ" in compare(good, bad, good)
    assert compare(good, bad._replace(versions=bad.versions[:1], revision=2), good) == ""


def test_fields_that_each_member_chooses_are_not_compared(compare):
    other = with_accounts(lease=(7, 8, 3), password=b"$2a$04$" + b"t" * 53, auth_revision=6)
    assert compare(with_accounts(lease=(7, 2)), other) == ""


@pytest.mark.parametrize("fields", [1, (), ((), b""), ((1,), b"", b"", b"", b""), (((1, 2, ()),), b"", b"", b"", b"")])
def test_malformed_hashes_are_rejected(fields):
    with pytest.raises(codec.Malformed):
        DatabaseHashes.unpack(codec.pack(fields))
