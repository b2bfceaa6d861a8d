"""The faults. Each function injects one, and returns at the end of the measurement at the latest."""

from __future__ import annotations

import itertools
import signal
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from tests.benchmarks.sick_node.cluster import Cluster
from tests.support.host.cgroups import count_throttled_periods, cpu_cgroup, move_processes
from tests.support.nodes.real_node import send_signal

STALL_PERIOD_S = 5.0
PAUSE_PERIOD_S = 0.5
SHORT_RUN_S = 0.1
KILL_DELAY_S = 2.0
RESTART_DELAY_S = 0.5
BULK_PUT_COUNT, BULK_VALUE_BYTES = 256, 128 << 10
"""Twice the default `inflight_max_bytes`, which is more than a node can run ahead of its disk."""
BULK_TIME_FRACTION = 0.8


class Injection(NamedTuple):
    """Where a fault applies, how strongly and until when. The unit of `magnitude` depends on the fault."""

    cluster: Cluster
    sick_node: int
    leader: int
    magnitude: int
    ends_at: float
    links: Sequence[tuple[int, int]] = ()
    """The sender and the receiver of each link, for a fault that applies to selected links."""

    @property
    def peers(self) -> list[int]:
        """All nodes except the sick node."""
        return [node for node in self.cluster.nodes if node != self.sick_node]

    @property
    def clients(self) -> Sequence[int]:
        """The hosts of the clients."""
        return self.cluster.network.client_hosts

    @property
    def remaining_s(self) -> float:
        """The time until the measurement ends."""
        return max(0.0, self.ends_at - time.time())

    def wait(self, duration_s: float) -> None:
        """Let time pass, but not beyond the end of the measurement."""
        threading.Event().wait(min(duration_s, self.remaining_s))


def _list_links(host: int, others: Iterable[int]) -> list[tuple[int, int]]:
    return [link for other in others for link in itertools.permutations((host, other))]


def do_nothing(at: Injection) -> None:
    pass


def slow_disk(at: Injection) -> None:
    at.cluster.disks[at.sick_node].latency_s = at.magnitude / 1000


def hang_disk(at: Injection) -> None:
    at.cluster.disks[at.sick_node].stall(at.remaining_s)


def hang_disk_during_bulk_writes(at: Injection) -> None:
    hang_disk(at)
    write_in_bulk(at)


def write_in_bulk(at: Injection) -> None:
    duration_s = at.remaining_s
    for number in range(1, BULK_PUT_COUNT + 1):
        at.cluster.start_put(at.peers[0], BULK_VALUE_BYTES)
        at.wait(at.remaining_s - duration_s * (1 - BULK_TIME_FRACTION * number / BULK_PUT_COUNT))


def stall_disk_repeatedly(at: Injection) -> None:
    while at.remaining_s:
        at.cluster.disks[at.sick_node].stall(min(at.magnitude / 1000, at.remaining_s))
        at.wait(STALL_PERIOD_S)


def delay_packets(at: Injection) -> None:
    links = [(at.sick_node, host) for host in (*at.peers, *at.clients)]
    at.cluster.network.impair(links, delay_s=at.magnitude / 1000)


def lose_packets(at: Injection) -> None:
    at.cluster.network.impair(_list_links(at.sick_node, (*at.peers, *at.clients)), loss=at.magnitude / 100)


def cut_from_leader(at: Injection) -> None:
    at.cluster.network.impair(_list_links(at.sick_node, [at.leader]), loss=1)


def cut_from_peers(at: Injection) -> None:
    at.cluster.network.impair(_list_links(at.sick_node, at.peers), loss=1)


def power_off(at: Injection) -> None:
    """Drop all packets, because the kernel would close the connections of a killed process."""
    lose_packets(at._replace(magnitude=100))


def cut_links(at: Injection) -> None:
    at.cluster.network.impair(at.links, loss=1)


def delay_links(at: Injection) -> None:
    at.cluster.network.impair(at.links, delay_s=at.magnitude / 1000)


def lose_on_links(at: Injection) -> None:
    at.cluster.network.impair(at.links, loss=at.magnitude / 100)


def drop_large_packets(at: Injection) -> None:
    at.cluster.network.impair(at.links, max_packet_bytes=at.magnitude)


def crash_repeatedly(at: Injection) -> None:
    while at.remaining_s:
        at.cluster.kill(at.sick_node)
        at.cluster.disruption_count += 1
        at.wait(RESTART_DELAY_S)
        at.cluster.start(at.sick_node)
        at.wait(at.magnitude / 1000 - RESTART_DELAY_S)


def pause_repeatedly(at: Injection) -> None:
    pause_s = PAUSE_PERIOD_S * at.magnitude / 100
    _pause_and_run(at, pause_s, PAUSE_PERIOD_S - pause_s)


def freeze(at: Injection) -> None:
    _pause_and_run(at, at.remaining_s, 0)


def pause_between_short_runs(at: Injection) -> None:
    _pause_and_run(at, at.magnitude / 1000, SHORT_RUN_S)


def _pause_and_run(at: Injection, pause_s: float, run_s: float) -> None:
    processes = at.cluster.list_processes(at.sick_node)
    while at.remaining_s:
        send_signal(processes, signal.SIGSTOP)
        at.cluster.disruption_count += len(processes)
        at.wait(pause_s)
        send_signal(processes, signal.SIGCONT)
        at.wait(run_s)


def slow_all_disks(at: Injection) -> None:
    for disk in at.cluster.disks:
        disk.latency_s = at.magnitude / 1000


def stall_all_disks(at: Injection) -> None:
    for disk in at.cluster.disks:
        disk.stall(min(at.magnitude / 1000, at.remaining_s))


def kill_leader(at: Injection) -> None:
    at.cluster.kill(at.leader)
    at.cluster.disruption_count += 1


def kill_leader_on_slow_disks(at: Injection) -> None:
    slow_all_disks(at)
    at.wait(KILL_DELAY_S)
    at.cluster.kill(at.leader)


def restart_on_slow_disks(at: Injection) -> None:
    for node in at.cluster.nodes:
        at.cluster.kill(node)
    slow_all_disks(at)
    for node in at.cluster.nodes:
        at.cluster.start(node)


def separate_nodes(at: Injection) -> None:
    """Put each node at a site of its own, and the clients at the site of their first node."""
    client_links = [link for client in at.clients for link in _list_links(client, at.peers)]
    links = [*itertools.permutations(at.cluster.nodes, 2), *client_links]
    at.cluster.network.impair(links, delay_s=at.magnitude / 2000)


def forget_connections(at: Injection) -> None:
    for client in at.clients:
        at.cluster.network.forget_connections(client)
    at.wait(at.remaining_s)
    at.cluster.disruption_count += sum(map(at.cluster.network.count_retransmissions, at.clients))


def limit_cpu(at: Injection) -> None:
    _limit_cpus(at, [at.sick_node])


def limit_all_cpus(at: Injection) -> None:
    _limit_cpus(at, at.cluster.nodes)


def _limit_cpus(at: Injection, nodes: Iterable[int]) -> None:
    with ExitStack() as stack:
        cgroups = {node: stack.enter_context(cpu_cgroup(at.magnitude)) for node in nodes}
        for node, cgroup in cgroups.items():
            stack.callback(lambda node=node, to=cgroup.parent: move_processes(at.cluster.list_processes(node), to))
            move_processes(at.cluster.list_processes(node), cgroup)
        at.wait(at.remaining_s)
        at.cluster.disruption_count += sum(map(count_throttled_periods, cgroups.values()))
