"""A slow link costs only its own connection. Each statement has seeded cases, which draw links, sizes and counts.

1. On an idle node, a request of up to 64 KiB takes one round trip.
2. However slowly a connection sends or reads, other connections are served within 2 s, also those of the same user.
3. A connection that keeps reading is never closed, and its burst is served in full if it fits its deadlines.
4. The node stays within its memory limit under any mix of reads, and "space exceeded" means that the data is too large.

The CPUs have about their real speed here, because a starved CPU would be slower than the links.
"""

from contextlib import contextmanager
from unittest.mock import patch

from danube_raft.etcd.grpc.call import Status
from tests.simulator.etcd_port import cpu
from tests.simulator.etcd_port.link import draw_link
from tests.simulator.etcd_port.load import SETUP_TIMEOUT_MS, start_run
from tests.simulator.etcd_port.promises import (
    KIB,
    MEMORY_LIMIT_BYTES,
    Verdict,
    check_all_served,
    check_light_user,
    check_memory,
)
from tests.simulator.schedule import MS, SECOND

KB = 1_000
MB = 1_000_000
REAL_STEP_NS = 200
MAX_ROUND_TRIPS = 1.5
"""The half is for the node's work."""
LARGEST_VALUE_BYTES = 64 * KIB - 10
"""With the key `/key`, its put is a message of 64 KiB."""
LONG_TIMEOUT_MS = 300_000
BYSTANDER_TIMEOUT_MS = 10_000
BYSTANDER_DURATION_US = 6 * SECOND
FILL_BATCH_SIZE = 20
USER = "fleet"
OTHER_USER = "other"


@contextmanager
def _start_run(seed, memory_limit_bytes=0):
    with patch.object(cpu, "STEP_NS", REAL_STEP_NS), start_run(seed, memory_limit_bytes) as run:
        yield run


def _fill_store(run, prefix, size_bytes, total_bytes):
    """Put values of one size under a prefix, before authentication is enabled. Returns their keys."""
    (connection,) = run.connect()
    keys = [b"%s%d" % (prefix, number) for number in range(total_bytes // size_bytes)]
    for offset in range(0, len(keys), FILL_BATCH_SIZE):
        puts = [run.put(connection, size_bytes, SETUP_TIMEOUT_MS, key) for key in keys[offset:][:FILL_BATCH_SIZE]]
        run.finish_calls()
        assert all(put.status == Status.OK for put in puts), {put.error for put in puts}
    return keys


# ---------------------------------------------------------------- checks


def check_round_trips(verdict, puts_and_sizes, link):
    round_trips, size_bytes = max(
        ((put.ended_at - put.started_at - size * SECOND / link.upload_bytes_per_s) / (2 * link.delay_us), size)
        for put, size in puts_and_sizes
    )
    figure = f"{round_trips:.2f} round trips for {size_bytes} bytes"
    verdict.require(round_trips <= MAX_ROUND_TRIPS, "a request takes more than one round trip", figure)


def check_still_open(verdict, connections):
    closed_count = sum(connection.is_lost for connection in connections)
    figure = f"{closed_count} of {len(connections)} connections closed"
    verdict.require(not closed_count, "a connection that keeps reading is closed", figure)


def check_gets_served(verdict, gets, size_bytes):
    check_all_served(verdict, gets)
    assert all(get.response_bytes > size_bytes for get in gets if get.status == Status.OK)


# ---------------------------------------------------------------- slow clients


class SlowClients:
    """Fills the store for the slow connections, and starts their calls. They all belong to `USER`."""

    def __init__(self, run):
        self.connections = []
        self._run = run
        self._size_bytes = run.rng.randint(80 * KB, 120 * KB)
        self._keys = _fill_store(run, b"/list/", self._size_bytes, run.rng.randint(14 * MB, 20 * MB))

    def _connect(self, counts, mbit_per_s=(1, 8)):
        rng = self._run.rng
        connections = []
        for _ in range(rng.randint(*counts)):
            connections += self._run.connect(user=USER, link=draw_link(rng, mbit_per_s, delay_ms=(1, 50)))
        self.connections += connections
        return connections

    def upload(self):
        for connection in self._connect((1, 3)):
            for _ in range(self._run.rng.randint(150, 300)):
                self._run.put(connection, self._size_bytes, LONG_TIMEOUT_MS, b"/upload")

    def get(self):
        for connection in self._connect((2, 4)):
            for _ in range(self._run.rng.randint(300, 600)):
                self._run.get(connection, self._run.rng.choice(self._keys), LONG_TIMEOUT_MS)

    def list(self):
        for connection in self._connect((8, 12), mbit_per_s=(5, 10)):
            self._run.get(connection, b"/list/", LONG_TIMEOUT_MS, range_end=b"/list0")

    def stop(self):
        """Start calls of every kind. Each connection then stops in the middle of its transfer."""
        self.upload()
        self.list()
        self.get()
        for connection in self.connections:
            self._run.schedule.after(self._run.rng.randint(100 * MS, SECOND), connection.stop)


# ---------------------------------------------------------------- cases


def run_single_puts(seed):
    """One put at a time from a distant client: on a new connection, and again once a burst of its own is over."""
    with _start_run(seed) as run:
        link = draw_link(run.rng, mbit_per_s=(20, 200), delay_ms=(20, 150))
        verdict = Verdict(str(link))
        (connection,) = run.connect(link=link)
        puts_and_sizes = []

        def put_singly():
            for size_bytes in (LARGEST_VALUE_BYTES, *(run.rng.randint(1, LARGEST_VALUE_BYTES) for _ in range(10))):
                puts_and_sizes.append((run.put(connection, size_bytes, SETUP_TIMEOUT_MS, b"/key"), size_bytes))
                run.finish_calls()

        put_singly()
        for _ in range(run.rng.randint(100, 400)):
            run.put(connection, 32 * KIB, LONG_TIMEOUT_MS, b"/key")
        run.finish_calls()
        run.run_for(5 * SECOND)
        put_singly()

        check_all_served(verdict, run.puts)
        check_round_trips(verdict, puts_and_sizes, link)
    return verdict


def run_bystanders(seed, activity):
    """`activity` is a method of `SlowClients`. One bystander has the user of the slow connections, and one has not."""
    with _start_run(seed, MEMORY_LIMIT_BYTES) as run:
        slow_clients = SlowClients(run)
        (large_key,) = _fill_store(run, b"/large/", 200 * KB, 200 * KB)
        run.add_users(USER, OTHER_USER)
        bystanders = {user: run.connect(user=user)[0] for user in (USER, OTHER_USER)}
        calls_by_kind = {}

        def call_as_bystanders():
            for user, connection in bystanders.items():
                calls = {
                    "small put": run.put(connection, 100, BYSTANDER_TIMEOUT_MS),
                    "large put": run.put(connection, 100 * KB, BYSTANDER_TIMEOUT_MS),
                    "large get": run.get(connection, large_key, BYSTANDER_TIMEOUT_MS),
                }
                for kind, call in calls.items():
                    calls_by_kind.setdefault(f"{kind} of {user}", []).append(call)

        activity(slow_clients)
        run.repeat(call_as_bystanders, 3, BYSTANDER_DURATION_US)
        run.run_for(BYSTANDER_DURATION_US)
        calls = [call for calls in calls_by_kind.values() for call in calls]
        run.wait_for(lambda: all(call.status is not None for call in calls))

        verdict = Verdict(f"{len(slow_clients.connections)} slow connections")
        check_light_user(verdict, calls)
        for kind, calls_of_kind in calls_by_kind.items():
            latency_us = max(call.ended_at - call.started_at for call in calls_of_kind)
            verdict.figures.append(f"{kind} {latency_us / SECOND:.2f} s")
        if activity is not SlowClients.stop:
            check_still_open(verdict, slow_clients.connections)
        check_memory(verdict, run)
    return verdict


def run_steady_reader(seed):
    """All gets start at once. Their timeout is at least one and a half times what the link needs for the responses."""
    with _start_run(seed, MEMORY_LIMIT_BYTES) as run:
        size_bytes = run.rng.randint(60 * KB, 120 * KB)
        get_count = run.rng.randint(120 * MB, 160 * MB) // size_bytes
        link = draw_link(run.rng, mbit_per_s=(20, 60), delay_ms=(1, 50))
        timeout_ms = round(run.rng.uniform(1.5, 3) * get_count * size_bytes / link.download_bytes_per_s * 1_000)
        verdict = Verdict(f"{get_count} gets of {size_bytes} bytes, {link}, timeout {timeout_ms} ms")
        keys = _fill_store(run, b"/values/", size_bytes, 5 * MB)

        (connection,) = run.connect(link=link)
        gets = [run.get(connection, run.rng.choice(keys), timeout_ms) for _ in range(get_count)]
        run.finish_calls()
        check_still_open(verdict, [connection])
        check_gets_served(verdict, gets, size_bytes)
        check_memory(verdict, run)
    return verdict


def run_get_burst(seed):
    """Fast connections start all gets at once, on a store at 90 % of its capacity. Another client adds tiny keys."""
    with _start_run(seed, MEMORY_LIMIT_BYTES) as run:
        size_bytes = run.rng.randint(90 * KB, 125 * KB)
        get_count = run.rng.randint(3_000, 5_000)
        link = draw_link(run.rng, mbit_per_s=(1_000, 10_000), delay_ms=(0.1, 0.5))
        connections = run.connect(run.rng.randint(10, 30), link=link)
        verdict = Verdict(f"{get_count} gets of {size_bytes} bytes, {len(connections)} connections, {link}")
        keys = _fill_store(run, b"/values/", size_bytes, run.rng.randint(200 * MB, 208 * MB))
        (writer,) = run.connect()

        gets = [run.get(run.rng.choice(connections), run.rng.choice(keys), LONG_TIMEOUT_MS) for _ in range(get_count)]
        while any(get.status is None for get in gets):
            run.put(writer, 10, BYSTANDER_TIMEOUT_MS)
            run.run_for(50 * MS)
        run.finish_calls()
        check_still_open(verdict, connections)
        check_gets_served(verdict, gets, size_bytes)
        check_memory(verdict, run)
    return verdict


def run_put_burst_beside_lists(seed):
    """Slow lists hold all the memory that they get, and then a burst of large puts fills the history."""
    with _start_run(seed, MEMORY_LIMIT_BYTES) as run:
        _fill_store(run, b"/list/", 100 * KB, run.rng.randint(14 * MB, 20 * MB))
        listers = run.connect(run.rng.randint(10, 14), link=draw_link(run.rng, mbit_per_s=(1, 2), delay_ms=(1, 50)))
        writers = run.connect(run.rng.choice((8, 50)))
        put_count = run.rng.randint(4_000, 6_000)
        verdict = Verdict(f"{len(listers)} lists, {put_count} puts, {len(writers)} connections")

        for number, connection in enumerate(listers):
            # Identical lists would share their memory.
            run.get(connection, b"/list/", LONG_TIMEOUT_MS, range_end=b"/list0%d" % number)
        run.run_for(5 * SECOND)
        puts = [run.put(run.rng.choice(writers), 64 * KIB, LONG_TIMEOUT_MS, b"/key") for _ in range(put_count)]
        run.wait_for(lambda: all(put.status is not None for put in puts))
        check_all_served(verdict, puts)
        check_still_open(verdict, listers)
        check_memory(verdict, run)
    return verdict
