"""The promises of flow control hold on the etcd port, and each of their checks can fail. `-s` prints the figures."""

import pytest

from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, GrpcCall, Status
from danube_raft.etcd.grpc.port import HttpConnection
from tests.simulator.etcd_port import cpu, promises
from tests.simulator.etcd_port.load import LEASE_TTL_S, start_run
from tests.simulator.etcd_port.promises import KIB, Verdict
from tests.simulator.schedule import SECOND
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow


def _assert_kept(verdict):
    print(verdict)
    if verdict.failures:
        pytest.fail(str(verdict), pytrace=False)


@pytest.mark.parametrize("seed", series(1, long=10))
def test_burst_of_small_puts_is_served_in_full(seed):
    _assert_kept(promises.run_burst(seed, 100, put_counts=(2_000, 6_000), max_connection_count=100))


@pytest.mark.parametrize("seed", series(1, long=5))
def test_burst_of_interleaved_large_puts_is_served_in_full(seed):
    """Together, the incomplete messages would take more than 128 MiB."""
    _assert_kept(promises.run_burst(seed, 32 * KIB, put_counts=(4_200, 5_000), max_connection_count=1))


@pytest.mark.parametrize("seed", series(1, long=5))
@pytest.mark.parametrize("connection_count", [1, 100])
@pytest.mark.parametrize("size_bytes", [100, 4 * KIB])
def test_overload_causes_no_collapse_and_keeps_every_lease(size_bytes, connection_count, seed):
    _assert_kept(promises.run_overload(seed, size_bytes, connection_count))


@pytest.mark.parametrize("seed", series(1, long=10))
def test_light_user_is_served_beside_a_user_with_many_connections(seed, monkeypatch):
    monkeypatch.setattr(cpu, "STEP_NS", 2_000)  # A tenth of a core.
    _assert_kept(promises.run_heavy_user(seed, size_bytes=(100, 4 * KIB)[seed % 2]))


@pytest.mark.parametrize("seed", series(1, long=5))
def test_burst_of_large_puts_stays_within_the_memory_limit(seed):
    _assert_kept(promises.run_memory_burst(seed))


def _run_light_load(seed, stall_s=0):
    with start_run(seed) as run:
        (connection,) = run.connect()
        run.hold_lease(connection)
        since = run.schedule.now
        duration_us = (LEASE_TTL_S + 2) * SECOND
        run.repeat(lambda: run.put(connection, 100, 30_000), 10, duration_us)
        run.port.loop.call_later(1, run.port.cpu.stall, stall_s * SECOND)
        run.run_for(duration_us)
        run.finish_calls()

        verdict = Verdict("a light load")
        promises.check_rate(verdict, run.puts, len(run.puts) * SECOND / duration_us, since, since + duration_us)
        promises.check_light_user(verdict, run.puts)
        promises.check_leases(verdict, run)
        return verdict, [put.ended_at for put in run.puts]


def test_seed_determines_the_time_of_every_response():
    _run_light_load(0)  # The first run in a process also pays for imports.
    (verdict, times), (_, same_times), (_, other_times) = map(_run_light_load, (1, 1, 2))
    assert not verdict.failures
    assert times == same_times != other_times


def test_checks_detect_a_port_that_stalls():
    verdict, _ = _run_light_load(0, stall_s=LEASE_TTL_S + 2)
    assert verdict.failures == [
        "too few calls succeed in an overload",
        "a light user is not served in time",
        "a lease is lost",
    ]


def test_checks_detect_a_port_that_rejects_applied_puts(monkeypatch):
    finish = GrpcCall.finish
    promises.measure_best_rate(100, 1)
    monkeypatch.setattr(
        GrpcCall, "finish", lambda call, *_: finish(call, None, Status.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)
    )
    verdict = promises.run_burst(0, 100, put_counts=(300, 300), max_connection_count=1)
    assert verdict.failures == ["a burst that fits is not served in full", "a rejected put has had an effect"]


def test_checks_detect_a_port_that_leaks_memory(monkeypatch):
    leaked = []
    data_received = HttpConnection.data_received

    def leak(connection, data):
        leaked.append(bytes(20 * len(data)))
        data_received(connection, data)

    monkeypatch.setattr(HttpConnection, "data_received", leak)
    verdict = promises.run_memory_burst(0, put_counts=(600, 600))
    assert verdict.failures == [
        "a burst that fits is not served in full",
        "the node exceeds its memory limit",
        "the space is exceeded without much data",
    ]
