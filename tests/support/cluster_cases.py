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
"""A leader that is cut off takes requests until it notices; whoever asked it asks again only then."""
LASTS_S = 3.0


class Case(NamedTuple):
    """`strike` brings the fault about and returns what undoes it, or sees it over; it lasts for `lasts_s` at least.
    `new_term`: whether an election must (or must not) be the consequence; None: it does not matter. `settings` of the
    nodes, as pairs; `round_s`: what a round may take."""

    strike: Callable
    lasts_s: float = 0.0
    proxied: bool = False
    next_write_max_s: float | None = NEXT_WRITE_MAX_S
    new_term: bool | None = True
    settings: tuple[tuple[str, Any], ...] = ()
    round_s: int = 30


def nothing():
    """The node comes back by itself."""


def kill_supervisor(cluster):
    leader = cluster.await_leader()
    leader.kill_supervisor()
    return lambda: cluster.restart(leader)


def kill_role(chosen, role):
    def strike(cluster):
        node = chosen(cluster)
        before = node.child("consensus")
        node.kill_child(role)
        # One fate: whichever was killed, all three are new.
        return lambda: await_restart(cluster, node, before)

    return strike


def await_restart(cluster, node, before):
    """The node has another consensus than `before`."""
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
    """It is heard, and hears nobody: check-quorum must end its leadership."""
    leader = cluster.await_leader()
    cluster.proxies[leader.name].black_hole()
    return cluster.heal


def cut_leader(cluster):
    """Connections are reset, not silent."""
    leader = cluster.await_leader()
    for name, proxy in cluster.proxies.items():
        proxy.cut(None if name == leader.name else leader.name)
    return cluster.heal


def silence(chosen):
    """From one node to another nothing arrives; the other way is open."""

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
    """The same `node start` on an empty directory must bring back three healthy voters."""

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
    """One node after the other returns under another address. The others must follow it."""

    def move():
        for node in cluster.nodes:
            stop_to_move(node)
            cluster.restart(node)
            cluster.await_voters(cluster.nodes)
        cluster.seed()

    return move


def move_at_once(cluster):
    """All return under other addresses, which only their seeds name."""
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
"""A new leader is there in time only if the others notice the closed connections of the old one."""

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
    # Pre-vote: who hears no leader must not depose one that the others hear.
    "follower-deaf": Case(
        silence(lambda cluster: (cluster.await_leader(), cluster.follower())),
        LASTS_S,
        proxied=True,
        new_term=False,
    ),
    "leader-disk-lost": Case(lose_disk(RealCluster.await_leader), round_s=60),
    "all-moved": Case(move_all, new_term=None, round_s=90),
    "all-moved-at-once": Case(move_at_once, next_write_max_s=None, round_s=60),
    # It may pass so fast that no client notices.
    "leader-transferred": Case(transfer, next_write_max_s=1.0, new_term=None),
    "follower-unheard": Case(
        silence(lambda cluster: (cluster.follower(), cluster.await_leader())),
        LASTS_S,
        proxied=True,
        new_term=False,
    ),
}
