"""The pause after an expensive command."""

import pytest

from danube_raft.node.kv_server.cleanup.proposal_pacer import ProposalPacer


@pytest.mark.parametrize(("latency_ms", "apply_ms", "pause_ms"), [(30, 5, 60), (3, 50, 100), (1_000, 0, 400)])
def test_pause_is_twice_the_commit_latency_or_the_apply_time(latency_ms, apply_ms, pause_ms):
    pacer = ProposalPacer()
    pacer.record_proposal(0)
    pacer.record_applied()
    pacer.update(latency_ms, apply_ms)
    assert pacer.ready_at == latency_ms + pause_ms
