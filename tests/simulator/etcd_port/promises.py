"""The four promises of flow control (`docs/concepts/guarantees.md`), each as a seeded case with its checks.

The *best rate* is that of a fixed number of writers, measured on the code under test. Faster code thus gets more load.
"""

from collections import Counter
from functools import cache
from itertools import cycle

from danube_raft.config import MIB
from danube_raft.etcd.grpc.call import Status
from tests.simulator.etcd_port import cpu
from tests.simulator.etcd_port.go_client import NOT_SENT, REFUSED
from tests.simulator.etcd_port.load import LEASE_TTL_S, start_run
from tests.simulator.schedule import MS, SECOND

KIB = 1 << 10
OVERLOAD_FACTOR = 5
MIN_SUCCESS_FRACTION = 0.2
"""Detects a collapse. The promised rate is out of reach here: the port alone is the bottleneck, on a starved CPU."""
MAX_LIGHT_LATENCY_S = 2
MEMORY_LIMIT_BYTES = 512 * MIB
OVERLOAD_US = (LEASE_TTL_S + 4) * SECOND
"""Outlasts a lease that was renewed just before the queues filled."""
WRITER_COUNTS = (200, 400)
PUTS_PER_WRITER = (2, 6)
"""The best rate is measured between the times at which the writers have completed these numbers of puts."""
MAX_LEASE_COUNT = 10


class Verdict:
    """The figures of a case, and the promises that it has broken."""

    def __init__(self, case):
        self.figures = [case]
        self.failures = []

    def require(self, is_kept, failure, figure):
        self.figures.append(figure)
        if not is_kept:
            self.failures.append(failure)

    def __str__(self):
        return "; ".join([*(f"BROKEN: {failure}" for failure in self.failures), *self.figures])


def _count_errors(calls):
    return dict(Counter(call.error for call in calls if call.status not in (None, Status.OK)))


def _measure_rate(size_bytes, connection_count, writer_count):
    with start_run(0) as run:
        connections = cycle(run.connect(connection_count))
        first_count, last_count = (count * writer_count for count in PUTS_PER_WRITER)
        end_times = []

        def put_next(last_put=None):
            if last_put is not None and last_put.status == Status.OK:
                end_times.append(last_put.ended_at)
            if len(end_times) <= last_count + writer_count:
                run.put(next(connections), size_bytes, 30_000, on_end=put_next)

        for _ in range(writer_count):
            put_next()
        run.wait_for(lambda: len(end_times) > last_count + writer_count)

    # Puts complete in batches, so the count must run from the end of one batch to the end of another.
    since, until = end_times[first_count], end_times[last_count]
    return sum(since < time <= until for time in end_times) * SECOND / (until - since)


def measure_best_rate(size_bytes, connection_count):
    return _measure_best_rate(size_bytes, connection_count, cpu.STEP_NS)


@cache
def _measure_best_rate(size_bytes, connection_count, _step_ns):
    return max(_measure_rate(size_bytes, connection_count, count) for count in WRITER_COUNTS)


# ---------------------------------------------------------------- checks


def check_all_served(verdict, calls):
    errors = _count_errors(calls)
    duration_s = (max(call.ended_at for call in calls) - calls[0].started_at) / SECOND
    verdict.require(not errors, "a burst that fits is not served in full", f"{duration_s:.1f} s, errors {errors}")


def check_effects(verdict, run):
    """A rejected put is not in the store, even after the node has done all of its work. A successful one is."""
    run.finish_calls()
    run.run_for(5 * SECOND)
    stored_keys = {key.encode() if isinstance(key, str) else key for key in run.node.machine.history.records}
    rejected_keys = {
        put.key for put in run.puts if put.status == Status.RESOURCE_EXHAUSTED or put.error in (NOT_SENT, REFUSED)
    }
    applied_count = len(rejected_keys & stored_keys)
    figure = f"{applied_count} of {len(rejected_keys)} rejected puts stored"
    verdict.require(not applied_count, "a rejected put has had an effect", figure)
    assert {put.key for put in run.puts if put.status == Status.OK} <= stored_keys


def check_rate(verdict, puts, best_rate, since, until):
    success_count = sum(put.status == Status.OK and since < put.ended_at <= until for put in puts)
    fraction = success_count * SECOND / (until - since) / best_rate
    figure = f"{fraction:.0%} of {best_rate:.0f}/s"
    verdict.require(fraction >= MIN_SUCCESS_FRACTION, "too few calls succeed in an overload", figure)


def check_leases(verdict, run):
    gap_s = max(lease.longest_gap_s for lease in run.leases)
    is_kept = gap_s < LEASE_TTL_S and len(run.node.machine.leases) == len(run.leases)
    verdict.require(is_kept, "a lease is lost", f"renewed within {gap_s:.1f} s")


def check_light_user(verdict, calls):
    errors = _count_errors(calls)
    latency_s = max(call.ended_at - call.started_at for call in calls) / SECOND
    figure = f"{len(calls)} light calls within {latency_s:.2f} s, errors {errors}"
    verdict.require(not errors and latency_s <= MAX_LIGHT_LATENCY_S, "a light user is not served in time", figure)


def check_memory(verdict, run):
    """The data must be far below the limit."""
    memory = run.memory
    figure = f"peak {memory.peak_bytes // MIB} MiB"
    verdict.require(memory.peak_bytes <= memory.limit_bytes, "the node exceeds its memory limit", figure)
    errors = _count_errors(run.puts)
    is_space_exceeded = any("space exceeded" in error for error in errors)
    verdict.require(not is_space_exceeded, "the space is exceeded without much data", f"errors {errors}")


# ---------------------------------------------------------------- cases


def run_burst(seed, size_bytes, put_counts, max_connection_count):
    """All puts start at once. Their timeout is at least one and a half times what they need at the best rate."""
    best_rate = measure_best_rate(size_bytes, max_connection_count)
    with start_run(seed) as run:
        put_count = run.rng.randint(*put_counts)
        timeout_ms = round(run.rng.uniform(1.5, 3) * put_count / best_rate * 1_000)
        connections = run.connect(run.rng.choice((1, max_connection_count)))
        verdict = Verdict(f"{put_count} puts, {len(connections)} connections, timeout {timeout_ms} ms")

        for _ in range(put_count):
            run.put(run.rng.choice(connections), size_bytes, timeout_ms)
        run.finish_calls()
        check_all_served(verdict, run.puts)
        check_effects(verdict, run)
    return verdict


def run_overload(seed, size_bytes, connection_count):
    """The rate counts from the first deadline, because until then even the oldest waiting call can succeed."""
    best_rate = measure_best_rate(size_bytes, connection_count)
    with start_run(seed) as run:
        timeout_ms = run.rng.choice((2_000, 3_000, 5_000))
        verdict = Verdict(f"timeout {timeout_ms} ms")
        connections = run.connect(connection_count)
        for connection in connections[:MAX_LEASE_COUNT]:
            run.hold_lease(connection)

        since = run.schedule.now + timeout_ms * MS
        run.repeat(
            lambda: run.put(run.rng.choice(connections), size_bytes, timeout_ms),
            OVERLOAD_FACTOR * best_rate,
            OVERLOAD_US,
        )
        run.run_for(OVERLOAD_US)
        check_rate(verdict, run.puts, best_rate, since, run.schedule.now)
        check_effects(verdict, run)
        check_leases(verdict, run)
    return verdict


def run_heavy_user(seed, size_bytes, connection_count=100):
    """The heavy user starts with a burst, and goes on with an overload. The light user puts and gets."""
    best_rate = measure_best_rate(size_bytes, connection_count)
    with start_run(seed) as run:
        timeout_ms = run.rng.choice((2_000, 5_000, 30_000))
        verdict = Verdict(f"timeout {timeout_ms} ms")
        run.add_users("heavy", "light")
        heavy_connections = run.connect(connection_count, "heavy")
        (light_connection,) = run.connect(1, "light")
        run.hold_lease(light_connection)
        light_calls = []

        def call_lightly():
            light_calls.append(run.put(light_connection, 100, 5_000))
            light_calls.append(run.get(light_connection, b"/0", 5_000))

        def put_heavily():
            run.put(run.rng.choice(heavy_connections), size_bytes, timeout_ms)

        for _ in range(round(OVERLOAD_FACTOR * best_rate)):
            put_heavily()
        run.repeat(put_heavily, OVERLOAD_FACTOR * best_rate, OVERLOAD_US)
        run.repeat(call_lightly, 3, OVERLOAD_US)
        run.run_for(OVERLOAD_US)
        run.wait_for(lambda: all(call.status is not None for call in light_calls))
        check_light_user(verdict, light_calls)
        check_leases(verdict, run)
    return verdict


def run_memory_burst(seed, put_counts=(5_000, 7_000)):
    """Large puts overwrite one key. Together they are larger than what the idle node leaves of its limit."""
    with start_run(seed, MEMORY_LIMIT_BYTES) as run:
        put_count = run.rng.randint(*put_counts)
        connections = run.connect(run.rng.choice((1, 8, 50)))
        verdict = Verdict(f"{put_count} puts, {len(connections)} connections")
        for _ in range(put_count):
            run.put(run.rng.choice(connections), 64 * KIB, 300_000, key=b"/key")
        run.finish_calls()
        check_all_served(verdict, run.puts)
        check_memory(verdict, run)
    return verdict
