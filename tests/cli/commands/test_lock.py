"""`lock` and `elect` run one command at a time, despite failures of the holder, the command or the node."""

import os
import signal
from contextlib import ExitStack

import psutil
import pytest
from ports import free_ports
from real_node import runs, until

from danube_raft import MetadataStore, Node

LIMIT_S = 30


def line(process):
    """What it prints next."""
    return process.stdout.readline()


def await_queue(live, name, length):
    """Wait until the queue of the lock has this length, its holder included."""
    with MetadataStore(live.endpoint) as store:
        until(lambda: store.count(f"{name}/") == length, f"{length} in the queue for {name}")


@pytest.fixture
def go(tmp_path):
    """A pipe for which a command waits: `read -r _ < GO`."""
    os.mkfifo(tmp_path / "go")
    return tmp_path / "go"


def test_two_take_turns_and_end_like_their_commands(live, tell, go, start):
    script = f"echo $DANUBE_RAFT_LOCK_KEY $DANUBE_RAFT_LOCK_TOKEN; read -r _ < {go}; exit 7"
    first = start("lock", "/lock/turns", "--", "sh", "-c", script)
    key, token = line(first).split()
    second = start("elect", "/lock/turns", "--value", "b2", "--", "echo", "second")
    await_queue(live, "/lock/turns", 2)
    holder = tell("lock", "/lock/turns", "--who", "-o", "json").json
    assert (holder["key"], str(holder["token"]), holder["waiting"]) == (key, token, 1)
    assert f"process {first.pid}" in holder["holder"]
    assert second.poll() is None
    go.write_text("\n")
    assert first.wait(LIMIT_S) == 7
    assert second.communicate(timeout=LIMIT_S) == ("second\n", "")
    assert second.returncode == 0
    done = tell("lock", "/lock/turns", "--who")
    assert (done.code, done.err) == (3, "error: lock '/lock/turns' is not held\n")


def test_a_broken_lock_ends_even_a_command_that_ignores_sigterm(live, tell, start):
    script = "trap '' TERM; sleep 1000 & echo $$ $!; wait; wait"
    it = start("elect", "/lock/broken", "--value", "b1", "--ttl", "3s", "--", "sh", "-c", script)
    family = [psutil.Process(int(pid)) for pid in line(it).split()]
    done = tell("lock", "/lock/broken", "--break")
    assert done.out.startswith("released the lock held by b1 since 2")
    out, err = it.communicate(timeout=LIMIT_S)
    assert (it.returncode, out) == (1, "")
    assert err == "error: LeaseNotFound: lost /lock/broken: its key was deleted or modified\n"
    assert not any(map(runs, family))


@pytest.mark.parametrize(
    "command", [("lock", "/lock/chld", "--"), ("watch", "/chld", "--exec", "exit 3", "--from-revision")]
)
def test_the_result_of_a_command_counts_even_if_the_caller_ignored_sigchld(live, command, tell, start):
    """The system forgets then how children ended. Some programs that start others ignore it, and that is inherited."""
    with MetadataStore(live.endpoint) as store:
        revision = store.put("/chld", 1).revision
    rest = ("sh", "-c", "exit 3") if command[0] == "lock" else (str(revision),)
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        process = start(*command, *rest)
        signal.signal(signal.SIGCHLD, before)
        _, err = process.communicate(timeout=LIMIT_S)
    finally:
        signal.signal(signal.SIGCHLD, before)
    if command[0] == "lock":
        assert (process.returncode, err) == (3, "")
    else:
        assert (process.returncode, "the command exited with code 3" in err) == (1, True)


def test_a_signal_goes_to_the_command_and_frees_the_lock(live, tell, start):
    script = "trap 'echo ended; exit 3' TERM; echo; sleep 1000 & wait"
    holder = start("lock", "/lock/signal", "--", "sh", "-c", script)
    line(holder)
    done = tell("lock", "/lock/signal", "--wait", "0", "--", "true")
    assert (done.code, done.err) == (1, "error: Timeout: /lock/signal was not free within 0 ms\n")
    waiting = start("lock", "/lock/signal", "--", "true")
    await_queue(live, "/lock/signal", 2)
    waiting.send_signal(signal.SIGINT)
    assert (waiting.communicate(timeout=LIMIT_S), waiting.returncode) == (("", ""), 130)
    await_queue(live, "/lock/signal", 1)
    holder.send_signal(signal.SIGTERM)
    assert (holder.communicate(timeout=LIMIT_S), holder.returncode) == (("ended\n", ""), 3)
    await_queue(live, "/lock/signal", 0)
    assert tell("lock", "/lock/signal", "--wait", "0", "--", "true").code == 0


def test_a_killed_holder_takes_its_command_along(live, tell, start):
    """So the command has ended when the lease ends and the next one gets the lock. Until then the lease is renewed."""
    script = "echo $$ ${DANUBE_RAFT_LOCK_KEY##*/}; exec sleep 1000"
    holder = start("lock", "/lock/killed", "--ttl", "2s", "--", "sh", "-c", script)
    with MetadataStore(live.endpoint) as store:
        pid, lease = map(int, line(holder).split())
        command = psutil.Process(pid)
        until(lambda: store.lease_time_to_live(lease).left_ms < 1_800, "time to pass")
        until(lambda: store.lease_time_to_live(lease).left_ms > 1_800, "a renewal")
        holder.kill()
        assert tell("lock", "/lock/killed", "--", "echo", "next").out == "next\n"
        assert not runs(command)


def test_a_lock_outlives_a_restart_of_the_node(run, tmp_path, go, start):
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))

    def node():
        data = str(tmp_path / "data")
        return Node(data_dir=data, client_listen=client, raft_listen=raft, threads=True)

    with ExitStack() as stack:
        before = stack.enter_context(node())
        script = f"echo $DANUBE_RAFT_LOCK_TOKEN; read -r _ < {go}; echo still here"
        holder = start("lock", "/a", "--", "sh", "-c", script, DANUBE_RAFT_ENDPOINTS=client)
        token = int(line(holder))
        before.stop()
        after = stack.enter_context(node())
        assert run("lock", "/a", "--who", "-o", "json", "--endpoints", after.endpoint).json["token"] == token
        go.write_text("\n")
        assert holder.communicate(timeout=LIMIT_S) == ("still here\n", "")


def test_a_missing_command_takes_no_lock(run):
    done = run("lock", "/a", "--", "/no/such/command")
    assert (done.code, done.err) == (127, "error: /no/such/command: command not found\n")
    assert run("lock", "/a").code == run("lock", "/a", "--who", "--", "true").code == 2


def test_a_holder_without_a_value_is_shown_by_its_lease(live, tell):
    with MetadataStore(live.endpoint) as store:
        lease = store.lease_grant(60_000)
        assert store.try_lock("/lock/unnamed", lease)
        shown = tell("lock", "/lock/unnamed", "--who").out
        assert shown.startswith(f"lease {lease}\tsince 2")
        store.lease_revoke(lease)


def test_a_lease_may_have_an_id_of_its_own_and_names_its_keys(tell):
    # The import tests leave leases with powers of two as IDs on the shared node.
    lease = str((1 << 61) + 4_711)
    assert tell("lease", "grant", "50s", "--id", lease).out == f"{lease}\n"
    assert tell("put", "/ll/ü", "1", "--lease", lease).code == 0
    assert tell("lease", "show", lease, "--keys").out == "/ll/ü\n"
    done = tell("lease", "grant", "50s", "--id", lease)
    assert (done.code, "LeaseExists" in done.err) == (1, True)
    assert tell("lease", "revoke", lease).out == "1\n"
