"""`--check`: reports whether a node would start with these options, while etcd may still be running.

The options pass through the functions of a real start, which here record an error and continue. `node/swap_check.py`
examines the host. `--check` is no flag of etcd, so it has no variable and no key in the configuration file.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from danube_raft.node.swap_check import Findings, check_swap

from .options import EtcdOptions
from .translation import build_config, name_flags_in_error

NOT_CHECKED = (
    "the other hosts (run the check on each), whether the members' databases agree, a container's sandbox, the CPU "
    "limit, and the calls that your clients use"
)


def check_options(options: EtcdOptions, client_certificate: str, log_file: str) -> Findings:
    """Examine the options and the host. `log_file` is empty if the node logs to a standard stream."""
    # If memory runs out in spite of the cap, the kernel must not choose etcd.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    findings = Findings()
    if log_file and not _can_append_to(Path(log_file)):
        findings.obstacles.append(
            f"cannot open the log file {log_file} of {options.origin('log-outputs')}: let this user write to it"
        )
    with findings.guard():
        config = build_config(options, findings.guard)
        findings.facts.append(f"flags: {len(options.values)} specified, for member {config.member_name}")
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
    verdict = f"found {count} obstacle{'s' * (count > 1)} to the swap" if count else "found no obstacle on this host"
    lines = (
        *(f"checked {fact}" for fact in findings.facts),
        f"not checked: {NOT_CHECKED}",
        *(f"warning: {warning}" for warning in findings.warnings),
        *(f"obstacle: {obstacle}" for obstacle in findings.obstacles),
        f"The check {verdict}, and changed nothing.",
    )
    return "\n".join(lines)
