"""The usual mistakes in the deployment guide's configuration, on a fourth host and on a reinstalled host.

Each case asserts that:

1. no healthy member is removed, and the cluster keeps serving, also through a rolling restart;
2. the node's log, or the operator's command, names the setting or the port within `NAMING_LIMIT_S`;
3. the node becomes a voter when it is started again without the mistake.

A node that rejects its configuration sends nothing, so those cases need no cluster. The other lines are the same on all
hosts, so copying them is no mistake.
"""

import re
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from danube_raft import MetadataStore
from danube_raft.config import load
from danube_raft.errors import ConfigInvalid
from tests.support.host.deployment import Deployment, read_guide_settings
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces
from tests.support.nodes.real_cluster import hold_for
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import run_warm

NAMING_LIMIT_S = 30
DOWNTIME_S = 2.5
"""Long enough for the leader to consider a member silent, and to replace it."""
FOURTH, REINSTALLED = "fourth", "reinstalled"
UNHEARD_LEADER = "has not reached this node.*"


class Mistake(NamedTuple):
    """`changes` are those of `Host.start`, and `closed_port` is a port and a direction. The rest are patterns."""

    changes: dict | None = None
    closed_port: tuple = ()
    log: str = ""
    members_add: str = ""
    """For the fourth host only."""
    doctor: str = ""
    doctor_if_reinstalled: str = ""
    joins: bool = False
    """Whether the node becomes a member despite the mistake."""
    creates_cluster: bool = False
    """Whether the correction includes moving the data directory away."""


MISTAKES = {
    "all-copied": Mistake(
        {"raft_advertise": "host1:7650", "client_advertise": "host1:7750"},
        log=UNHEARD_LEADER + r"raft_advertise \(host1:7650\)",
        members_add="it advertises host1:7650.*set raft_advertise",
    ),
    "data_dir-left-out": Mistake({"data_dir": None}, log="data_dir=.*danube-data", joins=True),
    "raft_listen-left-out": Mistake({"raft_listen": None}, log="raft_listen = 127.0.0.1:7650 accepts"),
    "raft_listen-of-host1": Mistake({"raft_listen": "host1:7650"}, log=r"cannot listen on host1:7650 \(raft_listen\)"),
    "raft_advertise-of-host2": Mistake(
        {"raft_advertise": "host2:7650"},
        log=UNHEARD_LEADER + r"raft_advertise \(host2:7650\)",
        members_add="it advertises host2:7650.*set raft_advertise",
    ),
    "client_listen-left-out": Mistake(
        {"client_listen": None}, log="client_listen = 127.0.0.1:7750 accepts", joins=True
    ),
    "client_listen-of-host1": Mistake(
        {"client_listen": "host1:7750"}, log=r"cannot listen on host1:7750 \(client_listen\)"
    ),
    "client_advertise-of-host1": Mistake(
        {"client_advertise": "host1:7750"},
        log="client_advertise = host1:7750 names the host of a seed node",
        joins=True,
    ),
    "seed_nodes-left-out": Mistake(
        {"seed_nodes": None},
        log="seed_nodes lists no other node",
        members_add="belongs to another cluster.*seed_nodes",
        creates_cluster=True,
    ),
    "cluster_key_file-of-other-cluster": Mistake(
        {"cluster_key_file": "../other/cluster.key"}, log="to respond, with the same cluster key"
    ),
    "raft-port-closed-in": Mistake(
        closed_port=(7650, "in"),
        doctor_if_reinstalled="no firewall blocks its Raft port host3:7650",
        members_add="host4:7650.*a firewall blocks the port",
    ),
    "raft-port-closed-out": Mistake(closed_port=(7650, "out"), log="waiting for host1:7650.* to respond"),
    "client-port-closed-in": Mistake(
        closed_port=(7750, "in"), doctor="host[34]:7750.* unreachable from this host", joins=True
    ),
}
SAMPLE = [(FOURTH, "all-copied"), (REINSTALLED, "raft-port-closed-in")]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"raft_advertise": None}, "set raft_advertise"),
        ({"client_advertise": None}, "set client_advertise"),
        ({"cluster_key_file": None}, "set cluster_key_file"),
        ({"cluster_key_file": "not-copied.key"}, "cluster_key_file.*not-copied.key"),
    ],
)
def test_rejected_configuration_names_the_setting(tmp_path, changes, message):
    run_warm([sys.executable, "-m", "danube_raft_cli", "key", "new"], cwd=tmp_path, check=True, timeout=START_S)
    settings = read_guide_settings() | {"cluster_key_file": str(tmp_path / "cluster.key")}
    path = tmp_path / "node.yaml"
    path.write_text(yaml.safe_dump({name: value for name, value in (settings | changes).items() if value}))
    with pytest.raises(ConfigInvalid, match=message):
        load(path)

    path.write_text(yaml.safe_dump(settings))
    load(path)


@needs_namespaces
@pytest.mark.process
@pytest.mark.parametrize(
    ("role", "name"),
    [
        pytest.param(role, name, marks=[] if (role, name) in SAMPLE else [pytest.mark.nightly])
        for role in (FOURTH, REINSTALLED)
        for name in MISTAKES
    ],
)
def test_mistake_is_harmless_and_names_itself(tmp_path, role, name):
    (tmp_path / "case").write_text(f"{role} {name}")
    print(run_in_namespaces(__file__, tmp_path, 4 * START_S))


class Trial:
    """One mistake on one host of a running cluster."""

    def __init__(self, directory, role, mistake):
        self._deployment = Deployment(directory)
        self._output_path = directory / "commands.log"
        self._output_path.touch()
        self._is_fourth = role == FOURTH
        self._mistake = mistake
        hosts = self._deployment.hosts
        self._host = hosts[3] if self._is_fourth else hosts[2]
        self._healthy_hosts = hosts[: hosts.index(self._host)]

        for host in hosts[:3]:
            host.start()
        for host in hosts[:3]:
            host.await_ready()
        self._healthy_ids = {host.node_id for host in self._healthy_hosts}

    def run(self):
        self._make_mistake()
        self._await_messages()
        self._check_serving()
        if self._is_fourth:
            self._restart_healthy_hosts()
        self._correct_mistake()
        if not self._is_fourth:
            # Until now, the quorum has needed both healthy members.
            self._restart_healthy_hosts()

    def _make_mistake(self):
        if not self._is_fourth:
            self._host.stop()
            self._host.erase_disk()
        if self._mistake.closed_port:
            self._deployment.close_port(self._host, *self._mistake.closed_port)
        self._host.start(**self._mistake.changes or {})

    def _await_messages(self):
        mistake = self._mistake
        expected = [(mistake.log, self._host.read_log), (mistake.doctor, self._run_doctor)]
        command = None
        if self._is_fourth:
            command = self._start_command("members", "add", "host4:7650")
            expected.append((mistake.members_add, self._output_path.read_text))
        else:
            expected.append((mistake.doctor_if_reinstalled, self._run_doctor))

        def find_lines():
            matches = [re.search(f".*{pattern}.*", read()) for pattern, read in expected if pattern]
            return all(matches) and [match[0] for match in matches]

        print(*until(find_lines, "the messages", NAMING_LIMIT_S), sep="\n")
        if command is not None:
            if mistake.joins:
                assert command.wait(START_S) == 0
            command.kill()
            command.wait()
        if mistake.joins:
            self._host.await_ready()

    def _correct_mistake(self):
        host = self._host
        host.stop()
        self._deployment.open_ports()
        if self._mistake.creates_cluster:
            host.erase_disk()
        host.start()
        if self._is_fourth:
            assert self._start_command("members", "add", "host4:7650").wait(START_S) == 0
        host.await_ready()
        until(lambda: self._list_healthy_voter_ids() == {*self._healthy_ids, host.node_id}, "all voters")

    def _restart_healthy_hosts(self):
        for host in self._healthy_hosts:
            until(lambda: self._list_healthy_voter_ids() >= self._healthy_ids, "the healthy voters")
            host.stop()
            hold_for(DOWNTIME_S)
            self._check_serving()
            host.start()
            host.await_ready()
        assert {host.node_id for host in self._healthy_hosts} == self._healthy_ids

    def _check_serving(self):
        with self._connect() as store:
            store.put("/key", "value")
            assert {row["node_id"] for row in store.members()} >= self._healthy_ids

    def _list_healthy_voter_ids(self):
        with self._connect() as store:
            return {row["node_id"] for row in store.members() if row["kind"] == "voter" and row["reachable"]}

    def _connect(self):
        endpoints = [f"{host.name}:7750" for host in self._healthy_hosts]
        return MetadataStore(endpoints, key_file=self._deployment.key_file, timeout_ms=NAMING_LIMIT_S * 1_000)

    def _start_command(self, *arguments):
        return self._deployment.start_command(self._output_path, *arguments)

    def _run_doctor(self):
        self._start_command("doctor").wait(START_S)
        return self._output_path.read_text()


def _run_in_namespaces(directory):
    role, name = (directory / "case").read_text().split()
    try:
        Trial(directory, role, MISTAKES[name]).run()
    except BaseException:
        for path in sorted((*directory.glob("*.log"), *directory.glob("*/node.log"))):
            print(f"--- {path}", *path.read_text().splitlines()[-12:], sep="\n")
        raise


if __name__ == "__main__":
    _run_in_namespaces(Path(sys.argv[1]))
