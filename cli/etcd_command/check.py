"""`--check`: reports whether a node would start with these options, while etcd may still be running.

Unless the check is given options of its own, it takes those of the running etcd (`running_etcd.py`). The options pass
through the functions of a real start, which here record an error and continue. `launch/swap_check.py` examines the
host. `--check` is no flag of etcd, so it has no variable and no key in the configuration file.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.launch.swap_check import Findings, check_swap, find_lock_holder
from danube_raft.node.system.container_layer import is_on_container_layer
from danube_raft.storage.etcd_fence import DATABASE

from .flags import FLAGS
from .options import EtcdOptions, parse_command_line, variable_name
from .running_etcd import RunningEtcd, list_running_etcds
from .topology import member_name
from .translation import build_config, name_flags_in_error

NOT_CHECKED = (
    "the other hosts (run the check on each), whether the members' databases agree, a container's sandbox, the CPU "
    "limit, and the calls that your clients use"
)


def volunteer_for_oom_killer() -> None:
    """If memory runs out despite the check's cap, the kernel must not choose etcd. Call before changing the user."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def choose_etcd(arguments: Sequence[str]) -> RunningEtcd | None:
    """Return the etcd whose options to check; None if the check has its own. `--data-dir` alone only selects an etcd.

    Raises HelpRequested, FlagSyntaxError or ConfigInvalid.
    """
    if arguments and not arguments[0].startswith("-"):
        return None
    options = parse_command_line(arguments)
    if options.values.keys() - {"data-dir"} or any(os.environ.get(variable_name(name)) for name in FLAGS):
        return None

    database = _locate_data_dir(options) / "member" / DATABASE
    if options.values or os.access(database.parent, os.F_OK):
        return _find_owner(database)

    etcds = list_running_etcds()
    if not etcds:
        raise ConfigInvalid(
            "cannot find a running etcd: run the check as root on etcd's host, or in a container with "
            "--pid container:ETCD_CONTAINER, or pass etcd's flags"
        )
    if len(etcds) > 1:
        pids = ", ".join(str(etcd.pid) for etcd in etcds)
        raise ConfigInvalid(f"several etcds are running (processes {pids}): select one with --data-dir")
    return etcds[0]


def _locate_data_dir(options: EtcdOptions) -> Path:
    return Path(options["data-dir"] or f"{member_name(options)}.etcd")


def _find_owner(database: Path) -> RunningEtcd | None:
    pid = find_lock_holder(database)
    return RunningEtcd(pid) if pid else None


def _find_etcd_of(data_dir: Path) -> RunningEtcd | None:
    """Return the etcd that uses this directory, or else its own directory of that path in this network namespace."""
    database = data_dir.absolute() / "member" / DATABASE
    if os.access(database.parent, os.F_OK):
        return _find_owner(database)
    for etcd in list_running_etcds():
        with suppress(OSError):
            if etcd.find_database() == database and etcd.shares_namespace("net"):
                return etcd
    return None


def _check_volume(etcd: RunningEtcd, subject: str, file_dir: Path, findings: Findings) -> None:
    """The files that etcd has open in `file_dir` must outlive its container, and be those that this check sees."""
    remedy = "save a snapshot with `etcdctl snapshot save`, and restore it to a volume"
    is_shared = True
    with suppress(OSError):
        is_shared = etcd.has_open_file_in(file_dir)

    if is_on_container_layer(file_dir, etcd.pid):
        # A check in etcd's own container precedes a swap of the program, which keeps the container.
        messages = findings.warnings if is_shared else findings.obstacles
        messages.append(f"{subject} is not on a volume, so a new container would start without it: {remedy}")
    elif not is_shared:
        hint = "" if file_dir.is_absolute() else ", and give both it and the new container etcd's working directory"
        findings.obstacles.append(
            f"{subject} of etcd is not the one that this check sees. If it is on a volume, run the check in a "
            f"container with --volumes-from ETCD_CONTAINER{hint}. If it is not, {remedy}"
        )


def _check_container(options: EtcdOptions, etcd: RunningEtcd, findings: Findings) -> None:
    data_dir = _locate_data_dir(options)
    _check_volume(etcd, f"the data directory {data_dir}", (data_dir / "member" / DATABASE).parent, findings)
    if wal_dir := options["wal-dir"]:
        _check_volume(etcd, f"the WAL directory {wal_dir}", Path(wal_dir), findings)
    with suppress(OSError):
        if not etcd.shares_namespace("net"):
            findings.warnings.append(
                "this check is not in etcd's network, so it may misjudge the addresses: run it in a container with "
                "--network container:ETCD_CONTAINER"
            )


def check_options(options: EtcdOptions, client_certificate: str, log_file: str, etcd: RunningEtcd | None) -> Findings:
    """Examine the options, which are those of `etcd` if it is given, and the host.

    `log_file` is empty if the node logs to a standard stream.
    """
    findings = Findings()
    origin = f" in process {etcd.pid}" if etcd else ""
    etcd = etcd or _find_etcd_of(_locate_data_dir(options))
    if etcd:
        _check_container(options, etcd, findings)
    if findings.obstacles:
        # Without etcd's files, every further finding would be about a new member.
        return findings

    if log_file and not _can_append_to(Path(log_file)):
        findings.obstacles.append(
            f"cannot open the log file {log_file} of {options.origin('log-outputs')}: let this user write to it"
        )
    with findings.guard():
        config = build_config(options, findings.guard)
        findings.facts.append(f"flags: {len(options.values)} specified{origin}, for member {config.member_name}")
        check_swap(config, findings, client_certificate)

    findings.warnings[:0] = options.warnings
    findings.obstacles = [name_flags_in_error(options, obstacle) for obstacle in dict.fromkeys(findings.obstacles)]
    return findings


def _can_append_to(path: Path) -> bool:
    if os.access(path, os.F_OK):
        return os.access(path, os.W_OK) and not path.is_dir()
    return os.access(path.parent, os.W_OK | os.X_OK)


def format_findings(findings: Findings) -> str:
    """Return one line for each finding, and the verdict."""
    count = len(findings.obstacles)
    noun = "obstacles" if count > 1 else "obstacle"
    verdict = f"found {count} {noun} to the swap" if count else "found no obstacle on this host"
    lines = (
        *(f"checked {fact}" for fact in findings.facts),
        f"not checked: {NOT_CHECKED}",
        *(f"warning: {warning}" for warning in findings.warnings),
        *(f"obstacle: {obstacle}" for obstacle in findings.obstacles),
        f"The check {verdict}, and changed nothing.",
    )
    return "\n".join(lines)
