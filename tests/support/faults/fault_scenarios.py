"""Fault scenarios for a real cluster under load: kills, a paused node, partitions, lost disks and address changes.

Scenarios that are slow or need special privileges are in `slow_fault_scenarios.py`.
"""

import shutil
from collections.abc import Callable
from typing import Any, NamedTuple

from danube_raft.testing.proxy import TO_TARGET
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import PROCESSES

MAX_NEXT_WRITE_S = 3.0
MAX_SLOW_NEXT_WRITE_S = 6.0
"""A partitioned leader accepts requests until it detects the partition, and its clients retry only then."""
FAULT_DURATION_S = 3.0


class FaultScenario(NamedTuple):
    """One fault scenario.

    `inject` injects the fault and returns a function that removes it or waits for its end. The fault lasts at least
    `duration_s`. `new_term` says whether an election must or must not result; None allows both. A leader may
    always hand over once because of a cut link. `settings` are node settings as pairs, and `round_s` is the time
    limit of a round.
    """

    inject: Callable
    duration_s: float = 0.0
    proxied: bool = False
    next_write_max_s: float | None = MAX_NEXT_WRITE_S
    new_term: bool | None = True
    settings: tuple[tuple[str, Any], ...] = ()
    round_s: int = 30


def no_repair():
    """The node recovers automatically."""


def kill_supervisor(cluster):
    leader = cluster.await_leader()
    leader.kill_supervisor()
    return lambda: cluster.restart(leader)


def kill_process(choose_node, role):
    def inject(cluster):
        node = choose_node(cluster)
        old_consensus = node.child("consensus")
        node.kill_child(role)
        # Whichever process was killed, all three restart.
        return lambda: await_restart(cluster, node, old_consensus)

    return inject


def await_restart(cluster, node, old_consensus):
    """Wait until the node's consensus process differs from `old_consensus`."""
    cluster.until(lambda: node.child("consensus") not in {old_consensus, None}, f"{node.name} to restart")


def pause_leader(cluster):
    leader = cluster.await_leader()
    leader.pause()
    return leader.resume


def kill_all(cluster):
    cluster.kill_everything()
    cluster.restart(*cluster.nodes)
    return no_repair


def isolate_leader(cluster):
    cluster.isolate(cluster.await_leader())
    return cluster.heal


def black_hole_follower(cluster):
    leader, follower = cluster.await_leader(), cluster.follower()
    cluster.isolate(follower)

    def heal():
        leader_status, follower_status = cluster.await_status(leader), cluster.await_status(follower)
        assert follower_status["applied_index"] < leader_status["commit_index"], "the follower was never partitioned"
        cluster.heal()

    return heal


def drop_traffic_to_leader(cluster):
    """The leader can send but not receive, so check-quorum must make it step down."""
    leader = cluster.await_leader()
    cluster.proxies[leader.name].black_hole()
    return cluster.heal


def reset_leader_connections(cluster):
    """Reset the leader's connections, instead of silently dropping their traffic."""
    leader = cluster.await_leader()
    for name, proxy in cluster.proxies.items():
        proxy.cut(None if name == leader.name else leader.name)
    return cluster.heal


def drop_one_direction(choose_node):
    """Drop all traffic from one node to another, in that direction only."""

    def inject(cluster):
        source, target = choose_node(cluster)
        proxy = cluster.proxies[target.name]
        cluster.drop_traffic(source, target)
        forwarded_bytes = proxy.forwarded_bytes(TO_TARGET, source.name)
        assert forwarded_bytes > 0, f"{target.name} received no traffic that is attributed to {source.name}"

        def heal():
            assert proxy.forwarded_bytes(TO_TARGET, source.name) == forwarded_bytes
            cluster.heal()

        return heal

    return inject


def lose_disk(choose_node):
    """The same `node start` on an empty directory must restore three healthy voters."""

    def inject(cluster):
        node = choose_node(cluster)
        old_node_id = node.node_id
        node.kill_all()
        shutil.rmtree(node.data_dir)

        def restart_empty():
            cluster.restart(node)
            assert node.node_id != old_node_id
            cluster.await_voters(cluster.nodes)

        return restart_empty

    return inject


def change_addresses_one_by_one(cluster):
    """Restart each node in turn with a new address. The other nodes must find it."""

    def move():
        for node in cluster.nodes:
            stop_and_change_address(node)
            cluster.restart(node)
            cluster.await_voters(cluster.nodes)
        cluster.update_seeds()

    return move


def change_addresses_at_once(cluster):
    """Restart all nodes with new addresses, which appear only in their seed lists."""
    for node in cluster.nodes:
        stop_and_change_address(node)
    cluster.update_seeds()
    cluster.restart(*cluster.nodes)
    return lambda: cluster.await_voters(cluster.nodes)


def stop_and_change_address(node):
    node.stop()
    (port,) = free_ports(1)
    node.raft_endpoint = f"127.0.0.1:{port}"


def transfer_leadership(cluster):
    old = cluster.await_leader()
    with old.store() as store:
        store.transfer_leadership()
    assert cluster.await_leader() is not old, "the leadership was not transferred"
    return no_repair


LONG_ELECTION_TIMEOUTS = (("election_min_ms", 10_000), ("election_max_ms", 20_000))
"""With these timeouts, failover is fast enough only if followers detect the old leader's closed connections."""

SCENARIOS = {
    "leader-supervisor": FaultScenario(kill_supervisor, settings=LONG_ELECTION_TIMEOUTS),
    **{f"leader-{role}": FaultScenario(kill_process(RealCluster.await_leader, role)) for role in PROCESSES},
    **{
        f"follower-{role}": FaultScenario(kill_process(RealCluster.follower, role), new_term=None) for role in PROCESSES
    },
    "leader-stopped": FaultScenario(pause_leader, duration_s=FAULT_DURATION_S),
    "all-at-once": FaultScenario(kill_all, next_write_max_s=None),
    "leader-isolated": FaultScenario(
        isolate_leader, FAULT_DURATION_S, proxied=True, next_write_max_s=MAX_SLOW_NEXT_WRITE_S
    ),
    "leader-deaf": FaultScenario(
        drop_traffic_to_leader, FAULT_DURATION_S, proxied=True, next_write_max_s=MAX_SLOW_NEXT_WRITE_S
    ),
    "leader-cut": FaultScenario(
        reset_leader_connections, FAULT_DURATION_S, proxied=True, next_write_max_s=MAX_SLOW_NEXT_WRITE_S
    ),
    "follower-black-holed": FaultScenario(
        black_hole_follower, duration_s=FAULT_DURATION_S, proxied=True, new_term=None
    ),
    # With pre-vote, a node that cannot reach the leader must not depose it while the others can.
    "follower-deaf": FaultScenario(
        drop_one_direction(lambda cluster: (cluster.await_leader(), cluster.follower())),
        FAULT_DURATION_S,
        proxied=True,
        new_term=False,
    ),
    "leader-disk-lost": FaultScenario(lose_disk(RealCluster.await_leader), round_s=60),
    "all-moved": FaultScenario(change_addresses_one_by_one, new_term=None, round_s=90),
    "all-moved-at-once": FaultScenario(change_addresses_at_once, next_write_max_s=None, round_s=60),
    # The fault may be too short for any client to notice.
    "leader-transferred": FaultScenario(transfer_leadership, next_write_max_s=1.0, new_term=None),
    "follower-unheard": FaultScenario(
        drop_one_direction(lambda cluster: (cluster.follower(), cluster.await_leader())),
        FAULT_DURATION_S,
        proxied=True,
        new_term=False,
    ),
}
