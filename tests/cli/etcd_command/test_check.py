"""`danube-raft-etcd --check` beside a real etcd, and on directories without one."""

import os
import socket
import threading
from contextlib import contextmanager

import pytest

from tests.cli.etcd_command.obstacles import assert_obstacles
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode, format_flags, hash_files
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.real_node import START_S
from tests.support.nodes.warm_cli import run_warm

pytestmark = pytest.mark.process
NEWEST = ETCD_VERSIONS[-1]


def check(host, *arguments, **environment):
    """Returns the output, and its obstacles."""
    flags = format_flags(host.flags)
    command = [*DANUBE_RAFT, "--check", *flags, *arguments]
    result = run_warm(command, timeout=START_S, env=os.environ | environment, cwd=host.data_dir.parent)
    obstacles = [line for line in result.stdout.splitlines() if line.startswith("obstacle: ")]
    assert (result.returncode, result.stderr) == (int(bool(obstacles)), ""), result.stdout
    return result.stdout, obstacles


def describe_tree(directory):
    stats = {path: path.stat() for path in (directory, *directory.rglob("*"))}
    return hash_files(directory), {path: (it.st_mode, it.st_uid, it.st_ctime_ns) for path, it in stats.items()}


@contextmanager
def churn(host, writer_count=1):
    """Overwrite, delete and compact, so that etcd reuses pages."""
    is_done = threading.Event()

    def write(prefix):
        number = 0
        while not is_done.is_set():
            number += 1
            host.call("lease/grant", ID=(lease := prefix << 32 | number), TTL=60)
            revision = host.put(f"{prefix}/{number % 50}", "x" * (number * 997 % 20_000), lease=lease)["header"][
                "revision"
            ]
            if number > 30:
                host.call("lease/revoke", ID=lease - 30)
            if number % 20 == 0:
                host.request("kv/compaction", revision=revision)

    threads = [threading.Thread(target=write, args=(prefix + 1,)) for prefix in range(writer_count)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_done.set()
        for thread in threads:
            thread.join()


def test_check_beside_etcd_lists_all_obstacles_and_changes_nothing(tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        hosts.run(etcd_program(NEWEST))
        with churn(host):
            output, obstacles = check(host)
        assert obstacles == []
        assert "which is running" in output
        assert f"for process {host.process.pid}" in output

        host.put("k" * 100_000, "too long")
        for number in range(3):
            host.put(f"large{number}", "x" * 1_000_000)
        # A physical compaction makes etcd commit its batch.
        host.call("kv/compaction", revision=host.put("last", "")["header"]["revision"], physical=True)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            _, obstacles = check(
                host,
                "--enable-log-rotation",
                "--quota-backend-bytes=1",
                "--log-outputs=missing/etcd.log",
                f"--listen-metrics-urls=http://127.0.0.1:{listener.getsockname()[1]}",
                DANUBE_RAFT_MEMORY_LIMIT_BYTES="32MiB",
                DANUBE_RAFT_LOW_SPACE_BYTES=str(1 << 50),
            )
        assert_obstacles(
            obstacles,
            "cannot open the log file",
            "--enable-log-rotation is not supported",
            "comes from --listen-metrics-urls",
            "it is longer than",
            "MiB of memory",
            "too little disk space",
            "exceeds the quota",
        )
        host.call("kv/deleterange", key=encode("k" * 100_000))

        hosts.stop()
        before = describe_tree(tmp_path)
        url = f"https://{host.address}"
        output, obstacles = check(host, "--auto-tls", f"--listen-client-urls={url}", "--log-outputs=etcd.log")
        assert (obstacles, describe_tree(tmp_path)) == ([], before)
        assert "which is stopped" in output


def test_check_of_empty_directory_warns_and_creates_nothing(tmp_path):
    with Hosts(tmp_path, 1) as (host,):
        output, obstacles = check(host)
        assert (obstacles, list(tmp_path.iterdir())) == ([], [])
        assert "would start as a new member" in output
        assert_obstacles(check(host, "--no-such-flag")[1], "flag provided but not defined")
        (host.data_dir / "default/member/snap").mkdir(parents=True)
        (host.data_dir / "default/member/snap/db").touch()
        assert_obstacles(check(host)[1], "holds the data of etcd")


@pytest.mark.nightly
@pytest.mark.parametrize("version", ETCD_VERSIONS)
def test_check_finds_no_false_obstacle_while_etcd_reuses_pages(tmp_path, version):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        host.flags |= {"backend-batch-interval": "1ms", "snapshot-count": 100, "max-snapshots": 1}
        hosts.run(etcd_program(version))
        with churn(host, writer_count=2):
            for _ in range(5):
                output, obstacles = check(host)
                assert (obstacles, "lease" in output) == ([], False), output


@pytest.mark.nightly
def test_check_names_a_member_that_is_down_and_accepts_a_swapped_one(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        hosts.run(etcd_program(NEWEST))
        assert check(hosts[0])[1] == []
        hosts[2].stop()
        assert_obstacles(check(hosts[0])[1], f"{hosts[2].peer_url.removeprefix('http://')} is unreachable")
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        output, obstacles = check(hosts[0])
        assert (obstacles, "nothing is left to convert" in output) == ([], True)
