"""Conversions of directories that a real etcd has written, the rejections, and the guide's ways back to etcd."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from danube_raft.errors import DataDirInUse
from tests.support.compatibility.converted_fixture import CONVERTED_REVISION, ETCD_VALUES, unpack_converted_dir
from tests.support.credentials.certificate_kinds import KINDS, create_kind
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, encode, hash_files
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, OLDEST_AND_NEWEST, etcd_program
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.seeds import is_long_run

GUIDES = Path(__file__).parents[3] / "docs"
NEWEST = ETCD_VERSIONS[-1]
CLUSTER_SIZE = 3 if is_long_run() else 2
SHOW_REVISIONS, RENAME_BACK, SAVE_SNAPSHOT, RESTORE_SNAPSHOT = re.findall(
    rf"```sh not run: [\w/]+/{Path(__file__).name} does it\n(.*?)```",
    (GUIDES / "from-etcd/move.md").read_text(),
    re.DOTALL,
)

pytestmark = pytest.mark.process


def run_guide_commands(commands, host, version=NEWEST):
    """Run a code block of the guide for this host, and return its output."""
    functions = "".join(f'{name}() {{ {etcd_program(version, name)} "$@"; }}\n' for name in ("etcdctl", "etcdutl"))
    variables = {
        "DATA_DIR": str(host.data_dir),
        "WAL_DIR": str(host.flags.get("wal-dir", "")),
        "NAME": host.name,
        "PEER_URL": host.peer_url,
        "INITIAL_CLUSTER": host.flags["initial-cluster"],
        "TOKEN": "etcd-cluster",
        "ETCDCTL_ENDPOINTS": f"http://{host.address}",
    }
    result = subprocess.run(
        ["bash", "-euc", functions + commands],
        env=os.environ | variables,
        cwd=host.data_dir.parent,
        capture_output=True,
        text=True,
        timeout=START_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def write_and_stop(hosts, version=NEWEST):
    """Run etcd, write a history, a lease and a user, and stop it. Returns what the clients saw."""
    hosts.run(etcd_program(version))
    hosts[0].call("lease/grant", ID=77, TTL=3_600)
    hosts[0].call("auth/user/add", name="root", password="secret")
    hosts[0].put("leased", "x", lease=77)
    for value in ("old", "new"):
        hosts[-1].put("key", value)
    states = hosts.read_states()
    hosts.stop()
    return states


def check_fence(host, version):
    """etcd exits on the fence and on each part of it, and its tools reject `snap/db`."""
    member, database = host.data_dir / "member", host.data_dir / "member/snap/db"
    files, scratch = hash_files(member), host.data_dir.with_name("scratch")
    for arguments in (("status",), ("restore", "--data-dir", scratch, "--skip-hash-check")):
        command = [etcd_program(version, "etcdutl"), "snapshot", *arguments, database]
        assert subprocess.run(command, capture_output=True, timeout=START_S, check=False).returncode != 0
    for hidden_path in (None, member / "wal", member / "snap/.touch"):
        if hidden_path:
            hidden_path.rename(member / "hidden")
        host.start(etcd_program(version))
        assert host.process.wait(START_S) != 0
        if hidden_path == member / "snap/.touch":
            # etcd creates an empty database before it reads the WAL.
            database.unlink(missing_ok=True)
        if hidden_path:
            (member / "hidden").replace(hidden_path)
        assert hash_files(member) == files


def run_command(host, *arguments):
    command = [sys.executable, "-m", "danube_raft_cli", *arguments, "--data-dir", host.data_dir]
    result = run_warm(command, timeout=START_S)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def read_term(host):
    return int(host.call("kv/range", key=encode("key"))["header"]["raft_term"])


@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_single_member_converts_and_returns_to_etcd(tmp_path, version):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        states = write_and_stop(hosts, version)
        # The restart raises the term above the one in the database.
        hosts.run(etcd_program(version))
        term = read_term(host)
        hosts.stop()
        (host.data_dir / "notes.txt").write_text("mine")
        etcd_files = hash_files(host.data_dir / "member")
        host.flags["initial-cluster-state"] = "existing"
        hosts.run(*DANUBE_RAFT)
        assert hosts.read_states() == states
        assert read_term(host) >= term
        assert host.call("kv/range", key=encode("key"), revision=3)["kvs"][0]["value"] == encode("old")
        assert host.call("lease/timetolive", ID=77, keys=True)["keys"] == [encode("leased")]
        assert host.call("auth/user/list")["users"] == ["root"]
        assert re.findall(r"(?i)revision\W+(\d+)", run_guide_commands(SHOW_REVISIONS, host)) == ["4", "4"]
        hosts.stop()
        kept_files = {name.replace("snap/db", "snap/db.etcd"): digest for name, digest in etcd_files.items()}
        assert kept_files.items() <= hash_files(host.data_dir / "member").items()
        assert (host.data_dir / "notes.txt").read_text() == "mine"

        check_fence(host, version)
        run_guide_commands(RENAME_BACK, host)
        hosts.run(etcd_program(version))
        assert hosts.read_states() == states


@pytest.mark.nightly
@pytest.mark.parametrize("version", ETCD_VERSIONS)
def test_member_with_wal_dir_converts_returns_and_restores(tmp_path, version):
    etcd, wal_dir = etcd_program(version), tmp_path / "wal disk"
    with Hosts(tmp_path, 1) as hosts, Hosts(tmp_path / "copy", 1) as (copy,):
        (host,) = hosts
        host.flags["wal-dir"] = copy.flags["wal-dir"] = wal_dir
        states = write_and_stop(hosts, version)
        shutil.copytree(host.data_dir, copy.data_dir)
        wal_files = hash_files(wal_dir)
        hosts.run(*DANUBE_RAFT)
        assert hosts.read_states() == states
        hosts.stop()
        check_fence(host, version)
        run_guide_commands(RENAME_BACK, host)
        assert hash_files(wal_dir) == wal_files
        hosts.run(etcd)
        assert hosts.read_states() == states
        copy.start(*DANUBE_RAFT)
        copy.await_rejection("a running etcd has locked", DataDirInUse.exit_code)
        host.put("key", "written to etcd")
        hosts.stop()

        hosts.run(*DANUBE_RAFT)
        host.put("other key", "written to the node")
        data = host.read_state()[2:]
        run_guide_commands(SAVE_SNAPSHOT, host)
        for program in ((etcd,), DANUBE_RAFT):
            hosts.stop()
            run_guide_commands(RESTORE_SNAPSHOT, host, version)
            (host.data_dir / "member/restored.txt").unlink()
            hosts.run(*program)
            assert host.read_state()[2:] == data

        hosts.stop()
        run_guide_commands(f"unset WAL_DIR\n{RESTORE_SNAPSHOT}", host, version)
        host.start(*DANUBE_RAFT)
        host.await_rejection("After a restore without --wal-dir")
        run_guide_commands(host.log.split("`")[1], host)
        hosts.run(*DANUBE_RAFT)
        assert host.read_state()[2:] == data


def test_directory_of_0_4_0_migrates_and_returns_to_etcd(tmp_path):
    etcd = etcd_program(NEWEST)
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        unpack_converted_dir(Path(__file__).parents[2] / "data" / "0.4.0", host.data_dir)
        hosts.run(*DANUBE_RAFT)
        assert f"revision {CONVERTED_REVISION}." in run_guide_commands(SHOW_REVISIONS, host)
        assert "later" in run_command(host, "get", "later", "--output", "json")
        hosts.stop()
        assert run_command(host, "node", "verify").splitlines()[-1] == "sound"

        run_guide_commands(RENAME_BACK, host)
        hosts.run(etcd)
        assert {record["key"]: record["value"] for record in host.read_state()[3]} == {
            encode(key): encode(value) for key, value in ETCD_VALUES.items()
        }


def test_cluster_converts_again_after_each_way_back(tmp_path):
    with Hosts(tmp_path, CLUSTER_SIZE) as hosts:
        states = write_and_stop(hosts)
        hosts[0].start(*DANUBE_RAFT)
        hosts[0].await_log("missing: m")
        for host in hosts[1:]:
            host.start(*DANUBE_RAFT)
        assert hosts.read_states() == states
        hosts.stop()

        for host in hosts:
            run_guide_commands(RENAME_BACK, host)
        hosts.run(etcd_program(NEWEST))
        hosts[0].put("key", "written to etcd after the first conversion")
        states, members = hosts.read_states(), hosts[0].list_members()
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert (hosts.read_states(), hosts[0].list_members()) == (states, members)

        hosts[1].put("key", "written to danube-raft")
        _, _, *data = hosts[0].read_state()
        run_guide_commands(SAVE_SNAPSHOT, hosts[0])
        hosts.stop()
        for host in hosts:
            run_guide_commands(RESTORE_SNAPSHOT, host)
        hosts.run(etcd_program(NEWEST))
        assert [list(state[2:]) for state in hosts.read_states()] == [data] * len(hosts)


def test_restored_snapshot_of_etcd_converts_but_not_by_default(tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        states = write_and_stop(hosts)
        hosts.run(etcd_program(NEWEST))
        run_guide_commands(SAVE_SNAPSHOT, host)
        hosts.stop()
        run_guide_commands(RESTORE_SNAPSHOT, host)
        files = hosts.hash_files()
        command = [sys.executable, "-m", "danube_raft_cli", "node", "start", "--data-dir", host.data_dir]
        command += ["--raft-listen", host.peer_url.removeprefix("http://"), "--client-listen", host.address]
        result = run_warm([*command, "--health-listen", ""], timeout=START_S)
        assert (result.returncode, hosts.hash_files()) == (2, files)
        assert "stop etcd on all members and set convert_etcd_data" in result.stderr
        hosts.run(*DANUBE_RAFT)
        assert hosts.read_states() == states
        assert host.call("lease/timetolive", ID=77, keys=True)["keys"] == [encode("leased")]


def test_restored_snapshot_replaces_converted_store(tmp_path):
    """With three members, the other two keep their leader however long the first restore takes."""
    with Hosts(tmp_path, 3) as hosts:
        hosts.run(*DANUBE_RAFT)
        hosts[0].put("key", "saved")
        _, _, *data = hosts[0].read_state()
        run_guide_commands(SAVE_SNAPSHOT, hosts[0])
        hosts[0].put("key", "later")
        hosts[0].stop()
        run_guide_commands(RESTORE_SNAPSHOT, hosts[0])
        hosts[0].start(*DANUBE_RAFT)
        hosts[0].await_rejection("To restore, stop all nodes")
        hosts.stop()
        for host in hosts[1:]:
            run_guide_commands(RESTORE_SNAPSHOT, host)
        hosts.run(*DANUBE_RAFT)
        assert [list(state[2:]) for state in hosts.read_states()] == [data] * len(hosts)


def test_learner_and_unstarted_and_wiped_members_keep_ids(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        for host in hosts:
            host.flags["strict-reconfig-check"] = "false"
        hosts.run(etcd_program(NEWEST))
        learner = hosts.add(isLearner=True)
        learner.start(etcd_program(NEWEST))
        until(lambda: all(member.get("name") for member in hosts[0].list_members()), "the learner to start")
        hosts[0].put("key", "value")
        members, state = hosts[0].list_members(), hosts[0].read_state()
        hosts.stop()
        shutil.rmtree(hosts[2].data_dir)
        hosts.start(*DANUBE_RAFT)
        hosts[0].await_serving()
        assert hosts[0].read_state() == state
        assert hosts[2].read_state()[2:] == state[2:]
        until(lambda: hosts[2].list_members() == members, "the same members")


def test_unstarted_member_joins_after_conversion(tmp_path):
    with Hosts(tmp_path, 1) as hosts:
        hosts.run(etcd_program(NEWEST))
        unstarted = hosts.add(isLearner=True)
        hosts[0].put("key", "value")
        members = hosts[0].list_members()
        hosts.stop()
        hosts[0].start(*DANUBE_RAFT)
        assert hosts[0].list_members() == members
        unstarted.start(*DANUBE_RAFT)
        assert unstarted.call("kv/range", key=encode("key"), serializable=True)["header"]["member_id"] in {
            member["ID"] for member in members if member.get("isLearner")
        }


def test_incomplete_data_is_rejected_on_every_node(tmp_path):
    with Hosts(tmp_path, CLUSTER_SIZE) as hosts:
        for host in hosts:
            host.flags["backend-batch-interval"] = "1h"
        hosts.run(etcd_program(NEWEST))
        hosts[0].put("key", "only in the WAL")
        states = hosts.read_states()
        hosts.stop(signal.SIGKILL)
        files = hosts.hash_files()
        hosts.start(*DANUBE_RAFT)
        for host in hosts:
            host.await_rejection("no database of etcd provably holds every acknowledged write")
        assert hosts.hash_files() == files
        hosts.run(etcd_program(NEWEST))
        assert hosts.read_states() == states


@pytest.mark.parametrize("scheme", [pytest.param("http", marks=pytest.mark.nightly), "https"])
def test_rolling_swap_is_rejected_and_full_swap_works(tmp_path, scheme):
    with Hosts(tmp_path, 2, scheme) as hosts:
        if scheme == "https":
            certificate, key, authority = PeerCa(tmp_path / "ca").issue("peer").values()
            for host in hosts:
                host.use_certificate(certificate, key, authority, "peer-")
        hosts.run(etcd_program(NEWEST))
        hosts[0].put("key", "value")
        states = hosts.read_states()
        hosts[0].stop()
        files = hash_files(hosts[0].data_dir)
        hosts[0].start(*DANUBE_RAFT)
        hosts[0].await_rejection("A rolling swap is impossible")
        assert hash_files(hosts[0].data_dir) == files
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert hosts.read_states() == states


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["second CA of a subject", "subject of the CA", "no digitalSignature", "RSA-1024"])
def test_unusual_peer_certificate_swaps_or_changes_nothing(tmp_path, name):
    certificate, key, authority = create_kind(tmp_path / "files", KINDS[name])
    with Hosts(tmp_path, 2, "https") as hosts:
        for host in hosts:
            host.use_certificate(certificate, key, authority, "peer-")
        hosts.run(etcd_program(NEWEST))
        hosts[0].put("key", "value")
        states = hosts.read_states()
        hosts.stop()
        if KINDS[name].cause:
            files = hosts.hash_files()
            hosts[0].start(*DANUBE_RAFT)
            hosts[0].await_rejection(KINDS[name].cause, exit_code=1 if name == "RSA-1024" else 2)
            assert hosts.hash_files() == files
        else:
            hosts.run(*DANUBE_RAFT)
            assert hosts.read_states() == states


def test_directory_of_running_etcd_is_rejected(tmp_path):
    with Hosts(tmp_path, 1) as hosts, Hosts(tmp_path, 1) as intruders:
        hosts.run(etcd_program(NEWEST))
        intruders[0].log_path = tmp_path / "intruder.log"
        intruders.start(*DANUBE_RAFT)
        intruders[0].await_rejection("a running etcd has locked", exit_code=10)
        assert os.listdir(hosts[0].data_dir) == ["member"]  # noqa: PTH208
        hosts[0].put("key", "value")


def test_limit_of_one_member_fails_all_and_changes_nothing(tmp_path):
    with Hosts(tmp_path, 2) as hosts:
        hosts.run(etcd_program(NEWEST))
        for number in range(3):
            hosts[0].put(f"key{number}", "x" * 700_000)
        hosts.stop()
        files = hosts.hash_files()
        for variable, value, message, exit_code in (
            ("LOW_SPACE_BYTES", 1 << 60, "has too little disk space", 12),
            ("MEMORY_LIMIT_BYTES", 16 << 20, "but member m1", 18),
        ):
            hosts[0].start(*DANUBE_RAFT)
            hosts[1].start(*DANUBE_RAFT, **{f"DANUBE_RAFT_{variable}": str(value)})
            for host in hosts:
                host.await_rejection(message, exit_code)
            assert hosts.hash_files() == files
        # A low quota rejects nothing but writes, as in etcd.
        hosts.start(*DANUBE_RAFT, ETCD_QUOTA_BACKEND_BYTES=str(1 << 20))
        assert hosts[0].call("kv/range", key=encode("key"), range_end=encode("kez"), count_only=True)["count"] == "3"
        assert "database space exceeded" in hosts[0].request("kv/put", key=encode("more"))["message"]
        assert "exceeds the quota" in hosts[0].log + hosts[1].log


def test_conversion_keeps_password_and_extends_start_timeout(tmp_path):
    with Hosts(tmp_path, 1) as hosts, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        (host,) = hosts
        hosts.run(etcd_program(NEWEST))
        host.call("auth/user/add", name="root", password="secret")
        host.call("auth/role/add", name="root")
        host.call("auth/user/grant", user="root", role="root")
        host.call("auth/enable")
        hosts.stop()
        systemd.bind("")
        systemd.settimeout(START_S)
        hosts.start(*DANUBE_RAFT, NOTIFY_SOCKET="@" + systemd.getsockname()[1:].decode())
        notifications = list(iter(lambda: systemd.recv(4_096), b"READY=1"))
        assert any(text.startswith(b"EXTEND_TIMEOUT_USEC=") for text in notifications)
        assert "converted etcd's data at revision 1" in host.log
        assert host.call("auth/authenticate", name="root", password="secret")["token"]
        assert "header" not in host.request("auth/authenticate", name="root", password="wrong")
        assert "header" not in host.request("kv/range", key=encode("key"))
