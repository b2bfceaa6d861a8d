"""A misspelled or empty variable stops a node. The variables of clients, Kubernetes and Docker never do."""

import random
import re
from pathlib import Path

import pytest

from danube_raft.config import Config, load, setting_descriptions, unknown_variable_warnings
from danube_raft.config.variables import CLI_VARIABLES, find_unknown_variables, is_kubernetes_variable
from danube_raft.errors import ConfigInvalid

SERVICE_VARIABLES = {
    "SERVICE_HOST": "10.0.0.11",
    "SERVICE_PORT": "7750",
    "SERVICE_PORT_CLIENT": "7750",
    "PORT": "tcp://10.0.0.11:7750",
    "PORT_7750_TCP": "tcp://10.0.0.11:7750",
    "PORT_7750_TCP_PROTO": "tcp",
    "PORT_7750_TCP_PORT": "7750",
    "PORT_7750_TCP_ADDR": "10.0.0.11",
    "SERVICE_PORT_HEALTH_LISTEN": "7850",
    "PORT_7750_TCP_PORT_END": "7752",
    "NAME": "/web/danube-raft",
    "ENV_DATA_DIR": "/data",
    "ENV_DANUBE_RAFT_CLUSTER_KEY_FILE": "/keys/cluster.key",
}
"""The variables that Kubernetes sets for a service, and Docker for a link, without the name of either."""


@pytest.mark.parametrize(
    ("variable", "suggestion"),
    [
        ("DANUBE_RAFT_SEED_NODE", "SEED_NODES"),
        ("DANUBE_RAFT_SEEDNODES", "SEED_NODES"),
        ("DANUBE_RAFT_SEED-NODES", "SEED_NODES"),
        ("DANUBE_RAFT_SEEDS", "SEED_NODES"),
        ("DANUBE_RAFT_SEED_HOSTS", "SEED_NODES"),
        ("danube_raft_data_directory", "DATA_DIR"),
        ("DANUBE_RAFT_DATA_PATH", "DATA_DIR"),
        ("DANUBE_RAFT_CLUSTER_KEY_PATH", "CLUSTER_KEY_FILE"),
        ("DANUBE_RAFT_SEED_NODES_LIST", "SEED_NODES"),
        ("DANUBE_RAFT_CLUSTER_KEY_FILE_PATH", "CLUSTER_KEY_FILE"),
        ("DANUBE_RAFT_BACKUP_RECIPIENTS_PATH", "BACKUP_RECIPIENTS_FILE"),
        ("DANUBE_RAFT_CLIENT_LISTEN_ADDRESS", "CLIENT_LISTEN"),
        ("DANUBE_RAFT_HEART_BEAT_MS", "HEARTBEAT_MS"),
        ("DANUBE_RAFT_CLUSTER_KEY", "CLUSTER_KEY_FILE"),
        ("DANUBE_RAFT_CLUSTER_KEYFILE", "CLUSTER_KEY_FILE"),
        ("DANUBE_RAFT_BACKUP_RECIPIENT_FILE", "BACKUP_RECIPIENTS_FILE"),
        ("DANUBE_RAFT_INITIAL_SEED_NODES", "SEED_NODES"),
        ("DANUBE_RAFT_RAFT_SEED_NODES", "SEED_NODES"),
        ("DANUBE_RAFT_NODE_DATA_DIR", "DATA_DIR"),
        ("DANUBE_RAFT_ETCD_TLS_CERT_FILE", "ETCD_CERT_FILE"),
        ("DANUBE_RAFT_CA_FILE", "RAFT_CA_FILE"),
        ("DANUBE_RAFT_ADVERTISE", "RAFT_ADVERTISE"),
    ],
)
def test_misspelled_setting_is_rejected_with_its_name(monkeypatch, variable, suggestion):
    monkeypatch.setenv(variable, "7650")
    with pytest.raises(
        ConfigInvalid, match=f"variable {variable}: rename it to DANUBE_RAFT_{suggestion}, or unset it$"
    ):
        load()


def test_every_setting_with_one_typo_is_detected():
    rng, settings = random.Random(0), setting_descriptions()
    for name in [name for name in settings if name != "join"]:
        i = rng.randrange(len(name) - 1)
        start, first, second, end = name[:i], name[i], name[i + 1], name[i + 2 :]
        for typo in {start + middle + end for middle in (second, second + first, f"x{second}")} - settings.keys():
            (intended_name,) = find_unknown_variables({f"DANUBE_RAFT_{typo.upper()}": "1"}).values()
            assert intended_name in settings, typo


@pytest.mark.parametrize(
    "name",
    [*("ENDPOINT", "KEYFILE", "ADMIN_KEY_FILE", "IMAGE", "TAG", "HOME", "HOST", "PORT", "URL", "USER", "PASSWORD"),
     *("NAME", "CLUSTER", "CLUSTER_SIZE", "REPLICAS", "HEALTH_PORT", "CLIENT_PORT", "BACKUP_BUCKET", "TEST_TABLE"),
     *("DATA_DIR_SIZE", "SEED_NODES_COUNT", "CLUSTER_KEY_FILE_HASH", "CLUSTER_KEY_HASH", "BACKUP_FILE", "SEED"),
     *("OPERATOR_LOG_LEVEL", "BACKUP_STAGING_DIR")],
)  # fmt: skip
def test_variable_of_a_client_or_a_script_does_not_stop_a_node(monkeypatch, name):
    monkeypatch.setenv(f"DANUBE_RAFT_{name}", "1")
    assert load() == Config()


def test_similar_variable_beside_the_right_one_does_not_stop_a_node(monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_LOG_LEVL", "error")
    monkeypatch.setenv("DANUBE_RAFT_LOG_LEVEL", "debug")
    assert load().log_level == "debug"


def test_variable_that_a_template_wrote_to_the_file_is_accepted(monkeypatch, tmp_path):
    (tmp_path / "node.yaml").write_text("seed_nodes: [a:1, b:1]")
    monkeypatch.setenv("DANUBE_RAFT_SEEDS", "a:1,b:1")
    assert load(tmp_path / "node.yaml").seed_nodes == ("a:1", "b:1")
    monkeypatch.setenv("DANUBE_RAFT_SEEDS", "c:1,d:1")
    with pytest.raises(ConfigInvalid, match="rename it to DANUBE_RAFT_SEED_NODES"):
        load(tmp_path / "node.yaml")


def test_variables_of_the_chart_the_examples_and_the_scripts_stop_no_node():
    root = Path(__file__).parents[2]
    files = [root / "Containerfile", *(f for d in ("contrib", "examples", "scripts") for f in (root / d).rglob("*"))]
    text = b" ".join(file.read_bytes() for file in files if file.is_file() and file.suffix != ".pyc")
    variables = {name.decode(): "1" for name in re.findall(rb"DANUBE_RAFT_[A-Z0-9_]+", text)}
    assert "DANUBE_RAFT_SEED_NODES" in variables
    assert set(find_unknown_variables(variables).values()) <= {None}


@pytest.mark.parametrize("name", ["seed_nodes", "cluster_key_file", "backup_recipients_file"])
def test_empty_variable_does_not_turn_off_a_protection(monkeypatch, name):
    monkeypatch.setenv(f"DANUBE_RAFT_{name.upper()}", "")
    with pytest.raises(ConfigInvalid, match=f"DANUBE_RAFT_{name.upper()} is empty, which would"):
        load()
    assert load(flags={name: ""}) == Config()


@pytest.mark.parametrize("variable", ["DANUBE_RAFT_XYZZY", "DANUBE_RAFT_CLIENT_PORT"])
def test_unknown_variable_is_reported_without_close_match(variable):
    (warning,) = unknown_variable_warnings({variable: "7750"})
    assert f"{variable} has no effect" in warning


def test_known_environment_variables_cause_no_warning():
    known_names = [*setting_descriptions(), *CLI_VARIABLES, "lock_ttl", "version"]
    assert unknown_variable_warnings({f"DANUBE_RAFT_{name.upper()}": "1" for name in known_names}) == []


@pytest.mark.parametrize(
    "service", ["", "_HEADLESS", "_CLIENT", "_READY", "_ETCD", "_HEALTH", "_BACKUP", "_SEEDS", "_0"]
)
def test_kubernetes_service_variables_are_ignored(service, monkeypatch):
    variables = {f"DANUBE_RAFT{service}_{name}": value for name, value in SERVICE_VARIABLES.items()}
    assert unknown_variable_warnings(variables) == []
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert load() == Config()


def test_no_setting_collides_with_kubernetes_variables():
    assert not [name for name in setting_descriptions() if is_kubernetes_variable(name.upper())]


def test_config_error_mentions_unknown_variable(monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_SECRET", "/keys/cluster.key")
    with pytest.raises(ConfigInvalid, match=r"set cluster_key_file .*DANUBE_RAFT_SECRET has no effect"):
        load(flags={"raft_listen": "db1:7650"})
