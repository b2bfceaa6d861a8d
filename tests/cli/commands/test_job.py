"""No process of a stopped job outlives its lock, and a job still behaves like a direct child of its owner."""

import os
import random
import select
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from danube_raft import MetadataStore
from tests.release_check.commands import RELOADING_JOB, START_SERVICE
from tests.support.nodes.real_node import is_running, until

pytestmark = pytest.mark.slow
TIMEOUT_S = 20
LAUNCHERS = [
    "sh {} &",
    "setsid sh {} &",
    "(sh {} &)",
    "setsid sh -c '(sh {} &); sleep 60' &",
    "bash -c 'set -m; sh {} &'",
]
CLI = [sys.executable, "-m", "danube_raft_cli"]
IDLE = "while :; do sleep 0.05; done"
WORKER_COUNT = len(LAUNCHERS)


def write_tree(directory, seed):
    """Write a random tree of workers that print their IDs and stop slowly. Returns the script of its root."""
    rng = random.Random(seed)
    scripts = [["exec 2>/dev/null"]]
    for index, launcher in enumerate(rng.sample(LAUNCHERS, WORKER_COUNT), 1):
        rng.choice(scripts).append(launcher.format(directory / f"{index}.sh"))
        cleanup = f"sleep {rng.uniform(0.05, 0.2):.2f}; : > {directory}/{index}.stopped; exit"
        scripts.append([f"trap '{cleanup}' TERM HUP"])
    for index, lines in enumerate(scripts):
        (directory / f"{index}.sh").write_text("\n".join([*lines, "sh -c 'echo $PPID $$; exec sleep 60' & wait"]))
    return f". {directory}/0.sh"


def find_helper(owner, name):
    return next(child for child in psutil.Process(owner.pid).children(recursive=True) if child.name() == name)


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint) as store:
        yield store


@pytest.fixture
def start_job(store, run_live, spawn_cli, tmp_path):
    """Starts a script that prints lines of process IDs. Returns the owner and those processes."""
    processes = []

    def start(command, script, line_count=WORKER_COUNT + 1, ttl="30s"):
        name = str(tmp_path)
        if command == "watch":
            revision = store.put(name, "x" * 100_000).revision
            owner = spawn_cli("watch", name, "--from-revision", str(revision), "--count", "1", "--exec", script)
        else:
            owner = spawn_cli(command, name, "--ttl", ttl, "--", "sh", "-c", script)
        for _ in range(line_count):
            processes.extend(psutil.Process(int(pid)) for pid in owner.stdout.readline().split())
        assert len(processes) >= line_count
        return owner, processes

    yield start
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 4))])
@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGHUP", "SIGKILL"])
@pytest.mark.parametrize("command", ["lock", "watch", pytest.param("elect", marks=pytest.mark.nightly)])
def test_signaled_owner_leaves_no_process(start_job, store, tmp_path, command, signal_name, seed):
    owner, processes = start_job(command, write_tree(tmp_path, f"{command} {signal_name} {seed}"))
    number = signal.Signals[signal_name]
    owner.send_signal(number)
    if number == signal.SIGKILL:
        until(lambda: not any(map(is_running, processes)), "the job to exit")
        assert command == "watch" or store.count(f"{tmp_path}/") == 1
        return
    if command == "watch":
        owner.wait(TIMEOUT_S)
    until(lambda: not store.count(f"{tmp_path}/"), "the release of the lock")
    assert not any(map(is_running, processes))
    assert len(list(tmp_path.glob("*.stopped"))) == WORKER_COUNT
    assert owner.wait(TIMEOUT_S) == (-number if command == "watch" else 128 + number)


def test_lost_lock_leaves_no_process(start_job, run_live, tmp_path):
    owner, processes = start_job("elect", write_tree(tmp_path, 1))
    assert run_live("elect", str(tmp_path), "--break").code == 0
    assert owner.wait(TIMEOUT_S) == 1
    assert not any(map(is_running, processes))


def test_job_of_suspended_owner_dies_with_the_lease(start_job, store, tmp_path):
    owner, processes = start_job("lock", write_tree(tmp_path, 2), ttl="2s")
    owner.send_signal(signal.SIGSTOP)
    until(lambda: not any(map(is_running, processes)), "the job to exit")
    owner.send_signal(signal.SIGCONT)
    assert (owner.wait(TIMEOUT_S), "LeaseNotFound" in owner.stderr.read()) == (1, True)


def test_killed_guard_leaves_no_process(start_job, tmp_path):
    owner, processes = start_job("lock", write_tree(tmp_path, 3))
    find_helper(owner, "dr-job-guard").kill()
    assert owner.wait(TIMEOUT_S) == 128 + signal.SIGKILL
    assert not any(map(is_running, processes))


@pytest.mark.parametrize("command", ["lock", "watch"])
def test_daemon_of_finished_command_keeps_running(start_job, command):
    owner, (daemon,) = start_job(command, "sleep 60 >/dev/null 2>&1 & echo $!", 1)
    assert (owner.communicate(timeout=TIMEOUT_S), owner.returncode) == (("", ""), 0)
    assert is_running(daemon)


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("command", ["lock", "watch"])
def test_daemon_survives_the_stop_of_its_job(start_job, command, signal_name):
    owner, (daemon, worker) = start_job(command, f"{START_SERVICE}; echo $$; exec sleep 60", 2)
    witness = find_helper(owner, "cat")
    owner.send_signal(signal.Signals[signal_name])
    assert owner.communicate(timeout=TIMEOUT_S) == ("", "")
    until(lambda: not is_running(worker) and not is_running(witness), "the job to exit")
    assert is_running(daemon)


@pytest.mark.parametrize(("command", "exit_code"), [("lock", 0), ("watch", -signal.SIGHUP)])
def test_daemon_started_after_sighup_keeps_running(start_job, command, exit_code):
    owner, processes = start_job(command, RELOADING_JOB.replace("ready", "$$"), 1)
    owner.send_signal(signal.SIGHUP)
    processes.append(daemon := psutil.Process(int(owner.stdout.readline())))
    assert (owner.wait(TIMEOUT_S), is_running(daemon)) == (exit_code, True)


@pytest.mark.parametrize("command", ["lock", "watch"])
def test_process_detached_after_the_commands_death_is_no_daemon(start_job, tmp_path, command):
    (tmp_path / "late.sh").write_text(f"sleep 0.5; : > {tmp_path}/finished")
    cleanup = f"while kill -0 $$; do :; done; setsid -f sh {tmp_path}/late.sh; exit"
    owner, _ = start_job(command, f"(trap '{cleanup}' TERM; echo $$; {IDLE}) 2>&- & wait", 1)
    owner.terminate()
    owner.wait(TIMEOUT_S)
    assert (tmp_path / "finished").exists()


@pytest.mark.parametrize("command", ["lock", "watch"])
def test_repeated_signal_is_forwarded(start_job, command):
    script = f"second() {{ echo second; exit; }}; trap 'trap second TERM; echo first' TERM; echo $$; {IDLE}"
    owner, _ = start_job(command, script, 1)
    for line in ("first\n", "second\n"):
        owner.terminate()
        assert owner.stdout.readline() == line
    owner.wait(TIMEOUT_S)


def test_signal_during_the_start_reaches_the_job(run_live):
    program = """if True:
        import runpy, signal, sys
        from concurrent.futures import ThreadPoolExecutor
        from danube_raft_cli.commands.job import Job
        pool, forward_signals = ThreadPoolExecutor(1), Job.forward_signals
        pool.submit(sys.stdin.readline)
        def forward_late(*arguments):
            pool.submit(signal.raise_signal, signal.SIGTERM).result()
            forward_signals(*arguments)
        Job.forward_signals = forward_late
        runpy.run_module("danube_raft_cli", run_name="__main__")
    """
    arguments = [sys.executable, "-c", program, "lock", "/early", "--", "sh", "-c", f"trap 'exit 8' TERM; echo; {IDLE}"]
    with subprocess.Popen(
        ["timeout", "-sKILL", "20", *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as owner:
        owner.communicate(owner.stdout.readline())
    assert owner.returncode == 8


def test_command_runs_although_a_variable_has_no_name(run_live):
    arguments = [*CLI, "lock", "/nameless", "--", "echo", "ran"]
    output = subprocess.check_output(arguments, env={**os.environ, "": "x"}, timeout=TIMEOUT_S)
    assert output == b"ran\n"


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root and setpriv")
def test_daemon_of_another_user_does_not_hold_the_lock(run_live, store):
    service = START_SERVICE.replace("setsid", "setpriv --reuid 65534 setsid")
    script = f"{service}; kill -0 $pid || kill $PPID; exec sleep 60"
    arguments = ["setpriv", "--bounding-set", "-kill", *CLI, "lock", "/other", "--", "sh", "-c", script]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as owner:
        daemon = psutil.Process(int(owner.stdout.readline()))
        try:
            assert (owner.wait(TIMEOUT_S), store.count("/other/"), is_running(daemon)) == (143, 0, True)
        finally:
            owner.kill()
            daemon.kill()


@pytest.mark.parametrize("cleanup", [":", "sleep 0.3"])
@pytest.mark.parametrize("command", ["lock", "watch"])
def test_worker_stopped_after_exit_code_0_is_reported(start_job, command, cleanup):
    script = f"trap '{cleanup}; exit 0' HUP; nohup sh -c 'echo $$; exec sleep 60' & wait"
    owner, (worker,) = start_job(command, script, 1)
    owner.send_signal(signal.SIGHUP)
    assert f"[{worker.pid}]" in owner.communicate(timeout=TIMEOUT_S)[1]
    assert not is_running(worker)


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("command", ["lock {} -- sh -c", "watch {} --initial --exec"])
@pytest.mark.parametrize("template", ["{}", "trap 'trap - TERM' TERM; ({}); exec sleep 5"], ids=["command", "subshell"])
def test_worker_orphaned_by_group_signal_is_no_daemon(run_live, store, tmp_path, command, signal_name, template):
    store.put(str(tmp_path), 1)
    script = template.format("setsid sh -c 'echo $$; exec sleep 60' & wait")
    arguments = [*CLI, *command.format(tmp_path).split(), script]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, start_new_session=True) as owner:
        worker = psutil.Process(int(owner.stdout.readline()))
        parent = worker.parent()
        owner.send_signal(signal.SIGSTOP)
        os.killpg(owner.pid, signal.Signals[signal_name])
        until(lambda: not is_running(parent), "the parent to exit")
        owner.send_signal(signal.SIGCONT)
        until(lambda: not is_running(worker), "the worker to exit")


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("command", ["lock", "watch"])
def test_worker_of_command_killed_with_its_owner_is_no_daemon(start_job, command, signal_name):
    owner, (parent, worker) = start_job(command, "setsid sh -c 'echo $PPID $$; exec sleep 60' & wait", 1)
    owner.send_signal(signal.SIGSTOP)
    parent.kill()
    until(lambda: not is_running(parent), "the command to exit")
    owner.send_signal(signal.Signals[signal_name])
    owner.send_signal(signal.SIGCONT)
    until(lambda: not is_running(worker), "the worker to exit")


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("command", ["lock", "watch"])
def test_worker_of_subshell_killed_with_its_owner_is_no_daemon(start_job, command, signal_name):
    script = "(setsid sh -c 'sleep 1; echo $PPID $$; exec sleep 60' & wait); exec sleep 60"
    owner, (parent, worker) = start_job(command, script, 1)
    owner.send_signal(signal.SIGSTOP)
    parent.kill()
    until(lambda: not is_running(parent), "the subshell to exit")
    owner.send_signal(signal.Signals[signal_name])
    owner.send_signal(signal.SIGCONT)
    until(lambda: not is_running(worker), "the worker to exit")


def test_worker_orphaned_during_the_listing_is_no_daemon(run_live):
    program = """if True:
        import os, psutil, runpy
        from danube_raft_cli.commands import job
        find_job = job.find_job
        def find_late(*arguments):
            job.find_job = find_job
            worker = psutil.Process(int(input()))
            os.kill(parent_pid := worker.ppid(), 9)
            while worker.ppid() == parent_pid:
                pass
            return find_job(*arguments)
        job.find_job = find_late
        runpy.run_module("danube_raft_cli", run_name="__main__")
    """
    script = """trap '' TERM; (setsid sh -c "echo \\$\\$; kill $PPID; exec sleep 2" & wait); exit 1"""
    arguments = ["timeout", "-sKILL", "20", sys.executable, "-c", program, "lock", "/late", "--", "sh", "-c", script]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as owner:
        worker = psutil.Process(int(owner.stdout.readline()))
        owner.stdin.write(b"%d\n" % worker.pid)
        assert (owner.wait(TIMEOUT_S), is_running(worker)) == (1, False)


@pytest.mark.parametrize("command", ["lock /fds -- sh -c", "watch /fds --initial --count 1 --exec"])
def test_job_inherits_exactly_the_callers_files(run_live, store, command):
    store.put("/fds", 1)
    line = f"{shlex.join(CLI)} {command} 'cat '<(echo x)'; ls /proc/$$/fd; :'"
    output = subprocess.check_output(["bash", "-c", line], text=True, timeout=TIMEOUT_S)
    assert output.split() == ["x", "0", "1", "2", "63"]


def test_events_share_a_launcher_until_one_leaves_a_process(run_live, store, spawn_cli):
    for key in "abc":
        store.put(f"/shared/{key}", 1)
    script = "echo $PPID; case $DANUBE_RAFT_EVENT_KEY in *b) sleep 60 >&- 2>&- & echo $!;; *c) kill $PPID;; esac"
    owner = spawn_cli("watch", "/shared/", "--prefix", "--initial", "--exec", script)
    first, second, pid, third = map(int, owner.communicate(timeout=TIMEOUT_S)[0].split())
    assert is_running(psutil.Process(pid))
    os.kill(pid, signal.SIGKILL)
    assert first == second != third


@pytest.mark.parametrize("helper", ["guard", "launcher"])
def test_killed_helper_of_watch_leaves_no_process(start_job, tmp_path, helper):
    owner, processes = start_job("watch", write_tree(tmp_path, 4))
    find_helper(owner, f"dr-job-{helper}").kill()
    assert owner.wait(TIMEOUT_S) == 1
    assert not any(map(is_running, processes))


def test_handler_stops_watch_by_signaling_its_parent(start_job):
    owner, _ = start_job("watch", "kill $PPID", 0)
    assert owner.wait(TIMEOUT_S) == -signal.SIGTERM


def test_terminal_input_ctrl_z_and_ctrl_c_reach_the_job(run_live, tmp_path):
    script = tmp_path / "job.sh"
    script.write_text(
        "trap 'exit 9' INT; (timeout 60 sleep 60 & echo \"ids $$ $! .\")\n"
        'read -r line; echo "got $line"; read -r line </dev/tty; echo "got $line"; read -r line'
    )
    terminal, device = os.openpty()
    shell = subprocess.Popen(
        ["setsid", "--ctty", "bash", "--norc", "--noediting", "+o", "history", "-i"],
        stdin=device,
        stdout=device,
        stderr=device,
        env=os.environ | {"LC_ALL": "C"},
    )

    def type_until(keys, expected):
        os.write(terminal, keys.encode())
        output = ""
        while expected not in output:
            assert select.select([terminal], [], [], TIMEOUT_S)[0], output
            output += os.read(terminal, 4_096).decode()
        return output

    try:
        line = shlex.join([*CLI, "lock", str(tmp_path), "--", "sh", str(script)])
        ids = type_until(f"{line}\n", " .\r").rpartition("ids ")[2].split()[:2]
        command, worker = (psutil.Process(int(pid)) for pid in ids)
        type_until("one\n", "got one")
        type_until("\x1a", "Stopped")
        until(lambda: command.status() == psutil.STATUS_STOPPED, "the command to be suspended")
        type_until('fg; echo "code $?"\ntwo\n', "got two")
        until(lambda: command.status() == psutil.STATUS_SLEEPING, "the command to read")
        type_until("\x03", "code 9")
        assert not is_running(worker)
        # `timeout` moves to its own process group, which the terminal does not signal.
        script.write_text("trap 'exit 8' INT; echo started; while :; do sleep 0.05; done")
        type_until(f'{line.replace(" -- ", " -- timeout 60 ")}; echo "code $?"\n', "started")
        type_until("\x03", "code 8")
    finally:
        os.close(device)
        os.close(terminal)
        shell.wait(TIMEOUT_S)
