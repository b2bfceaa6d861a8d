"""No command drops a repeated value of an option, or takes an empty value for the default."""

import pytest
from typer.main import get_command

from danube_raft_cli.main import app
from danube_raft_cli.option_values import OPTIONS_WITH_EMPTY_VALUE, OVERRIDABLE_OPTIONS
from tests.support.suite.command_tree import walk_commands


@pytest.fixture
def value_options(monkeypatch):
    """Every option that takes a value, with the words of its command. No command runs, even if a check is missing."""
    root = get_command(app)
    monkeypatch.setattr("danube_raft_cli.main.get_command", lambda _: root)
    options = []
    for words, command in walk_commands(root):
        command.callback = None
        options += [(words, each) for each in command.params if each.param_type_name == "option" and not each.is_flag]
    return [(words, option) for words, option in options if option.opts[0] not in OVERRIDABLE_OPTIONS]


def test_every_single_valued_option_rejects_a_second_value(run, value_options):
    flags = [(words, option.opts[0]) for words, option in value_options if not option.multiple]
    assert {"--config", "--endpoints", "--raft-listen", "--recipients-file", "--from-etcd"} <= {f for _, f in flags}
    for words, flag in flags:
        result = run(*words, flag, "1", f"{flag}=2")
        assert (result.code, f"{flag} is given more than once" in result.err) == (2, True), words


def test_every_option_rejects_an_empty_value_that_has_no_meaning(run, value_options):
    for words, option in value_options:
        flag = option.opts[0]
        result = run(*words, flag, "")
        assert (f"{flag} is empty" in result.err) == (flag not in OPTIONS_WITH_EMPTY_VALUE), (words, flag)
        assert result.code == 2 or flag in OPTIONS_WITH_EMPTY_VALUE


def test_flag_and_its_negation_are_mutually_exclusive(run_fake):
    result = run_fake("put", "/a", "1", "--keep-lease", "--no-keep-lease")
    assert (result.code, "mutually exclusive" in result.err) == (2, True)
    assert run_fake("put", "/a", "1", "--no-keep-lease", "--no-keep-lease").code == 0


def test_repeated_equal_value_is_accepted(run, node):
    result = run("node", "status", "--endpoints", node.endpoint, "--endpoints", node.endpoint)
    assert (result.code, result.err) == (0, "")


def test_option_after_the_command_overrides_the_option_before_it(run, node):
    result = run("--endpoints", "127.0.0.1:1", "node", "status", "--endpoints", node.endpoint, "-o", "table", "-ojson")
    assert [status["endpoint"] for status in result.json] == [node.endpoint]
