"""Environment variables of the command line: the short help omits them, one place explains their names, and variables
set by Kubernetes do not interfere.
"""

import pytest
from typer.main import get_command

from danube_raft.config import unknown_variable_warnings
from danube_raft.config.variables import PREFIX, is_kubernetes_variable
from danube_raft_cli.main import CONTEXT_SETTINGS, app
from danube_raft_cli.options import parse_duration_ms
from tests.support.suite.command_tree import walk_commands


def option_variables():
    """The environment variables of all options, named as typer names them."""
    names = set()
    for words, command in walk_commands(get_command(app)):
        prefix = "_".join([CONTEXT_SETTINGS["auto_envvar_prefix"], *words]).upper().replace("-", "_")
        for option in command.params:
            if option.param_type_name == "option" and (option.envvar or option.allow_from_autoenv):
                names.add(option.envvar or f"{prefix}_{option.name.upper()}")
    return names


@pytest.mark.parametrize("words", [words for words, _ in walk_commands(get_command(app))], ids=" ".join)
def test_command_help_omits_environment_variables(run, words):
    output = run(*words, "--help").out
    assert "Usage: " in output
    assert "env var" not in output


def test_top_level_help_explains_environment_variables(run):
    output = run("--help").out
    for name in ("ENDPOINTS", "KEY_FILE", "OUTPUT", "TIMEOUT", "GET_LIMIT", "DATA_DIR"):
        assert f"{PREFIX}{name}" in output


def test_only_likely_misspelled_variables_cause_a_warning(run, monkeypatch):
    """A script may pass its own variable as --endpoints."""
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINT", "db1:7750")
    monkeypatch.setenv("DANUBE_RAFT_IMAGE", "registry/danube-raft:1")
    result = run("--endpoints", "127.0.0.1:1", "--timeout", "100ms", "get", "/a")
    warnings = [line for line in result.err.splitlines() if line.startswith("warning: ")]
    assert len(warnings) == 1
    assert warnings[0].endswith("rename it to DANUBE_RAFT_ENDPOINTS, or unset it")


@pytest.fixture
def default_node(node, monkeypatch):
    """The fake node, at the endpoint that a command uses by default."""
    monkeypatch.setattr("danube_raft_cli.options.DEFAULT_ENDPOINTS", node.endpoint)
    return node


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("DANUBE_RAFT_ENDPOINTS", "", "DANUBE_RAFT_ENDPOINTS is empty"),
        ("DANUBE_RAFT_ENDPOINTS", '""', "DANUBE_RAFT_ENDPOINTS is empty"),
        ("DANUBE_RAFT_ENDPOINT", "db1:7750", "rename it to DANUBE_RAFT_ENDPOINTS"),
        ("danube_raft_endpoints", "db1:7750", "rename it to DANUBE_RAFT_ENDPOINTS"),
    ],
)
def test_empty_or_misspelled_endpoints_never_select_the_local_node(
    run, default_node, monkeypatch, variable, value, message
):
    monkeypatch.setenv(variable, value)
    result = run("put", "/a", "1")
    assert (result.code, message in result.err) == (2, True)
    assert run("get", "/a", "--endpoints", default_node.endpoint).code == 3


def test_misspelled_key_file_variable_never_selects_the_default_key(run_fake, monkeypatch):
    monkeypatch.delenv("DANUBE_RAFT_KEY_FILE")
    monkeypatch.setenv("DANUBE_RAFT_KEYFILE", "reader.key")
    result = run_fake("put", "/a", "1")
    assert (result.code, "rename it to DANUBE_RAFT_KEY_FILE" in result.err) == (2, True)
    assert run_fake("get", "/a", "--key-file", "").code == 3


@pytest.mark.parametrize(
    ("name", "value"), [("CONFIG", ""), ("CONFIG_FILE", "a"), ("CONFIG_PATH", "a"), ("CONFG", "a")]
)
def test_empty_or_misspelled_config_variable_starts_no_node(run, tmp_path, monkeypatch, started_configs, name, value):
    monkeypatch.setenv(f"DANUBE_RAFT_{name}", value)
    assert (run("node", "start").code, started_configs) == (2, [])
    (tmp_path / "node.yaml").write_text("log_level: debug")
    run("node", "start", "--config", str(tmp_path / "node.yaml"))
    assert started_configs[0].log_level == "debug"


@pytest.mark.parametrize("name", ["CONFIG_HASH", "CONFIG_SHA", "CONFIG_MAP", "CONFIG_DIR", "CONFIG_ID"])
def test_variable_that_adds_a_word_does_not_stop_a_node(run, monkeypatch, started_configs, name):
    monkeypatch.setenv(f"DANUBE_RAFT_{name}", "9f2c")
    run("node", "start")
    assert len(started_configs) == 1


def test_cli_option_env_variables_cause_no_unknown_variable_warning():
    """If this fails, add the new variables to CLI_VARIABLES in danube_raft/config/variables.py."""
    names = option_variables()
    assert f"{PREFIX}GET_LIMIT" in names
    assert unknown_variable_warnings(dict.fromkeys(names, "1")) == []


def test_no_option_variable_collides_with_kubernetes_service_variables():
    assert [name for name in option_variables() if is_kubernetes_variable(name.removeprefix(PREFIX))] == []


def test_config_file_path_is_read_from_environment(run, tmp_path, monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_CONFIG", str(tmp_path / "none.yaml"))
    result = run("node", "start")
    assert result.code == 2
    assert "none.yaml" in result.err


@pytest.mark.parametrize("command", ["start", "verify", "recover"])
def test_node_command_rejects_misspelled_setting(run, tmp_path, monkeypatch, started_configs, command):
    monkeypatch.setenv("DANUBE_RAFT_CLUSTER_KEYFILE", "cluster.key")
    result = run("node", command, "--data-dir", str(tmp_path))
    assert (result.code, started_configs) == (2, [])
    assert "DANUBE_RAFT_CLUSTER_KEYFILE: rename it to DANUBE_RAFT_CLUSTER_KEY_FILE" in result.err


@pytest.mark.parametrize(
    ("text", "ms"), [("5S", 5_000), ("250 ms", 250), (" 2m ", 120_000), ("1.5", 1_500), ("7d", 604_800_000)]
)
def test_durations_accept_uppercase_and_spaces(text, ms):
    assert parse_duration_ms("--ttl", text) == ms


def test_enum_option_values_are_case_insensitive(run_fake, monkeypatch):
    run_fake("put", "/k", "1")
    monkeypatch.setenv("DANUBE_RAFT_OUTPUT", '"JSON"')
    assert run_fake("get", "/k", "--consistency", "Linearizable").json["value"] == 1
    assert "--output 'XML': expected simple, table or json" in run_fake("get", "/k", "-o", "XML").err


def test_repeated_seed_nodes_flags_merge(run, started_configs):
    run("node", "start", "--seed-nodes", "a:1", "--seed-nodes", "b:1,c:1")
    assert started_configs[0].seed_nodes == ("a:1", "b:1", "c:1")
