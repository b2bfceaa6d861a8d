"""`quota`, and the commands that show the quota or carry it into a new cluster."""

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoSpace
from danube_raft.kv import limits
from danube_raft.offline.recover import read_snapshot
from danube_raft_cli.diagnostics.availability import check_nodes
from danube_raft_cli.diagnostics.space import check_storage_quota
from danube_raft_cli.diagnostics.survey import Surveyor
from danube_raft_cli.diagnostics.top import collect_load, format_load
from tests.support.etcd.etcd_files import EditableFile, extract_real_file
from tests.support.nodes.real_node import embedded_node

MIB = 1 << 20
VALUE = "x" * 500_000


@pytest.mark.slow
def test_lowered_quota_rejects_growth_and_survives_recovery(tmp_path, run):
    backup = str(tmp_path / "backup.snap")
    with embedded_node(tmp_path / "old", quota_bytes=256 * MIB) as node, MetadataStore(node.endpoint) as store:
        endpoint = "--endpoints", node.endpoint
        assert run("quota", "show", "-o", "json", *endpoint).json["quota_bytes"] == 256 * MIB
        for number in range(4):
            store.put(f"/k{number}", VALUE)
        result = run("quota", "set", "1MiB", *endpoint)
        assert (result.code, result.out) == (0, "changed the quota from 256 MiB to 1.0 MiB\n")
        assert "the store uses 1.9 MiB, so it rejects writes" in result.err
        assert "the history alone can fill the quota" in result.err
        with pytest.raises(NoSpace, match="danube-raft quota set"):
            store.put("/more", 1)
        survey = Surveyor(store, node.endpoint).collect()
        assert f"has quota_bytes = {256 * MIB}, but the cluster's quota is {MIB}" in check_storage_quota(survey)[0].text
        assert check_storage_quota(survey)[0].advice.startswith(f"set `quota_bytes: {MIB}` in the node's")
        assert "the store uses 1.9 MiB of 1.0 MiB" in format_load(collect_load(store, survey), 1)
        assert run("snapshot", "save", backup, *endpoint).code == 0
        assert "of the store is history" not in str(check_nodes(survey))
        store.delete_prefix("/k")
        (finding,) = check_nodes(Surveyor(store, node.endpoint).collect())
        assert "100 % of the store is history" in finding.text
        assert "delete keys" not in finding.advice
        result = run("quota", "show", *endpoint)
        assert result.out == "the store uses 1.9 MiB of 1.0 MiB\n"
        assert result.err.splitlines()[1:3] == [
            "PREFIX  LIVE  HISTORY  LARGEST KEY",
            "/k0     0 B   488 KiB  /k0 (488 KiB)",
        ]
        assert run("compact", *endpoint).code == 0
        store.put("/more", 1)
    assert run("snapshot", "status", backup, "-o", "json").json["quota_bytes"] == MIB
    result = run("node", "recover", "--from", backup, "--data-dir", str(tmp_path / "new"))
    assert result.code == 0
    assert f"quota: {MIB} bytes" in result.out + result.err
    with embedded_node(tmp_path / "new") as node, MetadataStore(node.endpoint) as store:
        assert [record.value for record in store.get_prefix("/k")] == [VALUE] * 4
        assert store.set_quota(8 << 30)["previous_quota_bytes"] == MIB
        store.put("/more", 1)
        assert store.quota()["quota_bytes"] == 8 << 30


@pytest.mark.process
def test_quota_beyond_the_memory_is_set_with_a_warning(tmp_path, run):
    # The node shares the command's standard error, and would log its own warning at an arbitrary time.
    with embedded_node(tmp_path / "data", threads=False, memory_limit_bytes=256 * MIB, log_level="error") as node:
        result = run("quota", "set", "1GiB", "--endpoints", node.endpoint)
        assert result.code == 0
        assert "rejects growth at 40" in result.err
        assert "give each node 1634 MiB of memory" in result.err
        assert run("quota", "set", "40MiB", "--endpoints", node.endpoint).err == ""


@pytest.mark.parametrize("threads", [True, pytest.param(False, marks=pytest.mark.process)])
def test_memory_setting_counts_only_a_node_with_its_own_processes(tmp_path, threads):
    node = embedded_node(tmp_path / "data", threads=threads, memory_limit_bytes=256 * MIB)
    with node, MetadataStore(node.endpoint) as store:
        store.put("/key", VALUE)
        left_bytes = Surveyor(store, node.endpoint).collect().nodes[0].diagnostics["memory_left_bytes"]
    assert (left_bytes < 256 * MIB) == (not threads)


def test_leases_are_listed_with_their_size_and_exact_ttl(tmp_path, run):
    with embedded_node(tmp_path / "data") as node:
        endpoint = "--endpoints", node.endpoint
        for ttl in ("31536000", "100", "90500ms"):
            run("lease", "grant", ttl, *endpoint)
        assert "leases: 3, which use 72 B of the quota and 1.5 KiB of memory" in run("quota", "show", *endpoint).err
        lines = run("lease", "list", *endpoint).out.splitlines()
    assert [line.split("\t")[1].partition(" of ")[2] for line in lines] == ["31536000 s", "100 s", "90.5 s"]


@pytest.mark.parametrize(
    ("size", "cause"),
    [
        ("4", "is 4 bytes"),
        ("1025GiB", "expected 1MiB to 1024GiB"),
        ("4G", "ambiguous unit"),
        ("much", "expected a size"),
    ],
)
def test_invalid_size_is_a_usage_error(run, size, cause):
    result = run("quota", "set", size)
    assert result.code == 2
    assert cause in result.err


def test_etcd_data_over_the_quota_is_recovered_as_a_full_store(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "DEFAULT_QUOTA_BYTES", MIB)
    file = EditableFile(extract_real_file(tmp_path))
    for number in range(3):
        file.put(b"/large/%d" % number, VALUE.encode())
    path = file.save()
    state = read_snapshot(path)
    assert (state.machine.history.compaction_revision, "the store is full" in str(state.describe())) == (4, True)
    machine = read_snapshot(path, configured_quota_bytes=2 * MIB).machine
    assert (machine.quota_bytes, machine.is_full, machine.history.count("/large/", "/large0")) == (2 * MIB, False, 3)


@pytest.mark.slow
def test_only_the_table_and_prefix_groups_merge_prefixes(tmp_path, run):
    with embedded_node(tmp_path) as node, MetadataStore(node.endpoint) as store:
        for number in range(100, 200):
            store.put(f"/jobs/{number}/state", 1)
        result = run("quota", "show", "-o", "json", "--endpoints", node.endpoint).json
        assert result["prefixes"] == store.largest_prefixes()
        assert [row["prefix"] for row in result["prefixes"]] == [f"/jobs/{number}/" for number in range(100, 110)]
        assert [row["prefix"] for row in result["prefix_groups"]] == ["/jobs/"]
        assert "\n/jobs/  " in run("quota", "show", "--endpoints", node.endpoint).err
