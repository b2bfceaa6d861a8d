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

from danube_raft import Event, Key, MetadataStore, when
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.instrumented_broker import digest
from tests.benchmarks.systems import Scale
from tests.benchmarks.table import markdown_table
from tests.support.nodes.real_cluster import ClusterNode, RealCluster
from tests.support.nodes.real_node import until
from tests.support.nodes.server_process import kill_at_exit

ROOT = Path(__file__).parents[2]
BROKER_MODULE = "tests.benchmarks.instrumented_broker"
BROKERS = 10
TOPICS = 10_000
LEASE_TTL_S = 32
MAX_SPEED = 8.0
PREFIXES = ("/brokers/", "/topics/", "/load/", "/policies/")
BATCH_KEYS = 100
POLICY_INTERVAL_S = 0.1
WAIT_LIMIT_S = 300.0


class BrokerProcess:
    """A broker process and its parsed output."""

    def __init__(self, name: str, log: Path, cluster: RealCluster, speed: float) -> None:
        self.name = name
        self.load_revisions: dict[str, int] = {}
        """By prefix: the revision at which the broker's mirror was loaded."""
        self.mirror_digests: dict[str, tuple[int, str]] = {}
        """By prefix: the revision and digest of the mirror, as of the last `request_digests`."""
        self.events: dict[str, list[str]] = defaultdict(list)
        self.latencies: list[float] = []
        self.errors: list[str] = []
        self.is_killed = False
        first_endpoint = int(name.removeprefix("broker")) % len(cluster.endpoints)
        endpoints = ",".join(cluster.endpoints[first_endpoint:] + cluster.endpoints[:first_endpoint])
        self._stderr_path = log.with_suffix(".err")
        with log.open("wb") as output, self._stderr_path.open("wb") as stderr:
            command = [sys.executable, "-u", "-m", BROKER_MODULE, name, endpoints, str(speed)]
            self.process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=output, stderr=stderr, text=True
            )
        kill_at_exit(self.process.pid)
        self._log = log.open()
        self._partial_line = ""

    def request_digests(self) -> None:
        """Make the broker print the digests of its mirrors."""
        assert self.process.stdin is not None
        self.mirror_digests.clear()
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def kill(self) -> None:
        """Kill the broker with SIGKILL."""
        self.is_killed = True
        self.process.kill()
        self.process.wait()

    def check_alive(self) -> None:
        """Raise GuaranteeViolation if the broker has exited without being killed."""
        if self.process.poll() is not None and not self.is_killed:
            raise GuaranteeViolation(f"{self.name} exited:\n{self._stderr_path.read_text()[-3_000:]}")

    def read_output(self) -> None:
        """Parse the output that the broker has printed since the last call."""
        *lines, self._partial_line = (self._partial_line + self._log.read()).split("\n")
        for line in lines:
            kind, text = line.split(" ", 1)
            if kind == "event":
                self.events[text.split(" ", 1)[0]].append(text)
            elif kind == "cursor":
                self.latencies.append(float(text))
            elif kind == "listed":
                prefix, revision = text.split()
                self.load_revisions[prefix] = int(revision)
            elif kind == "mirror":
                prefix, revision, mirror_digest = text.split()
                self.mirror_digests[prefix] = int(revision), mirror_digest
            else:
                self.errors.append(text)

    def close(self) -> None:
        """Kill the broker if it is running, and close its files."""
        self.kill()
        if self.process.stdin is not None:
            self.process.stdin.close()
        self._log.close()


class TopicOwners:
    """The owner of each topic, derived from the events below `/topics/`."""

    def __init__(self) -> None:
        self.by_topic: dict[str, str] = {}

    def apply(self, changes: list[Event]) -> None:
        """Apply the changes of one revision. Raises GuaranteeViolation if a topic then has no owner or two."""
        deleted_topics: set[str] = set()
        new_owners: dict[str, str] = {}
        for event in changes:
            _, section, owner, *topic = event.key.split("/")
            if section == "topics" and event.kind == "delete":
                deleted_topics.add(topic[0])
            elif section == "topics":
                new_owners[topic[0]] = owner
        unchanged_topics = set(self.by_topic) - deleted_topics
        if deleted_topics - set(new_owners) or set(new_owners) & unchanged_topics:
            raise GuaranteeViolation(
                f"revision {changes[0].revision} leaves a topic without an owner, or with two: {changes}"
            )
        self.by_topic |= new_owners

    def count(self, *brokers: str) -> int:
        """The number of topics that these brokers own."""
        return sum(map(list(self.by_topic.values()).count, brokers))


class ReferenceWatcher:
    """Records all events from the first revision on, in a thread."""

    def __init__(self, endpoints: list[str]) -> None:
        self.revisions: dict[str, list[int]] = {prefix: [] for prefix in PREFIXES}
        self.events: dict[str, list[str]] = {prefix: [] for prefix in PREFIXES}
        """By prefix: the events, in the format that the brokers print."""
        self.owners = TopicOwners()
        self.violation: GuaranteeViolation | None = None
        self.on_revision: Callable[[], None] = lambda: None
        """Called in the watcher's thread after each revision."""
        self._store = MetadataStore(endpoints)
        self._watch = self._store.watch(PREFIXES, from_revision=1, keys_only=True)
        self._thread = threading.Thread(target=self._record_events, daemon=True)

    def _record_events(self) -> None:
        while changes := self._watch.changes():
            for event in changes:
                prefix = f"/{event.key.split('/')[1]}/"
                self.revisions[prefix].append(event.revision)
                self.events[prefix].append(f"{prefix} {event.revision} {event.kind} {event.key}")
            try:
                self.owners.apply(changes)
            except GuaranteeViolation as error:
                self.violation = error
                return
            self.on_revision()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._watch.close()
        self._thread.join()
        self._store.close()


class FailoverScenario:
    """The cluster, its brokers and the reference watcher."""

    def __init__(self, directory: Path, cluster: RealCluster, scale: Scale) -> None:
        self.cluster = cluster
        self.topic_count = scale.apply(TOPICS)
        self.speed = min(MAX_SPEED, 1 / scale.share)
        self.wait_s = WAIT_LIMIT_S + 2 * LEASE_TTL_S / self.speed
        self.reference = ReferenceWatcher(cluster.endpoints)
        self.live_brokers: list[BrokerProcess] = []
        self.dead_brokers: list[BrokerProcess] = []
        self._directory = directory
        self._store = cluster.store(timeout_ms=30_000)
        self._stop = threading.Event()
        self._operator = threading.Thread(target=self._change_policies, daemon=True)

    def _change_policies(self) -> None:
        """Write policies continuously, as an operator would."""
        with self.cluster.store(timeout_ms=30_000) as store:
            for number in itertools.count():
                if self._stop.wait(POLICY_INTERVAL_S):
                    return
                store.put(f"/policies/n{number % 10}", number)

    def __enter__(self) -> Self:
        self.reference.__enter__()
        self._operator.start()
        return self

    def __exit__(self, *_: object) -> None:
        with ExitStack() as stack:
            stack.callback(self._store.close)
            for broker in (*self.live_brokers, *self.dead_brokers):
                stack.callback(broker.close)
            stack.callback(self.reference.__exit__)
            stack.callback(self._operator.join)
            stack.callback(self._stop.set)

    def wait_until(self, condition: Callable[[], Any], description: str) -> None:
        """Wait for a condition. Raises GuaranteeViolation on a timeout, a broker exit or an invalid topic move."""

        def poll() -> bool:
            for broker in self.live_brokers:
                broker.check_alive()
                broker.read_output()
            if self.reference.violation is not None:
                raise self.reference.violation
            return bool(condition())

        try:
            until(poll, description, self.wait_s)
        except AssertionError as error:
            raise GuaranteeViolation(f"{error}\n{self.cluster.describe_nodes()}") from None

    # ---------------------------------------------------------------- brokers

    def start_brokers(self) -> None:
        """Start the brokers that are not running, and wait until their mirrors are loaded."""
        names = {f"broker{number}" for number in range(BROKERS)} - {broker.name for broker in self.live_brokers}
        for name in sorted(names):
            log = self._directory / f"{name}.{len(self.dead_brokers)}.log"
            self.live_brokers.append(BrokerProcess(name, log, self.cluster, self.speed))
        self.wait_until(
            lambda: all(len(broker.load_revisions) == len(PREFIXES) for broker in self.live_brokers),
            "all brokers to serve",
        )

    def add_topics(self) -> None:
        """Create the topics, distributed evenly over the brokers."""
        keys = [Key(f"/topics/broker{number % BROKERS}/t{number:05}") for number in range(self.topic_count)]
        for start in range(0, len(keys), BATCH_KEYS):
            self._store.txn(when().then(*(key.put("new") for key in keys[start : start + BATCH_KEYS])))

    def await_leader(self) -> BrokerProcess:
        """Wait until a live broker is the elected leader, and return it."""
        leaders: list[BrokerProcess] = []

        def has_leader() -> bool:
            candidates = sorted(self._store.get_prefix("/leader/"), key=lambda record: record.create_revision)
            leaders[:] = [broker for broker in self.live_brokers if candidates and broker.name == candidates[0].value]
            return bool(leaders)

        self.wait_until(has_leader, "a leader of the brokers")
        return leaders[0]

    def kill(self, broker: BrokerProcess) -> None:
        """Kill a broker."""
        self.live_brokers.remove(broker)
        broker.kill()
        self.dead_brokers.append(broker)

    # ---------------------------------------------------------------- cases

    def run_case(self, node: ClusterNode | None) -> list[str]:
        """Run one case, and return its row of the table.

        The case kills a broker, then the leading broker while it reassigns that broker's topics, and then `node` while
        the next leader reassigns the topics of both.
        """
        self.start_brokers()
        for broker in self.live_brokers:
            broker.latencies.clear()
        started_at = time.monotonic()
        leader = self.await_leader()
        victim = max(
            self.live_brokers, key=lambda broker: self.reference.owners.count(broker.name) * (broker is not leader)
        )
        dead_names = (victim.name, leader.name)
        topic_count = self.reference.owners.count(*dead_names)
        self.kill(victim)
        self.inject_during_reassignment(lambda: self.kill(leader), victim.name)
        leader_killed_at = time.monotonic()
        assert self.reference.owners.count(victim.name), "too few topics: the leader had moved all before it was killed"
        if node is not None:
            self.inject_during_reassignment(node.kill_all, *dead_names)
            node.spawn()
            node.await_ready(self.wait_s)
        self.wait_until(lambda: not self.reference.owners.count(*dead_names), "every topic to have a live owner")
        ended_at = time.monotonic()
        self.check()
        latencies = sorted(latency for broker in (*self.live_brokers, victim, leader) for latency in broker.latencies)
        return [
            f"{leader_killed_at - started_at:.0f}",
            f"{ended_at - leader_killed_at:.0f}",
            f"{topic_count:,}",
            f"{len(latencies) / (ended_at - started_at):,.0f}",
            *(f"{latencies[int(quantile * (len(latencies) - 1))] * 1e3:,.1f}" for quantile in (0.5, 0.99, 1)),
        ]

    def inject_during_reassignment(self, fault: Callable[[], None], *dead_names: str) -> None:
        """Call `fault` as soon as a third of the dead brokers' topics have been reassigned."""
        topic_count = self.reference.owners.count(*dead_names)
        injected = threading.Event()

        def maybe_inject() -> None:
            if self.reference.owners.count(*dead_names) <= topic_count * 2 / 3:
                self.reference.on_revision = lambda: None
                fault()
                injected.set()

        self.reference.on_revision = maybe_inject
        self.wait_until(injected.is_set, "the leader to move topics")

    def check(self) -> None:
        """Check the invariants at the end of a case."""
        topic_keys = {f"/topics/{owner}/{topic}" for topic, owner in self.reference.owners.by_topic.items()}
        broker_keys = {f"/brokers/{broker.name}" for broker in self.live_brokers}
        for endpoint in self.cluster.endpoints:
            with MetadataStore(endpoint, consistency="linearizable", timeout_ms=30_000) as store:
                if set(store.keys("/topics/")) != topic_keys or len(topic_keys) != self.topic_count:
                    raise GuaranteeViolation(f"{endpoint} lists different topic owners than the watch reported")
                if set(store.keys("/brokers/")) != broker_keys:
                    raise GuaranteeViolation(
                        f"{endpoint} lists {store.keys('/brokers/')}, but {sorted(broker_keys)} are alive"
                    )
        last_revisions = {prefix: revisions[-1] for prefix, revisions in self.reference.revisions.items() if revisions}
        self.wait_until(
            lambda: all(self._has_caught_up(broker, last_revisions) for broker in self.live_brokers),
            f"events up to {last_revisions}",
        )
        for broker in (*self.live_brokers, *self.dead_brokers):
            self._compare_events(broker)
        self._check_mirrors()

    def _check_mirrors(self) -> None:
        """Check that each mirror equals the store at the mirror's revision."""
        for broker in self.live_brokers:
            broker.request_digests()
        self.wait_until(
            lambda: all(len(broker.mirror_digests) == len(PREFIXES) for broker in self.live_brokers), "all mirrors"
        )
        for broker in self.live_brokers:
            for prefix, (revision, mirror_digest) in broker.mirror_digests.items():
                if mirror_digest != digest(self._store.get_prefix(prefix, revision=revision, keys_only=True)):
                    raise GuaranteeViolation(
                        f"{broker.name}: its mirror of {prefix} differs from the store at {revision}"
                    )

    def _has_caught_up(self, broker: BrokerProcess, last_revisions: dict[str, int]) -> bool:
        return all(
            broker.load_revisions[prefix] >= revision
            or (broker.events[prefix] and int(broker.events[prefix][-1].split()[1]) >= revision)
            for prefix, revision in last_revisions.items()
        )

    def _compare_events(self, broker: BrokerProcess) -> None:
        """Compare the broker's events with the reference watcher's, as far as both have received them."""
        broker.read_output()
        if broker.errors:
            raise GuaranteeViolation(f"{broker.name}: {len(broker.errors)} puts failed, such as {broker.errors[0]}")
        for prefix, revision in broker.load_revisions.items():
            start = bisect_right(self.reference.revisions[prefix], revision)
            pairs = zip(broker.events[prefix], self.reference.events[prefix][start:], strict=False)
            for actual, expected in pairs:
                if actual != expected:
                    raise GuaranteeViolation(f"{broker.name} has seen {actual!r}, but the next event was {expected!r}")


def follower_with_snapshot(cluster: RealCluster) -> ClusterNode:
    """Take a snapshot on a follower, so that it restarts from the snapshot, and return that follower."""
    node = cluster.follower()
    with node.store() as store:
        index, _ = store.snapshot_take()
        cluster.until(lambda: store.snapshot_take(index)[1], f"a snapshot of {node.name}", WAIT_LIMIT_S)
    return node


def broker_failover(directory: Path, scale: Scale) -> Iterator[str]:
    """ten brokers with 10,000 topics; one is killed, and so is their leader while it reassigns its topics"""
    cases: dict[str, Callable[[RealCluster], ClusterNode | None]] = {
        "brokers killed": lambda _: None,
        "and the Raft leader": RealCluster.await_leader,
        "and a node with a snapshot": follower_with_snapshot,
    }
    header = [
        "",
        "s to the leader's death",
        "s to owners for all",
        "topics moved",
        "cursors/s",
        "p50 ms",
        "p99 ms",
        "max ms",
    ]
    rows = [header]
    with (
        RealCluster(directory, log_level="warning") as cluster,
        FailoverScenario(directory, cluster, scale) as scenario,
    ):
        scenario.start_brokers()
        scenario.add_topics()
        scenario.wait_until(lambda: len(scenario.reference.owners.by_topic) == scenario.topic_count, "all topics")
        for name, choose_node in cases.items():
            rows.append([name, *scenario.run_case(choose_node(cluster))])
            yield f"{name}: all guarantees held"
        event_count = sum(
            len(events)
            for broker in (*scenario.live_brokers, *scenario.dead_brokers)
            for events in broker.events.values()
        )
    yield markdown_table(rows)
    yield f"No put failed. The mirrors received {event_count:,} changes, each once and in order, and match the store."
