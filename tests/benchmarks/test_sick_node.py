"""`scripts/bench sick-node` computes its figures and verdicts correctly, and its faults reach the clients."""

import asyncio
import itertools
import select
import socket
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import pytest

from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node import command
from tests.benchmarks.sick_node.availability import compute_baseline_ms, compute_serving_times
from tests.benchmarks.sick_node.availability_report import find_run_misses
from tests.benchmarks.sick_node.capture import TCP_HEADER, TCP_SYN, join_streams
from tests.benchmarks.sick_node.client_log import check_log, parse_log
from tests.benchmarks.sick_node.combinations import DISK_KINDS, LINK_KINDS, PROCESS_KINDS, parse_combinations
from tests.benchmarks.sick_node.figures import compute_figures, compute_timeline
from tests.benchmarks.sick_node.network import CLIENT_HOST, Impairment, Network, host_address
from tests.benchmarks.sick_node.report import COLUMNS, Row, build_table, find_misses
from tests.benchmarks.sick_node.scenarios import parse_scenarios
from tests.support.host.namespaces import needs_namespaces
from tests.support.nodes.real_node import WAIT_S
from tests.support.suite.skip_policy import NO_NAMESPACES

LOG = """\
put 9 9.5 ok 0 5
ready
event 9.5 0 5
put 10 10.5 ok 2 6
get 11 11.25 ok 2 6
event 12 2 6
put 12 12.001 uncertain 4 0 the leader changed
lost 13 0
put 14 14.125 ok 6 9
get 14.5 14.625 ok 6 9
"""


def test_figures_cover_only_requests_during_fault():
    assert compute_figures(parse_log(LOG + "event 14 6 9"), 10, 15, sent_count=9) == {
        "p50_ms": 250,
        "put_p50_ms": 500,
        "get_p50_ms": 125,
        "p99_ms": 5000,
        "failed_percent": 20,
        "write_gap_s": 3.625,
        "normal_after_s": 4,
        "slow_s": 3,
        "watch_lag_s": 1.5,
        "put_to_event_s": 2,
        "missing_events": 0,
        "lost_leases": 1,
        "resent_percent": 50,
        "ops_per_s": 0.8,
    }


def test_missing_event_is_counted_and_adds_to_watch_lag():
    figures = compute_figures(parse_log(LOG), 10, 15, 6)
    assert figures["missing_events"] == 1
    assert figures["watch_lag_s"] > 5


@pytest.mark.parametrize(("slow_seconds", "expected_s"), [([], 0), ([0, 1, 2, 150], 3), (range(1, 200, 2), 200)])
def test_recovery_time_ignores_only_rare_slow_requests(slow_seconds, expected_s):
    requests = zip(itertools.cycle(["put", "get"]), range(200))
    lines = (f"{verb} {second} {second + (second in slow_seconds)} ok {second} {second}" for verb, second in requests)
    assert compute_figures(parse_log("\n".join(lines)), 0, 200, 200)["normal_after_s"] == expected_s


def test_timeline_has_highest_latency_of_each_step():
    assert compute_timeline(parse_log(LOG + "get 10.125 11.125 ok 2 6"), 10)[:3] == [(-1, 500), (0, 1000), (1, 250)]


@pytest.mark.parametrize("lines", ["", "event 15 4 7", "event 15 6 9\nevent 15 4 10"])
def test_uncertain_put_may_be_applied_late_or_never(lines):
    check_log(parse_log(LOG + lines))


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("get 15 16 ok 2 6", "stale"),
        ("put 15 16 ok 8 7", "was applied at 7"),
        ("event 15 2 7", "written twice"),
        ("get 15 16 ok 88 10", "no client wrote"),
        ("put 15 16 rejected 8 0 no leader\nget 17 18 ok 8 10", "rejected but applied"),
        ("put 14 16 ok 8 9", "do not count its changes"),
        ("event 15 4 10", "the watch skipped"),
        ("event 15 2 6", "the watch skipped, repeated"),
    ],
)
def test_check_rejects_invalid_history(lines, message):
    with pytest.raises(GuaranteeViolation, match=message):
        check_log(parse_log(LOG + lines))


def test_capture_ignores_tcp_retransmissions():
    def make_packet(ports, sequence, data=b"", flags=0):
        ip_header = bytes(9) + bytes([socket.IPPROTO_TCP]) + bytes(10)
        return ip_header + TCP_HEADER.pack(ports, sequence, 5 << 4, flags) + bytes(6) + data

    packets = [
        make_packet(b"1", 2**32 - 2, flags=TCP_SYN),
        make_packet(b"2", 7, flags=TCP_SYN),
        make_packet(b"1", 2**32 - 1, b"ke"),
        make_packet(b"2", 8, b"key"),
        make_packet(b"1", 0, b"ey"),
        make_packet(b"2", 8, b"key"),
    ]
    assert join_streams(packets) == b"keykey"


def make_run(case, system, client, **figures):
    return Run(case, system, dict.fromkeys(COLUMNS, 0) | {"ops_per_s": 100} | figures, 3, client)


@pytest.mark.parametrize(
    ("case", "client", "figures", "misses"),
    [
        ("leader-hang", "rust", {"p99_ms": 199, "watch_lag_s": 0.9, "new_terms": 1}, []),
        ("follower-off", "rust", {"p99_ms": 201, "watch_lag_s": 1.1}, ["p99 ms", "lag s"]),
        ("leader-off", "rust", {"p99_ms": 2000, "normal_after_s": 2}, []),
        ("leader-off", "rust", {"failed_percent": 0.1, "normal_after_s": 3.1}, ["failed %", "normal s"]),
        ("follower-off", "go", {"p99_ms": 1200, "lost_leases": 1}, []),
        ("follower-off", "go", {"lost_leases": 2}, ["lost"]),
        ("follower-off", "req", {"p99_ms": 1000, "watch_lag_s": 2}, []),
        ("follower-off", "req", {"failed_percent": 1}, ["failed %"]),
        ("all-fsync:30", "sync", {"p99_ms": 900, "put_p50_ms": 100}, ["put p50 ms"]),
        ("saturated", "go", {"ops_per_s": 95}, []),
        ("saturated", "sync", {"new_terms": 1, "resent_percent": 2, "ops_per_s": 80}, ["terms", "resent %", "ops/s"]),
    ],
)
def test_verdict_depends_on_scenario_and_client(case, client, figures, misses):
    etcd = make_run(case, "etcd", "go", put_p50_ms=38, p99_ms=1000, lost_leases=1)
    table = build_table([etcd, make_run(case, "release", client), make_run(case, "danube-raft", client, **figures)])
    assert find_misses(table, Row(case, 3, "danube-raft", client)) == misses


def test_one_failed_round_fails_recorded_benchmark(tmp_path, capsys):
    path, run = tmp_path / "record.json", make_run("healthy", "danube-raft", "sync")
    results = Results(path)
    results.add(run, "")
    assert command.main(["--show", str(path)]) == 0
    results.add(run._replace(figures={}), "")
    assert command.main(["--show", str(path)]) == 1
    assert "MISSED: the run failed" in capsys.readouterr().out


def test_lease_lost_in_one_of_three_rounds_misses_target():
    table = build_table(make_run("forgotten", "danube-raft", "req", lost_leases=count) for count in (0, 1, 0))
    assert find_misses(table, Row("forgotten", 3, "danube-raft", "req")) == ["lost"]


def test_groups_have_nineteen_faults_of_one_node():
    assert [len(parse_scenarios(group)) for group in ("invisible", "recovery")] == [14, 5]


@pytest.mark.parametrize("text", ["leader", "healthy:1", "all-fsync:", "all-fsync:-1"])
def test_invalid_scenario_is_rejected(text):
    with pytest.raises(ValueError, match=text):
        parse_scenarios(text)


@pytest.mark.parametrize(
    ("bad_puts", "expected"),
    [
        ({}, {"first_serves_s": 0, "all_serve_s": 0}),
        ({2: "ok", 5: "uncertain", 6: "ok"}, {"first_serves_s": 5, "all_serve_s": 6}),
        ({1: "ok", 11: "uncertain"}, {"first_serves_s": 0, "all_serve_s": 0}),
        ({3: "ok", 10: "rejected"}, {"first_serves_s": 3}),
        ({9: "ok", 10: "ok"}, {}),
    ],
)
def test_node_serves_after_its_last_slow_or_failed_put(bad_puts, expected):
    lines = (f"put {n} {n + (bad_puts.get(n) == 'ok')} {bad_puts.get(n, 'ok')} {n} {n}" for n in range(12))
    assert compute_serving_times(parse_log("\n".join(lines)), 2, start=2, end=12) == expected


def test_slow_puts_before_faults_fail_run():
    log = parse_log("put 1 1.25 ok 0 1\nput 2 4 ok 1 2")
    assert compute_baseline_ms(log, start=3) == 250
    with pytest.raises(AssertionError, match="overloaded"):
        compute_baseline_ms(log, start=5)


@pytest.mark.parametrize("node_count", [3, 5])
@pytest.mark.parametrize("group", ["leader-faults", "follower-faults"])
def test_drawn_faults_leave_healthy_quorum(group, node_count):
    combinations = parse_combinations(f"{group}:1-100", node_count)
    for combination in combinations:
        sick = combination.sick_positions
        assert (len(sick), 0 in sick) == (node_count // 2, group == "leader-faults")
        assert all(sick & set(link) for fault in combination.faults for link in fault.list_links(node_count))
        assert parse_combinations(combination.name, node_count) == [combination]
    assert {fault.kind for each in combinations for fault in each.faults} == {*DISK_KINDS, *PROCESS_KINDS, *LINK_KINDS}


@pytest.mark.parametrize("text", ["leader-faults:", "leader-faults:9-1", "follower-faults:x"])
def test_invalid_seeds_are_rejected(text):
    with pytest.raises(ValueError, match=text):
        parse_combinations(text, 3)


def make_combined_run(case, node_count=3, system="danube-raft", **figures):
    return Run(case, system, {"first_serves_s": 1, "new_terms": 0, "baseline_ms": 0} | figures, node_count, "go")


def test_only_bad_link_to_leader_excuses_new_term():
    combinations = {each.describe(): each.name for each in parse_combinations("follower-faults:1-500", 3)}
    runs = [
        make_combined_run(combinations[faults], all_serve_s=1, new_terms=new_terms)
        for faults, new_terms in (("F1 disk hangs", 1), ("F1<->all cut", 1), ("F1<->L cut", 1), ("F1<->L cut", 2))
    ]
    assert [find_run_misses(run) for run in runs] == [["terms"], ["terms"], [], ["terms"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_count", "system", "times", "exit_code"),
    [
        (3, "danube-raft", [1, 3, 10], 0),
        (3, "danube-raft", [1, 1, 10.1], 1),
        (3, "danube-raft", [1, 1, None], 1),
        (3, "danube-raft", [1, 4, 4], 1),
        (5, "danube-raft", [None, 4, 4], 0),
        (3, "etcd", [None], 0),
    ],
)
def test_records_of_combined_faults_are_judged_together(node_count, system, times, exit_code, tmp_path):
    paths = [tmp_path / f"{seed}.json" for seed in range(len(times))]
    for path, time_s in zip(paths, times, strict=True):
        figures = {"all_serve_s": time_s} if time_s else {}
        Results(path).add(make_combined_run(f"leader-faults:{path.stem}", node_count, system, **figures), "")
    assert command.main(["--show", *map(str, paths)]) == exit_code


def test_impairments_of_one_link_add_up():
    assert Impairment(1, 0.5, 900).combine(Impairment(2, 0.5)) == Impairment(3, 0.75, 900)


@pytest.fixture
def private_network():
    if subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip(NO_NAMESPACES)


@pytest.mark.nightly
@pytest.mark.process
@needs_namespaces
@pytest.mark.parametrize("scenario", ["all-fsync:100", "distant:100"])
def test_fault_delays_puts_on_real_nodes(scenario, tmp_path, private_network):
    path = tmp_path / "record.json"
    options = "--stores", "danube-raft", "--clients", "sync", "asyncio"
    assert command.main([scenario, *options, "--record", str(path), "--logs", str(tmp_path)]) == 0
    runs = Results.read(path).runs
    assert [100 <= run.figures["put_p50_ms"] < 5000 for run in runs] == [True, True]
    # Without a run of etcd, slow disks on all nodes have no target.
    assert [(run.figures["failed_percent"], run.figures["lost_leases"]) for run in runs] == [(0, 0), (0, 0)]


@pytest.mark.nightly
@pytest.mark.process
@needs_namespaces
def test_run_fails_if_fault_does_not_act(tmp_path, capsys, private_network):
    options = "--stores", "danube-raft", "--clients", "sync", "--seconds", "1", "--logs", str(tmp_path)
    assert command.main(["leader-fsync:0", *options]) == 1
    assert "FAILED: the fault did not act" in capsys.readouterr().out


@needs_namespaces
@pytest.mark.parametrize(("max_packet_bytes", "received_bytes"), [(1500, 4100), (1400, 100)])
def test_black_hole_sees_segments_and_stalls_connection(max_packet_bytes, received_bytes, private_network):
    async def transfer(network):
        with network.on_host(1):
            listener = stack.enter_context(socket.create_server((host_address(1), 0)))
        with network.on_host(0):
            sender = stack.enter_context(socket.create_connection(listener.getsockname()))
        receiver, writer = await asyncio.open_connection(sock=listener.accept()[0])
        network.impair([(0, 1)], max_packet_bytes=max_packet_bytes)
        network.impair([(0, 1)], delay_s=0.01)
        with closing(writer):
            sender.sendall(bytes(100))
            data = await asyncio.wait_for(receiver.readexactly(100), WAIT_S)
            sender.sendall(bytes(4000))
            with suppress(TimeoutError):
                data += await asyncio.wait_for(receiver.readexactly(4000), WAIT_S if received_bytes > 100 else 0.5)
        return len(data)

    with asyncio.Runner() as runner, ExitStack() as stack:
        assert runner.run(transfer(Network(2, runner.get_loop(), stack))) == received_bytes


@pytest.mark.nightly
@pytest.mark.process
@needs_namespaces
def test_real_nodes_recover_from_combined_faults_in_time(tmp_path, private_network):
    """The verdict limits the time of each run, and their median."""
    path = tmp_path / "record.json"
    options = "--stores", "danube-raft", "--clients", "asyncio", "--jobs", "2", "--record", str(path)
    assert command.main(["leader-faults:1-5", *options, "--logs", str(tmp_path)]) == 0
    times_s = [run.figures["all_serve_s"] for run in Results.read(path).runs]
    assert len(times_s) == 5
    assert max(times_s) > 0, "the faults did not reach the clients"


@needs_namespaces
def test_uplink_limits_and_counts_only_traffic_to_peers(private_network):
    def send_to(host):
        with network.on_host(host):
            listener = stack.enter_context(socket.create_server((host_address(host), 0)))
        with network.on_host(0), socket.create_connection(listener.getsockname(), WAIT_S) as sender:
            sender.sendall(bytes(20_000))
        with listener.accept()[0] as receiver, receiver.makefile("rb") as stream:
            receiver.settimeout(WAIT_S)
            assert len(stream.read()) == 20_000

    with closing(asyncio.new_event_loop()) as loop, ExitStack() as stack:
        network = Network(3, loop, stack)
        network.limit_uplink(0, 1000)
        network.limit_uplink(0, 1)
        send_to(CLIENT_HOST)
        assert network.count_sent_bytes(0) == 0
        started_at = time.monotonic()
        send_to(1)
        send_to(2)
        assert time.monotonic() - started_at > 0.3
        assert 40_000 < network.count_sent_bytes(0) < 60_000


@needs_namespaces
def test_forgotten_connection_is_silent_and_new_connection_works(private_network):
    def connect():
        with network.on_host(CLIENT_HOST):
            client = stack.enter_context(socket.create_connection(listener.getsockname(), WAIT_S))
        return client, stack.enter_context(listener.accept()[0])

    with closing(asyncio.new_event_loop()) as loop, ExitStack() as stack:
        network = Network(1, loop, stack, client_count=2)
        with network.on_host(0):
            listener = stack.enter_context(socket.create_server((host_address(0), 0)))
        old_ends = connect()
        network.forget_connections(CLIENT_HOST)
        new_ends = connect()
        for end in (*old_ends, *new_ends):
            end.sendall(b"1")
        assert [end.recv(1) for end in new_ends] == [b"1", b"1"]
        assert select.select(old_ends, [], [], 0.1)[0] == []
        assert list(map(network.count_connections, network.client_hosts)) == [2, 0]


@pytest.mark.nightly
@pytest.mark.process
@needs_namespaces
def test_narrow_link_carries_puts_of_real_nodes(tmp_path, private_network):
    path = tmp_path / "record.json"
    options = "--stores", "danube-raft", "--clients", "asyncio", "--record", str(path), "--logs", str(tmp_path)
    assert command.main(["stall-20mbit", *options]) == 0
    (run,) = Results.read(path).runs
    assert run.figures["baseline_ms"] > 20
    assert run.figures["sent_mb"] > 0.1 * (run.figures["puts"] - run.figures["failed_puts"])
