"""Three processes of examples/embedded_broker.py, with the guide's configuration, survive pauses and kills."""

import ast
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from danube_raft import MetadataStore
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.nodes.server_process import kill_at_exit
from tests.support.suite.doc_pages import ROOT, code_blocks

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

CLIENT_PORT_OFFSET = 100
TOPICS = [f"topic{number:02}" for number in range(30)]


class BrokerProcess:
    """One broker, and what it has printed."""

    def __init__(self, name, directory, raft_port, seed_ports):
        self.name = name
        self._directory = directory
        self._output = directory / f"{name}.out"
        self._errors = directory / f"{name}.err"

        (config,) = (block.code for block in code_blocks(ROOT / "docs/build/embed.md") if block.language == "yaml")
        config = re.sub(r"(?<=127\.0\.0\.1:)765(\d)", lambda match: str(seed_ports[int(match[1])]), config)
        config = config.replace("raft: 7650", f"raft: {raft_port}").replace("b1-data", f"{name}-data")
        (directory / f"{name}.yml").write_text(config)

    def start(self):
        command = [sys.executable, ROOT / "examples/embedded_broker.py", self.name, f"{self.name}.yml"]
        with self._output.open("w") as stdout, self._errors.open("w") as stderr:
            self.process = subprocess.Popen(command, cwd=self._directory, stdout=stdout, stderr=stderr)
        kill_at_exit(self.process.pid)

    def kill(self):
        """Kill the broker, and wait until its node has noticed that and exited."""
        node_pids = self.list_node_pids() if self.process.poll() is None else []
        self.process.kill()
        self.process.wait(WAIT_S)
        until(lambda: not any(map(is_running, node_pids)), f"the node of {self.name} to exit")

    def list_node_pids(self):
        """The supervisor of the node, which is the only child of the broker."""
        tasks = Path(f"/proc/{self.process.pid}/task")
        return [int(pid) for children in tasks.glob("*/children") for pid in children.read_text().split()]

    def read_topics(self):
        reports = re.findall(r"serving (\[.*\])\n", self._output.read_text())
        return ast.literal_eval(reports[-1]) if reports else []

    def read_errors(self):
        return self._errors.read_text()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Brokers:
    """The three brokers, and a client of their nodes."""

    def __init__(self, processes, store):
        self.all = processes
        self._store = store

    def find_leader(self):
        record = until(self._store.election("/leader").leader, "an elected broker")
        return next(broker for broker in self.all if broker.name == record.value)

    def find_standby(self):
        return self.all_except(self.find_leader())[0]

    def all_except(self, excluded):
        return [broker for broker in self.all if broker is not excluded]

    def await_served_by(self, brokers):
        """Wait until exactly these brokers are registered and campaign, and serve each topic once, as assigned."""
        names = [broker.name for broker in brokers]

        def is_settled():
            served = [(broker.name, topic) for broker in brokers for topic in broker.read_topics()]
            return (
                self._store.keys("/brokers/") == [f"/brokers/{name}" for name in names]
                and sorted(record.value for record in self._store.get_prefix("/leader/")) == names
                and self._store.keys("/assignments/") == [f"/assignments/{name}/{topic}" for name, topic in served]
                and sorted(topic for _, topic in served) == TOPICS
            )

        until(is_settled, f"{names} to serve all topics")


@pytest.fixture
def brokers(tmp_path):
    ports = free_ports(CLIENT_PORT_OFFSET + 3)
    raft_ports = ports[:3]
    endpoints = [f"127.0.0.1:{port}" for port in ports[CLIENT_PORT_OFFSET:]]
    processes = [BrokerProcess(f"b{number}", tmp_path, port, raft_ports) for number, port in enumerate(raft_ports, 1)]

    with ExitStack() as stack:
        for broker in processes:
            broker.start()
            stack.callback(broker.kill)
        store = stack.enter_context(MetadataStore(endpoints, timeout_ms=60_000, consistency="linearizable"))
        until(lambda: store.count("/brokers/") == len(processes), "all brokers to register")
        store.put_many((f"/topics/{topic}", {}) for topic in TOPICS)

        brokers = Brokers(processes, store)
        brokers.await_served_by(processes)
        yield brokers


def test_paused_standby_and_leader_register_again(brokers):
    for find_broker in (brokers.find_standby, brokers.find_leader):
        paused = find_broker()
        paused.process.send_signal(signal.SIGSTOP)
        brokers.await_served_by(brokers.all_except(paused))

        paused.process.send_signal(signal.SIGCONT)
        brokers.await_served_by(brokers.all)


def test_last_broker_serves_all_after_a_kill_and_a_pause(brokers):
    killed = brokers.find_leader()
    killed.kill()
    survivors = brokers.all_except(killed)
    brokers.await_served_by(survivors)

    # The node of a paused broker keeps running, so the quorum remains.
    paused, last = survivors
    paused.process.send_signal(signal.SIGSTOP)
    brokers.await_served_by([last])

    paused.process.send_signal(signal.SIGCONT)
    killed.start()
    brokers.await_served_by(brokers.all)


def test_broker_exits_after_its_node_is_killed_or_on_sigterm(brokers):
    standby = brokers.find_standby()
    (supervisor_pid,) = standby.list_node_pids()
    os.killpg(supervisor_pid, signal.SIGKILL)
    assert standby.process.wait(WAIT_S) == 1
    assert f"{standby.name}: the node has ended: " in standby.read_errors()
    assert standby.read_topics() == []
    brokers.await_served_by(brokers.all_except(standby))

    standby.start()
    brokers.await_served_by(brokers.all)

    leader = brokers.find_leader()
    leader.process.terminate()
    assert leader.process.wait(WAIT_S) == 0
    brokers.await_served_by(brokers.all_except(leader))
