"""`scripts/bench fleet` gives each client a host, counts lost leases, and reports failures."""

import random
from contextlib import closing

import psutil
import pytest

from tests.benchmarks import build
from tests.benchmarks.fleet import command
from tests.benchmarks.fleet.clients import MEMBERS_PREFIX, Clients
from tests.benchmarks.fleet.cluster import Cluster
from tests.benchmarks.fleet.phases import Fleet
from tests.benchmarks.results import Results, Run
from tests.benchmarks.systems import DANUBE, ETCD
from tests.support.compatibility.release import CHECKOUT
from tests.support.suite.optional_tools import require_tool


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
        results.add(Run("restart", store, {figure: count}, 1_500, round=number), "")
    assert command.main(["--show", str(path)]) == exit_code
    assert f"| restart | 1,500 | {figure} | 0 (0–1) |" in " ".join(capsys.readouterr().out.split())


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.timeout(600)  # The first run builds the load program.
@pytest.mark.parametrize("is_native", [False, True])
def test_sharded_fleet_counts_revoked_leases_as_lost(tmp_path, monkeypatch, is_native):
    require_tool("cargo" if is_native else "go")
    monkeypatch.setattr("tests.benchmarks.fleet.clients.MAX_SHARD_CLIENTS", 4)
    program = build.build_rust_program(build.ROOT, "fleet") if is_native else build.build_go_program("fleet")
    size, ttl_s = 10, 9
    with closing(Cluster(tmp_path, CHECKOUT, is_native=is_native, is_secure=True)) as cluster:
        cluster.bootstrap()
        with closing(Clients(program, cluster.endpoints, ttl_s, cluster.credentials, tmp_path / "log")) as clients:
            fleet = Fleet(cluster, clients, size, ttl_s, limit_s=40)
            assert dict(fleet.start())["calm_s"] > 0
            shards = [child for child in psutil.Process().children() if child.name() == "fleet"]
            assert len({each.laddr.ip for shard in shards for each in shard.net_connections("tcp")}) == size
            leases = cluster.fetch_leases(MEMBERS_PREFIX)
            for lease in random.Random(1).sample(sorted(leases), 3):
                assert cluster.request("lease/revoke", ID=lease)
            assert fleet.count_lost_leases(leases) == 3
