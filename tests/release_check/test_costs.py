"""The release check's counts, times and commands measure something, and show an added cost.

The counts and times need an idle machine, so their tests are in the long series.
"""

import os
import shutil
import subprocess
import sys

import pytest

from tests.release_check import commands, costs, steady_load
from tests.release_check.counters import CallCounter
from tests.support.compatibility.release import CHECKOUT, ROOT, load_release

CALLS_IN_THREAD_AND_FORK = """
import os, sys, threading

sys.setswitchinterval(1e-6)

def work():
    for _ in range(int(sys.argv[1])):
        abs(0)

threading.Thread(target=work).start() if os.fork() else work()
"""
READ_BEFORE_EACH_PUT = """
class Client(Client):
    def call(self, op, *args, **options):
        if op == "put":
            super().call("get", args[0], consistency="linearizable")
        return super().call(op, *args, **options)
"""

SLEEP_AND_LEAK_IN_LOG_WRITER = """
import time

leaked = []
write_before = LogStore.write


def write_slowly(self, *arguments, **options):
    time.sleep(0.005)
    leaked.append(b"1" * 50_000)
    return write_before(self, *arguments, **options)


LogStore.write = write_slowly
"""


@pytest.fixture(scope="module", autouse=True)
def _measure_briefly():
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "REQUESTS": 30,
            "WATCHERS": 2,
            "IDLE_CLIENTS": 1,
            "SETTLE_S": 0,
            "NODES_SETTLE_S": 0,
            "IDLE_S": 3,
        }.items():
            patch.setattr(costs, name, value)
        patch.setattr(costs, "NO_CLIENTS_S", 1)
        patch.setattr(commands, "RUNS", 1)
        patch.setattr(commands, "EVENTS", 20)
        patch.setattr(steady_load, "LATENCY_TURNS", 3)
        patch.setattr(steady_load, "LOAD_TURNS", 3)
        yield


@pytest.fixture(scope="module")
def checkout_costs(tmp_path_factory):
    (figures,) = costs.measure_costs([CHECKOUT], tmp_path_factory.mktemp("costs"), costs.PYTHON_CLIENTS)
    return {figure[:3]: figure.value for figure in figures}


@pytest.mark.slow
def test_counter_includes_threads_and_forks(tmp_path):
    def count_calls(repetitions):
        counter = CallCounter(tmp_path / str(repetitions))
        command = [sys.executable, "-c", CALLS_IN_THREAD_AND_FORK, str(repetitions)]
        subprocess.run(command, env=os.environ | counter.instrument({}), capture_output=True, timeout=60, check=True)
        return counter.read()

    assert count_calls(10_000) - count_calls(0) == pytest.approx(20_000, abs=100)


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.needs_tools("ss")
@pytest.mark.parametrize("client", costs.PYTHON_CLIENTS)
def test_every_case_has_a_cost_in_the_client(checkout_costs, client):
    for case in ("put", "get", "event", "idle client, per s"):
        assert checkout_costs[case, client, "Python calls in the client"] > 1
        assert checkout_costs[case, client, "wake-ups in the client"] > 0
    for name in ("Python calls at the nodes", "wake-ups at the nodes", "messages"):
        assert checkout_costs["put", client, name] > max(0, checkout_costs["get", client, name])


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.needs_tools("ss")
def test_an_added_request_makes_the_counts_of_a_put_worse(checkout_costs, tmp_path):
    example = tmp_path / "release" / "examples" / "req_client.py"
    example.parent.mkdir(parents=True)
    example.write_text((ROOT / "examples" / "req_client.py").read_text() + READ_BEFORE_EACH_PUT)
    release = CHECKOUT._replace(variables={"PYTHONPATH": str(tmp_path / "release")})

    (figures,) = costs.measure_costs([release], tmp_path, ["req"])

    puts = [figure for figure in figures if figure.case == "put"]
    worse_names = {each.name for each in puts if each.tolerance.is_exceeded(each.value, checkout_costs[each[:3]])}
    assert worse_names >= {"Python calls in the client", "wake-ups in the client", "messages"}


@pytest.mark.nightly
@pytest.mark.process
def test_slow_and_leaking_log_writer_makes_the_steady_figures_worse(tmp_path):
    shutil.copytree(ROOT / "danube_raft", tmp_path / "source" / "danube_raft")
    with (tmp_path / "source" / "danube_raft" / "storage" / "log_store.py").open("a") as module:
        module.write(SLEEP_AND_LEAK_IN_LOG_WRITER)
    changed = CHECKOUT._replace(variables={"PYTHONPATH": str(tmp_path / "source")})

    before, after = steady_load.measure_steady_load([CHECKOUT, changed], tmp_path, ["sync"])

    pairs = zip(before, after, strict=True)
    worse = {(new.client, new.name) for old, new in pairs if new.tolerance.is_exceeded(new.value, old.value)}
    assert worse >= {("sync", "median put ms"), ("asyncio", "median put ms"), ("nodes", "growth MiB")}


@pytest.mark.process
@pytest.mark.needs_tools("setsid")
def test_commands_of_a_release_cost_time_and_kill_no_service(tmp_path):
    (figures,) = commands.measure_commands([load_release("0.7.0")], tmp_path)

    assert [each.case for each in figures if each.name == "CPU time, ms" and each.value > 10] == [*commands.COMMANDS]
    assert [each.value > 0 for each in figures if each.name == "time per event, ms"] == [True]
    assert [each.value for each in figures if each.name == "killed services"] == [0] * len(commands.SIGNALED_JOBS)
