"""`restore --before` against a model, on a real node whose wall clock the test sets."""

import random
from itertools import takewhile
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoLeader
from danube_raft_cli.restore import procedure
from danube_raft_cli.timestamps import format_time
from tests.support.nodes.real_node import embedded_node
from tests.support.suite.seeds import series

START_MS = 1_700_000_000_000


class Revision(NamedTuple):
    number: int
    time_ms: int
    state: dict


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_ms=START_MS)
    monkeypatch.setattr("danube_raft.launch.wiring.wall_clock_ms", lambda: clock.now_ms)
    return clock


@pytest.fixture
def store(clock, run, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with embedded_node(tmp_path / "data") as node, MetadataStore(node.endpoint) as store:
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        yield store


def read_state(store):
    return {record.key: record.value for record in store.get_prefix("/k/", consistency="linearizable")}


def write_random_history(store, clock, rng):
    """Returns the retained revisions."""
    revisions, state = [], {}
    steps_ms = [rng.randint(-30, 10) if rng.random() < 0.2 else rng.choice((0, 1, 5, 9)) for _ in range(20)]
    # The last steps give every seed an ambiguous time.
    for value, step_ms in enumerate((*steps_ms, 1_000, -1, 5)):
        clock.now_ms += step_ms
        key = f"/k/{rng.randrange(4)}"
        if key in state and rng.random() < 0.3:
            store.delete(key)
            del state[key]
        else:
            store.put(key, value)
            state[key] = value
        revisions.append(Revision(store.revision(), clock.now_ms, dict(state)))
    del revisions[: rng.randrange(8)]
    store.compact(revisions[0].number)
    return revisions


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=20))
def test_restore_before_matches_model_under_clock_jumps(run, store, clock, tmp_path, monkeypatch, seed):
    rng, backup = random.Random(seed), str(tmp_path / "backup.snap")
    revisions = write_random_history(store, clock, rng)
    assert run("snapshot", "save", backup).code == 0
    monkeypatch.setattr(procedure, "confirm_changes", lambda _: None)
    clock.now_ms = START_MS + 10_000
    times_ms = sorted({revision.time_ms for revision in revisions})
    for time_ms in (times_ms[-1] + 1, *rng.sample(times_ms, len(times_ms))):
        command = ("restore", "/k/", "--before", format_time(time_ms), *rng.choice(((), ("--from", backup))))
        older = [revision for revision in revisions if revision.time_ms < time_ms]
        kept = list(takewhile(older.__contains__, revisions))
        old_state, result = read_state(store), run(*command, "--yes", "-o", "json")
        if kept == revisions and backup in command:
            assert (result.code, read_state(store)) == (1, old_state)
            result = run(*command, "-o", "json")
        elif not kept or kept != older:
            assert (result.code, read_state(store)) == (1, old_state)
            assert (f"--revision {older[-1].number}" if older else "no retained revision") in result.err
            if not kept:
                continue
            result = run(*command, "-o", "json")
        assert (result.code, read_state(store)) == (0, kept[-1].state)
        assert (result.json["revision"], result.json["latest_revision"]) == (kept[-1].number, older[-1].number)
        assert f"revision {kept[-1].number} was written at {format_time(kept[-1].time_ms)}" in result.err
        assert ("clock has jumped" in result.err) == (kept != older)


def test_interrupted_restore_resumes_after_its_time_is_compacted(run, store, clock, monkeypatch):
    store.put("/k/a", 1)
    revision = store.put("/k/b", 2).revision
    clock.now_ms += 1
    store.delete_prefix("/k/")
    command = ("restore", "/k/", "--before", format_time(clock.now_ms), "--yes")
    with monkeypatch.context() as patch:
        patch.setattr(procedure, "write_plan", Mock(side_effect=NoLeader))
        assert run(*command).code == 4
    store.compact(store.revision())
    assert f"is revision {revision}\n" in run(*command).out
    assert read_state(store) == {"/k/a": 1, "/k/b": 2}
    assert "no retained revision" in run(*command).err


def test_time_after_the_history_is_reported(run, store, tmp_path):
    revision, backup = store.put("/k/a", 1).revision, str(tmp_path / "backup.snap")
    assert run("snapshot", "save", backup).code == 0
    store.put("/k/a", 2)
    command = ("restore", "/k/", "--yes", "--before")
    for options, code, message in (
        ((format_time(START_MS + 1), "--from", backup), 1, f"the backup ends at revision {revision}"),
        ((format_time(START_MS + 1),), 0, "no revision is dated"),
        (("2200-01-01 00:00",), 2, "is in the future"),
        (("2200-01-01 00:00", "--from", backup), 2, "is in the future"),
    ):
        result = run(*command, *options)
        assert (result.code, message in result.out + result.err, read_state(store)) == (code, True, {"/k/a": 2})


def test_checkpoint_keeps_its_revision_and_hides_no_clock_jump(run, store, clock, monkeypatch):
    store.put("/k/a", 1)
    revision = store.put("/k/b", 2).revision
    clock.now_ms += 1
    store.delete_prefix("/k/")
    command = ("restore", "/k/", "--before", format_time(clock.now_ms), "--yes")
    monkeypatch.setattr(procedure, "write_plan", Mock(side_effect=NoLeader))
    assert run(*command).code == 4
    clock.now_ms -= 1
    latest = store.put("/k/a", 1).revision
    for compaction_revision in (revision, latest):
        store.compact(compaction_revision)
        result = run(*command)
        assert (result.code, f"--revision {revision} or --revision {latest}" in result.err) == (1, True)
