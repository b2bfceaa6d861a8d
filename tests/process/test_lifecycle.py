"""The lifecycle of a real node: the ready line, `ps`, signals, orphans, restarts and startup errors."""

import json
import os
import signal
import socket
import subprocess
import time

import pytest
from data_dirs import made
from real_node import PROCESSES, WAIT_S, RealNode, own_node, until

from danube_raft import MetadataStore
from danube_raft.errors import NewerFormat
from danube_raft.kv import limits

pytestmark = pytest.mark.process


def refused(node):
    """The exit code and the last log line of a node that does not start."""
    process = node.spawn()
    try:
        code = process.wait(WAIT_S)
    finally:
        process.stdout.close()
    text = node.log_path.read_text()
    assert "Traceback" not in text
    return code, text.strip().splitlines()[-1]


def socket_files(node):
    return [path for path in node.data_dir.rglob("*") if path.is_socket()]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """For tests that only look."""
    with RealNode(tmp_path_factory.mktemp("running") / "data") as node:
        yield node


def measure_first_put_s(data_dir):
    with RealNode(data_dir) as node, node.store() as store:
        store.put("/a", 1)
        return time.monotonic() - node.started_at


def test_new_node_serves_its_first_put_promptly(tmp_path):
    """An idle machine needs 1.5 s.

    A busy machine gets three times that, and three starts, because its disk may stall.
    """
    assert any(measure_first_put_s(tmp_path / str(attempt)) < 4.5 for attempt in range(3))


def test_stopped_node_exits_promptly_and_leaves_nothing(tmp_path):
    with RealNode(tmp_path / "data") as node:
        with node.store() as store:
            store.put("/a", 1)
        assert len(socket_files(node)) == 5
        code, took = node.stop()
        assert (code, node.survivors(), socket_files(node)) == (0, [], [])
        assert took < 3
        assert node.logged("stopping: received SIGTERM") == 1


def test_other_users_can_read_no_file(tmp_path):
    """Everything was readable, the whole state included."""
    (tmp_path / "data").mkdir(mode=0o755)
    before = os.umask(0o022)
    try:
        with RealNode(tmp_path / "data") as node, node.store() as store:
            store.put("/a", 1)
            found = {path: path.lstat().st_mode for path in (node.data_dir, *node.data_dir.rglob("*"))}
    finally:
        os.umask(before)
    assert [path for path, mode in found.items() if mode & 0o077] == []


@pytest.mark.parametrize("delay_s", [0.02, 0.3])
def test_a_stop_during_the_start_is_as_orderly_as_any(tmp_path, delay_s):
    node = RealNode(tmp_path / "data")
    process = node.spawn()
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(delay_s)
    code, took = node.stop()
    process.stdout.close()
    # Before the interpreter has come to install its handlers the signal itself is the end.
    assert code in (0, -signal.SIGTERM)
    assert took < 3
    assert "Traceback" not in node.log_path.read_text()
    assert (node.survivors(), node.data_dir.exists() and socket_files(node)) in (([], []), ([], False))


def test_a_stop_of_the_whole_group_at_once_is_as_orderly_as_any(tmp_path):
    """systemd signals all processes of a service at once."""
    with RealNode(tmp_path / "data") as node:
        for child in node.family()[1:]:
            child.terminate()
        code, took = node.stop()
        assert (code, node.survivors(), socket_files(node)) == (0, [], [])
        assert took < 3
        assert not node.logged("Traceback")


def test_the_processes_are_told_apart_by_name_and_get_a_core_as_quickly_as_any_program(running):
    """Under another scheduling policy, a put beside a busy program took twice as long."""
    family = [running.process, *map(running.child, PROCESSES)]
    assert {process.name() for process in family[1:]} == {f"dr-{name}" for name in PROCESSES}
    assert {os.sched_getscheduler(process.pid) for process in family} == {os.sched_getscheduler(0)}
    with running.store() as store:
        status = store.status()
    assert status["pids"] == {name: running.child(name).pid for name in PROCESSES}
    assert status["role"] == "leader"
    assert status["leader_id"] == status["node_id"]


def test_a_second_node_on_the_directory_is_refused_and_told_who_holds_it(running, tmp_path):
    other = RealNode(running.data_dir)
    other.log_path = tmp_path / "other.log"
    code, line = refused(other)
    assert code == 10
    assert f"process {running.process.pid}" in line


def test_a_taken_port_is_one_line(tmp_path):
    node = RealNode(tmp_path / "data")
    host, port = node.endpoint.split(":")
    with socket.socket() as taken:
        taken.bind((host, int(port)))
        taken.listen()
        code, line = refused(node)
    assert code == 15
    assert line.startswith("error: cannot listen on")
    assert node.endpoint in line


def test_newer_or_damaged_data_is_refused_with_a_way_out(tmp_path):
    node = RealNode(made(tmp_path / "data"))
    identity = node.data_dir / "identity.json"
    good = identity.read_bytes()
    identity.write_bytes(good.replace(b'"node_id": ', b'"node_id": 1'))
    code, line = refused(node)
    assert (code, "checksum" in line) == (11, True)
    identity.write_bytes(good)
    layout = node.data_dir / "format.json"
    fields = json.loads(layout.read_text())
    from zlib import crc32

    newer = {"format": fields["format"] + 1}
    newer["crc32"] = crc32(json.dumps({"format": newer["format"]}, sort_keys=True).encode())
    layout.write_text(json.dumps(newer))
    code, line = refused(node)
    assert (code, "format" in line) == (14, True)


def test_an_older_version_stops_where_the_feature_level_was_raised(tmp_path, monkeypatch):
    """What comes after that may mean something else to it. The node in threads plays the later version."""
    level = limits.FEATURE_LEVEL + 1
    monkeypatch.setattr(limits, "FEATURE_LEVEL", level)
    later = own_node(tmp_path / "data")
    with later, MetadataStore(later.endpoint) as store:
        assert store.status()["feature_level"] == level
        store.put("/a", 1)
    code, text = refused(RealNode(tmp_path / "data"))
    assert code == NewerFormat.exit_code
    assert f"feature level {level}, but this version supports up to {level - 1}" in text


@pytest.mark.parametrize(
    ("settings", "named"),
    [({"heartbeat_ms": 900}, "election_min_ms"), ({"client_advertise": "nowhere"}, "client_advertise")],
)
def test_a_bad_setting_is_one_line_that_names_it(tmp_path, settings, named):
    code, line = refused(RealNode(tmp_path / "data", **settings))
    assert code == 2
    assert named in line
    assert not (tmp_path / "data").exists()


def test_a_directory_that_cannot_be_used_is_one_line(tmp_path):
    (tmp_path / "data").write_text("a file")
    code, line = refused(RealNode(tmp_path / "data"))
    assert code == 2
    assert str(tmp_path / "data") in line


def test_a_configuration_file_is_read_and_flags_win(tmp_path):
    file = tmp_path / "node.yaml"
    file.write_text("expiry_check_ms: 50\ndata_dir: /nowhere/at/all\n")
    node = RealNode(tmp_path / "data")
    run = node.run("node", "start", "--config", str(tmp_path / "missing.yaml"))
    assert (run.returncode, "missing.yaml" in run.stderr) == (2, True)
    node.environment["DANUBE_RAFT_CONFIG"] = str(file)
    with node, node.store() as store:
        store.put_with_ttl("/short", 1, ttl_ms=200)
        until(lambda: store.get("/short") is None, "the key to expire")
