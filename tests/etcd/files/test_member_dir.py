"""Examples of member directories that the seeded model does not generate, or generates rarely."""

import pytest

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import protobuf
from danube_raft.etcd.files.completeness import decide_completeness
from danube_raft.etcd.files.member_dir import inspect_member_dir
from tests.support.etcd import etcd_member_files as files
from tests.support.etcd.etcd_member_files import entry_record, hard_state_record, snapshot_record
from tests.support.etcd.etcd_raft_model import Entry

PUT = Entry(2, "put", 1)


def bootstrap_records(member_id=1, member_count=1):
    additions = [Entry(1, "add", index).record(index) for index in range(1, member_count + 1)]
    return [*files.segment_start(member_id), snapshot_record(), *additions, hard_state_record(1, member_count)]


@pytest.fixture
def inspect(tmp_path):
    def write_and_inspect(records, *database_fields, **database_options):
        files.replace_files(tmp_path / "wal", files.wal_files(records))
        files.replace_files(tmp_path / "snap", {"db": files.database_file(*database_fields, **database_options)})
        return inspect_member_dir(tmp_path)

    return write_and_inspect


def test_write_beyond_commit_index_prevents_conversion(inspect):
    records = [*bootstrap_records(), PUT.record(2), hard_state_record(2, 1)]
    assert "has changes up to entry 2" in decide_completeness([inspect(records, 1)]).refusal
    assert decide_completeness([inspect(records, 2, revision=2)]).complete_ids == (1,)


def test_wal_that_ends_before_its_database_proves_nothing(inspect):
    """The last segment is lost. It held entry 3, and may have held later writes."""
    records = [*bootstrap_records(), PUT.record(2), hard_state_record(2, 2)]
    decision = decide_completeness([inspect(records, 3, revision=3)])
    assert decision.complete_ids == ()
    assert "ends before the last entry that its database has applied" in decision.refusal


def test_majority_vouches_for_database_ahead_of_its_wal(inspect):
    """A follower applies committed entries while it writes them to its WAL."""
    reports = [inspect(bootstrap_records(1, 3), 4, revision=2)]
    reports += [inspect([*bootstrap_records(one, 3), PUT.record(4), hard_state_record(2, 3)], 3) for one in (2, 3)]
    assert decide_completeness(reports).complete_ids == (1,)
    assert decide_completeness(reports[:2]).complete_ids == ()


def test_entries_that_lost_snapshot_replaced_are_not_applied(inspect):
    """The leader's snapshot replaced the addition of member 9, which was never committed. Its file is missing."""
    stale_tail = [Entry(2, "add", 9).record(2), hard_state_record(2, 1)]
    with pytest.raises(Corrupt, match="Raft snapshot that replaced entry 2 is missing"):
        inspect([*bootstrap_records(), *stale_tail, snapshot_record(2, 3), hard_state_record(3, 2)], 2)


def test_v2_key_in_log_of_any_member_prevents_conversion(inspect):
    v2_put = [entry_record(4, 2, protobuf.encode(1, b"PUT", b"/1/key", b"value")), hard_state_record(2, 3)]
    reports = [inspect(bootstrap_records(1, 3), 3), *(inspect(bootstrap_records(one, 3) + v2_put, 3) for one in (2, 3))]
    assert "v2 API" in decide_completeness(reports).refusal


@pytest.mark.parametrize(
    ("data", "is_complete"),
    [
        pytest.param(files.request_data(3, b"key"), True, id="range"),
        pytest.param(files.request_data(10, 1, 1, 1), True, id="NOSPACE alarm"),
        pytest.param(files.request_data(8, 60, 5), True, id="grant of a stored lease"),
        pytest.param(files.request_data(9, 6), True, id="revocation of an absent lease"),
        pytest.param(files.request_data(10, 1, 1, 2), False, id="CORRUPT alarm"),
        pytest.param(files.request_data(8, 60, 6), False, id="grant of an absent lease"),
        pytest.param(files.request_data(9, 5), False, id="revocation of a stored lease"),
        pytest.param(files.request_data(7, 1), False, id="compaction"),
        pytest.param(b"\xc2\x3e\x00", False, id="auth enable that the database lacks"),
        pytest.param(files.request_data(6), False, id="transaction"),
        pytest.param(files.request_data(15), False, id="unknown request"),
    ],
)
def test_lazy_index_extends_only_over_entries_without_effect(inspect, data, is_complete):
    records = [*bootstrap_records(), entry_record(2, 2, data), hard_state_record(2, 2)]
    decision = decide_completeness([inspect(records, 1, leases=[(5, 60)], is_index_lazy=True)])
    assert bool(decision.complete_ids) == is_complete
    assert ("put any key" in decision.refusal) != is_complete


def test_reports_of_different_clusters_or_copies_are_rejected(inspect):
    one, other = (inspect(bootstrap_records(member_id, 2), 2) for member_id in (1, 2))
    assert decide_completeness([one, other]).complete_ids == (1, 2)
    for reports, message in (
        ([one, one], "2 data directories belong to etcd member 1"),
        ([one, other._replace(cluster_id=1)], "belongs to etcd cluster"),
        ([one, inspect(bootstrap_records(2, 2), 2, revision=7)], "restores of different snapshots"),
        ([one], "is missing"),
    ):
        assert message in decide_completeness(reports).refusal
