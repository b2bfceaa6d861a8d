"""The decision on the files of a modelled etcd cluster, which is killed at random moments and then stopped cleanly."""

from collections import Counter
from itertools import combinations

import pytest

from danube_raft.etcd.files.completeness import decide_completeness
from danube_raft.etcd.files.member_dir import MemberDirReport, inspect_member_dir
from tests.support.etcd.etcd_raft_model import MEMBER_IDS, ClusterModel, State
from tests.support.suite.seeds import is_sample, series

SEEDS = series([*range(15), 36], long=500)
"""Seed 36 is the first whose decision depends on a membership change that is in flight."""
KILLS_PER_SEED = 8
STEPS_BETWEEN_KILLS = 30
MIN_OUTCOMES_PER_SEED, MIN_CLEAN_STOP_SHARE = (1, 0.5) if is_sample() else (5, 0.8)
"""These show that the model reaches its cases. A sample reaches fewer by chance, as from seed 1798906277."""


def inspect_members(model, member_ids, directory):
    reports = [inspect_member_dir(model.write_member_dir(member_id, directory)) for member_id in member_ids]
    return [MemberDirReport.unpack(report.pack()) for report in reports]


def assert_complete_databases_hold_committed_state(model, decision, seed):
    truth = State(model.committed)
    for member_id in decision.complete_ids:
        assert model.database_state(member_id).data == truth.data, f"seed {seed}, member {member_id}"
    members = {member.member_id: member.is_learner for member in decision.members}
    assert members == {member_id: member_id in truth.learners for member_id in truth.members}, f"seed {seed}"


@pytest.mark.slow
def test_complete_database_holds_every_committed_write(tmp_path):
    """Every subset of the members reports, because the others may be unreachable or have lost their directory."""
    outcomes = Counter()
    for seed in SEEDS:
        model = ClusterModel(seed)
        for _ in range(KILLS_PER_SEED):
            model.run(STEPS_BETWEEN_KILLS)
            reports = inspect_members(model, MEMBER_IDS, tmp_path)
            assert decide_completeness(reports) == decide_completeness(reversed(reports)), f"seed {seed}"
            for subset in (subset for size in MEMBER_IDS for subset in combinations(reports, size)):
                decision = decide_completeness(subset)
                assert bool(decision.refusal) != bool(decision.complete_ids), f"seed {seed}"
                assert "different data" not in decision.refusal, f"seed {seed}"
                if decision.complete_ids:
                    assert_complete_databases_hold_committed_state(model, decision, seed)
                outcomes[bool(decision.complete_ids)] += 1
    assert min(outcomes[True], outcomes[False]) > MIN_OUTCOMES_PER_SEED * len(SEEDS)


@pytest.mark.slow
def test_clean_stop_is_accepted_after_any_history(tmp_path):
    stop_count = 0
    for seed in SEEDS:
        model = ClusterModel(seed)
        model.run(KILLS_PER_SEED * STEPS_BETWEEN_KILLS)
        if model.stop_cleanly():
            member_ids = sorted(State(model.committed).members)
            decision = decide_completeness(inspect_members(model, member_ids, tmp_path))
            assert sorted(decision.complete_ids) == member_ids, f"seed {seed}: {decision.refusal}"
            assert_complete_databases_hold_committed_state(model, decision, seed)
            stop_count += 1
    assert stop_count > MIN_CLEAN_STOP_SHARE * len(SEEDS)
