"""`restore --before` against a model, on a real node whose wall clock the test sets."""

import json
import logging
import random
import re
from itertools import count, takewhile
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from danube_raft import MetadataStore, Node
from danube_raft.backup.catalog import backup_name
from danube_raft.client.record import AuditRecord
from danube_raft.errors import NoLeader, Rejected
from danube_raft.node.system import logs
from danube_raft_cli.restore import procedure
from danube_raft_cli.restore.point_in_time import select_point_in_time
from danube_raft_cli.timestamps import format_time
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import embedded_node, until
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


@pytest.mark.slow
@pytest.mark.parametrize("key_count", [20, 50], ids=["one revision", "chunks"])
def test_displayed_times_select_their_revision(run, tmp_path, monkeypatch, caplog, key_count):
    """The leader's clock is far from the clock of the log. `test_web_ui.py` covers the web UI."""
    monkeypatch.setattr("danube_raft.launch.wiring.wall_clock_ms", count(START_MS, 1_001).__next__)
    caplog.set_level("INFO", "danube_raft")

    def select_revision(time):
        result = run("restore", "/k/", "--dry-run", "-o", "json", "--before", str(time))
        assert result.code == 0, result.err
        return result.json["revision"]

    with embedded_node(tmp_path / "data", delete_max_keys=30) as node, MetadataStore(node.endpoint) as store:
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        revision = max(store.put(f"/k/{number}", 1).revision for number in range(key_count))
        store.delete_prefix("/k/", atomic=False)
        (line,) = until(lambda: [line for line in caplog.records if "large delete" in line.getMessage()], "the line")
        history = ("history", "/k/", "--prefix", "--deletes", "-o")
        assert select_revision(json.loads(logs.JsonFormatter("kv", 1).format(line))["time"]) == revision
        assert select_revision(logging.Formatter().formatTime(line)) == revision
        time_ms = json.loads(run(*history, "json").out.splitlines()[0])["time_ms"]
        assert select_revision(time_ms) == revision
        for text in (
            logs._text_formatter("kv").format(line),
            run(*history, "table").out,
            run(*history, "table", "--summary").out,
            backup_name(1, time_ms / 1_000),
        ):
            assert select_revision(re.search(r"2023\S+Z", text)[0]) == revision
        with store.lock("/lock", ttl_ms=600_000):
            revision, backups = store.revision() - 1, tmp_path / "backups"
            for output, pattern in {"table": r"(2023-\S+ \S+)", "simple": r"\tsince (\S+ \d\d:\d\d:\d\d)$"}.items():
                assert (
                    select_revision(re.search(pattern, run("lock", "/lock", "--who", "-o", output).out)[1]) == revision
                )
            backups.mkdir()
            assert run("snapshot", "save", str(backups)).code == 0
            (backup,) = backups.glob("*.snap")
            assert select_revision(backup.stem.rpartition("-")[2]) == revision + 1
            assert (
                select_revision(re.search(r"\S+:\d\dZ", run("snapshot", "list", str(backups), "-o", "table").out)[0])
                == revision + 1
            )


@pytest.mark.slow
def test_first_change_after_a_recovery_is_undone(run, store, tmp_path, monkeypatch):
    store.put("/k/a", 1)
    old_backup, new_backup, data_dir = (str(tmp_path / name) for name in ("old.snap", "new.snap", "recovered"))
    assert run("snapshot", "save", old_backup).code == 0
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    addresses = ("--client-listen", client, "--raft-listen", raft)
    assert run("node", "recover", "--data-dir", data_dir, "--from", old_backup, *addresses).code == 0
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", client)
    with Node(data_dir=data_dir, client_listen=client, raft_listen=raft, threads=True), MetadataStore(client) as new:
        revision = new.put("/k/a", 2).revision
        assert run("snapshot", "save", new_backup).code == 0
        for source in ((), ("--from", new_backup)):
            new.put("/k/a", 3)
            result = run("restore", "/k/", "--yes", *source, "--before", format_time(START_MS - 1))
            assert (result.code, f"use --revision {revision - 1}," in result.err) == (1, True), result.err
            result = run("restore", "/k/", "--yes", *source, "--before", format_time(START_MS))
            assert (result.code, read_state(new)) == (0, {"/k/a": 1})


@pytest.mark.parametrize("seed", series(20, long=500))
def test_undated_revision_is_selected_only_by_the_next_time(seed):
    rng = random.Random(seed)
    oldest, undated_count, time_ms = rng.randint(1, 2**50), rng.choice((0, 1, rng.randrange(10**6))), rng.randint(4, 5)
    first = oldest + undated_count
    retained, latest = range(oldest, first + rng.randint(2, 99)), rng.choice((None, first + 1))

    def read_records(revisions):
        return {revision: AuditRecord(revision, 5, "request", "", "") for revision in revisions if revision >= first}

    if undated_count and time_ms == 5:
        point = select_point_in_time(time_ms, (None, latest), retained, read_records)
        assert (point.revision, point.is_ambiguous) == (first - 1, bool(latest))
    else:
        with pytest.raises(Rejected, match=f"--revision {latest or (first - 1 if undated_count else 'N')}"):
            select_point_in_time(time_ms, (None, latest), retained, read_records)
