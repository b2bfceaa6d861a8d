"""Digests in the state machine: they change no state, nodes report only for themselves, and one rule decides
divergence.
"""

import pytest

from danube_raft.kv.digests import MAX_RETAINED_DIGESTS, Digests, Report, compare_reports
from danube_raft.kv.restorer import restore
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import KIND_BATCH, Entry
from tests.support.kv.kv_snapshots import encode_snapshot, populated_machine
from tests.support.kv.payloads import command, payload

REPORT_A, REPORT_B, REPORT_C = (Report(1, bytes([number]) * 32) for number in range(3))
OTHER_FORMAT = Report(2, bytes(32))


def apply(machine, data, origin):
    index = machine.applied_index + 1
    entry = Entry(index, machine.applied_term, KIND_BATCH, machine.cluster_ms, 0, origin, data)
    results = machine.apply(entry)
    assert results is not None
    return list(results)


def report_batch(index, *reports):
    return pack_batch([command("digest_report", index, *report, 1) for report in reports])


# ---------------------------------------------------------------- the verdict


@pytest.mark.parametrize(
    ("reports", "voters", "has_majority", "is_majority_possible", "has_mismatch", "diverged"),
    [
        ({}, (1, 2, 3), False, True, False, ()),
        ({1: REPORT_A}, (1,), True, False, False, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_A}, (1, 2, 3), True, False, False, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_B}, (1, 2, 3), True, False, True, (3,)),
        ({1: REPORT_A, 2: REPORT_A}, (1, 2, 3), True, False, False, ()),
        ({1: REPORT_A, 2: REPORT_B}, (1, 2, 3), False, True, True, ()),
        ({1: REPORT_A, 2: REPORT_B}, (1, 2), False, False, True, ()),
        ({1: REPORT_A, 2: REPORT_B, 3: REPORT_C}, (1, 2, 3), False, False, True, ()),
        # A plurality is not a majority: neither half of the voters nor most of the reporters is enough.
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_B, 4: REPORT_C}, (1, 2, 3, 4), False, False, True, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_B}, (1, 2, 3, 4, 5), False, True, True, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_B, 4: REPORT_B, 5: REPORT_C}, (1, 2, 3, 4, 5), False, False, True, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_A, 4: REPORT_B, 5: REPORT_C}, (1, 2, 3, 4, 5), True, False, True, (4, 5)),
        # A learner is compared and does not count.
        ({1: REPORT_A, 2: REPORT_A, 9: REPORT_B}, (1, 2, 3), True, False, True, (9,)),
        ({1: REPORT_A, 8: REPORT_A, 9: REPORT_A, 2: REPORT_B}, (1, 2, 3), False, True, True, ()),
        # A hash of another format counts neither as divergence nor as a mismatch.
        ({1: REPORT_A, 2: REPORT_A, 3: OTHER_FORMAT}, (1, 2, 3), True, False, False, ()),
        ({1: REPORT_A, 2: REPORT_A, 3: REPORT_B, 4: OTHER_FORMAT}, (1, 2, 3), True, False, True, (3,)),
    ],
)
def test_node_is_diverged_only_if_hash_differs_from_voter_majority(
    reports, voters, has_majority, is_majority_possible, has_mismatch, diverged
):
    assert compare_reports(reports, voters) == (has_majority, is_majority_possible, has_mismatch, diverged)


# ---------------------------------------------------------------- reports


def test_only_first_digest_report_of_each_node_is_recorded():
    digests = Digests()
    digests.record_report(7, 1, REPORT_A, 1)
    assert digests.reports_at(7) == {}, "no digest was requested"
    digests.record_request(7)
    digests.record_report(7, 1, REPORT_A, 1)
    digests.record_report(7, 1, REPORT_B, 1)
    digests.record_report(7, 2, REPORT_B, 1)
    assert digests.reports_at(7) == {1: REPORT_A, 2: REPORT_B}
    assert digests.pop_indexes_with_new_reports() == [7]
    assert digests.pop_indexes_with_new_reports() == []


def test_only_newest_digests_are_retained():
    digests = Digests()
    for index in range(1, MAX_RETAINED_DIGESTS + 3):
        digests.record_request(index)
        digests.record_report(index, 1, REPORT_A, 1)
    assert [index for index in range(1, MAX_RETAINED_DIGESTS + 3) if digests.reports_at(index)] == list(
        range(3, MAX_RETAINED_DIGESTS + 3)
    )


# ---------------------------------------------------------------- commands


def test_digest_command_returns_its_log_index_and_changes_no_state():
    machine, reference = populated_machine(), populated_machine()
    revision = machine.revision
    (result,) = apply(machine, payload("digest"), (7, 1, 1))
    assert result == (STATUS_OK, revision, (143,))
    assert machine.digests.requested_index == 143
    (result,) = apply(machine, report_batch(143, REPORT_A), (7, 1, 2))
    assert result == (STATUS_OK, revision, ())
    for seq in (1, 2):
        apply(reference, b"", (7, 1, seq))
    assert encode_snapshot(machine) == encode_snapshot(reference)


def test_digest_report_is_attributed_to_proposing_node():
    machine = populated_machine()
    apply(machine, payload("digest"), (7, 1, 1))
    apply(machine, report_batch(143, REPORT_A), (8, 1, 1))
    apply(machine, report_batch(143, REPORT_B, REPORT_C), (9, 4, 1))
    assert machine.digests.reports_at(143) == {8: REPORT_A, 9: REPORT_B}


def test_restored_state_has_no_digest_reports():
    machine = populated_machine()
    apply(machine, payload("digest"), (7, 1, 1))
    apply(machine, report_batch(143, REPORT_A), (8, 1, 1))
    restored = restore(iter([encode_snapshot(machine)]))
    assert restored.digests.requested_index == 0
    assert restored.digests.reports_at(143) == {}
