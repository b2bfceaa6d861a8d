"""Memory limits, read from copies of the kernel's files."""

import os
import resource

import pytest

from danube_raft.node.system.memory import MIN_SURVEY_INTERVAL_S, MemoryLimit, NodeMemory, SystemMemory, read_counters
from tests.node.system.kernel_files import write_files

V1_UNLIMITED = 9223372036854771712


@pytest.fixture(autouse=True)
def resource_limits(monkeypatch):
    limits = {}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY),) * 2)
    return limits


def make_system(tmp_path, cgroups="", mounts=()):
    """A host with 1,024,000 bytes of RAM, half of it available. `mounts` are (root, directory, type, options)."""
    mountinfo = ["22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw"] + [
        f"30 22 0:26 {root} {tmp_path}/{directory} rw shared:4 - {file_system} cgroup {options}"
        for root, directory, file_system, options in mounts
    ]
    write_files(tmp_path / "proc", {"meminfo": "MemTotal: 1000 kB\nMemAvailable: 500 kB", "vmstat": "oom_kill 7"})
    write_files(tmp_path / "proc/self", {"cgroup": cgroups, "mountinfo": "\n".join(mountinfo)})
    return SystemMemory(tmp_path / "proc")


def write_v2_cgroup(path, limit, used, stat="", high="max"):
    write_files(path, {"memory.max": limit, "memory.high": high, "memory.current": used, "memory.stat": stat})


def write_v1_cgroup(path, limit, inherited_limit, used):
    stat = f"cache 9999\nhierarchical_memory_limit {inherited_limit}\ntotal_rss {used - 10}\ntotal_shmem 10"
    write_files(path, {"memory.limit_in_bytes": limit, "memory.stat": stat})


def test_host_without_other_limits_is_limited_by_ram(tmp_path):
    system = make_system(tmp_path)
    assert system.read_limit() == MemoryLimit(1_024_000, "RAM", 512_000)
    assert system.count_oom_kills() == 7


def test_limit_is_unknown_without_procfs(tmp_path):
    assert SystemMemory(tmp_path).read_limit() is None
    assert SystemMemory(tmp_path).count_oom_kills() == 0


def test_ram_is_the_limit_if_procfs_shows_only_processes(tmp_path):
    (tmp_path / "self").mkdir()
    limit = SystemMemory(tmp_path).read_limit()
    assert (limit.source, limit.free_bytes) == ("RAM", None)
    assert limit.limit_bytes >= SystemMemory().read_limit().limit_bytes


def test_real_host_has_a_limit_and_free_memory():
    limit = SystemMemory().read_limit()
    assert 1 << 20 < limit.free_bytes < limit.limit_bytes


def test_v2_limit_is_lowest_of_ancestors_and_page_cache_is_free(tmp_path):
    system = make_system(tmp_path, "0::/outer/inner", [("/", "v2", "cgroup2", "rw")])
    write_v2_cgroup(tmp_path / "v2/outer", 10_000, 9_000, "anon 8700\ninactive_file 200\nactive_file 100")
    write_v2_cgroup(tmp_path / "v2/outer/inner", "max", 5_000)
    assert system.read_limit() == MemoryLimit(10_000, "cgroup", 1_300)
    write_v2_cgroup(tmp_path / "v2/outer/inner", 6_000, 5_500)
    assert system.read_limit() == MemoryLimit(6_000, "cgroup", 500)
    write_v2_cgroup(tmp_path / "v2/outer/inner", 6_000, 1_000, high=4_000)
    assert system.read_limit() == MemoryLimit(4_000, "cgroup", 1_300)


def test_v1_limit_is_read_on_a_host_that_mounts_both_versions(tmp_path):
    mounts = [("/", "v2", "cgroup2", "rw"), ("/", "cpu", "cgroup", "rw,cpu"), ("/", r"v\0401", "cgroup", "rw,memory")]
    system = make_system(tmp_path, "4:memory:/outer/inner\n1:cpu:/\n0::/", mounts)
    write_v1_cgroup(tmp_path / "v 1/outer/inner", V1_UNLIMITED, V1_UNLIMITED, 2_000)
    assert system.read_limit().source == "RAM"
    write_v1_cgroup(tmp_path / "v 1/outer", 10_000, 10_000, 9_000)
    write_v1_cgroup(tmp_path / "v 1/outer/inner", V1_UNLIMITED, 10_000, 2_000)
    assert system.read_limit() == MemoryLimit(10_000, "cgroup", 1_000)


def test_v1_container_inherits_limit_of_an_unmounted_ancestor(tmp_path):
    system = make_system(tmp_path, "4:memory:/docker/abc", [("/docker/abc", "v1", "cgroup", "rw,memory")])
    write_v1_cgroup(tmp_path / "v1", V1_UNLIMITED, 8_000, 3_000)
    write_files(tmp_path / "v1", {"memory.oom_control": "oom_kill_disable 0\noom_kill 2"})
    assert system.read_limit() == MemoryLimit(8_000, "cgroup", 5_000)
    assert system.count_oom_kills() == 2


@pytest.mark.parametrize("name", ["RLIMIT_AS", "RLIMIT_DATA"])
def test_resource_limit_applies_if_it_is_the_lowest(monkeypatch, tmp_path, resource_limits, name):
    resource_limits[getattr(resource, name)] = 9_000
    used_bytes = {"VmData" if name == "RLIMIT_DATA" else "VmSize": 2_000}
    monkeypatch.setattr("danube_raft.node.system.memory.read_process_memory_bytes", lambda name, _: used_bytes[name])
    assert make_system(tmp_path).read_limit() == MemoryLimit(9_000, name, 7_000)


def test_kernel_file_with_invalid_utf8_is_parsed(tmp_path):
    """The kernel truncates a process name, even in the middle of a character."""
    (tmp_path / "status").write_bytes(b"Name:\tgr\xc3\nVmRSS:\t  12 kB\n")
    assert read_counters(tmp_path / "status") == {"VmRSS": 12}


def test_limit_of_another_process_comes_from_its_cgroup(tmp_path):
    make_system(tmp_path, "0::/shell", [("/", "v2", "cgroup2", "rw")])
    write_v2_cgroup(tmp_path / "v2/etcd.service", 10_000, 9_000)
    write_files(tmp_path / "proc/1", {"cgroup": "0::/etcd.service"})
    assert SystemMemory(tmp_path / "proc", pid=1).read_limit() == MemoryLimit(10_000, "cgroup", 1_000)
    write_files(tmp_path / "proc/1", {"cgroup": "0::/../etcd.service"})
    assert SystemMemory(tmp_path / "proc", pid=1).read_limit().source == "RAM"


def test_node_memory_counts_its_own_processes_and_shared_pages_once(tmp_path):
    def write_process(pid, name, private_kib):
        rollup = f"Rss: 9000 kB\nShared_Dirty: 500 kB\nPrivate_Clean: 70 kB\nPrivate_Dirty: {private_kib} kB"
        status = f"VmRSS: 9000 kB\nRssAnon: {500 + private_kib} kB"
        write_files(tmp_path / str(pid), {"comm": name, "smaps_rollup": rollup, "status": status})

    write_files(tmp_path / "self", {"status": "VmRSS: 9000 kB\nRssAnon: 1000 kB"})
    write_process(os.getpid(), "dr-kv", 500)
    write_process("supervisor", "python", 1)
    write_process("log", "dr-log", 20)
    write_process("sidecar", "fluent-bit", 4_000)
    write_files(tmp_path / "withheld", {"comm": "dr-etcd", "status": "RssAnon: 600 kB"})
    write_files(tmp_path / "supervisor/task/1", {"children": f"{os.getpid()} sidecar exited "})
    write_files(tmp_path / "supervisor/task/2", {"children": "log withheld "})
    now_s = 0
    memory = NodeMemory("supervisor", tmp_path, lambda: now_s)
    assert memory.read_used_bytes() == 1_021 * 1_024

    write_files(tmp_path / "self", {"status": "RssAnon: 2000 kB"})
    write_process("log", "dr-log", 30)
    write_process("exited", "dr-consensus", 100)
    assert memory.read_used_bytes() == 2_031 * 1_024
    now_s = MIN_SURVEY_INTERVAL_S
    assert memory.read_used_bytes() == 2_131 * 1_024

    assert memory.read_transit_bytes() == 0
    write_files(tmp_path / "withheld", {"status": "RssAnon: 102400 kB"})
    assert memory.read_transit_bytes() == 36 << 20
