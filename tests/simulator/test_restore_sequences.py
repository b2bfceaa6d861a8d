"""Drawn sequences of `node recover`, starts, stops, wrong keys, partitions and writes, on hosts that list each other.

The recoveries are planned by the command's own code, and the checks use only what it has printed:

1. A node exits only for a recovery that has printed that it replaces a cluster, and that has a host at the address of
   one of the node's members. A cluster with acknowledged writes therefore exits for no other sibling.
2. A node that has printed that it joins a cluster belongs to no other.
3. A node does not serve its restore beside a cluster that it could see since its start, unless it replaces it.
4. A host that the backup records as removed never shares a cluster with another host.
5. When the faults have ended, at most one cluster accepts writes, and restores of one backup do not all wait.
"""

import re
from dataclasses import replace
from itertools import permutations

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.kv.machine import Machine
from danube_raft.node.boot import build_join_record
from danube_raft.node.bootstrap.state_time import StateTime
from danube_raft.node.bootstrap.surviving_state import SurvivingState
from danube_raft.node.consensus.membership.discovery import SEED_QUERY_INTERVAL_MS
from danube_raft.offline.saved_snapshot import read_configuration
from danube_raft.storage.recovery import LogPosition
from danube_raft.wire.entry import VOTER, Configuration, Member, MemberChangeRecord, pack_configuration
from danube_raft_cli.commands import recovery_seeds
from tests.simulator.restores import BACKUP_ID, SOURCE_CLUSTER_ID, RestoreWorld, address_of
from tests.support.suite.seeds import series

MEMBER_NUMBERS = (1, 2, 3)
REMOVED_NUMBER = 4
STEP_COUNT = 14


def build_backup(backup_id, *, is_from_etcd):
    state = SurvivingState(Machine(), LogPosition(), StateTime(), backup_id=backup_id)
    if is_from_etcd:
        return state
    members = tuple(Member(number, VOTER, address_of(number), "") for number in MEMBER_NUMBERS)
    removal = MemberChangeRecord(1, "removed", REMOVED_NUMBER, address_of(REMOVED_NUMBER), "")
    state.machine.configuration = pack_configuration(Configuration(members, history=(removal,)))
    return state._replace(cluster_id=SOURCE_CLUSTER_ID)


class SequenceWorld(RestoreWorld):
    def __init__(self, seed, monkeypatch):
        super().__init__(seed, has_refusals=seed % 2 == 0)
        self.is_from_etcd = self.random.random() < 0.4
        self.numbers = (*MEMBER_NUMBERS, REMOVED_NUMBER) if self.random.random() < 0.5 else MEMBER_NUMBERS
        self.host_by_number = {}
        self.printed_lines = {}
        """By host: the line in which `node recover` has said what it replaces or joins."""
        self.visible_hosts = {}
        """By undecided host: the hosts that have served, and whose ports it could reach, ever since its start."""
        self._reachable_hosts = []
        monkeypatch.setattr(recovery_seeds.peer_query, "query_seeds", self._query_seeds)
        monkeypatch.setattr(recovery_seeds, "identify_listener", lambda *_: None)

    def _query_seeds(self, config, *_):
        return {
            host.address: host.serving_node.consensus._discovery._node_info(self._core(host), 1)
            for host in self._reachable_hosts
            if host.address in config.seed_nodes
        }

    def _core(self, host):
        return host.serving_node.consensus._state.core

    def list_serving_hosts(self):
        return [host for host in self.hosts if host.is_responding and host.serving_node]

    def recover(self, number):
        """Wipe the host and restore a drawn backup there, unless the command rejects that."""
        rng = self.random
        if old_host := self.host_by_number.pop(number, None):
            old_host.stop()
        backup = build_backup(BACKUP_ID + (rng.random() < 0.15), is_from_etcd=self.is_from_etcd)
        self._reachable_hosts = self.list_serving_hosts() if rng.random() < 0.5 else []
        config = Config(raft_advertise=address_of(number), seed_nodes=tuple(map(address_of, self.numbers)))
        if rng.random() < 0.2:
            config = replace(config, seed_nodes=())  # as under etcd's flags, where only the node has them

        backup_id = recovery_seeds.choose_joinable_backup(config, backup)
        try:
            sibling = recovery_seeds.check_seeds(config, backup_id)
            source = backup.cluster_id, read_configuration(backup.machine)
            plan = recovery_seeds.plan_replacement(config, *source, self.now + len(self.hosts), backup_id, sibling)
        except ConfigInvalid:
            return

        origin = {"replaced_cluster_ids": plan.cluster_ids, "recovery_ms": plan.recovery_ms}
        host = self.restore(
            number, self.numbers, history=backup.list_removed_hosts(), backup_id=backup.backup_id, **origin
        )
        if plan.sibling:
            host.data_dir.join_sibling(build_join_record(plan.sibling, 1))
        self.host_by_number[number] = host
        self.printed_lines[host] = plan.summary[0]

    def start(self, host, cluster_key):
        host.stop()
        host.cluster_key = cluster_key
        self.visible_hosts[host] = set() if host.serving_node else set(self.list_serving_hosts())
        host.start()

    def take_drawn_step(self):
        rng = self.random
        number = rng.choice(self.numbers)
        host = self.host_by_number.get(number)
        action = rng.choice(("start", "start", "start", "start", "stop", "recover", "cut", "heal", "put"))
        if host is None or action == "recover":
            self.recover(number)
        elif action == "start":
            self.start(host, "wrong" if rng.random() < 0.2 else "right")
        elif action == "stop":
            host.stop()
        elif action == "cut":
            links = permutations([each.node_id for each in self.host_by_number.values()], 2)
            self.cut_links = {link for link in links if host.node_id in link or rng.random() < 0.1}
        elif action == "heal":
            self.cut_links = set()
        elif host in self.list_serving_hosts():
            host.put("/a")
        self._check_invariants()
        self.run_for(rng.choice((0, 300, 1_500, 4_000)))

    def _has_announced_replacement(self, cluster_id, victim):
        (founder,) = (host for host in self.hosts if host.own_cluster_id == cluster_id)
        addresses = {host.address for host in self.hosts if host.cluster_id == cluster_id}
        victim_addresses = {host.address for host in self.hosts if host.cluster_id == victim.cluster_id}
        return self.printed_lines[founder].startswith("replaces: cluster") and bool(addresses & victim_addresses)

    def _check_invariants(self):
        super()._check_invariants()
        for host in self.hosts:
            if host.exit_message:
                replacing_id = int(re.search(r"with cluster (\d+)", host.exit_message)[1])
                assert self._has_announced_replacement(replacing_id, host), "a node has exited unannounced"
            if match := re.match(r"joins: cluster (\d+)", self.printed_lines[host]):
                assert host.cluster_id == int(match[1]), "a node has not joined the cluster that was printed"
            self._check_decision(host)

        for host in self.list_serving_hosts():
            addresses = {member.raft_addr for member in self._core(host).configuration.members}
            is_shared = address_of(REMOVED_NUMBER) in addresses and len(addresses) > 1
            assert self.is_from_etcd or not is_shared, "a removed host has joined without an admin"

    def _check_decision(self, host):
        others = self.visible_hosts.get(host, set())
        others -= {other for other in others if not (other.is_responding and self.is_connected(host, other))}
        if host.boot_at is not None and host.cluster_id == host.own_cluster_id:
            for other in others:
                assert self._has_announced_replacement(host.cluster_id, other), "a node serves beside a sibling"
        if not host.is_responding:
            others.clear()


@pytest.mark.slow
@pytest.mark.parametrize("seed", series([*range(14), 256, 288], long=2_000))
def test_drawn_restores_keep_the_invariants(seed, monkeypatch):
    world = SequenceWorld(seed, monkeypatch)
    for number in world.numbers:
        world.recover(number)
    for _ in range(STEP_COUNT):
        world.take_drawn_step()

    world.cut_links = set()
    for host in world.host_by_number.values():
        world.start(host, "right")
        world.run_for(world.random.choice((0, 500)))
    world.run_for(3 * SEED_QUERY_INTERVAL_MS)
    assert len({host.cluster_id for host in world.list_serving_hosts() if host.put("/last")}) <= 1
    if len({host.configuration.backup_id for host in world.host_by_number.values()}) == 1:
        assert world.list_serving_hosts() or any(host.exit_message for host in world.hosts), "all wait for each other"
