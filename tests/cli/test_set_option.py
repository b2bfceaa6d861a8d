"""`--set NAME=VALUE`: any node setting on the command line."""

import contextlib

import pytest
import typer
import yaml

from danube_raft.config import Config
from danube_raft.launch.embed import local_cluster
from tests.support.credentials.cluster_keys import ClusterKeys


@pytest.fixture
def local_nodes(monkeypatch):
    """The nodes that `cluster start` was about to start. The command exits with 7 instead."""
    configs = []

    def launch(config, _log):
        configs.append(config)
        if len(configs) == 3:
            raise typer.Exit(7)

    monkeypatch.setattr(local_cluster, "SupervisorProcess", launch)
    monkeypatch.setattr("danube_raft.node.system.signals.StopRequest", contextlib.nullcontext)
    return configs


def test_set_option_parses_durations_sizes_booleans_and_lists(run, started_configs):
    assignments = [
        "slow_request_ms=2s", "Snapshot-Log-Bytes=128MiB", "expect_data=yes", "seed_nodes=a:1,b:2", "health_listen=",
        "backup_dir=/backups/a=b",
    ]  # fmt: skip
    assert run("node", "start", *(f"--set={each}" for each in assignments)).code == 7
    assert started_configs == [
        Config(
            slow_request_ms=2_000,
            snapshot_log_bytes=128 << 20,
            expect_data=True,
            seed_nodes=("a:1", "b:2"),
            health_listen="",
            backup_dir="/backups/a=b",
        )
    ]


def test_set_option_overrides_environment_and_config_file(run, started_configs, tmp_path, monkeypatch):
    file = tmp_path / "node.yaml"
    file.write_text("backup_keep: 1\ndigest_ms: 1\nexpect_data: true\nslow_request_ms: 1\n")
    monkeypatch.setenv("DANUBE_RAFT_DIGEST_MS", "2")
    assignments = ("--set", "backup_keep=3", "--set", "digest_ms=0", "--set", "expect_data=false")
    run("node", "start", "--config", str(file), *assignments)
    assert started_configs == [Config(backup_keep=3, digest_ms=0, expect_data=False, slow_request_ms=1)]


@pytest.mark.parametrize("command", ["node start", "node recover", "node verify", "cluster start"])
@pytest.mark.parametrize(
    ("assignments", "message"),
    [
        (["heartbeat=5"], "unknown setting 'heartbeat': did you mean heartbeat_ms?"),
        (["config=node.yaml"], "unknown setting 'config'"),
        (["etcd=true"], "unknown setting 'etcd'"),
        (["heartbeat_ms=soon"], "heartbeat_ms = 'soon': expected a duration"),
        (["heartbeat_ms=5"], "heartbeat_ms = '5': expected 10 to 10,000 ms"),
        (["heartbeat_ms"], "--set expects NAME=VALUE"),
        (["=5"], "--set expects NAME=VALUE"),
        (["digest_ms=1", "digest-ms=2"], "--set digest_ms is given more than once"),
    ],
)
@pytest.mark.usefixtures("started_configs", "local_nodes")
def test_invalid_assignment_is_one_line_usage_error(run, tmp_path, command, assignments, message):
    result = run(*command.split(), "--data-dir", str(tmp_path), *(f"--set={each}" for each in assignments))
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)
    assert message in result.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("node start --log-level info --set log-level=debug", "--set log_level conflicts with --log-level"),
        ("node start --set insecure=false --insecure", "--set insecure conflicts with --insecure"),
        ("node verify --data-dir a --set data_dir=b", "--set data_dir conflicts with --data-dir"),
        ("cluster start --cluster-key-file a --set cluster_key_file=b", "conflicts with --cluster-key-file"),
        ("cluster start --set client_listen=127.0.0.1:1", "`cluster start` derives this setting"),
    ],
)
@pytest.mark.usefixtures("started_configs", "local_nodes")
def test_setting_given_by_both_set_option_and_its_flag_is_rejected(run, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    result = run(*arguments.split())
    assert result.code == 2
    assert message in result.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "template", ["{key}", "cluster_key_file={key}", "digest_ms={key}", "password={word}", "{word}"]
)
@pytest.mark.usefixtures("started_configs")
def test_secret_is_not_echoed_in_errors(run, tmp_path, template):
    key = ClusterKeys(tmp_path / "cluster.key").path.read_text().strip()
    result = run("node", "start", "--set", template.format(key=key, word="opensesame"))
    assert result.code == 2
    assert key[15:35].lower() not in result.err.lower()
    assert "opensesame" not in result.err


def test_verify_uses_data_dir_from_set_option(run, tmp_path):
    directory = str(tmp_path / "data")
    assert run("node", "verify", "--set", f"data_dir={directory}") == run("node", "verify", "--data-dir", directory)


def test_cluster_start_passes_settings_to_every_node(run, tmp_path, local_nodes):
    key_file = str(ClusterKeys(tmp_path / "cluster.key").path)
    assignments = ("--set", "slow_request_ms=2s", "--set", f"cluster_key_file={key_file}")
    assert run("cluster", "start", "--data-dir", str(tmp_path / "cluster"), *assignments).code == 7
    assert [(each.slow_request_ms, each.cluster_key_file) for each in local_nodes] == [(2_000, key_file)] * 3
    assert yaml.safe_load((tmp_path / "cluster" / "node3.yaml").read_text())["slow_request_ms"] == "2s"
