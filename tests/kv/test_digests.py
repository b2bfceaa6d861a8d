"""Digests in the state machine: they change no state, nodes report only for themselves, and one rule decides
divergence.
"""

import pytest
from kv_snapshots import encode_snapshot, populated_machine
from payloads import command, payload

from danube_raft.kv.digests import MAX_RETAINED_DIGESTS, Digests, Report, compare_reports
from danube_raft.kv.restorer import restore
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import KIND_BATCH, Entry

A, B, C = (Report(1, bytes([number]) * 32) for number in range(3))
OTHER_FORMAT = Report(2, bytes(32))


def apply(machine, data, origin):
    index = machine.applied_index + 1
    entry = Entry(index, machine.applied_term, KIND_BATCH, machine.cluster_ms, 0, origin, data)
    results = machine.apply(entry)
    assert results is not None
    return list(results)


def report(index, *reports):
    return pack_batch([command("digest_report", index, *report, 1) for report in reports])


# ---------------------------------------------------------------- the verdict


@pytest.mark.parametrize(
    ("reports", "voters", "settled", "hopeful", "differ", "diverged"),
    [
        ({}, (1, 2, 3), False, True, False, ()),
        ({1: A}, (1,), True, False, False, ()),
        ({1: A, 2: A, 3: A}, (1, 2, 3), True, False, False, ()),
        ({1: A, 2: A, 3: B}, (1, 2, 3), True, False, True, (3,)),
        ({1: A, 2: A}, (1, 2, 3), True, False, False, ()),
        ({1: A, 2: B}, (1, 2, 3), False, True, True, ()),
        ({1: A, 2: B}, (1, 2), False, False, True, ()),
        ({1: A, 2: B, 3: C}, (1, 2, 3), False, False, True, ()),
        # A plurality is not a majority: neither half of the voters nor most of the reporters is enough.
        ({1: A, 2: A, 3: B, 4: C}, (1, 2, 3, 4), False, False, True, ()),
        ({1: A, 2: A, 3: B}, (1, 2, 3, 4, 5), False, True, True, ()),
        ({1: A, 2: A, 3: B, 4: B, 5: C}, (1, 2, 3, 4, 5), False, False, True, ()),
        ({1: A, 2: A, 3: A, 4: B, 5: C}, (1, 2, 3, 4, 5), True, False, True, (4, 5)),
        # A learner is compared and does not count.
        ({1: A, 2: A, 9: B}, (1, 2, 3), True, False, True, (9,)),
        ({1: A, 8: A, 9: A, 2: B}, (1, 2, 3), False, True, True, ()),
        # A hash of another format counts neither as divergence nor as a mismatch.
        ({1: A, 2: A, 3: OTHER_FORMAT}, (1, 2, 3), True, False, False, ()),
        ({1: A, 2: A, 3: B, 4: OTHER_FORMAT}, (1, 2, 3), True, False, True, (3,)),
    ],
)
def test_diverged_is_who_differs_from_more_than_half_of_the_voters(reports, voters, settled, hopeful, differ, diverged):
    assert compare_reports(reports, voters) == (settled, hopeful, differ, diverged)


# ---------------------------------------------------------------- what is heard


def test_what_a_node_reported_first_stays_and_is_news_once():
    digests = Digests()
    digests.record_report(7, 1, A, 1)
    assert digests.reports_at(7) == {}, "nobody asked"
    digests.record_request(7)
    digests.record_report(7, 1, A, 1)
    digests.record_report(7, 1, B, 1)
    digests.record_report(7, 2, B, 1)
    assert digests.reports_at(7) == {1: A, 2: B}
    assert digests.pop_updated_indexes() == [7]
    assert digests.pop_updated_indexes() == []


def test_only_the_newest_are_kept():
    digests = Digests()
    for index in range(1, MAX_RETAINED_DIGESTS + 3):
        digests.record_request(index)
        digests.record_report(index, 1, A, 1)
    assert [index for index in range(1, MAX_RETAINED_DIGESTS + 3) if digests.reports_at(index)] == list(
        range(3, MAX_RETAINED_DIGESTS + 3)
    )


# ---------------------------------------------------------------- commands


def test_a_digest_says_where_it_is_and_changes_nothing():
    machine, plain = populated_machine(), populated_machine()
    revision = machine.revision
    (result,) = apply(machine, payload("digest"), (7, 1, 1))
    assert result == (STATUS_OK, revision, (143,))
    assert machine.digests.requested_index == 143
    (result,) = apply(machine, report(143, A), (7, 1, 2))
    assert result == (STATUS_OK, revision, ())
    for seq in (1, 2):
        apply(plain, b"", (7, 1, seq))
    assert encode_snapshot(machine) == encode_snapshot(plain)


def test_a_report_is_of_the_node_that_made_the_batch():
    machine = populated_machine()
    apply(machine, payload("digest"), (7, 1, 1))
    apply(machine, report(143, A), (8, 1, 1))
    apply(machine, report(143, B, C), (9, 4, 1))
    assert machine.digests.reports_at(143) == {8: A, 9: B}


def test_a_state_that_was_loaded_has_heard_nothing():
    machine = populated_machine()
    apply(machine, payload("digest"), (7, 1, 1))
    apply(machine, report(143, A), (8, 1, 1))
    restored = restore(iter([encode_snapshot(machine)]))
    assert restored.digests.requested_index == 0
    assert restored.digests.reports_at(143) == {}
