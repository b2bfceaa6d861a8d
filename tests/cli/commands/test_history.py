"""The audit fields of `history`, and `history --follow`."""

import json
import random
import signal
from unittest.mock import Mock

import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.client.record import AuditRecord
from danube_raft.errors import Compacted, NoConnection, NoLeader, Timeout
from danube_raft.testing.proxy import Proxy
from danube_raft.wire import features
from danube_raft_cli.audit_records import format_audit_cells, read_audit_records
from danube_raft_cli.commands import history_stream
from danube_raft_cli.timestamps import format_time
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.suite.seeds import series


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint) as store:
        yield store


@pytest.fixture
def follow(run_live, monkeypatch):
    """Runs `history --follow`, and presses Ctrl-C after `count` lines. Returns the result and the lines."""

    def call(prefix, count, *options):
        lines = []

        def collect_line(fields):
            lines.append(fields)
            if len(lines) == count:
                raise KeyboardInterrupt

        monkeypatch.setattr("danube_raft_cli.commands.history.show_json", collect_line)
        return run_live("history", prefix, "--prefix", "--follow", "-o", "json", *map(str, options)), lines

    return call


def test_only_tables_and_json_show_time_host_and_cause(run_live, store):
    store.put("/cause", 1, lease=(lease := store.lease_grant(600_000)))
    store.lease_revoke(lease)
    store.put_with_ttl("/cause", 2, ttl_ms=1)
    until(lambda: store.get("/cause") is None, "the expiry")
    lines = [json.loads(line) for line in run_live("history", "/cause", "-o", "json").out.splitlines()]
    assert [line["cause"] for line in lines] == ["request", "revocation", "request", "expiry"]
    assert [line["host"] for line in lines] == ["127.0.0.1"] * 3 + [""]
    assert lines[0]["time_ms"] == lines[0]["created_at_ms"]
    for options in ((), ("--summary",)):
        rows = run_live("history", "/cause", "-o", "table", *options).out.splitlines()[1:]
        for row, line in zip(rows, lines, strict=True):
            assert {format_time(line["time_ms"]), line["host"] or "-", line["cause"]} <= set(row.split())
    header, row = run_live("history", "/cause", "--summary", "--limit", "1").out.splitlines()
    assert (header, row.split()[1:]) == ("REVISION  PUTS  DELETES  FIRST KEY", ["0", "1", "/cause"])


def test_cells_escape_names_and_mark_missing_fields():
    assert format_audit_cells(AuditRecord(1, 1, "request", "a\n\x1b[2J", ""))[1:3] == ["a\\n\\x1b[2J", "-"]
    assert format_audit_cells(AuditRecord(1, 1, "request", None, None))[1:3] == ["(hidden)"] * 2
    assert format_audit_cells(None) == ["(unknown)"] * 4


@pytest.mark.parametrize(("node_revision", "consistency"), [(6, "linearizable"), (7, "session")])
def test_lookup_needs_a_quorum_only_if_the_node_lags(node_revision, consistency):
    store = Mock(revision=Mock(return_value=node_revision), audit=Mock(side_effect=[{5: "old"}, {7: "new"}]))
    assert read_audit_records(store, [5, 7]) == {5: "old", 7: "new"}
    store.audit.assert_called_with([5, 7], consistency=consistency)


@pytest.mark.parametrize("seed", series(1, long=20))
def test_follow_resumes_without_gap_at_any_line(follow, store, monkeypatch, seed):
    rng, outage_rng, prefix = random.Random(seed), random.Random(seed), f"/follow{seed}/"

    def read_with_outages(store, revisions, is_stale):
        if outage_rng.random() < 0.5:
            raise outage_rng.choice((NoConnection, NoLeader, Timeout))
        return read_audit_records(store, revisions, is_stale)

    monkeypatch.setattr(history_stream, "read_audit_records", read_with_outages)
    monkeypatch.setattr(history_stream, "RETRY_PAUSE_S", 0)
    monkeypatch.setattr(history_stream, "MAX_LOOKUP_EVENTS", 3)
    changes, options = [], ()
    for _ in range(6):
        for _ in range(rng.randint(1, 3)):
            keys = [f"{prefix}{number}" for number in range(rng.randint(1, 4))]
            store.txn(when().then(*(Key(key).put(1) for key in keys)))
            changes += [(store.revision(), key, "request") for key in keys]
        count = rng.randint(1, len(changes))
        result, lines = follow(prefix, count, *options)
        assert result.code == 0
        assert [(line["mod_revision"], line["key"], line["cause"]) for line in lines] == changes[:count]
        revision = lines[-1]["mod_revision"]
        changes, options = [change for change in changes if change[0] >= revision], ("--from-revision", revision)


def test_follow_fails_if_its_start_is_compacted(follow, store):
    revisions = [store.put("/gap", value).revision for value in range(3)]
    store.compact(revisions[1])
    for revision in revisions[:2]:
        result, lines = follow("/gap", 1, "--from-revision", revision)
        assert (result.code, lines, f"up to revision {revisions[1]} are compacted" in result.err) == (1, [], True)
        assert "may have been missed" in result.err
    assert follow("/gap", 1)[1][0]["mod_revision"] == revisions[2]


@pytest.mark.parametrize("has_start", [True, False])
def test_follow_warns_of_a_compacted_record_and_continues(follow, store, monkeypatch, has_start):
    key = f"/overtaken/{has_start}"
    revisions = [store.put(key, value).revision for value in range(3)]

    def read_after_compaction(command_store, wanted_revisions, is_stale):
        if revisions[0] in wanted_revisions:
            store.compact(revisions[1])
        return read_audit_records(command_store, wanted_revisions, is_stale)

    monkeypatch.setattr(history_stream, "read_audit_records", read_after_compaction)
    result, lines = follow(key, 3, *("--from-revision", revisions[0]) * has_start)
    assert (result.code, [line["mod_revision"] for line in lines]) == (0, revisions)
    assert [line["cause"] for line in lines] == [None, "request", "request"]
    assert f"revisions {revisions[0]} to {revisions[0]} were compacted" in result.err


@pytest.mark.process
def test_follow_survives_compactions_over_a_slow_link(spawn_cli, live_node, store):
    store.put("/far", 0)
    with Proxy(live_node.endpoint) as proxy:
        proxy.delay(0.01)
        process = spawn_cli("history", "/far", "--follow", "-o", "json", "--endpoints", proxy.endpoint)
        assert process.stdout.readline()
        for _ in range(10):
            revisions = [store.put("/far", value).revision for value in range(5)]
            store.compact(revisions[-1])
            for revision in revisions:
                assert (line := process.stdout.readline()), process.stderr.read()
                assert json.loads(line)["mod_revision"] == revision
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 0


def test_received_events_precede_the_error_of_the_watch():
    batches = history_stream._read_batches(Mock(changes=Mock(side_effect=[["a"], ["b"], Compacted(details=9)])))
    assert next(batches) == ["a", "b"]
    with pytest.raises(Compacted):
        next(batches)


def test_stale_follow_waits_for_a_lagging_node_without_a_quorum(follow, store, monkeypatch):
    revision = store.put("/stale", 1).revision
    lookups = [{}, {}, store.audit([revision])]
    audit = Mock(side_effect=lambda revisions, **_: lookups.pop(0) if revisions else {})
    monkeypatch.setattr(MetadataStore, "audit", audit)
    monkeypatch.setattr(MetadataStore, "revision", Mock(return_value=revision - 1))
    monkeypatch.setattr(history_stream, "RETRY_PAUSE_S", 0)
    assert follow("/stale", 1, "--consistency", "stale")[1][0]["cause"] == "request"
    assert {call.kwargs["consistency"] for call in audit.call_args_list} == {"stale"}


def test_record_is_unknown_only_if_the_same_node_retains_its_revision(capsys):
    lagging, compacted = {"node_id": 1, "compaction_revision": 0}, {"node_id": 2, "compaction_revision": 6}
    store = Mock(audit=Mock(return_value={}), revision=Mock(return_value=7))
    store.status.side_effect = [lagging, compacted, lagging, lagging]
    for is_compacted in (True, False):
        assert history_stream._wait_for_audit_records(store, {5}, is_stale=True) == {}
        assert ("were compacted" in capsys.readouterr().err) == is_compacted


@pytest.mark.nightly
def test_follow_continues_across_failovers(spawn_cli, tmp_path):
    with RealCluster(tmp_path) as cluster, cluster.store(timeout_ms=60_000) as store:
        until(lambda: store.status()["feature_level"] >= features.AUDIT, "the feature level")
        endpoints = ",".join(cluster.endpoints)
        process = spawn_cli("history", "", "--prefix", "--follow", "-o", "json", "--endpoints", endpoints)
        for node in cluster.nodes:
            revisions = [store.put("/k", value).revision for value in range(20)]
            node.kill_all()
            revisions += [store.put("/k", value).revision for value in range(20)]
            for revision in revisions:
                line = json.loads(process.stdout.readline())
                assert (line["mod_revision"], line["host"]) == (revision, "127.0.0.1")
            cluster.restart(node)
        process.send_signal(signal.SIGINT)
        assert (process.wait(WAIT_S), process.stdout.read()) == (0, "")
