"""The life cycle of `Node`, which is the same in child processes and in threads.

The model has two facts: whether the node is running, and the cause of its last end.
"""

import asyncio
import os
import pickle
import random
import signal
import socket
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from danube_raft import MetadataStore, Node, errors
from danube_raft.node.transport.loop import Loop
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, embedded_node, is_running, until
from tests.support.suite.seeds import series

STEP_COUNT = 14
FAULTS = {}
"""By thread name, a function that the thread's handler calls once."""
both_modes = pytest.mark.parametrize("threads", [False, True], ids=["processes", "threads"])


def fork(work, cleanup):
    """Run `work` in a forked child, which then lives until `cleanup` closes. Returns whether `work` succeeded."""
    parent_end, child_end = socket.socketpair()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if pid == 0:
        try:
            work()
            child_end.send(b".")
            signal.alarm(600)
            signal.pause()
        finally:
            os._exit(1)
    cleanup.callback(os.waitpid, pid, 0)
    cleanup.callback(os.kill, pid, signal.SIGKILL)
    child_end.close()
    with parent_end:
        parent_end.settimeout(WAIT_S)
        return parent_end.recv(1) == b"."


def find_supervisor(node):
    with MetadataStore(node.endpoint) as store:
        return psutil.Process(store.status()["pids"]["kv-server"]).parent()


def create_cluster(tmp_path, threads):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    settings = {"seed_nodes": addresses[:3], "threads": threads}
    return [
        Node(data_dir=str(tmp_path / str(n)), raft_listen=addresses[n], client_listen=addresses[n + 3], **settings)
        for n in range(3)
    ]


def start_all(nodes):
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: node.start(WAIT_S), nodes))


def await_explained_timeout(node):
    """Start a node that lacks peers. On a busy machine, a short start times out before the node has queried them."""
    for timeout_s in (1.5, 4, WAIT_S):
        with pytest.raises(errors.Timeout) as caught:
            node.start(timeout_s)
        if "waiting" in caught.value.message:
            break
    return caught.value


class Scenario:
    """A real node and its model. Each step acts on both."""

    def __init__(self, node, threads, rng, cleanup):
        self.node = node
        self.threads = threads
        self.rng = rng
        self.cleanup = cleanup
        self.pool = cleanup.enter_context(ThreadPoolExecutor(2 * STEP_COUNT + 1))
        cleanup.callback(node.stop)
        self.waiters = []
        self.is_running = False
        self.cause = None
        """A part of the error's message, or None."""
        self.write_count = 0

    def start(self):
        if self.is_running and self.threads:
            assert self.node.start() is self.node
            return
        if self.is_running:
            with pytest.raises(AssertionError, match="already started"):
                self.node.start()
            return
        assert self.node.start(WAIT_S) is self.node
        self.is_running = True

    def stop(self):
        for stop in [self.pool.submit(self.node.stop) for _ in range(self.rng.randint(1, 2))]:
            stop.result(WAIT_S)
        if self.is_running:
            self.is_running = False
            self.cause = None

    def stop_during_start(self):
        if self.is_running:
            return
        previous_run = self.node._run
        start = self.pool.submit(self.node.start, WAIT_S)
        until(lambda: self.node._run is not previous_run, "the launch")
        threading.Event().wait(self.rng.choice([0, 0.01, 0.3]))
        self.node.stop()
        # The start may have finished first.
        error = start.exception(WAIT_S)
        assert error is None or "stopped before it became ready" in error.message
        self.cause = None

    def kill(self):
        if not self.is_running:
            return
        if self.threads:
            self._fail_thread()
            self.cause = "injected"
        else:
            signal_number, self.cause = self.rng.choice([(signal.SIGKILL, "SIGKILL"), (signal.SIGTERM, "code 0")])
            supervisor = find_supervisor(self.node)
            supervisor.send_signal(signal_number)
            until(lambda: not is_running(supervisor), "the supervisor to exit")
            assert os.waitid(os.P_PID, supervisor.pid, os.WEXITED | os.WNOWAIT), "the application can get the status"
        self.node.wait(WAIT_S)
        assert self.threads or not supervisor.is_running(), "wait leaves no zombie"
        self.is_running = False

    def _fail_thread(self):
        name = self.rng.choice(["log-writer", "consensus", "kv-server"])
        has_failed = threading.Event()

        def fail():
            has_failed.set()
            raise errors.DiskFull("injected")

        FAULTS[f"danube-raft-{name}"] = fail
        assert has_failed.wait(WAIT_S)

    def fork(self):
        should_stop = self.rng.random() < 0.5
        assert fork(self.node.stop if should_stop else lambda: None, self.cleanup)

    def add_waiter(self):
        self.waiters.append(self.pool.submit(self.node.wait))

    def check(self):
        if self.is_running:
            with pytest.raises(errors.Timeout, match="still running"):
                self.node.wait(0)
            assert not any(waiter.done() for waiter in self.waiters)
            with MetadataStore(self.node.endpoint) as store:
                assert len(store.keys("/")) == self.write_count
                store.put(f"/{self.write_count}", 1)
            self.write_count += 1
            return

        cause = self.node.wait(0)
        assert cause is None if self.cause is None else self.cause in cause.message
        while self.waiters:
            assert self.waiters.pop().result(WAIT_S) is cause
        host, port = self.node.endpoint.split(":")
        until(lambda: is_refused(host, int(port)), "the client port to close")


def is_refused(host, port):
    with socket.socket() as client:
        return client.connect_ex((host, port)) != 0


@pytest.fixture
def injectable_faults(monkeypatch):
    create_loop = Loop.__init__

    def create_faulty_loop(loop, handler, *arguments):
        tick = handler.tick

        def faulty_tick(now):
            FAULTS.pop(threading.current_thread().name, lambda: None)()
            tick(now)

        handler.tick = faulty_tick
        create_loop(loop, handler, *arguments)

    monkeypatch.setattr(Loop, "__init__", create_faulty_loop)


@both_modes
@pytest.mark.usefixtures("injectable_faults")
@pytest.mark.parametrize("seed", series(3, long=40))
def test_life_cycle_matches_model(tmp_path, threads, seed):
    rng = random.Random(seed)
    with ExitStack() as cleanup:
        scenario = Scenario(embedded_node(tmp_path / "data", threads, ballast_bytes=0), threads, rng, cleanup)
        steps = [scenario.start, scenario.stop, scenario.kill, scenario.fork]
        steps += [scenario.stop_during_start, scenario.add_waiter]
        for step in rng.choices(steps, weights=[4, 2, 2, 2, 1, 1], k=STEP_COUNT):
            print(step.__name__)
            step()
            scenario.check()


@both_modes
def test_node_restarts_while_forked_child_lives(tmp_path, threads):
    def use_inherited_node():
        node.stop()
        with pytest.raises(errors.Fatal, match="forked child"):
            node.wait(0)

    with ExitStack() as cleanup, embedded_node(tmp_path / "data", threads) as node:
        host, port = node.endpoint.split(":")
        with socket.create_connection((host, int(port)), WAIT_S) as connection:
            assert connection.recv(1), "the node has accepted the connection"
            assert fork(use_inherited_node, cleanup)
            node.stop()
            while connection.recv(100):
                pass
        node.start()


def test_forked_child_keeps_the_applications_sockets(tmp_path):
    with ExitStack() as cleanup, embedded_node(tmp_path / "data") as node:
        port = int(node.endpoint.split(":")[1])
        same_port = cleanup.enter_context(socket.create_server(("127.0.0.2", port)))
        client = cleanup.enter_context(socket.create_connection(("127.0.0.1", port)))
        cleanup.callback(socket.setdefaulttimeout, None)
        socket.setdefaulttimeout(WAIT_S)
        assert fork(lambda: (same_port.getsockname(), client.getsockname()), cleanup)
        assert os.get_blocking(client.fileno())


def test_forked_child_keeps_the_applications_files_in_the_data_directory(tmp_path):
    with ExitStack() as cleanup, embedded_node(tmp_path / "data"):
        (tmp_path / "data" / "app").mkdir()
        lock = cleanup.enter_context((tmp_path / "data" / "app" / "lock").open("wb", buffering=0))
        listener = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(tmp_path / "data" / "s"))
        assert fork(lambda: (listener.getsockname(), lock.write(b"child")), cleanup)
        assert Path(lock.name).read_bytes() == b"child"


FINALIZING_PROGRAM = """
import sys
from danube_raft import Node

def serve():
    with Node(data_dir=sys.argv[1], client_listen=sys.argv[2], raft_listen=sys.argv[3]):
        yield

unfinished = serve()
next(unfinished)
"""


def test_node_stops_while_the_interpreter_shuts_down(tmp_path):
    config = create_cluster(tmp_path, threads=False)[0].config
    arguments = tmp_path / "single", config.client_listen, config.raft_listen
    subprocess.run([sys.executable, "-c", FINALIZING_PROGRAM, *arguments], timeout=WAIT_S, check=True)


def test_stopped_node_can_be_copied(tmp_path):
    node = create_cluster(tmp_path, threads=False)[0]
    with pytest.raises(errors.Timeout):
        node.start(0)
    duplicate = pickle.loads(pickle.dumps(node))
    assert (duplicate.config, duplicate.wait(0)) == (node.config, None)


@both_modes
def test_stop_makes_waiting_start_raise(tmp_path, threads):
    node = create_cluster(tmp_path, threads)[0]
    with ThreadPoolExecutor(1) as pool:
        start = pool.submit(node.start, WAIT_S)
        until(Path(node.config.data_dir, "identity.json").exists, "the node to wait for its seeds")
        node.stop()
        with pytest.raises(errors.Fatal, match="stopped before it became ready"):
            start.result(WAIT_S)
    assert node.wait(0) is None


@both_modes
def test_signal_handler_stops_node_during_start_and_wait(tmp_path, threads):
    def stop_on_signal(node):
        signal.signal(signal.SIGUSR1, lambda *_: node.stop())
        timer = threading.Timer(0.2, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
        timer.start()
        cleanup.callback(timer.join)
        return node

    with ExitStack() as cleanup:
        cleanup.callback(signal.signal, signal.SIGUSR1, signal.getsignal(signal.SIGUSR1))
        with pytest.raises(errors.Fatal, match="stopped before it became ready"):
            stop_on_signal(create_cluster(tmp_path, threads)[0]).start(WAIT_S)
        with embedded_node(tmp_path / "single", threads) as node:
            assert stop_on_signal(node).wait() is None


@both_modes
def test_with_block_accepts_started_node(tmp_path, threads):
    with embedded_node(tmp_path / "data", threads).start() as node:
        pass
    assert node.wait(0) is None


@both_modes
def test_timeout_names_missing_seeds_at_each_start(tmp_path, threads):
    node, *peers = create_cluster(tmp_path, threads)
    for _ in range(2):
        timeout = await_explained_timeout(node)
        assert all(peer.config.raft_address in str(timeout) for peer in peers)
        assert node.wait(0) is timeout


@both_modes
def test_removal_and_missing_members_are_reported(tmp_path, threads):
    first, second, removed = nodes = create_cluster(tmp_path, threads)
    with ExitStack() as cleanup:
        for node in nodes:
            cleanup.callback(node.stop)
        start_all(nodes)
        with MetadataStore(first.endpoint) as store:
            members = {member["raft_addr"]: member["node_id"] for member in store.members()}
            store.remove_member(members[removed.config.raft_address])
        cause = asyncio.run(asyncio.to_thread(removed.wait, WAIT_S))
        assert isinstance(cause, errors.RemovedFromCluster)
        removed.stop()
        assert removed.wait(0) is cause

        first.stop()
        second.stop()
        assert second.config.raft_address in await_explained_timeout(first).message
