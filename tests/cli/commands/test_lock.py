"""`lock` and `elect` run one command at a time, despite failures of the holder, the command or the node."""

import os
import signal
from contextlib import ExitStack

import psutil
import pytest

from danube_raft import MetadataStore, Node
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import is_running, until

TIMEOUT_S = 30


def read_line(process):
    """Read the next line of the process's output."""
    return process.stdout.readline()


def await_queue(live_node, name, length):
    """Wait until the queue of the lock has this length, its holder included."""
    with MetadataStore(live_node.endpoint) as store:
        until(lambda: store.count(f"{name}/") == length, f"{length} in the queue for {name}")


@pytest.fixture
def gate_pipe(tmp_path):
    """A pipe for which a command waits: `read -r _ < GO`."""
    os.mkfifo(tmp_path / "go")
    return tmp_path / "go"


@pytest.mark.slow
def test_lock_serializes_commands_and_returns_their_exit_codes(live_node, run_live, gate_pipe, spawn_cli):
    script = f"echo $DANUBE_RAFT_LOCK_KEY $DANUBE_RAFT_LOCK_TOKEN; read -r _ < {gate_pipe}; exit 7"
    first = spawn_cli("lock", "/lock/turns", "--", "sh", "-c", script)
    key, token = read_line(first).split()
    second = spawn_cli("elect", "/lock/turns", "--value", "b2", "--", "echo", "second")
    await_queue(live_node, "/lock/turns", 2)
    holder = run_live("lock", "/lock/turns", "--who", "-o", "json").json
    assert (holder["key"], str(holder["token"]), holder["waiting"]) == (key, token, 1)
    assert f"process {first.pid}" in holder["holder"]
    assert second.poll() is None
    gate_pipe.write_text("\n")
    assert first.wait(TIMEOUT_S) == 7
    assert second.communicate(timeout=TIMEOUT_S) == ("second\n", "")
    assert second.returncode == 0
    result = run_live("lock", "/lock/turns", "--who")
    assert (result.code, result.err) == (3, "error: lock '/lock/turns' is not held\n")


@pytest.mark.slow
def test_forced_lock_release_kills_command_that_ignores_sigterm(live_node, run_live, spawn_cli):
    script = "trap '' TERM; sleep 1000 & echo $$ $!; wait; wait"
    holder = spawn_cli("elect", "/lock/broken", "--value", "b1", "--ttl", "3s", "--", "sh", "-c", script)
    processes = [psutil.Process(int(pid)) for pid in read_line(holder).split()]
    result = run_live("lock", "/lock/broken", "--break")
    assert result.out.startswith("released the lock held by b1 since 2")
    out, err = holder.communicate(timeout=TIMEOUT_S)
    assert (holder.returncode, out) == (1, "")
    assert err == "error: LeaseNotFound: lost /lock/broken: its key was deleted or modified\n"
    until(lambda: not any(map(is_running, processes)), "the killed processes to exit")


@pytest.mark.parametrize("command", ["lock", "elect"])
@pytest.mark.parametrize("kind", ["permanent", "ttl", "leased"])
def test_break_refuses_ordinary_record(live_node, run_live, command, kind):
    name = f"/orders/{command}/{kind}"
    with MetadataStore(live_node.endpoint) as store, store.lease() as lease:
        if kind == "ttl":
            store.put_with_ttl(f"{name}/1001", "paid", 600_000)
        else:
            store.put(f"{name}/1001", "paid", lease=lease if kind == "leased" else 0)
        for action in ("--break", "--who"):
            result = run_live(command, name, action)
            assert (result.code, result.out) == (2, "")
            assert f"cannot use {name} as a lock or election: {name}/1001 is an ordinary key" in result.err
        assert store.get(f"{name}/1001").value == "paid"
        store.delete(f"{name}/1001")


def test_break_releases_etcd_leader_that_resumed_with_another_lease(live_node, run_live):
    with MetadataStore(live_node.endpoint) as store, store.lease() as lease:
        store.put("/lock/resumed/10000000000abc", "b1", lease=lease)
        assert run_live("elect", "/lock/resumed", "--break").code == 0
        assert store.keys("/lock/resumed/") == []


def test_break_releases_holder_that_writes_a_new_value(live_node, run_live, monkeypatch):
    get_prefix = MetadataStore.get_prefix

    def read_then_update(store, *args, **options):
        records = get_prefix(store, *args, **options)
        store.put(records[0].key, b"busy", lease=records[0].lease)
        return records

    with MetadataStore(live_node.endpoint) as store, store.lease() as lease:
        store.try_lock("/lock/updated", lease)
        monkeypatch.setattr(MetadataStore, "get_prefix", read_then_update)
        assert run_live("elect", "/lock/updated", "--break").code == 0
        assert not store.delete(f"/lock/updated/{lease.id}")


def test_break_keeps_key_that_changed_after_it_was_read(live_node, run_live, monkeypatch):
    get_prefix = MetadataStore.get_prefix

    def read_then_overwrite(store, *args, **options):
        records = get_prefix(store, *args, **options)
        store.put(records[0].key, b"permanent", keep_lease=False)
        return records

    with MetadataStore(live_node.endpoint) as store, store.lease() as lease:
        store.try_lock("/lock/changed", lease)
        monkeypatch.setattr(MetadataStore, "get_prefix", read_then_overwrite)
        result = run_live("lock", "/lock/changed", "--break")
        assert (result.code, "has just changed" in result.err) == (1, True)
        assert store.delete(f"/lock/changed/{lease.id}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("lock", "/lock/chld", "--"), ("watch", "/chld", "--exec", "exit 3", "--from-revision")]
)
def test_exit_code_is_reported_when_sigchld_is_ignored(live_node, command, run_live, spawn_cli):
    """The kernel discards exit statuses if SIGCHLD is ignored, and child processes inherit that disposition."""
    with MetadataStore(live_node.endpoint) as store:
        revision = store.put("/chld", 1).revision
    extra_arguments = ("sh", "-c", "exit 3") if command[0] == "lock" else (str(revision),)
    previous_handler = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        process = spawn_cli(*command, *extra_arguments)
        signal.signal(signal.SIGCHLD, previous_handler)
        _, err = process.communicate(timeout=TIMEOUT_S)
    finally:
        signal.signal(signal.SIGCHLD, previous_handler)
    if command[0] == "lock":
        assert (process.returncode, err) == (3, "")
    else:
        assert (process.returncode, "the command exited with code 3" in err) == (1, True)


@pytest.mark.slow
def test_signal_is_forwarded_to_command_and_releases_lock(live_node, run_live, spawn_cli, monkeypatch):
    monkeypatch.setattr("danube_raft.client.aio.lease.HOLDER_LOOKUP_TIMEOUT_MS", TIMEOUT_S * 1_000)
    script = "trap 'echo ended; exit 3' TERM; echo; sleep 1000 & wait"
    holder = spawn_cli("lock", "/lock/signal", "--", "sh", "-c", script)
    read_line(holder)
    result = run_live("lock", "/lock/signal", "--wait", "0", "--", "true")
    key = run_live("lock", "/lock/signal", "--who", "-o", "json").json["key"]
    message = f"error: Timeout: /lock/signal was not free within 0 ms: it is held by the key {key}\n"
    assert (result.code, result.err) == (1, message)
    waiter = spawn_cli("lock", "/lock/signal", "--", "true")
    await_queue(live_node, "/lock/signal", 2)
    waiter.send_signal(signal.SIGINT)
    assert (waiter.communicate(timeout=TIMEOUT_S), waiter.returncode) == (("", ""), 130)
    await_queue(live_node, "/lock/signal", 1)
    holder.send_signal(signal.SIGTERM)
    assert (holder.communicate(timeout=TIMEOUT_S), holder.returncode) == (("ended\n", ""), 3)
    await_queue(live_node, "/lock/signal", 0)
    assert run_live("lock", "/lock/signal", "--wait", "0s", "--", "true").code == 0


@pytest.mark.slow
def test_killing_the_lock_holder_kills_its_command(live_node, run_live, spawn_cli):
    """The command must exit before the lease expires and the next waiter acquires the lock."""
    script = "echo $$ ${DANUBE_RAFT_LOCK_KEY##*/}; exec sleep 1000"
    holder = spawn_cli("lock", "/lock/killed", "--ttl", "2s", "--", "sh", "-c", script)
    with MetadataStore(live_node.endpoint) as store:
        pid, lease = map(int, read_line(holder).split())
        command = psutil.Process(pid)
        until(lambda: store.lease_time_to_live(lease).left_ms < 1_800, "time to pass")
        until(lambda: store.lease_time_to_live(lease).left_ms > 1_800, "a renewal")
        holder.kill()
        assert run_live("lock", "/lock/killed", "--", "echo", "next").out == "next\n"
        assert not is_running(command)


@pytest.mark.slow
def test_lock_survives_node_restart(run, tmp_path, gate_pipe, spawn_cli):
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))

    def create_node():
        data = str(tmp_path / "data")
        return Node(data_dir=data, client_listen=client, raft_listen=raft, threads=True)

    with ExitStack() as stack:
        first_node = stack.enter_context(create_node())
        script = f"echo $DANUBE_RAFT_LOCK_TOKEN; read -r _ < {gate_pipe}; echo still here"
        holder = spawn_cli("lock", "/a", "--", "sh", "-c", script, DANUBE_RAFT_ENDPOINTS=client)
        token = int(read_line(holder))
        first_node.stop()
        second_node = stack.enter_context(create_node())
        assert run("lock", "/a", "--who", "-o", "json", "--endpoints", second_node.endpoint).json["token"] == token
        gate_pipe.write_text("\n")
        assert holder.communicate(timeout=TIMEOUT_S) == ("still here\n", "")


def test_missing_command_exits_127_without_locking(run):
    result = run("lock", "/a", "--", "/no/such/command")
    assert (result.code, result.err) == (127, "error: /no/such/command: command not found\n")
    assert run("lock", "/a").code == run("lock", "/a", "--who", "--", "true").code == 2


def test_script_without_execute_permission_is_not_reported_as_missing(run, tmp_path):
    script = tmp_path / "job.sh"
    script.touch()
    result = run("lock", "/a", "--", str(script))
    assert (result.code, result.err) == (127, f"error: {script}: not an executable file\n")


def test_command_that_the_kernel_rejects_is_named_and_releases_the_lock(run_live, spawn_cli, tmp_path):
    script = tmp_path / "job.sh"
    script.write_text("no interpreter line\n")
    script.chmod(0o700)
    owner = spawn_cli("lock", "/lock/unexecutable", "--", str(script))
    _, errors = owner.communicate(timeout=60)
    assert owner.returncode
    assert "Exec format error" in errors
    assert str(script) in errors
    assert not run_live("get", "/lock/unexecutable/", "--prefix").out


def test_lock_holder_without_value_is_shown_by_lease_id(live_node, run_live):
    with MetadataStore(live_node.endpoint) as store:
        lease = store.lease_grant(60_000)
        assert store.try_lock("/lock/unnamed", lease)
        output = run_live("lock", "/lock/unnamed", "--who").out
        assert output.startswith(f"lease {lease}\tsince 2")
        store.lease_revoke(lease)


def test_lease_grant_accepts_id_and_lease_show_lists_keys(run_live):
    lease = str((1 << 61) + 4_711)
    assert run_live("lease", "grant", "50s", "--id", lease).out == f"{lease}\n"
    assert run_live("put", "/ll/ü", "1", "--lease", lease).code == 0
    assert run_live("lease", "show", lease, "--keys").out == "/ll/ü\n"
    result = run_live("lease", "grant", "50s", "--id", lease)
    assert (result.code, "LeaseExists" in result.err) == (1, True)
    assert run_live("lease", "revoke", lease).out == "1\n"


@pytest.mark.parametrize("command", ["lock", "elect"])
@pytest.mark.parametrize("words", ["--timeout 600 -o json web", "web --ttl=5s", "-h", "--force", "web -- file"])
def test_option_after_the_job_asks_for_a_separator(run_fake, tmp_path, command, words):
    result = run_fake(command, "/lock/options", "--wait", "1s", "touch", str(tmp_path / "ran"), *words.split())
    assert (result.code, result.out, (tmp_path / "ran").exists()) == (2, "", False)
    assert f"write `{command} NAME [OPTIONS] -- COMMAND" in result.err


@pytest.mark.parametrize(
    ("words", "output"),
    [
        ("lock /lock/words -- echo a --timeout 600 -o json -- -h", "a --timeout 600 -o json -- -h"),
        ("lock --ttl 9s -- /lock/words echo a --ttl 1", "a --ttl 1"),
        ("elect --ttl 9s /lock/words --value -b1 --wait=9s echo a -", "a -"),
    ],
)
def test_job_receives_all_its_arguments(run_live, spawn_cli, words, output):
    assert spawn_cli(*words.split()).communicate(timeout=TIMEOUT_S) == (f"{output}\n", "")
