"""A command imports only what it needs."""

import sys

import pytest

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


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [("get", "/a", "--prefix"), ("export",), ("snapshot save", "file"), ("node start", "--data-dir", "d")]
)
def test_command_imports_no_other_commands(arguments):
    modules = set(run_command(sys.executable, "-c", LIST_MODULES, *arguments).stdout.split())
    assert "typer" in modules
    assert not modules & {"danube_raft_cli.commands.user", "danube_raft_cli.bench.command"}
