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
from fake_node import FakeNode
from real_node import own_node
from typer.main import get_command

from danube_raft_cli.main import main


class Done(NamedTuple):
    """What a command did."""

    code: int
    out: str
    err: str

    @property
    def json(self):
        """Its output as one JSON value."""
        return json.loads(self.out)


@pytest.fixture(autouse=True)
def sigint():
    """A shell's background job ignores SIGINT, and so would every process that a test starts there."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def node():
    """A fake node."""
    with FakeNode() as node:
        yield node


@pytest.fixture(scope="session")
def live(tmp_path_factory):
    """A real node, which all tests share: each has keys of its own."""
    with own_node(tmp_path_factory.mktemp("live") / "data") as node:
        yield node


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """A real node for one module whose tests count revisions.

    On the shared node, the leases of other tests expire at any time.
    """
    with own_node(tmp_path_factory.mktemp("undisturbed") / "data") as node:
        yield node


@pytest.fixture(scope="session", autouse=True)
def _commands_made_once():
    """Typer takes 30 ms to make them. Only tests run several command lines in one process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("danube_raft_cli.main.get_command", cache(get_command))
        yield


@pytest.fixture
def run(capfd, monkeypatch):
    """Runs one command line and captures all of it."""
    monkeypatch.delenv("DANUBE_RAFT_ENDPOINTS", raising=False)

    def call(*arguments):
        capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(list(arguments))
        out, err = capfd.readouterr()
        assert "Traceback" not in err
        return Done(ended.value.code, out, err)

    return call


@pytest.fixture
def ask(run, node, monkeypatch):
    """`run`, with the fake node as the default endpoint."""
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
    return run


@pytest.fixture
def tell(run, live, monkeypatch):
    """`run`, with the real node as the default endpoint, as for what `start` starts."""
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", live.endpoint)
    return run


@pytest.fixture
def start():
    """Starts a command line as a process of its own, which ends with the test at the latest."""
    with ExitStack() as ends:

        def call(*arguments, **environment):
            command = [sys.executable, "-m", "danube_raft_cli", *arguments]
            environment = {**os.environ, **environment}
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            process = ends.enter_context(subprocess.Popen(command, text=True, env=environment, **pipes))
            ends.callback(process.kill)
            return process

        yield call


@pytest.fixture
def configurations(monkeypatch):
    """Those with which `node start` was about to start a node. It ends with the exit code 7 instead."""
    found = []

    def run(config):
        found.append(config)
        return 7

    monkeypatch.setattr("danube_raft.node.start.run", run)
    return found
