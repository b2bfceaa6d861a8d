"""Forecasts whether a node will start in the place of an etcd that may still be running (`danube-raft-etcd --check`).

- It follows the steps of `start.py`, and calls their `check_…` functions. A rule of the start belongs there.
- It changes nothing: it leaves no file, listens on no port, and holds no lock beyond an instant.
- A failed step is recorded, and the steps that do not depend on it still run.
- What the running etcd holds is no obstacle: its lock, its ports, its memory and its threads.
- The node inherits etcd's limits from their launcher. A limit of a running etcd that cannot be seen is an obstacle.
"""

from __future__ import annotations

import fcntl
import os
import re
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil

from danube_raft.config import MIB, WILDCARD_HOSTS, Config, normalize_addresses
from danube_raft.config.etcd_urls import LISTEN_SETTINGS
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.config.peer_urls import check_can_start_empty, list_dial_addresses
from danube_raft.errors import Fatal
from danube_raft.etcd.files.member_dir import MemberDirReport
from danube_raft.etcd.swap import forecast
from danube_raft.etcd.swap.handler import list_member_urls
from danube_raft.etcd.swap.phase import list_other_addresses
from danube_raft.launch.start import check_port_is_free, check_prerequisites, resolve_config
from danube_raft.net import has_valid_host, lookup
from danube_raft.node.boot import read_cluster_keys
from danube_raft.node.certificate_check import find_certificate_obstacles
from danube_raft.node.key_delivery.channel import NotListening, connect, is_local_connection
from danube_raft.node.key_delivery.listeners import fetch_etcd_cluster
from danube_raft.node.memory_budget import OVERHEAD_BYTES, apply_limit_setting
from danube_raft.node.system.cgroups import Visibility, find_cgroups, read_kernel_text, read_task_limit
from danube_raft.node.system.descriptors import max_etcd_connections
from danube_raft.node.system.memory import MemoryLimit, SystemMemory, read_counters
from danube_raft.node.system.syscall_filter import check_syscall_filter, check_unit_syscall_filter
from danube_raft.node.transport.client_port import resolve_listen_address
from danube_raft.storage import store_migration
from danube_raft.storage.converted_dir import ConvertedDir, nearest_existing_path
from danube_raft.storage.data_dir import DataDir, locate_store
from danube_raft.storage.etcd_fence import DATABASE, has_etcd_data
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.ownership import user_name
from danube_raft.wire.address import split_host_port

ETCD_RESERVED_DESCRIPTORS = 150
"""Each listener of etcd accepts this many clients fewer than the limit on open files."""
MIN_TASK_COUNT = 64
"""A node has 44 processes and threads with any number of cores or peers, and no more while it converts.

The rest is for threads that start on demand: up to 6 resolve the peers' names, up to 4 hash passwords (one for every
two cores), and others run background jobs.
"""
MIN_MEMORY_BYTES = 128 * MIB
"""An empty node with an etcd port cannot serve at 100 MiB, and serves at 112 MiB. The rest is a margin."""


@dataclass
class Findings:
    """The result of a check."""

    facts: list[str] = field(default_factory=list)
    """What was examined."""
    warnings: list[str] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)
    """Why the swap would fail, each with its remedy."""

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Record a Fatal error as an obstacle, and continue after the block."""
        try:
            yield
        except Fatal as error:
            self.obstacles.append(error.message)


class _Occupant(NamedTuple):
    """The etcd or the node that runs on the data directory."""

    pid: int
    """0 if the process is not visible, as from another container."""

    def may_listen_on(self, port: int) -> bool:
        """False only if the sockets of the process and its children are visible, and none has the port."""
        with suppress(psutil.Error, OSError):
            if self.pid:
                parent = psutil.Process(self.pid)
                processes = (parent, *parent.children(recursive=True))
                return any(link.laddr[1:] == (port,) for each in processes for link in each.net_connections("tcp"))
        return True

    def count_clients(self, ports: set[str]) -> int:
        """Count the connections that the process has accepted on these ports; 0 if its sockets are not visible."""
        with suppress(psutil.Error, OSError):
            links = psutil.Process(self.pid).net_connections("tcp") if self.pid else []
            return sum(1 for link in links if link.laddr and link.raddr and str(link.laddr[1]) in ports)
        return 0


def check_swap(config: Config, findings: Findings, client_certificate: str = "") -> None:
    """Add to `findings` what a start with these settings would meet."""
    guard = findings.guard
    data_dir = ConvertedDir(config.data_dir, config.etcd_wal_dir)
    with guard():
        config = resolve_config(config, umask=0o077)
    with guard():
        check_prerequisites(config)
        # Another key file may be a pipe, which can be read only once.
        if config.has_key_delivery:
            read_cluster_keys(config)

    occupant = _find_occupant(data_dir)
    report = None
    with guard():
        _check_permissions(data_dir, findings)
    with guard():
        report = _check_layout(config, data_dir, occupant, findings)
    with suppress(OSError):
        _describe_log_disk(data_dir, findings)

    _check_listeners(config, occupant, findings)
    with guard():
        check_syscall_filter()
        if occupant is not None:
            check_unit_syscall_filter(occupant.pid)

    obstacle_count = len(findings.obstacles)
    with guard():
        _check_certificates(config, report, client_certificate, findings)
    # With an unusable certificate, every peer would appear to be down.
    can_query_peers = len(findings.obstacles) == obstacle_count

    _check_limits_are_visible(occupant, findings)
    _check_open_files(config, occupant, findings)
    _check_task_limit(occupant, findings)
    memory_limit = _check_memory_limit(config, occupant, findings)

    if report is not None:
        with guard():
            _check_peers(config, report, occupant, findings, can_query_peers=can_query_peers)
        with guard():
            data = forecast.forecast_data(config, data_dir.member_dir, report, memory_limit, occupant is not None)
            findings.facts.append(f"data: {data.summary}")
            findings.warnings += data.warnings
            findings.obstacles += [error.message for error in data.obstacles]


# ---------------------------------------------------------------- the directory


def _check_permissions(data_dir: ConvertedDir, findings: Findings) -> None:
    with suppress(OSError):
        owner = data_dir.path.stat().st_uid
        if owner != os.geteuid():
            findings.warnings.append(
                f"{data_dir.path} belongs to user {user_name(owner)}, but the permissions were checked for user "
                f"{user_name(os.geteuid())}: run the check as the user that runs etcd"
            )
    data_dir.check_is_writable()


def _find_occupant(data_dir: ConvertedDir) -> _Occupant | None:
    """etcd locks its database, and a node its store. Both wait for a lock that is held for an instant."""
    for path in (data_dir.member_dir / DATABASE, data_dir.store.path / "lock", data_dir.path / "lock"):
        try:
            with path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _Occupant(find_lock_holder(path))
        except PermissionError:
            return _Occupant(0)
        except OSError:
            continue
    return None


def find_lock_holder(path: Path) -> int:
    """Return the process that has locked a file; 0 if none is visible.

    On some file systems, /proc/locks and `stat` report different devices, so the open files decide.
    """
    with suppress(OSError):
        pattern = rf"^\d+: FLOCK +\w+ +WRITE +(\d+) \w+:\w+:{path.stat().st_ino} "
        for pid in re.findall(pattern, Path("/proc/locks").read_text(), re.MULTILINE):
            try:
                for link in Path("/proc", pid, "fd").iterdir():
                    with suppress(FileNotFoundError):
                        if link.samefile(path):
                            return int(pid)
            except PermissionError:
                return int(pid)
    return 0


def _check_layout(
    config: Config, data_dir: ConvertedDir, occupant: _Occupant | None, findings: Findings
) -> MemberDirReport | None:
    """Return the report on etcd's files, if a start would convert them. Raises Fatal."""
    data_dir.check_wal_dir()
    subject = f"data directory: {data_dir.path}"

    if data_dir.needs_conversion() and has_etcd_data(data_dir.member_dir):
        with findings.guard(), convert_os_errors(data_dir.path, "read"):
            store_migration.check_etcd_data_is_current(data_dir)
        report = forecast.read_report(data_dir.member_dir, data_dir.wal_dir)
        state = "stopped" if occupant is None else "running"
        findings.facts.append(f"{subject} holds member {report.label} of etcd, which is {state}")
        forecast.check_report(report, occupant is not None, findings.guard)
        if report.is_index_lazy:
            findings.warnings.append(
                "etcd 3.4 records its progress only with a change of keys: stop its clients and put any key before "
                "you stop it, or the conversion may be unable to prove that the database is complete"
            )
        return report

    if data_dir.needs_conversion():
        findings.facts.append(f"{subject} holds an incomplete conversion, which the next start resumes")
    elif data_dir.is_new_member():
        findings.warnings.append(
            f"{data_dir.path} holds no data, so the node would start as a new member. If etcd has data, check the "
            "data directory, the working directory and the volume"
        )
        if config.expect_data:
            DataDir(locate_store(config.data_dir)).check_has_data()
        data_dir.check_can_create_store_dir()
        check_can_start_empty(config)
    else:
        if data_dir.is_new():
            data_dir.check_can_create_store_dir()
        findings.facts.append(f"{subject} already belongs to danube-raft, so nothing is left to convert")
    return None


def _describe_log_disk(data_dir: ConvertedDir, findings: Findings) -> None:
    """A link or a mount point can give etcd's WAL its own disk too. Raises OSError."""
    log_path = data_dir.store.log_path
    wal_dir = data_dir.wal_dir or data_dir.member_dir / "wal"
    log_place = nearest_existing_path(log_path).resolve()
    wal_place = nearest_existing_path(wal_dir).resolve()

    findings.facts.append(f"log: {log_path}, on {_describe_disk(log_place)}")
    if log_place.stat().st_dev != wal_place.stat().st_dev:
        findings.warnings.append(
            f"etcd's WAL is on {_describe_disk(wal_place)}, but the node will fsync its log on "
            f"{_describe_disk(log_place)}. To keep the WAL's disk, move {data_dir.member_dir} there while etcd is "
            "stopped, and leave a link in its place"
        )


def _describe_disk(path: Path) -> str:
    devices = {Path(each.mountpoint): each.device or each.fstype for each in psutil.disk_partitions(all=True)}
    mount_point = next((each for each in (path, *path.parents) if each in devices), None)
    return f"{devices[mount_point]} (mounted at {mount_point})" if mount_point else f"the disk of {path}"


# ---------------------------------------------------------------- addresses


def _check_listeners(config: Config, occupant: _Occupant | None, findings: Findings) -> None:
    listeners = [("raft_listen", resolve_listen_address(address)) for address in config.raft_listen_addresses]
    if config.has_client_port:
        listeners.append(("client_listen", resolve_listen_address(config.client_listen)))
    if config.health_listen:
        listeners.append(("health_listen", config.health_listen))
    for name in LISTEN_SETTINGS:
        for url in config.parse_etcd_urls(name):
            if not url.is_unix:
                listeners.append((name, url.address))
            elif not os.access(Path(url.address).parent, os.W_OK | os.X_OK, effective_ids=True):
                findings.obstacles.append(
                    f"cannot create the socket {url.address} ({name}): let this user write to its directory"
                )

    for name, address in dict.fromkeys(listeners):
        try:
            check_port_is_free(name, address, lambda port: occupant is not None and occupant.may_listen_on(port))
        except Fatal as error:
            findings.obstacles.append(
                f"{error.message}. Specify an address of this host, and a port that is free or that the etcd of this "
                "data directory uses"
            )
    findings.facts.append(f"listen addresses: {', '.join(dict.fromkeys(address for _, address in listeners))}")


def _check_peers(
    config: Config,
    report: MemberDirReport,
    occupant: _Occupant | None,
    findings: Findings,
    *,
    can_query_peers: bool = False,
) -> None:
    addresses = list_other_addresses(config, report)
    for address in addresses:
        dial_addresses = list_dial_addresses(address, list_member_urls(report))
        findings.obstacles += [
            f"the peer address {each} has no valid host name; correct it with `etcdctl member update`"
            for each in dial_addresses
            if not has_valid_host(each)
        ]

        failures = []
        for dial_address in dial_addresses:
            failure = _describe_peer_failure(config, report, dial_address, can_query=can_query_peers)
            if not failure:
                break
            failures.append(failure)
        else:
            # Once this member is stopped, the others are probably stopped too.
            is_obstacle = occupant is not None or not any(map(lookup, dial_addresses))
            messages = findings.obstacles if is_obstacle else findings.warnings
            messages.append(
                f"the member at {', and '.join(failures)}. The conversion waits for all members, so start it "
                "with its data, correct its URL with `etcdctl member update`, or remove it with `etcdctl member remove`"
            )

    findings.facts.append(f"peers: {', '.join(addresses) or 'none'}; this member is {config.raft_address}")


def _describe_peer_failure(config: Config, report: MemberDirReport, address: str, *, can_query: bool) -> str:
    """Return why no member of this cluster was found at `address`; empty if one may be there."""
    if cause := _describe_connection_failure(config, address):
        return f"{address} is unreachable: {cause}"
    if not can_query:
        return ""
    fault = _describe_other_listener(config, report, address)
    return f"{address} {fault}" if fault else ""


def _describe_other_listener(config: Config, report: MemberDirReport, address: str) -> str:
    """Return a predicate about a listener that is not in this member's cluster; empty if it is."""
    cluster = fetch_etcd_cluster(config, address)
    if cluster is None:
        return "accepts connections, but does not respond to this member as an etcd"
    # A wiped member that once bootstrapped the cluster alone derives the same cluster ID again.
    if cluster.cluster_id != report.cluster_id or report.member_id not in cluster.member_ids:
        return (
            f"runs a separate cluster (ID {cluster.cluster_id:x}, size {len(cluster.member_ids)}), as happens when a "
            "member restarts on an empty data directory"
        )
    return ""


def _describe_connection_failure(config: Config, address: str) -> str:
    """Return why `address` leads to no other member; empty if it may. A URL such as `localhost` leads to this one."""
    try:
        with connect(address) as connection:
            ip, port, *_ = connection.getpeername()
            is_local = is_local_connection(connection)
    except (NotListening, OSError) as error:
        return str(error)

    hosts = (ip, *WILDCARD_HOSTS) if is_local else (ip,)
    own_addresses = normalize_addresses(map(resolve_listen_address, config.raft_listen_addresses))
    is_own_port = not own_addresses.isdisjoint(normalize_addresses(f"{host}:{port}" for host in hosts))
    return "from this host, it leads to this member itself" if is_own_port else ""


# ---------------------------------------------------------------- certificates


def _check_certificates(config: Config, report: MemberDirReport | None, client_file: str, findings: Findings) -> None:
    has_peers = has_other_seeds(config) if report is None else len(report.members) > 1
    for obstacle in find_certificate_obstacles(config, client_file, has_peers=has_peers):
        if obstacle.is_certain or obstacle.is_likely:
            findings.obstacles.append(obstacle.message)
        else:
            findings.warnings.append(obstacle.message)

    paths = (config.raft_cert_file, config.raft_client_cert_file, config.etcd_cert_file, client_file)
    findings.facts.append(f"certificates: {', '.join(dict.fromkeys(filter(None, paths))) or 'none'}")
    if config.etcd_client_ca_file and not client_file:
        findings.warnings.append("no certificate of a client was checked: pass each kind with --check=CLIENT_CERT")


# ---------------------------------------------------------------- limits


def _check_limits_are_visible(occupant: _Occupant | None, findings: Findings) -> None:
    if occupant is None:
        findings.warnings.append(
            "no etcd runs on the data directory, so the limits on memory, threads and open files are those of this "
            "check: run it while etcd runs, or under the limits of etcd's launcher"
        )
        return
    if not occupant.pid:
        findings.obstacles.append(
            "cannot see the process of etcd, and therefore its limits on memory, threads and open files: run the check "
            "as root on etcd's host, or in a container with --pid container:ETCD_CONTAINER"
        )
        return

    visibilities = {find_cgroups(controller, occupant.pid).visibility for controller in ("memory", "pids")}
    if visibilities & {Visibility.NONE, Visibility.WITHOUT_ANCESTORS}:
        subject = "cgroup" if Visibility.NONE in visibilities else "parent cgroups"
        findings.obstacles.append(
            f"cannot see the limits on memory and threads in the {subject} of etcd: run the check on etcd's host, "
            "or in a container with --cgroupns host --volume /sys/fs/cgroup:/sys/fs/cgroup:ro"
        )
    elif Visibility.UP_TO_OWN_CONTAINER in visibilities:
        findings.warnings.append(
            "etcd and this check run in one container, which hides the cgroups around it: verify on the host that "
            f"they allow the memory that the data needs, and {MIN_TASK_COUNT} processes and threads"
        )


def _read_resource_limit(pid: int, name: str) -> tuple[int, int] | None:
    """Return the soft and hard limit; None if unlimited or unknown. Unlike prlimit, this needs no privilege."""
    match = re.search(rf"Max {name} +(\d+) +(\d+)?", read_kernel_text(Path(f"/proc/{pid or 'self'}/limits")))
    if match is None:
        return None
    return int(match[1]), int(match[2] or resource.RLIM_INFINITY)


def _check_task_limit(occupant: _Occupant | None, findings: Findings) -> None:
    """The kernel counts threads as processes. libzmq aborts if it cannot start a thread."""
    pid = occupant.pid if occupant is not None else 0
    status = read_counters(Path(f"/proc/{pid or 'self'}/status"))

    rooms = []
    if limit := read_task_limit(find_cgroups("pids", pid)):
        other_count = max(limit.used_count - _count_threads(pid), 0)
        source = f"pids.max of {limit.max_count}"
        if other_count:
            source += f", of which other processes use {other_count}"
        rooms.append((limit.max_count - other_count, source, "pids_limit, podPidsLimit or TasksMax"))
    # This limit does not apply to root.
    user_limits = _read_resource_limit(pid, "processes") if status.get("Uid") else None
    if user_limits is not None:
        soft_limit, _ = user_limits
        rooms.append((soft_limit, f"RLIMIT_NPROC of {soft_limit}", "the ulimit nproc or LimitNPROC"))

    description = min(rooms)[1] if rooms else "no limit"
    findings.facts.append(f"processes and threads: {description} for {_name_limit_origin(pid)}")
    findings.obstacles += [
        f"a node needs {MIN_TASK_COUNT} processes and threads, but the limit leaves {room} ({source}): raise {setting} "
        f"by at least {MIN_TASK_COUNT - room}"
        for room, source, setting in rooms
        if room < MIN_TASK_COUNT
    ]


def _count_threads(pid: int) -> int:
    """Count the threads of a process and its descendants. The `pid` 0 is this process."""
    with suppress(psutil.Error):
        parent = psutil.Process(pid or None)
        return sum(each.num_threads() for each in (parent, *parent.children(recursive=True)))
    return 0


def _check_open_files(config: Config, occupant: _Occupant | None, findings: Findings) -> None:
    """The node inherits etcd's hard limit from their launcher, and both raise the soft limit to it."""
    pid = 0
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if occupant is not None:
        occupant_limits = _read_resource_limit(occupant.pid, "open files")
        if occupant_limits is not None:
            pid = occupant.pid
            _, limit = occupant_limits

    capacity = max_etcd_connections(limit, config.connections_max)
    etcd_capacity = limit - ETCD_RESERVED_DESCRIPTORS
    findings.facts.append(f"open files: {capacity} etcd clients fit the limit of {limit} for {_name_limit_origin(pid)}")

    ports = {split_host_port(url.address).port for url in config.parse_etcd_urls("etcd_listen") if not url.is_unix}
    remedy = "raise connections_max" if capacity < etcd_capacity else "raise the launcher's limit on open files"
    client_count = 0 if occupant is None else occupant.count_clients(ports)
    if occupant is not None and client_count > capacity:
        findings.obstacles.append(f"etcd has {client_count} clients, but the node would serve {capacity}: {remedy}")
    elif capacity < etcd_capacity:
        findings.warnings.append(f"etcd admits {etcd_capacity} clients, but the node would serve {capacity}: {remedy}")


def _name_limit_origin(pid: int) -> str:
    return f"process {pid}" if pid else "this check, because the launcher's limit is not visible"


def _check_memory_limit(config: Config, occupant: _Occupant | None, findings: Findings) -> MemoryLimit | None:
    """Return the limit that the node would have. It inherits the limits of etcd from their launcher."""
    pid = occupant.pid if occupant is not None else 0
    system_limit = SystemMemory(pid=pid).read_limit()
    limit = apply_limit_setting(config, system_limit)
    if limit is None:
        return None

    findings.facts.append(
        f"memory limit: {limit.limit_bytes // MIB} MiB ({limit.source}) for {_name_limit_origin(pid)}"
    )
    if system_limit is not None and system_limit.limit_bytes < MIN_MEMORY_BYTES:
        findings.obstacles.append(
            f"the memory limit of {system_limit.limit_bytes // MIB} MiB ({system_limit.source}) is too low even for an "
            f"empty node: raise it to at least {OVERHEAD_BYTES // MIB} MiB"
        )
    return limit
