"""A real etcd that is nearly at its quota moves to danube-raft with the same flags, and stays writable."""

import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import MetadataStore
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.real_node import START_S, embedded_node
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.seeds import series

MIB = 1 << 20
ETCD = ETCD_VERSIONS[-1]
MAX_BATCHES = 400
SHAPES = ("tiny keys", "long keys", "large values", "revisions", "tombstones", "leases")

pytestmark = [pytest.mark.process, pytest.mark.nightly]


def put(key, value="", **fields):
    return {"request_put": {"key": encode(key), "value": encode(value), **fields}}


def write_batch(host, shape, number, rng):
    """Write less than 70 KB. Returns the last response."""
    keys = [f"{number:x}.{index:x}" for index in range(128)]
    match shape:
        case "tiny keys":
            steps = list(map(put, keys))
        case "long keys":
            steps = [put(key.ljust(rng.randint(500, 4_096), "k")) for key in keys[:16]]
        case "large values":
            steps = [put(keys[0], "v" * rng.randint(30_000, 65_000))]
        case "revisions":
            steps = [put(str(index), "v" * rng.randrange(40)) for index in range(128)]
        case "tombstones":
            host.request("kv/txn", success=list(map(put, keys)))
            steps = [{"request_delete_range": {"key": encode(key)}} for key in keys]
        case "leases":
            with ThreadPoolExecutor(8) as pool:
                leases = list(pool.map(lambda _: host.request("lease/grant", TTL=3_600).get("ID"), keys))
            steps = [put(key, lease=lease) for key, lease in zip(keys, leases, strict=True)]
    return host.request("kv/txn", success=steps)


def read_size(host):
    """The size of the database. etcd commits its pending writes before it computes a hash."""
    host.call("maintenance/hash")
    return int(host.call("maintenance/status")["dbSize"])


def count_keys(host):
    return host.call("kv/range", key=encode("\0"), range_end=encode("\0"), count_only=True)["count"]


def run_command(*arguments):
    result = run_warm([sys.executable, "-m", "danube_raft_cli", *map(str, arguments)], timeout=4 * START_S)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("seed", series(0, long=2 * len(SHAPES)))
def test_nearly_full_etcd_stays_writable_on_every_path(tmp_path, seed):
    rng, shape = random.Random(seed), SHAPES[seed % len(SHAPES)]
    snapshot = tmp_path / "snapshot.db"
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        hosts.run(etcd_program(ETCD))
        min_bytes = rng.randint(1_400_000, 1_600_000)
        for number in range(MAX_BATCHES):
            assert "header" in write_batch(host, shape, number, rng)
            if number == 5 and rng.random() < 0.5:
                host.call("kv/compaction", revision=rng.randint(2, 6), physical=True)
            if read_size(host) > min_bytes:
                break
        host.put("probe", "")
        # Without its free pages, the database is as dense as etcd can make it.
        host.request("maintenance/defragment")
        etcd_bytes, key_count = read_size(host), count_keys(host)
        quota_bytes = host.flags["quota-backend-bytes"] = max(etcd_bytes + 1, MIB)
        command = [etcd_program(ETCD, "etcdctl"), "--endpoints", host.address, "snapshot", "save", snapshot]
        subprocess.run(command, capture_output=True, timeout=START_S, check=True)

        with (
            embedded_node(tmp_path / "imported", quota_bytes=quota_bytes) as node,
            MetadataStore(node.endpoint) as store,
        ):
            run_command("import", "--from-etcd", host.address, "--endpoints", node.endpoint)
            store.put("/more", 1)

        run_command("node", "recover", "--from", snapshot, "--data-dir", tmp_path / "recovered")
        with embedded_node(tmp_path / "recovered") as node, MetadataStore(node.endpoint) as store:
            store.set_quota(quota_bytes)
            store.put("/more", 1)

        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        status = host.call("maintenance/status")
        print(f"{shape}: etcd has {etcd_bytes} bytes, danube-raft {status['dbSize']}")
        assert int(status["dbSize"]) < etcd_bytes < int(status["dbSizeQuota"]) == quota_bytes
        assert count_keys(host) == key_count
        assert "history" not in host.log
        assert "header" in host.request("kv/put", key=encode("more"))


def test_etcd_with_a_nospace_alarm_converts_and_is_writable(tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        host.flags["quota-backend-bytes"] = MIB
        hosts.run(etcd_program(ETCD))
        for number in range(MAX_BATCHES):
            if "header" not in write_batch(host, "tiny keys", number, None):
                break
        assert host.call("maintenance/alarm")["alarms"][0]["alarm"] == "NOSPACE"
        key_count = count_keys(host)
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert count_keys(host) == key_count
        assert "header" in host.request("kv/put", key=encode("more"))


def test_150000_small_keys_fit_32_mib_as_in_etcd(tmp_path):
    def fill():
        for first in range(0, 150_000, 125):
            host.call("kv/txn", success=[put(f"/registry/{n:025}", "v" * 32) for n in range(first, first + 125)])

    def check(label):
        assert "header" in host.request("kv/put", key=encode("more"))
        assert count_keys(host) == "150001"
        status = host.call("maintenance/status")
        print(f"{label}: {status['dbSize']} of {status['dbSizeQuota']} bytes")
        hosts.stop()
        return int(status["dbSize"])

    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        host.flags["quota-backend-bytes"] = 32 * MIB
        hosts.run(etcd_program(ETCD))
        fill()
        etcd_bytes = check("etcd")
        hosts.run(*DANUBE_RAFT)
        assert etcd_bytes / 2 < check("converted") < etcd_bytes
        shutil.rmtree(host.data_dir)
        hosts.run(*DANUBE_RAFT)
        fill()
        assert etcd_bytes / 2 < check("new cluster") < etcd_bytes
