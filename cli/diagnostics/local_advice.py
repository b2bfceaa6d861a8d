"""Adapts the advice of `doctor` to a node that it has reached with `--data-dir`.

Such a node is usually started with etcd's flags. Its operator has no configuration file with the settings that the
advice names, and no endpoint for the commands that it names.
"""

from __future__ import annotations

import re
import shlex

from .finding import Finding

_ETCD_EQUIVALENTS = {
    "seed_nodes": "--initial-cluster",
    "data_dir": "--data-dir",
    "quota_bytes": "--quota-backend-bytes",
    "history_retention_ms": "--auto-compaction-retention",
    "etcd_cert_file": "--cert-file",
    "etcd_client_ca_file": "--trusted-ca-file",
    "raft_cert_file": "--peer-cert-file",
    "raft_ca_file": "--peer-trusted-ca-file",
    "backup_dir": "the environment variable DANUBE_RAFT_BACKUP_DIR",
    "connections_max": "the environment variable DANUBE_RAFT_CONNECTIONS_MAX",
    "history_max_bytes": "the environment variable DANUBE_RAFT_HISTORY_MAX_BYTES",
    "the same cluster key": "a peer certificate of the same CA",
    "`danube-raft members add`": "`etcdctl member add`",
}
_CLIENT_COMMAND = re.compile(r"`(danube-raft (?!node recover)[^`]+)`(?=( on )?)")
"""The second group matches if the command is for another host, whose data directory is unknown."""


def adapt_advice(finding: Finding, data_dir: str) -> Finding:
    """Add `--data-dir` to the commands in the advice, and etcd's names for the settings in the finding."""
    if not finding.advice:
        return finding
    advice = _CLIENT_COMMAND.sub(
        lambda match: f"`{match[1]} --data-dir {'DIR' if match[2] else shlex.quote(data_dir)}`", finding.advice
    )
    equivalents = [
        f"{name} is {equivalent}"
        for name, equivalent in _ETCD_EQUIVALENTS.items()
        if name in finding.text or name in finding.advice
    ]
    if equivalents:
        advice += f" (with etcd's flags, {'; '.join(equivalents)})"
    return finding._replace(advice=advice)
