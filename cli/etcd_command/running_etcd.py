"""Finds a running etcd for `--check`, and gives this process the circumstances in which a node would replace it.

- An etcd is a process that has locked a file `snap/db`. Its name and its parent, such as `sh -c`, do not matter.
- Any user can start such a process. The check therefore becomes that user before it opens a path from the flags, and
  takes only the variables that configure a node.
- The environment may hold secrets, so no message here contains a value from it.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import ENV_PREFIX
from danube_raft.errors import ConfigInvalid
from danube_raft.node.system.cgroups import read_kernel_text
from danube_raft.node.system.container_layer import is_on_container_layer
from danube_raft.storage.etcd_fence import DATABASE
from danube_raft.storage.ownership import user_name

from .options import VARIABLE_PREFIX

ADOPTED_PREFIXES = (VARIABLE_PREFIX, ENV_PREFIX, "SSL_CERT_")


class RunningEtcd(NamedTuple):
    """The process of an etcd."""

    pid: int

    @property
    def _proc_dir(self) -> Path:
        return Path("/proc", str(self.pid))

    def list_open_files(self) -> dict[Path, Path]:
        """Return a link to each open file, by the path that etcd sees. Raises OSError."""
        links = {}
        for link in (self._proc_dir / "fd").iterdir():
            with suppress(FileNotFoundError):
                links[link.readlink()] = link
        return links

    def find_database(self) -> Path | None:
        """Return the path of the database as etcd sees it; None if there is none. Raises OSError."""
        return next((path for path in self.list_open_files() if path.match(DATABASE)), None)

    def has_open_file_in(self, directory: Path) -> bool:
        """Whether etcd uses this very directory, and not another one with the same path in its container."""
        for path, link in self.list_open_files().items():
            with suppress(FileNotFoundError, NotADirectoryError):
                if link.samefile(directory / path.name):
                    return True
        return False

    def shares_namespace(self, kind: str) -> bool:
        """Whether etcd and this process are in the same namespace, such as `net`. Raises OSError."""
        return (self._proc_dir / "ns" / kind).readlink() == Path("/proc/self/ns", kind).readlink()

    def adopt(self) -> list[str]:
        """Take etcd's user, variables and working directory, and return its arguments. Raises ConfigInvalid."""
        try:
            try:
                arguments, variables, working_dir = self._read_launch()
            except PermissionError:
                # In a container, root lacks CAP_SYS_PTRACE, and may read only the processes of its own user.
                self._become_user()
                arguments, variables, working_dir = self._read_launch()
            self._become_user()
        except OSError as error:
            raise ConfigInvalid(
                f"cannot read the flags and variables of etcd's process {self.pid} ({error.strerror}): run the check "
                "as root, and in a container with --cap-add SYS_PTRACE"
            ) from None

        if not os.access(__file__, os.R_OK):
            raise ConfigInvalid(
                f"etcd's user {user_name(os.geteuid())} cannot read {Path(__file__).parent}: install danube-raft "
                "where that user can read it"
            )

        for name, _, value in (variable.partition("=") for variable in variables):
            # The check's own variables win, so that a setting can be tried before the swap.
            if name.startswith(ADOPTED_PREFIXES) and not os.environ.get(name):
                os.environ[name] = value

        # Only relative paths need the directory, and the check reports those that lead nowhere.
        with suppress(OSError):
            # A container of the new image does not inherit the working directory of etcd's image.
            if not is_on_container_layer("/") or (self._proc_dir / "root").samefile("/"):
                os.chdir(working_dir)
        return arguments[1:]

    def _read_launch(self) -> tuple[list[str], list[str], Path]:
        arguments, variables = (
            os.fsdecode((self._proc_dir / name).read_bytes()).split("\0")[:-1] for name in ("cmdline", "environ")
        )
        return arguments, variables, (self._proc_dir / "cwd").readlink()

    def _become_user(self) -> None:
        status = (self._proc_dir / "status").read_text(errors="replace")
        lines = dict(re.findall(r"^(Uid|Gid|Groups):(.*)$", status, re.MULTILINE))
        user_id, group_id = (int(lines[name].split()[1]) for name in ("Uid", "Gid"))
        if user_id != os.geteuid() or (user_id == 0 and group_id != os.getegid()):
            os.setgroups([int(group) for group in lines["Groups"].split()])
            os.setgid(group_id)
            os.setuid(user_id)


def list_running_etcds() -> list[RunningEtcd]:
    """Return every etcd that is visible to this process."""
    pids = re.findall(r"^\d+: FLOCK +\w+ +WRITE +([1-9]\d*) ", read_kernel_text(Path("/proc/locks")), re.MULTILINE)
    processes = [RunningEtcd(pid) for pid in sorted(set(map(int, pids)))]
    return [process for process in processes if _is_etcd(process)]


def _is_etcd(process: RunningEtcd) -> bool:
    try:
        return process.find_database() is not None
    except OSError:
        return read_kernel_text(Path(f"/proc/{process.pid}/comm")).startswith("etcd")
