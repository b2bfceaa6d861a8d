"""`--check` takes the flags, variables and limits from a real etcd that runs in its own namespaces and cgroups."""

import os
import resource
import subprocess
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from danube_raft.config import MIB
from danube_raft.errors import ConfigInvalid
from danube_raft.node.system.child_process import fork_child
from danube_raft_cli.etcd_command import check as check_module
from danube_raft_cli.etcd_command import running_etcd
from danube_raft_cli.etcd_command.running_etcd import RunningEtcd
from tests.cli.etcd_command.obstacles import assert_obstacles
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, format_flags
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.host.cgroups import in_cgroups, new_cgroup, own_cgroup
from tests.support.host.namespaces import needs_namespaces
from tests.support.host.other_user import USER, needs_root
from tests.support.nodes.real_node import START_S
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.skip_policy import NO_CGROUPS, NO_NAMESPACES

pytestmark = pytest.mark.process
SECRET = "s3cr3t"
ON_WRITABLE_LAYER = """
mkdir layer; mount -t tmpfs tmpfs layer; cd layer; mkdir -p snapshots/1/fs work root
mount -t overlay overlay -o "lowerdir=/,upperdir=$PWD/snapshots/1/fs,workdir=$PWD/work" root
cd root; mkdir old; touch program; mount --bind "$0" program; pivot_root . old
exec /program "$@"
"""


def check(*arguments, prefix=()):
    """Returns the output, and its obstacles."""
    result = run_warm([*prefix, *DANUBE_RAFT, "--check", *arguments], timeout=START_S, cwd="/")
    obstacles = [line for line in result.stdout.splitlines() if line.startswith("obstacle: ")]
    assert (result.returncode, result.stderr) == (int(bool(obstacles)), ""), result.stdout
    return result.stdout, obstacles


def require_namespaces(*command):
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip(NO_NAMESPACES)


@pytest.fixture
def cgroups():
    """By controller, a new cgroup in a new parent."""
    with ExitStack() as stack:
        cgroups = {}
        for controller in ("memory", "pids"):
            own = own_cgroup(controller)
            if own is None or not os.access(own, os.W_OK):
                pytest.skip(NO_CGROUPS)
            parent = stack.enter_context(new_cgroup(own, f"danube-raft-check-{os.getpid()}"))
            cgroups[controller] = stack.enter_context(new_cgroup(parent, "etcd"))
        yield cgroups


@pytest.fixture
def host(tmp_path):
    with Hosts(tmp_path, 1) as (host,):
        yield host


@pytest.mark.parametrize(("data_mb", "limit_mib"), [(9, 128), pytest.param(100, 256, marks=pytest.mark.nightly)])
def test_data_must_fit_the_memory_limit_of_etcd(cgroups, host, data_mb, limit_mib):
    host.start(etcd_program(ETCD_VERSIONS[-1]))
    host.await_serving()
    for number in range(data_mb):
        host.put(f"large{number}", "x" * 1_000_000)
    # A physical compaction makes etcd commit its batch.
    host.call("kv/compaction", revision=host.put("last", "")["header"]["revision"], physical=True)
    # What etcd has allocated so far is not charged to its new cgroup, so the limits cannot kill it.
    cgroup, flag = cgroups["memory"], f"--data-dir={host.data_dir}"
    (cgroup / "cgroup.procs").write_text(str(host.process.pid))
    (cgroup.parent / "memory.limit_in_bytes").write_text(str(limit_mib * MIB))
    assert_obstacles(check(flag)[1], f"has a limit of {limit_mib} MiB")
    (cgroup / "memory.limit_in_bytes").write_text(str(64 * MIB))
    assert_obstacles(check(flag)[1], "64 MiB (cgroup) is too low even for an empty node", "has a limit of 64 MiB")


def test_threads_and_open_files_must_fit_the_limits_of_etcd(cgroups, host):
    host.start(*in_cgroups(cgroups.values(), [etcd_program(ETCD_VERSIONS[-1])]))
    host.await_serving()
    flag = f"--data-dir={host.data_dir}"
    resource.prlimit(host.process.pid, resource.RLIMIT_NOFILE, (500, 500))
    (cgroups["pids"] / "pids.max").write_text("32")
    output, obstacles = check(flag)
    assert_obstacles(obstacles, "a node needs 64 processes and threads, but the limit leaves 32 (pids.max of 32)")
    assert "350 etcd clients fit the limit of 500" in output
    (cgroups["pids"] / "pids.max").write_text("64")
    assert check(flag)[1] == []
    (cgroups["pids"].parent / "pids.max").write_text("40")
    assert_obstacles(check(flag)[1], "pids.max of 40")


@needs_namespaces
def test_check_takes_everything_from_an_etcd_that_a_shell_has_started(host, tmp_path):
    container = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    require_namespaces(*container, "true")
    flags, host.flags = host.flags | {"data-dir": host.name}, {}
    (tmp_path / "etcd.yaml").write_text("".join(f"{name}: {value}\n" for name, value in flags.items()))
    variables = {"ETCD_CONFIG_FILE": "etcd.yaml", "DANUBE_RAFT_CONNECTIONS_MAX": "77"}
    secrets = dict.fromkeys(("ETCD_ROOT_PASSWORD", "DANUBE_RAFT_PASSWORD", "AWS_SECRET_ACCESS_KEY"), SECRET)
    host.start(*container, "sh", "-c", f"{etcd_program(ETCD_VERSIONS[-1])}; exit", **variables, **secrets)
    host.await_serving()
    (shell,) = psutil.Process(host.process.pid).children()
    output, obstacles = check(prefix=("nsenter", f"--target={shell.pid}", "--pid", "--mount"))
    assert obstacles == []
    assert f"holds member {host.name} " in output
    assert "77 etcd clients fit" in output
    assert SECRET not in output


@needs_namespaces
def test_data_directory_without_a_volume_is_the_only_obstacle(host):
    require_namespaces("unshare", "--mount", "true")
    host.start("unshare", "--mount", "sh", "-ec", ON_WRITABLE_LAYER, etcd_program(ETCD_VERSIONS[-1]))
    host.await_serving()
    obstacles = check(*format_flags(host.flags))[1]
    assert_obstacles(obstacles, f"the data directory {host.data_dir} is not on a volume")


@needs_namespaces
def test_volume_that_the_check_lacks_is_the_only_obstacle(host):
    require_namespaces("unshare", "--mount", "true")
    script = f'mkdir {host.name}; mount -t tmpfs tmpfs {host.name}; exec "$0" "$@"'
    host.start("unshare", "--mount", "sh", "-ec", script, etcd_program(ETCD_VERSIONS[-1]))
    host.await_serving()
    assert_obstacles(check(f"--data-dir={host.data_dir}")[1], "--volumes-from")


@pytest.mark.parametrize(("pids", "text"), [((), "cannot find a running etcd"), ((5, 6), "processes 5, 6")])
def test_check_without_flags_needs_exactly_one_etcd(monkeypatch, tmp_path, pids, text):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(check_module, "list_running_etcds", lambda: list(map(RunningEtcd, pids)))
    with pytest.raises(ConfigInvalid, match=text):
        check_module.choose_etcd([])
    assert check_module.choose_etcd(["--name=own"]) is None
    monkeypatch.setenv("ETCD_NAME", "own")
    assert check_module.choose_etcd([]) is None


@pytest.mark.parametrize(("is_in_container", "shares_root"), [(False, False), (True, True), (True, False)])
def test_new_container_keeps_the_working_directory_of_its_image(monkeypatch, tmp_path, is_in_container, shares_root):
    monkeypatch.chdir("/")
    monkeypatch.setattr(running_etcd, "is_on_container_layer", lambda _: is_in_container)
    monkeypatch.setattr(Path, "samefile", lambda *_: shares_root)
    monkeypatch.setattr(RunningEtcd, "_read_launch", lambda _: (["etcd"], [], tmp_path))
    RunningEtcd(os.getpid()).adopt()
    assert Path.cwd() == (Path("/") if is_in_container and not shares_root else tmp_path)


@needs_root
def test_check_becomes_the_user_of_etcd_and_takes_only_its_settings(monkeypatch):
    def adopt():
        # Whether that user can read this checkout is not the subject.
        monkeypatch.setattr(os, "access", lambda *_: True)
        arguments = RunningEtcd(process.pid).adopt()
        identity = os.getresuid(), os.getresgid(), os.getgroups()
        assert (arguments, identity) == (["-"], ((USER.pw_uid,) * 3, (USER.pw_gid,) * 3, [4]))
        assert [os.environ.get(name) for name in variables] == ["one", "own", None]
        return 0

    variables = {"ETCD_NAME": "one", "DANUBE_RAFT_LOG_LEVEL": "debug", "LD_AUDIT_TRAIL": "x"}
    monkeypatch.setenv("DANUBE_RAFT_LOG_LEVEL", "own")
    identity = {"user": USER.pw_uid, "group": USER.pw_gid, "extra_groups": [4]}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["cat", "-"], env=variables, cwd="/", **pipes, **identity) as process:
        process.stdin.write(b"\n")
        process.stdout.readline()
        assert os.waitpid(fork_child(adopt), 0)[1] == 0
