"""Unrecognized environment variables are reported, except those that Kubernetes sets for services."""

import pytest

from danube_raft.config import Config, load, setting_descriptions, unknown_variable_warnings
from danube_raft.config.variables import CLI_VARIABLES, is_kubernetes_variable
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
}
"""The variables that Kubernetes sets for a service, without the service name."""


@pytest.mark.parametrize(
    ("variable", "suggestion"),
    [
        ("DANUBE_RAFT_SEED_NODE", "SEED_NODES"),
        ("DANUBE_RAFT_SEEDNODES", "SEED_NODES"),
        ("DANUBE_RAFT_SEED-NODES", "SEED_NODES"),
        ("danube_raft_data_directory", "DATA_DIR"),
        ("DANUBE_RAFT_CLUSTER_KEY", "CLUSTER_KEY_FILE"),
    ],
)
def test_unknown_variable_warning_suggests_closest_setting(variable, suggestion):
    (warning,) = unknown_variable_warnings({variable: "7650", "PATH": "/bin"})
    assert warning.startswith(f"environment variable {variable} has no effect")
    assert warning.endswith(f"did you mean DANUBE_RAFT_{suggestion}?")


@pytest.mark.parametrize("variable", ["DANUBE_RAFT_XYZZY", "DANUBE_RAFT_CLIENT_PORT"])
def test_unknown_variable_is_reported_without_close_match(variable):
    (warning,) = unknown_variable_warnings({variable: "7750"})
    assert f"{variable} has no effect" in warning


def test_known_environment_variables_cause_no_warning():
    known_names = [*setting_descriptions(), *CLI_VARIABLES, "lock_ttl", "version"]
    assert unknown_variable_warnings({f"DANUBE_RAFT_{name.upper()}": "1" for name in known_names}) == []


@pytest.mark.parametrize("service", ["DANUBE_RAFT", "DANUBE_RAFT_HEADLESS", "DANUBE_RAFT_CLIENT"])
def test_kubernetes_service_variables_are_ignored(service, monkeypatch):
    variables = {f"{service}_{name}": value for name, value in SERVICE_VARIABLES.items()}
    assert unknown_variable_warnings(variables) == []
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert load() == Config()


def test_no_setting_collides_with_kubernetes_variables():
    assert not [name for name in setting_descriptions() if is_kubernetes_variable(name.upper())]


def test_config_error_mentions_misspelled_variable(monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_CLUSTER_KEYFILE", "/keys/cluster.key")
    with pytest.raises(ConfigInvalid, match=r"set cluster_key_file .*DANUBE_RAFT_CLUSTER_KEYFILE has no effect"):
        load(flags={"raft_listen": "db1:7650"})
