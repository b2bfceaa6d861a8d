"""What worked in a supported release still works: names, arguments, options, settings, routes, metrics and protocols.

If a test here fails, restore the old name or behavior. Where users gain from the break, add it to `INTENDED_BREAKS`,
and its step to the changelog. The surface of a release is `surface.json` in its compatibility fixture.
"""

import json
import re

import pytest

from tests.support.compatibility.breaking_changes import find_breaking_changes
from tests.support.compatibility.compatibility_fixtures import CURRENT_FIXTURE, interface_dirs, released_versions
from tests.support.compatibility.surface import format_surface, surface

INTENDED_BREAKS = (
    r"MetadataStore\(consistency\)` had the default session",
    r"`Key.put\(keep_lease\)` had the default False",
    r"`request compare_and_swap\(ttl_ms\)` had the default none",
    r"(enable_user_copies|user copies enable)` worked in",
    r"--bump-revision` had the (default False|type flag)",
    r"--(config|endpoints|from-etcd|raft-listen|etcd-listen|etcd-advertise|recipients-file)` had the repetition",
    r"`setting etcd_token_(renewal|ttl_ms)` had the default",
    # A lock with its own lease still gets that TTL.
    r"(lock|campaign)\(ttl_ms\)` had the default 30000",
    # Nodes of 0.11.0 send these messages only to older nodes, and always send these fields.
    r"`message (MeasureLatency|LatencyReport|PingReply|RequestVote\(is_takeover\))` worked in",
    r"\((supports_chunks|has_short_queue)\)` had the default False",
)
"""Patterns for the messages of `find_breaking_changes`."""

RELEASED_SURFACE = {
    "Lock": {},
    "danube-raft put": {},
    "danube-raft put KEY": {"place": 1, "required": True, "type": "text"},
    "danube-raft put --ttl": {"default": None, "type": "text", "variable": "DANUBE_RAFT_PUT_TTL"},
    "Store": {},
    "Store.put": {"type": "function"},
    "Store.put(key)": {"place": 1, "required": True},
    "Store.put(value)": {"place": 2, "required": True},
    "Store.put(prev)": {"place": 3, "default": False},
    "setting wait_ms": {"default": 500, "lowest value": 10, "highest value": None},
    "metric keys": {"type": "gauge", "labels": ["a", "b"]},
}


@pytest.fixture(scope="module")
def current_surface():
    return json.loads(format_surface(surface()))


@pytest.mark.parametrize(
    "recording", [path for path in interface_dirs() if path.name in released_versions()], ids=lambda path: path.name
)
def test_public_api_of_each_release_is_preserved(recording, current_surface):
    released_surface = json.loads((recording / "surface.json").read_text())
    changes = find_breaking_changes(recording.name, released_surface, current_surface)
    breaking_changes = [change for change in changes if not re.search("|".join(INTENDED_BREAKS), change)]
    if breaking_changes:
        pytest.fail("\n".join(breaking_changes), pytrace=False)


def test_newest_fixture_has_the_current_public_api(current_surface):
    """A name that is released without being recorded could be removed unnoticed."""
    recorded_surface = json.loads((CURRENT_FIXTURE / "surface.json").read_text())
    for group, items in current_surface.items():
        assert items == recorded_surface.get(group), "run `scripts/record NEXT_RELEASE`"


def test_recorded_public_api_covers_every_kind_of_item(current_surface):
    """An item that the surface omits could be removed unnoticed."""
    assert {name for items in current_surface.values() for name in items} >= {
        "MetadataStore.put(lease)", "AsyncMetadataStore(endpoints)", "Record.value", "Outcome.results",
        "Mirror.__getitem__", "errors.NoLeader", "danube_store", "danube_cluster.kill(*)", "when().then(*)",
        "danube-raft put --ttl", "danube-raft node start --data-dir", "danube-raft get -o", "exit code 3",
        "setting data_dir", "variable DANUBE_RAFT_DATA_DIR", "variable DANUBE_RAFT_ENDPOINTS",
        "variable DANUBE_RAFT_KEY", "variable DANUBE_RAFT_CONFIG", "GET /ready", "metric danube_raft_term",
        "metric danube_raft_restarts_total", "request put(lease)", "step delete(key)", "condition on version",
        "message AppendEntries(prev_index)",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("removed_prefix", "replacements", "message"),
    [
        (
            "danube-raft put --ttl",
            {"danube-raft put --time": {}},
            "`danube-raft put --ttl` worked in 0.1.0, and is gone",
        ),
        ("danube-raft", {}, "`danube-raft put` worked in 0.1.0, and is gone"),
        ("Lock", {}, "`Lock` worked in 0.1.0, and is gone"),
        ("Store.put", {}, "`Store.put` worked in 0.1.0, and is gone"),
        (
            "Store.put(",
            {
                "Store.put(key)": {"place": 1},
                "Store.put(lease)": {"place": 2, "default": 0},
                "Store.put(value)": {"place": 3},
                "Store.put(prev)": {"place": 4, "default": False},
            },
            "`Store.put(value)` had the place 2 in 0.1.0, and has 3 now",
        ),
        ("", {"Store.put(prev)": {"default": False}}, "`Store.put(prev)` had the place 3 in 0.1.0, and has none now"),
        (
            "",
            {"Store.put(prev)": {"place": 3, "default": False, "required": True}},
            "`Store.put(prev)` could be left out in 0.1.0, and is required now",
        ),
        (
            "",
            {"Store.put(lease)": {"place": 4, "required": True}},
            "`Store.put` worked without `Store.put(lease)` in 0.1.0, and requires it now",
        ),
        (
            "",
            {"setting wait_ms": {"default": 9, "lowest value": 5}},
            "`setting wait_ms` had the default 500 in 0.1.0, and has 9 now",
        ),
        (
            "",
            {"setting wait_ms": {"default": 500, "lowest value": 20}},
            "`setting wait_ms` had the lowest value 10 in 0.1.0, and has 20 now",
        ),
        (
            "",
            {"setting wait_ms": {"default": 500, "highest value": 900}},
            "`setting wait_ms` had the highest value none in 0.1.0, and has 900 now",
        ),
        (
            "",
            {"metric keys": {"type": "counter", "labels": ["a", "b"]}},
            "`metric keys` had the type gauge in 0.1.0, and has counter now",
        ),
        (
            "",
            {"metric keys": {"type": "gauge", "labels": ["b"]}},
            "`metric keys` had the labels a, b in 0.1.0, and has b now",
        ),
    ],
)
def test_each_breaking_change_is_reported_once(removed_prefix, replacements, message):
    remaining = {
        name: properties
        for name, properties in RELEASED_SURFACE.items()
        if not removed_prefix or not name.startswith(removed_prefix)
    }
    assert find_breaking_changes("0.1.0", {"all": RELEASED_SURFACE}, {"all": remaining | replacements}) == [message]


def test_api_additions_and_wider_limits_are_not_breaking_changes():
    extended = {
        **RELEASED_SURFACE,
        "danube-raft put --lease": {"default": None},
        "danube-raft put KEY": {"place": 1, "type": "text"},
        "Store.get": {},
        "Store.get(key)": {"place": 1, "required": True},
        "setting wait_ms": {"default": 500, "lowest value": 1, "highest value": None, "unit": "ms"},
        "metric keys": {"type": "gauge", "labels": ["a", "b", "c"]},
    }
    assert find_breaking_changes("0.1.0", {"all": RELEASED_SURFACE}, {"all": extended, "new": {}}) == []
