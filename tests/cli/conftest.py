"""The command line in this process, against a fake node."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from typing import NamedTuple

import pytest
from typer.main import get_command

from danube_raft_cli.main import main
from tests.support.client.fake_node import FakeNode
from tests.support.nodes.real_node import embedded_node
from tests.support.nodes.warm_cli import WarmProcess


class CliResult(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self):
        """Standard output, parsed as JSON."""
        return json.loads(self.out)


@pytest.fixture(autouse=True)
def default_sigint_handler():
    """A shell's background job ignores SIGINT, and so would every process that a test starts there."""
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous_handler)


@pytest.fixture
def node():
    """A fake node."""
    with FakeNode() as node:
        yield node


@pytest.fixture(scope="module")
def live_node(tmp_path_factory):
    """A real node that the tests of one module share. Each test uses its own keys.

    It stops with the module, because its threads would disturb later tests that count descriptors or system calls.
    """
    with embedded_node(tmp_path_factory.mktemp("live") / "data") as node:
        yield node


@pytest.fixture(scope="session", autouse=True)
def _cache_command_tree():
    """Typer takes 30 ms to build the command tree. Only tests run several commands in one process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("danube_raft_cli.main.get_command", cache(get_command))
        yield


@pytest.fixture
def run(capfd, monkeypatch):
    """Runs one command line in this process, and returns its `CliResult`."""
    monkeypatch.delenv("DANUBE_RAFT_ENDPOINTS", raising=False)

    def call(*arguments):
        capfd.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main(list(arguments))
        out, err = capfd.readouterr()
        assert "Traceback" not in err
        return CliResult(exit_info.value.code, out, err)

    return call


@pytest.fixture
def run_fake(run, node, monkeypatch):
    """`run`, with the fake node as the default endpoint."""
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
    return run


@pytest.fixture
def run_live(run, live_node, monkeypatch):
    """`run`, with the real node as the default endpoint. The default also applies to `spawn_cli`."""
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", live_node.endpoint)
    return run


@pytest.fixture
def spawn_cli():
    """Starts a command line as a subprocess, which is killed at the end of the test."""
    with ExitStack() as cleanup:

        def call(*arguments, **environment):
            command = [sys.executable, "-m", "danube_raft_cli", *arguments]
            environment = {**os.environ, **environment}
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            process = cleanup.enter_context(WarmProcess(command, text=True, env=environment, **pipes))
            cleanup.callback(process.kill)
            return process

        yield call


@pytest.fixture
def started_configs(monkeypatch):
    """The configurations that `node start` has loaded. The command exits with 7 instead of starting a node."""
    configs = []

    def run(config):
        configs.append(config)
        return 7

    monkeypatch.setattr("danube_raft.launch.start.run", run)
    return configs
