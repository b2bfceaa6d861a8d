"""Failover among ten brokers (`examples/broker.py`). One broker is killed, and then their elected leader is killed
while it reassigns that broker's topics.

Checked at the end of each case:

- At every revision, each topic has exactly one owner. At the end, that owner is alive.
- Every mirror of every broker has received every change, once and in order, and matches the store.
- No put by a live broker has failed.

A reference watcher records everything from the first revision. The brokers are compared with it, and it is compared
with listings from the nodes.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from real_cluster import ClusterNode, Guard, RealCluster
from real_node import until

from danube_raft import Event, Key, MetadataStore, when
from tests.bench.promises import BrokenPromise
from tests.bench.systems import Scale
from tests.bench.table import markdown
from tests.bench.told_broker import digest

ROOT = Path(__file__).parents[2]
PROGRAM = "tests.bench.told_broker"
BROKERS = 10
TOPICS = 10_000
LEASE_S = 32
SPEED_MAX = 8.0
PREFIXES = ("/brokers/", "/topics/", "/load/", "/policies/")
BATCH = 100
POLICY_S = 0.1
LONG_S = 300.0


class Broker:
    """A running broker, and what it has printed."""

    def __init__(self, name: str, log: Path, cluster: RealCluster, speed: float, guard: Guard) -> None:
        self.name = name
        self.listed: dict[str, int] = {}
        """By prefix: the revision after which its changes began."""
        self.mirrors: dict[str, tuple[int, str]] = {}
        """By prefix: revision and digest of what the mirror has shown when it was asked last."""
        self.seen: dict[str, list[str]] = defaultdict(list)
        self.latencies: list[float] = []
        self.errors: list[str] = []
        self.killed = False
        first = int(name.removeprefix("broker")) % len(cluster.endpoints)
        endpoints = ",".join(cluster.endpoints[first:] + cluster.endpoints[:first])
        self._problems = log.with_suffix(".err")
        with log.open("wb") as output, self._problems.open("wb") as problems:
            command = [sys.executable, "-u", "-m", PROGRAM, name, endpoints, str(speed)]
            self.process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=output, stderr=problems, text=True
            )
        guard.watch(self.process.pid)
        self._log = log.open()
        self._rest = ""

    def ask(self) -> None:
        """Let it print what its mirrors show."""
        assert self.process.stdin is not None
        self.mirrors.clear()
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def kill(self) -> None:
        """SIGKILL."""
        self.killed = True
        self.process.kill()
        self.process.wait()

    def check_alive(self) -> None:
        """It must never end by itself."""
        if self.process.poll() is not None and not self.killed:
            raise BrokenPromise(f"{self.name} exited:\n{self._problems.read_text()[-3_000:]}")

    def read(self) -> None:
        """Take in what it has printed since the last call."""
        *lines, self._rest = (self._rest + self._log.read()).split("\n")
        for line in lines:
            kind, text = line.split(" ", 1)
            if kind == "event":
                self.seen[text.split(" ", 1)[0]].append(text)
            elif kind == "cursor":
                self.latencies.append(float(text))
            elif kind == "listed":
                prefix, revision = text.split()
                self.listed[prefix] = int(revision)
            elif kind == "mirror":
                prefix, revision, shown = text.split()
                self.mirrors[prefix] = int(revision), shown
            else:
                self.errors.append(text)

    def close(self) -> None:
        """Kill it if it runs."""
        self.kill()
        if self.process.stdin is not None:
            self.process.stdin.close()
        self._log.close()


class Owners:
    """Who owns which topic, kept from the events below `/topics/`."""

    def __init__(self) -> None:
        self.of: dict[str, str] = {}

    def take(self, changes: list[Event]) -> None:
        """The changes of one revision. Raises BrokenPromise if they leave a topic without an owner, or with two."""
        lost: set[str] = set()
        won: dict[str, str] = {}
        for event in changes:
            _, place, owner, *topic = event.key.split("/")
            if place == "topics" and event.kind == "delete":
                lost.add(topic[0])
            elif place == "topics":
                won[topic[0]] = owner
        kept = set(self.of) - lost
        if lost - set(won) or set(won) & kept:
            raise BrokenPromise(
                f"revision {changes[0].revision} leaves a topic without an owner, or with two: {changes}"
            )
        self.of |= won

    def count(self, *brokers: str) -> int:
        """The number of topics that these brokers own."""
        return sum(map(list(self.of.values()).count, brokers))


class Witness:
    """Sees all events from the first revision on, in a thread."""

    def __init__(self, endpoints: list[str]) -> None:
        self.revisions: dict[str, list[int]] = {prefix: [] for prefix in PREFIXES}
        self.events: dict[str, list[str]] = {prefix: [] for prefix in PREFIXES}
        """By prefix: as the brokers print them."""
        self.owners = Owners()
        self.broken: BrokenPromise | None = None
        self.after_each: Callable[[], None] = lambda: None
        """Called in the thread of the witness after each revision."""
        self._store = MetadataStore(endpoints)
        self._watch = self._store.watch(PREFIXES, from_revision=1, keys_only=True)
        self._thread = threading.Thread(target=self._look, daemon=True)

    def _look(self) -> None:
        while changes := self._watch.changes():
            for event in changes:
                prefix = f"/{event.key.split('/')[1]}/"
                self.revisions[prefix].append(event.revision)
                self.events[prefix].append(f"{prefix} {event.revision} {event.kind} {event.key}")
            try:
                self.owners.take(changes)
            except BrokenPromise as error:
                self.broken = error
                return
            self.after_each()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._watch.close()
        self._thread.join()
        self._store.close()


class Day:
    """The cluster, its brokers, and who watches them."""

    def __init__(self, directory: Path, cluster: RealCluster, scale: Scale) -> None:
        self.cluster = cluster
        self.topics = scale.of(TOPICS)
        self.speed = min(SPEED_MAX, 1 / scale.share)
        self.wait_s = LONG_S + 2 * LEASE_S / self.speed
        self.witness = Witness(cluster.endpoints)
        self.living: list[Broker] = []
        self.dead: list[Broker] = []
        self._directory = directory
        self._guard = Guard()
        self._store = cluster.store(timeout_ms=30_000)
        self._ended = threading.Event()
        self._operator = threading.Thread(target=self._change_policies, daemon=True)

    def _change_policies(self) -> None:
        """What people do meanwhile."""
        with self.cluster.store(timeout_ms=30_000) as store:
            for number in itertools.count():
                if self._ended.wait(POLICY_S):
                    return
                store.put(f"/policies/n{number % 10}", number)

    def __enter__(self) -> Self:
        self.witness.__enter__()
        self._operator.start()
        return self

    def __exit__(self, *_: object) -> None:
        with ExitStack() as stack:
            stack.callback(self._guard.close)
            stack.callback(self._store.close)
            for broker in (*self.living, *self.dead):
                stack.callback(broker.close)
            stack.callback(self.witness.__exit__)
            stack.callback(self._operator.join)
            stack.callback(self._ended.set)

    def until(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for a condition, while no broker may end by itself."""

        def holds() -> bool:
            for broker in self.living:
                broker.check_alive()
                broker.read()
            if self.witness.broken is not None:
                raise self.witness.broken
            return bool(condition())

        try:
            until(holds, what, self.wait_s)
        except AssertionError as error:
            raise BrokenPromise(f"{error}\n{self.cluster.told()}") from None

    # ---------------------------------------------------------------- brokers

    def start_brokers(self) -> None:
        """Start those that do not run, and wait until they know everything."""
        names = {f"broker{number}" for number in range(BROKERS)} - {broker.name for broker in self.living}
        for name in sorted(names):
            log = self._directory / f"{name}.{len(self.dead)}.log"
            self.living.append(Broker(name, log, self.cluster, self.speed, self._guard))
        self.until(lambda: all(len(broker.listed) == len(PREFIXES) for broker in self.living), "all brokers to serve")

    def add_topics(self) -> None:
        """Give each broker its share."""
        keys = [Key(f"/topics/broker{number % BROKERS}/t{number:05}") for number in range(self.topics)]
        for start in range(0, len(keys), BATCH):
            self._store.txn(when().then(*(key.put("new") for key in keys[start : start + BATCH])))

    def leader(self) -> Broker:
        """The broker that is elected and lives."""
        found: list[Broker] = []

        def elected() -> bool:
            places = sorted(self._store.get_prefix("/leader/"), key=lambda record: record.create_revision)
            found[:] = [broker for broker in self.living if places and broker.name == places[0].value]
            return bool(found)

        self.until(elected, "a leader of the brokers")
        return found[0]

    def kill(self, broker: Broker) -> None:
        """Kill a broker."""
        self.living.remove(broker)
        broker.kill()
        self.dead.append(broker)

    # ---------------------------------------------------------------- cases

    def run(self, node: ClusterNode | None) -> list[str]:
        """Kill a broker; kill the leader while it moves the topics of the first; kill a node while the next leader moves those of both.
        Returns a row of the table."""
        self.start_brokers()
        for broker in self.living:
            broker.latencies.clear()
        began = time.monotonic()
        leader = self.leader()
        first = max(self.living, key=lambda broker: self.witness.owners.count(broker.name) * (broker is not leader))
        gone = (first.name, leader.name)
        topics = self.witness.owners.count(*gone)
        self.kill(first)
        self.while_moving(lambda: self.kill(leader), first.name)
        died = time.monotonic()
        assert self.witness.owners.count(first.name), "too few topics: the leader had moved all before it was killed"
        if node is not None:
            self.while_moving(node.kill_all, *gone)
            node.spawn()
            node.await_ready(self.wait_s)
        self.until(lambda: not self.witness.owners.count(*gone), "every topic to have a live owner")
        ended = time.monotonic()
        self.check()
        latencies = sorted(latency for broker in (*self.living, first, leader) for latency in broker.latencies)
        return [
            f"{died - began:.0f}",
            f"{ended - died:.0f}",
            f"{topics:,}",
            f"{len(latencies) / (ended - began):,.0f}",
            *(f"{latencies[int(share * (len(latencies) - 1))] * 1e3:,.1f}" for share in (0.5, 0.99, 1)),
        ]

    def while_moving(self, strike: Callable[[], None], *gone: str) -> None:
        """Do something at the moment when a third of the topics of dead brokers has been moved."""
        topics = self.witness.owners.count(*gone)
        struck = threading.Event()

        def look() -> None:
            if self.witness.owners.count(*gone) <= topics * 2 / 3:
                self.witness.after_each = lambda: None
                strike()
                struck.set()

        self.witness.after_each = look
        self.until(struck.is_set, "the leader to move topics")

    def check(self) -> None:
        """What must hold at the end of a case."""
        names = {f"/topics/{owner}/{topic}" for topic, owner in self.witness.owners.of.items()}
        living = {f"/brokers/{broker.name}" for broker in self.living}
        for endpoint in self.cluster.endpoints:
            with MetadataStore(endpoint, consistency="linearizable", timeout_ms=30_000) as store:
                if set(store.keys("/topics/")) != names or len(names) != self.topics:
                    raise BrokenPromise(f"{endpoint} lists different topic owners than the watch reported")
                if set(store.keys("/brokers/")) != living:
                    raise BrokenPromise(f"{endpoint} lists {store.keys('/brokers/')}, but {sorted(living)} are alive")
        wanted = {prefix: revisions[-1] for prefix, revisions in self.witness.revisions.items() if revisions}
        self.until(lambda: all(self._has_seen(broker, wanted) for broker in self.living), f"events up to {wanted}")
        for broker in (*self.living, *self.dead):
            self._compare(broker)
        self._check_mirrors()

    def _check_mirrors(self) -> None:
        """Each shows what the store had at its revision."""
        for broker in self.living:
            broker.ask()
        self.until(lambda: all(len(broker.mirrors) == len(PREFIXES) for broker in self.living), "all mirrors")
        for broker in self.living:
            for prefix, (revision, shown) in broker.mirrors.items():
                if shown != digest(self._store.get_prefix(prefix, revision=revision, keys_only=True)):
                    raise BrokenPromise(f"{broker.name}: its mirror of {prefix} differs from the store at {revision}")

    def _has_seen(self, broker: Broker, wanted: dict[str, int]) -> bool:
        return all(
            broker.listed[prefix] >= revision
            or (broker.seen[prefix] and int(broker.seen[prefix][-1].split()[1]) >= revision)
            for prefix, revision in wanted.items()
        )

    def _compare(self, broker: Broker) -> None:
        """With the witness, as far as both have come."""
        broker.read()
        if broker.errors:
            raise BrokenPromise(f"{broker.name}: {len(broker.errors)} puts failed, such as {broker.errors[0]}")
        for prefix, revision in broker.listed.items():
            start = bisect_right(self.witness.revisions[prefix], revision)
            pairs = zip(broker.seen[prefix], self.witness.events[prefix][start:], strict=False)
            for seen, happened in pairs:
                if seen != happened:
                    raise BrokenPromise(f"{broker.name} has seen {seen!r}, but the next event was {happened!r}")


def with_snapshot(cluster: RealCluster) -> ClusterNode:
    """A node that starts from a snapshot the next time."""
    node = cluster.follower()
    with node.store() as store:
        index, _ = store.snapshot_take()
        cluster.until(lambda: store.snapshot_take(index)[1], f"a snapshot of {node.name}", LONG_S)
    return node


def broker_day(directory: Path, scale: Scale) -> Iterator[str]:
    """ten brokers with 10,000 topics; one is killed, and so is their leader while it reassigns its topics"""
    cases: dict[str, Callable[[RealCluster], ClusterNode | None]] = {
        "brokers killed": lambda _: None,
        "and the Raft leader": RealCluster.await_leader,
        "and a node with a snapshot": with_snapshot,
    }
    head = [
        "",
        "s to the leader's death",
        "s to owners for all",
        "topics moved",
        "cursors/s",
        "p50 ms",
        "p99 ms",
        "max ms",
    ]
    rows = [head]
    with RealCluster(directory, log_level="warning") as cluster, Day(directory, cluster, scale) as day:
        day.start_brokers()
        day.add_topics()
        day.until(lambda: len(day.witness.owners.of) == day.topics, "all topics")
        for name, chosen in cases.items():
            rows.append([name, *day.run(chosen(cluster))])
            yield f"{name}: all guarantees held"
        events = sum(len(seen) for broker in (*day.living, *day.dead) for seen in broker.seen.values())
    yield markdown(rows)
    yield f"No put failed. In total, the mirrors received {events:,} changes, each once and in order, and match the store."
