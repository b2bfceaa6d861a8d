"""`scripts/bench fleet` gives each client a host, counts lost leases, and reports failures."""

import random
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import psutil
import pytest

from tests.benchmarks import build
from tests.benchmarks.fleet import command
from tests.benchmarks.fleet.clients import MEMBERS_PREFIX, Clients
from tests.benchmarks.fleet.cluster import Cluster
from tests.benchmarks.fleet.phases import Fleet
from tests.benchmarks.results import Results, Run
from tests.benchmarks.systems import DANUBE, ETCD
from tests.support.compatibility.release import CHECKOUT, load_release
from tests.support.suite.optional_tools import require_tool

MISS_EVENTS = """
import threading
Client.watch = lambda *_: threading.Event().wait()
"""
LOSE_FIRST_LEASE = """
call, revoked = Client.call, []
def call_after_revocation(self, op, *args, **options):
    if op == "lease_keep_alive" and not revoked:
        revoked.append(call(self, "lease_revoke", *args[0]))
    return call(self, op, *args, **options)
Client.call = call_after_revocation
"""


@pytest.mark.parametrize("arguments", ["idle", "storm:", "storm:0", "--phases idle", "--phases start close idle"])
def test_invalid_fleet_is_a_usage_error(arguments):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())


@pytest.mark.parametrize("figure", ["lost_leases", "abandoned", "unfinished"])
@pytest.mark.parametrize(("store", "exit_code"), [(DANUBE, 1), (ETCD, 0)])
def test_one_bad_round_fails_only_this_checkout(tmp_path, capsys, figure, store, exit_code):
    path = tmp_path / "fleet.json"
    results = Results(path)
    for number, count in enumerate((0, 1, 0)):
        results.add(Run("restart", store, {figure: count, "errors": 0}, 1_500, round=number), "")
    assert command.main(["--show", str(path)]) == exit_code
    assert f"| restart | 1,500 | {figure} | 0 (0–1) |" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    "runs", [[], [Run("restart", DANUBE, {"convergence_s": 1}), Run("restart", ETCD, {"unfinished": 1})]]
)
def test_record_without_a_measurement_fails(tmp_path, monkeypatch, runs):
    monkeypatch.setattr(Results, "read", lambda _: SimpleNamespace(runs=runs))
    assert command.main(["--show", str(tmp_path)]) == 1


@pytest.mark.slow
@pytest.mark.needs_tools("cc")
def test_req_fleet_of_a_release_runs_the_released_example():
    release = load_release("0.7.0")
    program = command.prepare_load("req", release)
    script = [sys.executable, "-c", "import req_client; print(req_client.__file__)"]
    path = subprocess.run(script, env=program.variables, capture_output=True, text=True, check=True, timeout=60).stdout
    assert path == f"{release.variables['PYTHONPATH']}/examples/req_client.py\n"
    with pytest.raises(build.BuildError, match="has no REQ example"):
        command.prepare_load("req", load_release("0.2.0"))


@pytest.mark.nightly(pinned=True)  # On a busy machine, the clients' low priority would starve them.
@pytest.mark.process
@pytest.mark.needs_tools("cc")
@pytest.mark.parametrize(
    ("defect", "limit_s", "failure"),
    [("", 60, None), (MISS_EVENTS, 8, "unfinished"), (LOSE_FIRST_LEASE, 60, "abandoned")],
    ids=["no defect", "misses events", "loses a lease"],
)
def test_exit_code_reports_a_defect_of_the_req_example(tmp_path, monkeypatch, defect, limit_s, failure):
    example = (build.ROOT / "examples/req_client.py").read_text()
    (tmp_path / "req_client.py").write_text(example + defect)
    program = command.prepare_load("req", CHECKOUT)
    program.variables["PYTHONPATH"] = str(tmp_path)
    monkeypatch.setattr(command, "prepare_load", lambda *_: program)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    record = tmp_path / "fleet.json"
    arguments = f"idle-req:3 --phases start --ttl 6 --limit {limit_s} --stores {DANUBE} --record {record}"
    assert command.main(arguments.split()) == bool(defect)
    (run,) = Results.read(record).runs
    if defect:
        assert run.figures[failure]
        assert run.figures.get("registered", 3) == 3
    else:
        assert run.figures["lost_leases"] == 0
        assert run.figures["dials"] >= 9, "three brokers have three connections each"


@pytest.mark.process
@pytest.mark.timeout(600)  # The first run builds the load program.
@pytest.mark.nightly
@pytest.mark.parametrize(("client", "tool"), [("go", "go"), ("rust", "cargo"), ("req", "cc")])
def test_sharded_fleet_counts_revoked_leases_as_lost(tmp_path, client, tool):
    require_tool(tool)
    program = command.prepare_load(client, CHECKOUT)._replace(max_clients=4)
    size, ttl_s = 10, 9
    with closing(Cluster(tmp_path, CHECKOUT, is_native=client != "go", is_secure=True)) as cluster:
        cluster.bootstrap()
        with closing(Clients(program, cluster.endpoints, ttl_s, cluster.credentials, tmp_path / "log")) as clients:
            fleet = Fleet(cluster, clients, size, ttl_s, limit_s=40)
            assert dict(fleet.start())["convergence_s"] > 0
            shards = [child for child in psutil.Process().children() if cluster.credentials in child.cmdline()]
            sources = [each.laddr.ip for shard in shards for each in shard.net_connections("tcp")]
            if client == "rust":
                # A client connects to every node, and each connection takes the next address of its shard.
                assert size <= len(set(sources)) <= len(sources) <= size * len(cluster.endpoints)
            else:
                assert len(set(sources)) == size
            leases = cluster.fetch_leases(MEMBERS_PREFIX)
            for lease in random.Random(1).sample(sorted(leases), 3):
                assert cluster.request("lease/revoke", ID=lease)
            assert fleet.count_lost_leases(leases) == 3
