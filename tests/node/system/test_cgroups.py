"""The cgroups of a process in another container, read from imitations of the kernel's files."""

import pytest

from danube_raft.node.system.cgroups import TaskLimit, Visibility, find_cgroups, read_task_limit
from danube_raft.node.system.memory import SystemMemory
from tests.node.system.kernel_files import write_files
from tests.support.host.other_user import as_user, needs_root, public_directory

PID = 7
FILE_SYSTEMS = {1: "cgroup cgroup rw,memory,pids", 2: "cgroup2 cgroup2 rw"}


def write_cgroup(path, version, max_tasks, task_count, memory_bytes):
    files = {"pids.max": max_tasks, "pids.current": task_count}
    if version == 1:
        files |= {"memory.limit_in_bytes": memory_bytes, "memory.stat": f"hierarchical_memory_limit {memory_bytes}"}
    else:
        files |= {"cgroup.type": "domain", "memory.max": memory_bytes}
    write_files(path, files)


def write_proc(directory, version, cgroup, own_root, container_root):
    """The reader mounts the cgroup `own_root` at `own`, and the container of PID mounts its own cgroup."""
    mount = f"30 22 0:26 {{}} {{}} ro - {FILE_SYSTEMS[version]}"
    lines = f"4:memory,pids:{cgroup}\n0::/" if version == 1 else f"0::{cgroup}"
    write_files(directory / "proc/self", {"mountinfo": mount.format(own_root, directory / "own")})
    write_files(directory / f"proc/{PID}", {"cgroup": lines, "mountinfo": mount.format(container_root, "/cgroup")})
    return directory / "proc"


@pytest.mark.parametrize("version", [1, 2])
def test_limits_of_parents_count_where_the_whole_hierarchy_is_mounted(tmp_path, version):
    proc_dir = write_proc(tmp_path, version, "/pod/etcd", "/", "/pod/etcd")
    write_files(tmp_path / "own", {"release_agent": ""} if version == 1 else {})
    write_cgroup(tmp_path / "own/pod", version, 100, 90, 5_000)
    write_cgroup(tmp_path / "own/pod/etcd", version, 50, 10, 9_000)
    cgroups = find_cgroups("pids", PID, proc_dir)
    assert (cgroups.visibility, read_task_limit(cgroups)) == (Visibility.ALL, TaskLimit(100, 90))
    assert SystemMemory(proc_dir, PID).read_limit().limit_bytes == 5_000


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("cgroup", "own_root"),
    [("/docker/etcd", "/docker/check"), ("/../etcd", "/"), ("/../etcd", "/../..")],
    ids=["no namespace", "namespace", "namespace and host's mount"],
)
def test_cgroup_of_another_container_is_read_through_its_root(tmp_path, version, cgroup, own_root):
    proc_dir = write_proc(tmp_path, version, cgroup, own_root, cgroup)
    for decoy in ("own", "etcd"):
        write_cgroup(tmp_path / decoy, version, 1, 1, 1)
    assert find_cgroups("pids", PID, proc_dir) == ([], Visibility.NONE)
    write_cgroup(proc_dir / f"{PID}/root/cgroup", version, 32, 10, 9_000)
    cgroups = find_cgroups("pids", PID, proc_dir)
    assert (cgroups.visibility, read_task_limit(cgroups)) == (Visibility.WITHOUT_ANCESTORS, TaskLimit(32, 10))
    assert SystemMemory(proc_dir, PID).read_limit().limit_bytes == 9_000


@pytest.mark.parametrize("version", [1, 2])
def test_host_that_is_a_container_hides_the_cgroups_around_it(tmp_path, version):
    proc_dir = write_proc(tmp_path, version, "/etcd.service", "/", "/")
    for name in ("own", "own/etcd.service"):
        write_cgroup(tmp_path / name, version, "max", 10, 9_000)
    cgroups = find_cgroups("pids", PID, proc_dir)
    assert (cgroups.visibility, read_task_limit(cgroups)) == (Visibility.UP_TO_OWN_CONTAINER, None)


def test_kernel_without_the_controller_hides_no_limit(tmp_path):
    write_files(tmp_path / str(PID), {"cgroup": "1:cpu:/etcd"})
    assert find_cgroups("pids", PID, tmp_path) == ([], Visibility.ALL)


@needs_root
def test_mount_that_the_user_may_not_enter_is_no_error():
    with public_directory() as directory:
        proc_dir = write_proc(directory, 2, "/etcd", "/", "/")
        write_files(proc_dir / "self", {"cgroup": "0::/etcd"})
        write_cgroup(directory / "own/etcd", 2, 32, 10, 9_000)
        for path in (proc_dir, *proc_dir.rglob("*")):
            path.chmod(0o755)
        (directory / "own").chmod(0o700)
        with as_user():
            assert find_cgroups("pids", 0, proc_dir).directories[0] == directory / "own/etcd"
            assert find_cgroups("pids", PID, proc_dir).visibility == Visibility.NONE
