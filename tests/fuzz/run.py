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
from tests.fuzz.identities import ANONYMOUS, create_unprivileged_identities
from tests.fuzz.inputs import ClusterInfo
from tests.fuzz.ordinary_clients import OrdinaryClients, summarize_latencies
from tests.fuzz.ordinary_etcd_client import OrdinaryEtcdClient
from tests.fuzz.process_monitor import ProcessMonitor
from tests.fuzz.sender import SenderConfig, run_sender

ROUND_S = 30.0
BASELINE_S = 3.0
"""The maximum duration of the baseline measurement, which is also at most a third of the fuzzing time."""
POLL_INTERVAL_S = 0.2
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 60.0
STORED_KEYS = 20_000
STORED_LARGE_KEYS = 40


class Options(NamedTuple):
    seed: int
    first_input: int = 0
    minutes: float = 1.0
    kinds: tuple[str, ...] = ()
    per_second: int = 500
    worst_ms: int = 10_000
    keep_going: bool = False


def print_line(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def fetch_cluster_info(cluster):
    """The details of each node that an outsider could discover."""
    infos = []
    for node in cluster.nodes:
        with MetadataStore(node.endpoint) as store:
            status = store.status()
            members = tuple(row["node_id"] for row in store.members())
        numbers = (status[name] for name in ("term", "revision", "applied_index"))
        infos.append(ClusterInfo(status["cluster_id"], status["node_id"], members, *numbers))
    return tuple(infos)


def preload_keys(admin, address):
    """Store data for the fuzzer to read: many small values, and some of 100 kB."""
    admin.send_requests(address, [("put", f"/stored/{number}", bytes(200)) for number in range(STORED_KEYS)])
    large_puts = [("put", f"/stored/large/{number}", bytes(100_000)) for number in range(STORED_LARGE_KEYS)]
    admin.send_requests(address, large_puts, batch_size=10)


class FuzzRun:
    """Runs ordinary clients in rounds, with the fuzzer alongside them after the first round."""

    def __init__(self, options, cluster, identities=()):
        """`identities` has the identities of the admin and a joining node, if authentication is enabled."""
        admin, *joining = identities or (ANONYMOUS,)
        preload_keys(admin, cluster.await_leader().endpoint)
        self._identities = (*create_unprivileged_identities(cluster, admin), *joining) if identities else (ANONYMOUS,)
        self._options = options
        self._cluster = cluster
        self._monitor = ProcessMonitor(cluster)
        addresses = (node.environment.get("DANUBE_RAFT_ETCD_LISTEN") for node in cluster.nodes)
        self._etcd_addresses = tuple(filter(None, addresses))
        self._latencies_ms = []
        self.failures = []
        self.recent_inputs_path = Path(f"fuzz-{options.seed}.txt").absolute()

    def run(self):
        """Fuzz for the configured time. Returns the sender's totals, or None if its process failed."""
        options = self._options
        self._run_round("calm", min(BASELINE_S, options.minutes * 20))
        print_line(f"before fuzzing: {self}")
        self._latencies_ms.clear()
        context = multiprocessing.get_context("spawn")
        ready_event, stop_event = context.Event(), context.Event()
        results, result_pipe = context.Pipe(duplex=False)
        addresses = tuple((node.endpoint, node.raft_endpoint) for node in self._cluster.nodes)
        config = SenderConfig(
            options.seed,
            options.first_input,
            options.kinds,
            fetch_cluster_info(self._cluster),
            addresses,
            self._etcd_addresses,
            options.per_second,
            self._identities,
        )
        sender_process = context.Process(
            target=run_sender,
            args=(config, str(self.recent_inputs_path), ready_event, stop_event, result_pipe),
            daemon=True,
        )
        sender_process.start()
        result_pipe.close()
        # On a busy machine, the start of the sender can take longer than a short run. A dead sender closes the pipe.
        start_deadline = time.monotonic() + START_TIMEOUT_S
        while not ready_event.wait(POLL_INTERVAL_S):
            if results.poll() or time.monotonic() > start_deadline:
                self._record_failure("the fuzzer did not send every kind of input")
                break
        deadline, number = time.monotonic() + options.minutes * 60, 0
        while (remaining_s := deadline - time.monotonic()) > 0 and (options.keep_going or not self.failures):
            number += 1
            self._run_round(f"round{number}", min(ROUND_S, remaining_s))
        stop_event.set()
        try:
            totals = results.recv() if results.poll(STOP_TIMEOUT_S) else None
        except EOFError:
            totals = None
        sender_process.join(STOP_TIMEOUT_S)
        if totals is None:
            self._record_failure("the fuzzer process failed")
        self._check_processes()
        return totals

    def __str__(self):
        return f"ordinary clients: {summarize_latencies(self._latencies_ms)}; peak memory: {self._monitor}"

    def _run_round(self, name, seconds):
        """Run the ordinary clients for a while, and monitor the node processes."""
        clients = None
        try:
            clients = OrdinaryClients(name, self._cluster.endpoints)
            etcd_clients = [OrdinaryEtcdClient(name, address) for address in self._etcd_addresses[:1]]
            for client in etcd_clients:
                client.start()
            deadline, never_set = time.monotonic() + seconds, threading.Event()
            while time.monotonic() < deadline and not self._check_processes():
                never_set.wait(POLL_INTERVAL_S)
            latencies_ms = clients.finish()
            for client in etcd_clients:
                latencies_ms += client.finish()
        except (AssertionError, DanubeRaftError) as error:
            self._record_failure(f"{type(error).__name__}: {error}")
            if clients is not None:
                clients.close()
            return
        self._latencies_ms += latencies_ms
        if max(latencies_ms) > self._options.worst_ms:
            self._record_failure(f"an ordinary client waited for {max(latencies_ms):.0f} ms")

    def _check_processes(self):
        """Check the node processes. Returns whether the round must stop."""
        for description in self._monitor.poll_failures():
            self._record_failure(description)
        return bool(self.failures) and not self._options.keep_going

    def _record_failure(self, description):
        if description not in self.failures:
            self.failures.append(description)
            print_line(f"{time.time():.3f} FAILED: {description}")


def print_totals(totals):
    """Print the inputs by kind and the replies by outcome."""
    print_line(f"inputs sent: {totals.sent.total()}, {totals.bytes_sent >> 20} MiB")
    for name, counts in (("sent", totals.sent), ("received", totals.replies)):
        for description, count in Counter(counts).most_common():
            print_line(f"  {name} {count:>10} {description}")
