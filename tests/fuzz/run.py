"""One fuzzing run against a cluster of real nodes, from setup to the report."""

import multiprocessing
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from tests.fuzz.attackers import Plan, attack
from tests.fuzz.honest import Honest, latencies
from tests.fuzz.honest_etcd import HonestEtcd
from tests.fuzz.identities import NOBODY, attackers
from tests.fuzz.inputs import Learnt
from tests.fuzz.watched import Watched

ROUND_S = 30.0
CALM_S = 3.0
"""The maximum duration of the baseline measurement, which is also at most a third of the fuzzing time."""
LOOK_S = 0.2
STOP_S = 60.0
STORED_KEYS = 20_000
STORED_LARGE = 40


class Options(NamedTuple):
    seed: int
    first: int = 0
    minutes: float = 1.0
    kinds: tuple[str, ...] = ()
    per_second: int = 500
    worst_ms: int = 10_000
    keep_going: bool = False


def say(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def learn(cluster):
    """The details of each node that an outsider could discover."""
    found = []
    for node in cluster.nodes:
        with MetadataStore(node.endpoint) as store:
            status = store.status()
            members = tuple(row["node_id"] for row in store.members())
        numbers = (status[name] for name in ("term", "revision", "applied_index"))
        found.append(Learnt(status["cluster_id"], status["node_id"], members, *numbers))
    return tuple(found)


def fill(admin, address):
    """Store data for the fuzzer to read: many small values, and some of 100 kB."""
    admin.ask(address, [("put", f"/stored/{number}", bytes(200)) for number in range(STORED_KEYS)])
    large = [("put", f"/stored/large/{number}", bytes(100_000)) for number in range(STORED_LARGE)]
    admin.ask(address, large, together=10)


class Run:
    """Runs ordinary clients in rounds, with the fuzzer alongside them after the first round."""

    def __init__(self, options, cluster, held=()):
        """`held` has the identities of the admin and a joining node, if authentication is enabled."""
        admin, *joining = held or (NOBODY,)
        fill(admin, cluster.await_leader().endpoint)
        self._attackers = (*attackers(cluster, admin), *joining) if held else (NOBODY,)
        self._options = options
        self._cluster = cluster
        self._watched = Watched(cluster)
        addresses = (node.environment.get("DANUBE_RAFT_ETCD_LISTEN") for node in cluster.nodes)
        self._etcd = tuple(filter(None, addresses))
        self._took_ms = []
        self.failures = []
        self.last_messages = Path(f"fuzz-{options.seed}.txt").absolute()

    def run(self):
        """Fuzz for the configured time. Returns the fuzzer's tally."""
        options = self._options
        self._round("calm", min(CALM_S, options.minutes * 20))
        say(f"before fuzzing: {self}")
        self._took_ms.clear()
        context = multiprocessing.get_context("spawn")
        enough = context.Event()
        results, sender = context.Pipe(duplex=False)
        addresses = tuple((node.endpoint, node.raft_endpoint) for node in self._cluster.nodes)
        plan = Plan(
            options.seed,
            options.first,
            options.kinds,
            learn(self._cluster),
            addresses,
            self._etcd,
            options.per_second,
            self._attackers,
        )
        attacker = context.Process(target=attack, args=(plan, str(self.last_messages), enough, sender), daemon=True)
        attacker.start()
        end, number = time.monotonic() + options.minutes * 60, 0
        while (left := end - time.monotonic()) > 0 and (options.keep_going or not self.failures):
            number += 1
            self._round(f"round{number}", min(ROUND_S, left))
        enough.set()
        tally = results.recv() if results.poll(STOP_S) else None
        attacker.join(STOP_S)
        if tally is None:
            self._fail("the fuzzer process failed")
        return tally

    def __str__(self):
        return f"ordinary clients: {latencies(self._took_ms)}; peak memory: {self._watched}"

    def _round(self, name, seconds):
        """Run the ordinary clients for a while, and monitor the node processes."""
        honest = None
        try:
            honest = Honest(name, self._cluster.endpoints)
            etcd = [HonestEtcd(name, address) for address in self._etcd[:1]]
            for client in etcd:
                client.start()
            end, never = time.monotonic() + seconds, threading.Event()
            while time.monotonic() < end and not self._looked():
                never.wait(LOOK_S)
            took_ms = honest.finish()
            for client in etcd:
                took_ms += client.finish()
        except (AssertionError, DanubeRaftError) as error:
            self._fail(f"{type(error).__name__}: {error}")
            if honest is not None:
                honest.close()
            return
        self._took_ms += took_ms
        if max(took_ms) > self._options.worst_ms:
            self._fail(f"an ordinary client waited for {max(took_ms):.0f} ms")

    def _looked(self):
        """Check the node processes. Returns whether the round must stop."""
        for what in self._watched.look():
            self._fail(what)
        return bool(self.failures) and not self._options.keep_going

    def _fail(self, what):
        if what not in self.failures:
            self.failures.append(what)
            say(f"{time.time():.3f} FAILED: {what}")


def tell(tally):
    """Print the inputs by kind and the replies by outcome."""
    say(f"inputs sent: {tally.sent.total()}, {tally.bytes_sent >> 20} MiB")
    for name, counted in (("sent", tally.sent), ("received", tally.replies)):
        for what, count in Counter(counted).most_common():
            say(f"  {name} {count:>10} {what}")
