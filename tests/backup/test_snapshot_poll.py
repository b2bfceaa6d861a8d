"""The loop that requests a snapshot and polls for it."""

import pytest

from danube_raft.backup import snapshot_poll
from danube_raft.backup.snapshot_poll import SnapshotPoll


def test_second_wait_keeps_index_and_deadline_of_first_response(monkeypatch):
    """Each request takes 1 s and each pause 2 s, so the deadline is at 11 s."""
    requests, now_s = [], 0
    monkeypatch.setattr(snapshot_poll, "monotonic", lambda: now_s)

    def request(index):
        nonlocal now_s
        requests.append((now_s, index))
        assert now_s < 60, "the wait has no deadline"
        now_s += 1
        return index or 7, "snapshot" if len(requests) == 2 else None

    def pause(_):
        nonlocal now_s
        now_s += 2

    poll = SnapshotPoll(timeout_s=10)
    assert [poll.wait_blocking(request, pause) for _ in range(2)] == ["snapshot", None]
    assert requests == [(0, 0), (3, 7), (4, 7), (7, 7), (10, 7)]


@pytest.mark.parametrize("ready_at_s", [0.003, 0.05, 1, 60])
def test_pauses_add_a_tenth_to_the_wait_and_cost_few_requests(monkeypatch, ready_at_s):
    pauses = []
    monkeypatch.setattr(snapshot_poll, "monotonic", lambda: sum(pauses))
    SnapshotPoll().wait_blocking(lambda _: (7, "snapshot" if sum(pauses) >= ready_at_s else None), pauses.append)
    assert sum(pauses) <= min(1.1 * ready_at_s + 0.001, ready_at_s + 0.2)
    assert len(pauses) <= 70 + 5 * ready_at_s
