"""The lifecycle of a real node: the ready line, `ps`, signals, orphans, restarts and startup errors."""

import json
import os
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NewerFormat
from danube_raft.kv import limits
from tests.support.nodes.real_node import PROCESSES, WAIT_S, RealNode, embedded_node, is_within_limit, until
from tests.support.storage.data_dirs import build_data_dir

pytestmark = pytest.mark.process


def start_and_fail(node):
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
def shared_node(tmp_path_factory):
    """A node for tests that do not change it."""
    data_dir = tmp_path_factory.mktemp("running") / "data"
    data_dir.mkdir(mode=0o755)
    previous_umask = os.umask(0o022)
    try:
        with RealNode(data_dir) as node:
            with node.store() as store:
                store.put("/a", 1)
            yield node
    finally:
        os.umask(previous_umask)


@pytest.fixture
def forking(command_server):
    """For a test of a setting or an error, which does not need a new interpreter."""
    with command_server.forking():
        yield


def measure_first_put_s(data_dir):
    with RealNode(data_dir) as node, node.store() as store:
        store.put("/a", 1)
        return time.monotonic() - node.started_at


def test_new_node_serves_its_first_put_promptly(tmp_path):
    """An idle machine needs 1.5 s. The test allows three starts, because the disk may stall."""
    assert any(is_within_limit(measure_first_put_s(tmp_path / str(attempt)), 4.5) for attempt in range(3))


def test_stopped_node_exits_promptly_and_cleans_up(tmp_path):
    with RealNode(tmp_path / "data") as node:
        with node.store() as store:
            store.put("/a", 1)
        assert len(socket_files(node)) == 6
        code, elapsed_s = node.stop()
        assert (code, node.survivors(), socket_files(node)) == (0, [], [])
        assert is_within_limit(elapsed_s, 3)
        assert node.count_in_log("stopping: received SIGTERM") == 1


def test_data_files_are_private_to_the_nodes_user(shared_node):
    """Regression: all files were world-readable, including the state."""
    paths = shared_node.data_dir, *shared_node.data_dir.rglob("*")
    assert [path for path in paths if path.lstat().st_mode & 0o077] == []


def test_consensus_process_opens_no_data_files(shared_node):
    """The exceptions are its log output and the directory lock, which all processes hold and none writes."""
    exceptions = {shared_node.data_dir / "lock", shared_node.log_path}
    consensus_files, log_writer_files = (
        {Path(file.path) for file in shared_node.child(name).open_files()} for name in ("consensus", "log-writer")
    )
    assert consensus_files <= exceptions
    assert not log_writer_files <= exceptions, "the check must be able to see open files"


@pytest.mark.parametrize("delay_s", [0.02, 0.3])
def test_stop_during_startup_is_clean(tmp_path, delay_s):
    node = RealNode(tmp_path / "data")
    process = node.spawn()
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(delay_s)
    code, elapsed_s = node.stop()
    process.stdout.close()
    # The signal kills an interpreter that has not installed its handlers yet.
    assert code in (0, -signal.SIGTERM)
    assert is_within_limit(elapsed_s, 3)
    assert "Traceback" not in node.log_path.read_text()
    assert (node.survivors(), node.data_dir.exists() and socket_files(node)) in (([], []), ([], False))


def test_sigterm_to_all_processes_stops_cleanly(tmp_path):
    """systemd signals all processes of a service at once."""
    with RealNode(tmp_path / "data") as node:
        for child in node.processes()[1:]:
            child.terminate()
        code, elapsed_s = node.stop()
        assert (code, node.survivors(), socket_files(node)) == (0, [], [])
        assert is_within_limit(elapsed_s, 3)
        assert not node.count_in_log("Traceback")


def test_child_processes_have_own_names_and_inherit_cpu_scheduling_policy(shared_node):
    """Under another scheduling policy, a put beside a busy process took twice as long."""
    processes = [shared_node.process, *map(shared_node.child, PROCESSES)]
    assert {process.name() for process in processes[1:]} == {f"dr-{name}" for name in PROCESSES}
    assert {os.sched_getscheduler(process.pid) for process in processes} == {os.sched_getscheduler(0)}
    with shared_node.store() as store:
        status = store.status()
    assert status["pids"] == {name: shared_node.child(name).pid for name in PROCESSES}
    assert status["role"] == "leader"
    assert status["leader_id"] == status["node_id"]


@pytest.mark.usefixtures("forking")
def test_second_node_on_data_dir_exits_naming_lock_owner(shared_node, tmp_path):
    other = RealNode(shared_node.data_dir)
    other.log_path = tmp_path / "other.log"
    code, line = start_and_fail(other)
    assert code == 10
    assert f"process {shared_node.process.pid}" in line


@pytest.mark.usefixtures("forking")
def test_occupied_port_exits_with_one_error_line(tmp_path):
    node = RealNode(tmp_path / "data")
    host, port = node.endpoint.split(":")
    with socket.socket() as occupant:
        occupant.bind((host, int(port)))
        occupant.listen()
        code, line = start_and_fail(node)
    assert code == 15
    assert line.startswith("error: cannot listen on")
    assert node.endpoint in line


@pytest.mark.usefixtures("forking")
def test_newer_or_corrupt_data_dir_causes_matching_exit_code(tmp_path):
    node = RealNode(build_data_dir(tmp_path / "data"))
    identity = node.data_dir / "identity.json"
    original = identity.read_bytes()
    identity.write_bytes(original.replace(b'"node_id": ', b'"node_id": 1'))
    code, line = start_and_fail(node)
    assert (code, "checksum" in line) == (11, True)
    identity.write_bytes(original)
    layout = node.data_dir / "format.json"
    fields = json.loads(layout.read_text())
    from zlib import crc32

    newer = {"format": fields["format"] + 1}
    newer["crc32"] = crc32(json.dumps({"format": newer["format"]}, sort_keys=True).encode())
    layout.write_text(json.dumps(newer))
    code, line = start_and_fail(node)
    assert (code, "format" in line) == (14, True)


@pytest.mark.usefixtures("forking")
def test_node_exits_if_its_data_has_unsupported_feature_level(tmp_path, monkeypatch):
    """The older version might misinterpret later entries. The threaded node simulates the newer version."""
    level = limits.FEATURE_LEVEL + 1
    monkeypatch.setattr(limits, "FEATURE_LEVEL", level)
    newer_node = embedded_node(tmp_path / "data")
    with newer_node, MetadataStore(newer_node.endpoint) as store:
        assert store.status()["feature_level"] == level
        store.put("/a", 1)
    code, text = start_and_fail(RealNode(tmp_path / "data"))
    assert code == NewerFormat.exit_code
    assert f"feature level {level}, but this version supports up to {level - 1}" in text


@pytest.mark.parametrize(
    ("settings", "setting_name"),
    [({"heartbeat_ms": 900}, "election_min_ms"), ({"client_advertise": "nowhere"}, "client_advertise")],
)
@pytest.mark.usefixtures("forking")
def test_invalid_setting_exits_naming_the_setting(tmp_path, settings, setting_name):
    code, line = start_and_fail(RealNode(tmp_path / "data", **settings))
    assert code == 2
    assert setting_name in line
    assert not (tmp_path / "data").exists()


def test_unusable_data_dir_exits_naming_the_path(tmp_path):
    (tmp_path / "data").write_text("a file")
    code, line = start_and_fail(RealNode(tmp_path / "data"))
    assert code == 2
    assert str(tmp_path / "data") in line


@pytest.mark.usefixtures("forking")
def test_config_file_is_read_and_flags_override_it(tmp_path):
    file = tmp_path / "node.yaml"
    file.write_text("expiry_check_ms: 50\ndata_dir: /nowhere/at/all\n")
    node = RealNode(tmp_path / "data")
    result = node.run("node", "start", "--config", str(tmp_path / "missing.yaml"))
    assert (result.returncode, "missing.yaml" in result.stderr) == (2, True)
    node.environment["DANUBE_RAFT_CONFIG"] = str(file)
    with node, node.store() as store:
        store.put_with_ttl("/short", 1, ttl_ms=200)
        until(lambda: store.get("/short") is None, "the key to expire")
