"""The sizing rule, and the settings that follow from a memory limit."""

import pytest

from danube_raft.config import MIB, Config
from danube_raft.node import memory_budget as budget
from danube_raft.node.system.memory import MemoryLimit


@pytest.mark.parametrize(("limit_mib", "store_mib"), [(8, 1), (192, 12), (256, 40), (2_048, 1_320), (3_068, 2_048)])
def test_largest_store_follows_the_sizing_rule(limit_mib, store_mib):
    assert budget.largest_store_bytes(limit_mib * MIB) == store_mib * MIB


@pytest.mark.parametrize("quota_bytes", [MIB, 50 * MIB + 1, 8_192 * MIB])
def test_advised_memory_fits_the_quota(quota_bytes):
    assert budget.describe_oversized_quota(quota_bytes, 0, budget.required_memory_bytes(quota_bytes), "RAM") is None


def test_oversized_quota_names_the_limit_and_both_remedies():
    text, advice = budget.describe_oversized_quota(2_048 * MIB, MIB, 400 * MIB, "cgroup")
    assert "limit of 400 MiB (cgroup)" in text
    assert advice == "give the node 3068 MiB of memory, or run `danube-raft quota set 142MiB`"


def test_highest_quota_stands_for_none_and_is_never_oversized():
    assert budget.describe_oversized_quota(1 << 40, 0, 400 * MIB, "cgroup") is None


@pytest.mark.parametrize(("free_mib", "capacity_mib"), [(None, 1_320), (1_500, 1_320), (74, 110), (54, 90)])
def test_capacity_falls_only_when_free_memory_is_nearly_gone(free_mib, capacity_mib):
    limit = MemoryLimit(2_048 * MIB, "cgroup", free_mib and free_mib * MIB)
    assert budget.memory_capacity_bytes(limit, 100 * MIB) == capacity_mib * MIB


@pytest.mark.parametrize(("pinned_mib", "capacity_mib"), [(330, 1_320), (365, 1_285)])
def test_versions_that_a_job_pins_lower_the_capacity_beyond_their_allowance(pinned_mib, capacity_mib):
    assert budget.memory_capacity_bytes(MemoryLimit(2_048 * MIB, "cgroup"), 0, pinned_mib * MIB) == capacity_mib * MIB


def test_store_does_not_grow_into_the_free_memory_that_its_delete_needs():
    limit = MemoryLimit(2_048 * MIB, "cgroup", 100 * MIB)
    assert budget.memory_capacity_bytes(limit, 100 * MIB, delete_reserve_bytes=30 * MIB) == 106 * MIB


@pytest.mark.parametrize(("transit_mib", "capacity_mib"), [(0, 100), (30, 130), (500, 132)])
def test_memory_in_transit_counts_as_free_within_the_reserve(transit_mib, capacity_mib):
    limit = MemoryLimit(512 * MIB, "cgroup", 64 * MIB)
    assert budget.memory_capacity_bytes(limit, 100 * MIB, transit_bytes=transit_mib * MIB) == capacity_mib * MIB


def test_small_limit_reduces_buffers_and_history():
    assert budget.fit_settings_to_memory(Config(), MemoryLimit(2_048 * MIB, "cgroup")) == Config()
    config = budget.fit_settings_to_memory(Config(log_cache_bytes=MIB), MemoryLimit(416 * MIB, "cgroup"))
    assert (config.log_cache_bytes, config.waiting_max_bytes, config.history_max_bytes) == (MIB, 13 * MIB, 77 * MIB)


@pytest.mark.parametrize(
    ("setting_mib", "used_mib", "system_free_mib", "free_mib"),
    [(700, 650, 4_000, 50), (700, 100, 80, 80), (700, 0, 4_000, 4_000), (64, 100, 4_000, 104), (0, 650, 4_000, 4_000)],
)
def test_setting_is_held_against_the_memory_in_use(setting_mib, used_mib, system_free_mib, free_mib):
    system_limit = MemoryLimit(8_000 * MIB, "RAM", system_free_mib * MIB)
    config = Config(memory_limit_bytes=setting_mib * MIB)
    assert budget.apply_limit_setting(config, system_limit, lambda: used_mib * MIB).free_bytes == free_mib * MIB
