"""`scripts/bench soak`: two hours of mixed load on both client ports, to find resources that grow.

The number of keys is constant and the history is full before the first window, so memory, disk space and file
descriptors should stay level. Leadership is transferred at the start of each window. The cluster takes two backups per
window. The log, the snapshots and the session records reach their steady sizes in the first third, so the run compares
the other two thirds.
"""

import itertools
import os
import threading
import time
from base64 import b64encode
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from danube_raft_cli.migrate.etcd_grpc import GrpcTransport
from danube_raft_cli.migrate.etcd_server import EtcdMethod, EtcdRequestError, Server
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import Measurement
from tests.etcd.api import calls
from tests.support.nodes.real_cluster import RealCluster

WINDOWS = 12
WINDOW_S = 600
TICK_S = 0.25
CHURN_TICKS = 8
"""Leases, locks, watches and connections are created once in this many ticks."""
KEYS = 10_000
HISTORY_EVENTS = 100_000
BATCH_KEYS = 25
VALUE = b"v" * 512
MAX_GROWTH_PERCENT = 15
RESOURCES = {"memory": "MiB", "disk space": "MiB", "file descriptors": "open"}


class MixedLoad:
    """The clients of both ports. Each call of `tick` sends one round of requests."""

    def __init__(self, cluster, store):
        self._store = store
        self._endpoints = cluster.endpoints
        self._addresses = [node.environment["DANUBE_RAFT_ETCD_LISTEN"] for node in cluster.nodes]
        hosts = [address.split(":") for address in self._addresses]
        self._etcd = [GrpcTransport(Server(host, int(port), None), 30) for host, port in hosts]
        self._ticks = itertools.count()
        self.latencies = defaultdict(list)
        self.errors = []

    def close(self):
        for connection in self._etcd:
            connection.close()

    def tick(self):
        number = next(self._ticks)
        try:
            self._read_and_write(number)
            if number % CHURN_TICKS == 0:
                self._churn_native(number // CHURN_TICKS)
                self._churn_etcd(number // CHURN_TICKS)
        except (DanubeRaftError, EtcdRequestError) as error:
            self.errors.append(repr(error))

    def _read_and_write(self, number):
        first_key, node = number * BATCH_KEYS, number % len(self._etcd)
        self._store.put_many((f"/soak/keys/{(first_key + step) % KEYS}", VALUE) for step in range(BATCH_KEYS))
        value = b"%d" % number
        with self._timed("put"):
            self._store.put("/soak/counter", value)
        with self._timed("etcd get"):
            etcd_value = self._call(node, "KV/Range", key=b"/soak/counter")["kvs"][0]["value"]
        with self._timed("etcd put"):
            self._call(node, "KV/Put", key=b"/soak/etcd", value=value)
        with self._timed("get"):
            record = self._store.get("/soak/etcd", consistency="linearizable")
        if etcd_value not in (value, b64encode(value).decode()) or record.raw != value:
            raise GuaranteeViolation(f"a read missed the write of {value} through the other port")

    def _churn_native(self, number):
        with MetadataStore(self._endpoints[number % len(self._endpoints)], raw=True) as store:
            with store.watch("/soak/leased/") as watch:
                store.put_with_ttl(f"/soak/leased/native/{number}", VALUE, 5_000)
                next(watch)
            with store.lock("/soak/lock", ttl_ms=10_000):
                store.allocate_monotonic_id("/soak/ids")

    def _churn_etcd(self, number):
        node, key = number % len(self._etcd), f"/soak/leased/etcd/{number}".encode()
        with calls.start_call(self._addresses[node], "Watch/Watch", {"create_request": {"key": key}}) as watch:
            watch.receive()
            lease = self._call(node, "Lease/LeaseGrant", TTL=5)["ID"]
            self._call(node, "KV/Put", key=key, value=VALUE, lease=lease)
            watch.receive()
        calls.call(self._addresses[node], "KV/Range", {"key": key}, "json")
        if number % 2:
            self._call(node, "Lease/LeaseRevoke", ID=lease)

    def _call(self, node, method, **fields):
        request = {
            name: b64encode(value).decode() if isinstance(value, bytes) else value for name, value in fields.items()
        }
        (response,) = self._etcd[node].exchange(EtcdMethod(calls.GRPC_PATHS[method], ""), request, "")
        return response

    @contextmanager
    def _timed(self, name):
        started_at = time.monotonic()
        yield
        self.latencies[name].append(time.monotonic() - started_at)


class Watchers:
    """One watch per port that stays open during the whole run. Each checks that it receives every version of a key."""

    def __init__(self, cluster, store):
        self.versions = {"native": 0, "etcd": 0}
        self.gaps = []
        address = cluster.nodes[0].environment["DANUBE_RAFT_ETCD_LISTEN"]
        request = {"create_request": {"key": b"/soak/counter"}}
        etcd = calls.start_call(address, "Watch/Watch", request).thing
        etcd.receive()
        self._native = store.watch("/soak/counter")
        self._readers = [
            threading.Thread(target=self._read_native, daemon=True),
            threading.Thread(target=self._read_etcd, args=(etcd,), daemon=True),
        ]
        for reader in self._readers:
            reader.start()

    def _read_native(self):
        with suppress(DanubeRaftError):
            for event in self._native:
                self._record_version("native", event.record.version)

    def _read_etcd(self, call):
        # The stream fails when the cluster stops. `soak` reports a watch that has failed earlier.
        with closing(call), suppress(OSError, AssertionError):
            while "code" not in (response := call.receive()):
                for event in response.get("events", ()):
                    self._record_version("etcd", int(event["kv"]["version"]))

    def _record_version(self, port, version):
        if version != self.versions[port] + 1:
            self.gaps.append(f"the {port} watch received version {version} after {self.versions[port]}")
        self.versions[port] = version


def soak(directory, scale):
    """two hours of mixed load on both ports, with watches, leases, backups and a leader change every ten minutes"""
    window_s = WINDOW_S * scale.share
    cluster = RealCluster(directory, etcd=True, backup_ms=max(1_000, int(window_s * 500)), backup_keep=2)
    backups = directory / "backups"
    backups.mkdir()
    for node in cluster.nodes:
        node.environment["DANUBE_RAFT_BACKUP_DIR"] = str(backups)
    with cluster, cluster.store(raw=True) as store, closing(MixedLoad(cluster, store)) as load:
        store.put_many((f"/soak/keys/{number % KEYS}", VALUE) for number in range(scale.apply(HISTORY_EVENTS)))
        watchers, peaks = Watchers(cluster, store), []
        for window in range(1, WINDOWS + 1):
            store.transfer_leadership()
            cpu_s = _cpu_s(cluster)
            peaks.append(_run_window(cluster, load, window_s))
            usage = ", ".join(f"{name} {value:,.0f} {RESOURCES[name]}" for name, value in peaks[-1].items())
            p99 = ", ".join(f"{name} {_p99_ms(times):.0f}" for name, times in load.latencies.items())
            yield f"window {window}: peak {usage}; CPU time {_cpu_s(cluster) - cpu_s:.0f} s; p99 in ms: {p99}"
            load.latencies.clear()
        last_version = store.get("/soak/counter").version
        cluster.until(lambda: watchers.gaps or min(watchers.versions.values()) == last_version, "both watches")
        if watchers.gaps:
            raise GuaranteeViolation(watchers.gaps[0])
        yield from load.errors[:10]
        yield Measurement("failed requests", len(load.errors), "requests", 1)
        backup_files = list(backups.glob("*.snap"))
        if not backup_files:
            raise GuaranteeViolation("the cluster took no backup")
        yield Measurement("age of the newest backup", time.time() - max(map(os.path.getmtime, backup_files)), "s")
    windows_per_third = WINDOWS // 3
    for name in RESOURCES:
        middle_peak, last_peak = (
            max(peak[name] for peak in peaks[start:][:windows_per_third])
            for start in (windows_per_third, 2 * windows_per_third)
        )
        yield Measurement(f"growth of {name}", 100 * (last_peak / middle_peak - 1), "%", MAX_GROWTH_PERCENT)


def _run_window(cluster, load, seconds):
    """Send the load, and return the peak of each resource, summed over the nodes."""
    end, pause = time.monotonic() + seconds, threading.Event()
    peaks = dict.fromkeys(RESOURCES, 0)
    for number in itertools.count():
        started_at = time.monotonic()
        if started_at >= end:
            return peaks
        load.tick()
        if number % 40 == 0:
            peaks = {name: max(peaks[name], value) for name, value in _resources(cluster).items()}
        pause.wait(started_at + TICK_S - time.monotonic())
    return peaks


def _resources(cluster):
    processes = _processes(cluster)
    return {
        "memory": sum(process.memory_full_info().pss for process in processes) / 2**20,
        "disk space": sum(_disk_bytes(node.data_dir) for node in cluster.nodes) / 2**20,
        "file descriptors": sum(process.num_fds() for process in processes),
    }


def _processes(cluster):
    """The supervisors and their children."""
    return [process for node in cluster.nodes for process in (node.processes()[0], *node.processes()[0].children())]


def _cpu_s(cluster):
    return sum(sum(process.cpu_times()[:2]) for process in _processes(cluster))


def _disk_bytes(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_blocks * 512
    return total


def _p99_ms(times):
    return sorted(times)[len(times) * 99 // 100] * 1_000
