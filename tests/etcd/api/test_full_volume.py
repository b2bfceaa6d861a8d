"""Small and full volumes, and full memory, as etcd's tools see them. With `-s`, the nightly tests print figures."""

import itertools
import os
import re
import shutil
import subprocess
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from danube_raft.config import MIB
from tests.etcd.api.gateway import fetch, post_json
from tests.etcd.api.single_servers import await_port, running_etcd
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.host.small_volume import fill_disk, small_volume
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import RealNode, run_command, until

pytestmark = pytest.mark.process
LARGE_VALUE_BYTES = 256 << 10
LARGE_VALUE = b64encode(os.urandom(LARGE_VALUE_BYTES)).decode()
NO_SPACE = "etcdserver: mvcc: database space exceeded"


def put(address, key, value=LARGE_VALUE):
    return post_json(address, "kv/put", key=b64encode(str(key).encode()).decode(), value=value)


def put_until_rejected(address):
    """Add large values. Returns their number and the error."""
    for count in itertools.count():
        if "header" not in (response := put(address, count)):
            return count, response.get("message")
    raise AssertionError


def delete_all(address):
    revision = post_json(address, "kv/deleterange", key="AA==", range_end="AA==")["header"]["revision"]
    post_json(address, "kv/compaction", revision=revision)


def list_alarms(address):
    return post_json(address, "maintenance/alarm").get("alarms", [])


def http_get(address, path):
    status, body = fetch(address, path)
    return status, body.strip()


def observe(address):
    """What the tools and probes show, without IDs and durations."""
    etcdctl = installed_program("bin/etcdctl"), f"--endpoints={address}"
    outputs = {path: http_get(address, path) for path in ("/health", "/health?exclude=NOSPACE", "/readyz", "/livez")}
    for command in ("alarm list", "endpoint health", "put a b"):
        result = run_command(*etcdctl, *command.split())
        lines = (result.stdout + result.stderr).splitlines()
        outputs[command] = result.returncode, [line for line in lines if not line.startswith("{")]
    outputs["status errors"] = post_json(address, "maintenance/status").get("errors")
    outputs["metric"] = re.findall(
        r"^etcd_debugging_server_alarms\{.*\}(?= [1-9])", http_get(address, "/metrics")[1], re.MULTILINE
    )
    return {
        name: re.sub(r'(?<=memberID:)\d+|(?<=server_id=")\w+|127[\d.:]+|(?<=took = )[\w.µ]+', "N", str(output))
        for name, output in outputs.items()
    }


@pytest.fixture(scope="module")
def etcd_without_space(tmp_path_factory):
    """What a real etcd shows at its quota."""
    with running_etcd(tmp_path_factory.mktemp("etcd") / "data", None, ["--quota-backend-bytes=1048576"]) as address:
        assert put_until_rejected(address)[1] == NO_SPACE
        until(lambda: list_alarms(address), "the alarm")
        outputs = observe(address)
    print(*outputs.items(), sep="\n")
    return outputs


@contextmanager
def node_on_volume(tmp_path, size_mib, **settings):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with small_volume(tmp_path / "volume", size_mib) as volume:
        node = RealNode(volume / "data", etcd_listen=address, **settings)
        node.log_path = tmp_path / "node.log"
        with node:
            await_port(address)
            yield node, address, volume


def test_full_disk_raises_alarm_and_snapshots_are_still_saved(tmp_path):
    with node_on_volume(tmp_path, 256, space_check_ms=50) as (node, address, volume):
        assert "header" in put(address, "key")
        fill_disk(volume)
        until(lambda: list_alarms(address), "the alarm")
        assert put(address, "other")["message"] == NO_SPACE
        assert http_get(address, "/health") == (503, '{"health":"false","reason":"ALARM NOSPACE"}')
        result = run_command(
            installed_program("bin/etcdctl"), f"--endpoints={address}", "snapshot", "save", tmp_path / "etcd.db"
        )
        assert result.returncode == 0, result.stderr
        environment = os.environ | dict.fromkeys(("TMPDIR", "TEMP", "TMP"), str(volume))
        with (tmp_path / "native.snap").open("wb") as output:
            command = node.command("--endpoints", node.endpoint, "snapshot", "save", "-")
            subprocess.run(command, stdout=output, env=environment, timeout=60, check=True)
        (volume / "other").unlink()
        until(lambda: not list_alarms(address) and "header" in put(address, "other"), "writes to resume")
    for name in ("etcd.db", "native.snap"):
        assert (tmp_path / name).stat().st_size > LARGE_VALUE_BYTES


def test_delete_and_compact_free_a_full_quota(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with RealNode(tmp_path / "data", etcd_listen=address, quota_bytes=MIB):
        await_port(address)
        assert put_until_rejected(address)[1] == NO_SPACE
        assert list_alarms(address)
        delete_all(address)
        until(lambda: not list_alarms(address), "the alarm to clear")
        assert "header" in put(address, "key")


def recover_from_full_quota(address, has_later_delete):
    """Follow etcd's guide for NOSPACE, and return what each step shows."""
    # Without its overwritten values, the store is just below the quota.
    for _ in range(2):
        put(address, "overwritten")
    assert put_until_rejected(address)[1] == NO_SPACE
    revision = int(post_json(address, "kv/deleterange", key="MQ==", range_end="AA==")["header"]["revision"])
    if has_later_delete:
        post_json(address, "kv/deleterange", key="MA==")
    responses = [
        post_json(address, "kv/compaction", revision=revision + offset) for offset in (0, 0, 1 + has_later_delete)
    ]
    responses += [post_json(address, "kv/range", key="MA==", revision=number) for number in (revision - 1, 0)]
    responses.append(post_json(address, "maintenance/defragment"))
    for alarm in list_alarms(address):
        post_json(address, "maintenance/alarm", action="DEACTIVATE", **alarm)
    responses += [put(address, f"new {number}") for number in range(3)]
    return [(response.get("message"), response.get("count")) for response in responses], list_alarms(address)


@pytest.mark.nightly
@pytest.mark.parametrize("has_later_delete", [False, True])
def test_full_quota_is_recovered_as_in_etcd(tmp_path, has_later_delete):
    with running_etcd(tmp_path / "etcd", None, [f"--quota-backend-bytes={4 * MIB}"]) as address:
        expected = recover_from_full_quota(address, has_later_delete)
    print(expected)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with RealNode(tmp_path / "data", etcd_listen=address, quota_bytes=4 * MIB):
        await_port(address)
        assert recover_from_full_quota(address, has_later_delete) == expected


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize("size_mib", [512, 256])
def test_small_volume_sustains_writes_and_recovers_from_filling(tmp_path, size_mib):
    with node_on_volume(tmp_path, size_mib) as (node, address, volume):
        written_mib, peak_mib, error = overwrite(address, volume, size_mib + 100)
        print(f"{size_mib} MiB: overwrote {written_mib} MiB, peak {peak_mib} MiB, error {error!r}")
        assert error is None
        count, error = put_until_rejected(address)
        print(f"{size_mib} MiB: full after {count * LARGE_VALUE_BYTES // MIB} MiB more")
        assert error == NO_SPACE
        delete_all(address)
        until(lambda: not list_alarms(address), "the alarm to clear")
        assert overwrite(address, volume, 20)[2] is None
        assert not node.count_in_log("read-only")


@pytest.mark.nightly
@pytest.mark.parametrize("size_mib", [512, 256])
def test_etcd_accepts_writes_on_the_same_volume(tmp_path, size_mib):
    with (
        small_volume(tmp_path / "volume", size_mib) as volume,
        running_etcd(volume / "data") as address,
    ):
        written_mib, peak_mib, error = overwrite(address, volume, size_mib + 100)
    print(f"etcd, {size_mib} MiB: overwrote {written_mib} MiB, peak {peak_mib} MiB, error {error!r}")
    assert written_mib > 0


def overwrite(address, volume, total_mib):
    """Overwrite 10 MiB of values from four clients, and compact regularly.

    Returns the MiB written, the peak disk usage in MiB, and the first error.
    """
    peak_bytes = 0
    with ThreadPoolExecutor(4) as pool:
        for written_mib in range(0, total_mib, 10):
            for response in pool.map(lambda key: put(address, key), range(10 * MIB // LARGE_VALUE_BYTES)):
                peak_bytes = max(peak_bytes, shutil.disk_usage(volume).used)
                if "header" not in response:
                    return written_mib, peak_bytes // MIB, response.get("message", "no response")
            post_json(address, "kv/compaction", revision=response["header"]["revision"])
    return total_mib, peak_bytes // MIB, None


@pytest.mark.nightly
def test_etcd_restores_snapshot_of_read_only_node(tmp_path, etcd_without_space):
    with node_on_volume(tmp_path, 256, low_space_bytes=0) as (node, address, volume):
        count = sum("header" in put(address, f"old{number}") for number in range(8))
        fill_disk(volume)
        count += put_until_rejected(address)[0]
        until(lambda: node.count_in_log("read-only") and list_alarms(address), "the read-only node")
        await_port(address)
        outputs = observe(address)
        print(*outputs.items(), sep="\n")
        assert {name for name in outputs if outputs[name] != etcd_without_space[name]} <= {"status errors"}
        result = run_command(
            installed_program("bin/etcdctl"), f"--endpoints={address}", "snapshot", "save", tmp_path / "etcd.db"
        )
        assert result.returncode == 0, result.stderr
        assert node.count_in_log("in memory")
        node.run("--endpoints", node.endpoint, "snapshot", "save", str(tmp_path / "native.snap"), check=True)
    with running_etcd(tmp_path / "etcd", tmp_path / "etcd.db") as address:
        restored = post_json(address, "kv/range", key="AA==", range_end="AA==")["kvs"]
    print(f"{count} acknowledged, {len(restored)} restored")
    assert count > 0
    assert sum(record["value"] == LARGE_VALUE for record in restored) >= count


@pytest.mark.nightly
@pytest.mark.parametrize("resource", ["disk", "memory"])
def test_every_port_shows_a_full_member_as_etcd_does(tmp_path, etcd_without_space, resource):
    with ExitStack() as stack:
        volume = stack.enter_context(small_volume(tmp_path / "n2", 256))
        cluster = RealCluster(tmp_path, etcd=True, space_check_ms=200)
        full_node = cluster.nodes[2]
        if resource == "memory":
            full_node.environment["DANUBE_RAFT_MEMORY_LIMIT_BYTES"] = str(128 * MIB)
        stack.enter_context(cluster)
        addresses = [node.environment["DANUBE_RAFT_ETCD_LISTEN"] for node in cluster.nodes]
        for address in addresses:
            await_port(address)
        if resource == "memory":
            assert put_until_rejected(addresses[0])[1] == NO_SPACE
        else:
            (volume / "other").write_bytes(bytes(shutil.disk_usage(volume).free - 20 * MIB))
        member_id = post_json(addresses[2], "maintenance/status")["header"]["member_id"]
        for address in addresses:
            until(lambda: 'alarm_type="NOSPACE"' in http_get(address, "/metrics")[1], "the alarm")  # noqa: B023
            assert list_alarms(address) == [{"memberID": member_id, "alarm": "NOSPACE"}]
            accepts_writes = resource == "disk" and address != addresses[2]
            healthy = {"put a b": "(0, ['OK'])", "/health": etcd_without_space["/health?exclude=NOSPACE"]}
            expected = etcd_without_space | (healthy if accepts_writes else {})
            assert observe(address) == expected
        for address in addresses if resource == "disk" else ():
            revision = post_json(addresses[0], "kv/put", key="YQ==")["header"]["revision"]
            post_json(addresses[0], "kv/put", key="YQ==")
            assert "header" in post_json(address, "kv/compaction", revision=revision)
            assert post_json(addresses[0], "kv/range", key="YQ==", revision=revision)["count"] == "1"
        assert (
            run_command(installed_program("bin/etcdctl"), f"--endpoints={addresses[0]}", "alarm", "disarm").returncode
            == 0
        )
        assert list_alarms(addresses[0])
        report = full_node.run("--endpoints", full_node.endpoint, "doctor").stdout
        print(report, cluster.nodes[0].log_path.read_text()[-400:])
        assert ("no space: the disk" if resource == "disk" else "not enough memory") in report
        if resource == "memory":
            delete_all(addresses[0])
        else:
            (volume / "other").unlink()
        until(lambda: all(http_get(address, "/health")[0] == 200 for address in addresses), "the alarm to clear")
