"""Runs `etcd/api/startup_probes.py`, which responds to etcd's probes while a new node waits for its cluster."""

from __future__ import annotations

import subprocess
from contextlib import suppress

from danube_raft.config import Config
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.node.system.child_process import send_request, start_child
from danube_raft.node.system.output import child_stderr_fd
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.data_dir import DataDir, locate_store


class ProbeProcess:
    """Runs until `close`, if the node has `etcd_metrics_listen` and may have to wait for other nodes."""

    def __init__(self, config: Config) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        if not config.etcd_metrics_listen:
            return
        has_log = DataDir(locate_store(config.data_dir)).has_log()
        if not ConvertedDir(config.data_dir).needs_conversion() and (has_log or not has_other_seeds(config)):
            return
        # The node can start without this process, so a failure to spawn it is no error.
        with suppress(OSError):
            self._process = start_child("danube_raft.etcd.api.startup_probes", stderr=child_stderr_fd())
            send_request(self._process, config.to_json())

    def close(self) -> None:
        """Release the addresses for the etcd process. Idempotent."""
        if self._process is not None:
            with self._process:
                self._process.kill()
            self._process = None
