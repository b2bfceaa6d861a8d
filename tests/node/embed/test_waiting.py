"""A program that waits for its node to start: it gives up only on one that makes no progress.

A pipe stands in for the supervisor, and no time passes.
"""

import os
import selectors
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from danube_raft import Node, errors
from danube_raft.config import Config
from danube_raft.node.embed import threads
from danube_raft.node.embed.launcher import SupervisorProcess
from danube_raft.node.embed.local_cluster import ClusterPlan, LocalNode
from danube_raft.node.embed.threads import ThreadedNode
from danube_raft_cli.commands import cluster
from danube_raft_cli.exit_codes import FAILED

BUSY = "kv-server is reading the snapshot: 40 of 900 MiB"
READY = "ready endpoint=h:1"


@pytest.fixture
def said():
    """Makes a supervisor that has printed these lines. `ended`: it has ended after that."""
    with ExitStack() as stack:

        def launched(*lines, ended=False):
            readable, writable = os.pipe()
            os.write(writable, "".join(f"{line}\n" for line in lines).encode())
            if ended:
                os.close(writable)
            else:
                stack.callback(os.close, writable)
            found = object.__new__(SupervisorProcess)
            found.stdout = stack.enter_context(os.fdopen(readable, "rb", buffering=0))
            return found

        yield launched


def test_a_node_that_says_how_far_it_is_gets_more_time(said):
    Node._await_ready(said(BUSY, BUSY, READY), 0)
    with pytest.raises(errors.Timeout, match="did not become ready"):
        Node._await_ready(said(BUSY, BUSY), 0)
    with pytest.raises(errors.PortInUse, match="taken"):
        Node._await_ready(said(BUSY, f'[{errors.PortInUse.code}, "taken"]'), 0)
    with pytest.raises(errors.Fatal, match="exited before it was ready"):
        Node._await_ready(said(BUSY, ended=True), 0)


def test_cluster_start_shows_how_far_its_nodes_are(said, tmp_path, capsys):
    nodes = [LocalNode(tmp_path, number, ClusterPlan(2, 20_000)) for number in (1, 2)]
    with selectors.DefaultSelector() as selector:
        for node, lines in zip(nodes, ((READY,), (BUSY, READY)), strict=True):
            node._supervisor = said(*lines, ended=True)
            selector.register(node.stdout, selectors.EVENT_READ, node)
        assert cluster._supervise(selector, nodes, "data") == FAILED
    out, err = capsys.readouterr()
    assert out == "ready endpoints=127.0.0.1:20000,127.0.0.1:20001 data_dir=data\n"
    assert f"node 2: {BUSY}\n" in err


def test_a_node_in_threads_gets_more_time_with_each_progress(monkeypatch):
    """It reports some progress just before it would be late, three times."""
    node = ThreadedNode(Config())
    now = 0
    monkeypatch.setattr(threads, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(node, "_run", lambda: None)

    def wait(left_s):
        nonlocal now
        if now < 3 * 29:
            now += left_s - 1
            node._record_progress()
        else:
            now += max(left_s, 0)
        return False

    monkeypatch.setattr(node, "_startup_finished", SimpleNamespace(wait=wait))
    with pytest.raises(errors.Timeout):
        node.start(30)
    assert now == 3 * 29 + 30


def test_a_node_in_threads_cannot_serve_etcds_clients(tmp_path):
    with pytest.raises(errors.ConfigInvalid, match="remove threads=True"):
        Node(data_dir=str(tmp_path), threads=True, etcd_listen="127.0.0.1:2379")
