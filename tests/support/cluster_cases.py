"""Fault scenarios (`Case`) for a real cluster under load: kills, a paused node, partitions, lost disks and address
changes.

Cases that are slow or need special privileges are in `lasting_cases.py`.
"""

import shutil
from collections.abc import Callable
from typing import Any, NamedTuple

from ports import free_ports
from proxy import TO_TARGET
from real_cluster import PROCESSES, RealCluster

NEXT_WRITE_MAX_S = 3.0
SLOW_NEXT_WRITE_MAX_S = 6.0
"""A partitioned leader accepts requests until it detects the partition, and its clients retry only then."""
LASTS_S = 3.0


class Case(NamedTuple):
    """One fault scenario.

    `strike` injects the fault and returns a function that removes it or waits for its end. The fault lasts at least
    `lasts_s`. `new_term` says whether an election must or must not result; None allows both. `settings` are node
    settings as pairs, and `round_s` is the time limit of a round.
    """

    strike: Callable
    lasts_s: float = 0.0
    proxied: bool = False
    next_write_max_s: float | None = NEXT_WRITE_MAX_S
    new_term: bool | None = True
    settings: tuple[tuple[str, Any], ...] = ()
    round_s: int = 30


def nothing():
    """The node recovers automatically."""


def kill_supervisor(cluster):
    leader = cluster.await_leader()
    leader.kill_supervisor()
    return lambda: cluster.restart(leader)


def kill_role(chosen, role):
    def strike(cluster):
        node = chosen(cluster)
        before = node.child("consensus")
        node.kill_child(role)
        # The processes share their fate: whichever was killed, all three restart.
        return lambda: await_restart(cluster, node, before)

    return strike


def await_restart(cluster, node, before):
    """Wait until the node's consensus process differs from `before`."""
    cluster.until(lambda: node.child("consensus") not in {before, None}, f"{node.name} to start again")


def stop_leader(cluster):
    leader = cluster.await_leader()
    leader.stop_all()
    return leader.resume


def kill_all(cluster):
    cluster.kill_everything()
    cluster.restart(*cluster.nodes)
    return nothing


def isolate_leader(cluster):
    cluster.isolate(cluster.await_leader())
    return cluster.heal


def black_hole_follower(cluster):
    leader, follower = cluster.await_leader(), cluster.follower()
    cluster.isolate(follower)

    def heal():
        ahead, behind = cluster.status(leader), cluster.status(follower)
        assert behind["applied_index"] < ahead["commit_index"], "the follower was never cut off"
        cluster.heal()

    return heal


def deafen_leader(cluster):
    """The leader can send but not receive, so check-quorum must make it step down."""
    leader = cluster.await_leader()
    cluster.proxies[leader.name].black_hole()
    return cluster.heal


def cut_leader(cluster):
    """Reset the leader's connections, instead of silently dropping their traffic."""
    leader = cluster.await_leader()
    for name, proxy in cluster.proxies.items():
        proxy.cut(None if name == leader.name else leader.name)
    return cluster.heal


def silence(chosen):
    """Drop all traffic from one node to another, in that direction only."""

    def strike(cluster):
        source, target = chosen(cluster)
        proxy = cluster.proxies[target.name]
        cluster.silence(source, target)
        passed = proxy.passed_bytes(TO_TARGET, source.name)
        assert passed > 0, f"{target.name} never heard of {source.name}: whose connections were they?"

        def heal():
            assert proxy.passed_bytes(TO_TARGET, source.name) == passed
            cluster.heal()

        return heal

    return strike


def lose_disk(chosen):
    """The same `node start` on an empty directory must restore three healthy voters."""

    def strike(cluster):
        node = chosen(cluster)
        lost = node.node_id
        node.kill_all()
        shutil.rmtree(node.data_dir)

        def start_again():
            cluster.restart(node)
            assert node.node_id != lost
            cluster.await_voters(cluster.nodes)

        return start_again

    return strike


def move_all(cluster):
    """Restart each node in turn with a new address. The other nodes must find it."""

    def move():
        for node in cluster.nodes:
            stop_to_move(node)
            cluster.restart(node)
            cluster.await_voters(cluster.nodes)
        cluster.seed()

    return move


def move_at_once(cluster):
    """Restart all nodes with new addresses, which appear only in their seed lists."""
    for node in cluster.nodes:
        stop_to_move(node)
    cluster.seed()
    cluster.restart(*cluster.nodes)
    return lambda: cluster.await_voters(cluster.nodes)


def stop_to_move(node):
    node.stop()
    (port,) = free_ports(1)
    node.raft_endpoint = f"127.0.0.1:{port}"


def transfer(cluster):
    old = cluster.await_leader()
    with old.store() as store:
        store.transfer_leadership()
    assert cluster.await_leader() is not old, "the old leader leads on"
    return nothing


NO_TIMEOUT = (("election_min_ms", 10_000), ("election_max_ms", 20_000))
"""With these timeouts, failover is fast enough only if followers detect the old leader's closed connections."""

CASES = {
    "leader-supervisor": Case(kill_supervisor, settings=NO_TIMEOUT),
    **{f"leader-{role}": Case(kill_role(RealCluster.await_leader, role)) for role in PROCESSES},
    **{f"follower-{role}": Case(kill_role(RealCluster.follower, role), new_term=None) for role in PROCESSES},
    "leader-stopped": Case(stop_leader, lasts_s=LASTS_S),
    "all-at-once": Case(kill_all, next_write_max_s=None),
    "leader-isolated": Case(isolate_leader, LASTS_S, proxied=True, next_write_max_s=SLOW_NEXT_WRITE_MAX_S),
    "leader-deaf": Case(deafen_leader, LASTS_S, proxied=True, next_write_max_s=SLOW_NEXT_WRITE_MAX_S),
    "leader-cut": Case(cut_leader, LASTS_S, proxied=True, next_write_max_s=SLOW_NEXT_WRITE_MAX_S),
    "follower-black-holed": Case(black_hole_follower, lasts_s=LASTS_S, proxied=True, new_term=None),
    # With pre-vote, a node that cannot reach the leader must not depose it while the others can.
    "follower-deaf": Case(
        silence(lambda cluster: (cluster.await_leader(), cluster.follower())),
        LASTS_S,
        proxied=True,
        new_term=False,
    ),
    "leader-disk-lost": Case(lose_disk(RealCluster.await_leader), round_s=60),
    "all-moved": Case(move_all, new_term=None, round_s=90),
    "all-moved-at-once": Case(move_at_once, next_write_max_s=None, round_s=60),
    # The fault may be too short for any client to notice.
    "leader-transferred": Case(transfer, next_write_max_s=1.0, new_term=None),
    "follower-unheard": Case(
        silence(lambda cluster: (cluster.follower(), cluster.await_leader())),
        LASTS_S,
        proxied=True,
        new_term=False,
    ),
}
