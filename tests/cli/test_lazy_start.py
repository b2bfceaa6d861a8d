"""A command imports only what it needs, and its values are converted as typer would convert them."""

import sys

import pytest
import typer
from typer.main import get_command

from danube_raft_cli.main import app
from tests.support.nodes.real_node import run_command

LIST_MODULES = """
import sys
from typer.main import get_command
from danube_raft_cli.command_table import prepare_parameters
from danube_raft_cli.main import app

command = get_command(app)
prepare_parameters(command)
context = command.make_context("danube-raft", ["--endpoints", "127.0.0.1:1", "COMMAND"])
for name in sys.argv[1].split():
    command = command.commands[name]
command.make_context(name, sys.argv[2:], parent=context)
print(*sys.modules)
"""
VALUES = (None, "", " ", "text", "/é", "\udcff", "0", "7", "-1", "STALE", "true", True, False, ["a", "b"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [("get", "/a", "--prefix"), ("export",), ("snapshot save", "file"), ("node start", "--data-dir", "d")]
)
def test_command_imports_neither_pydantic_nor_other_commands(arguments):
    modules = set(run_command(sys.executable, "-c", LIST_MODULES, *arguments).stdout.split())
    assert "typer" in modules
    assert not modules & {"pydantic", "danube_raft_cli.commands.user", "danube_raft_cli.bench.command"}


def walk_commands(command):
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from walk_commands(subcommand)


def outcome(function, *arguments):
    try:
        return repr(function(*arguments))
    except (typer.BadParameter, TypeError) as error:
        return type(error), str(error)


@pytest.mark.slow
def test_plain_values_convert_as_in_typer():
    for group in get_command(app).commands.values():
        for command in walk_commands(group):
            context = typer.Context(command)
            for parameter in set(command.get_params(context)) & set(command.params):
                for value in (*VALUES, parameter.get_default(context)):
                    expected = outcome(type(parameter).process_value, parameter, context, value)
                    assert outcome(parameter.process_value, context, value) == expected, (command.name, parameter.name)
