"""Builds the Containerfile with buildah, and runs the images in namespaces. Needs root, but no registry and no network.

No OCI runtime is involved, so a container has no cgroup and no seccomp filter.

The base images are local stand-ins from `install_containers`:

- Python is conda-forge's build of the same version, without bytecode, with a shell and the C library of this machine.
  git is missing, so the package has the version of an unknown commit.
- etcd's image is the Python stand-in plus etcd 3.6 and its tools.
"""

import json
import os
import re
import shlex
import subprocess
import uuid
from pathlib import Path

import psutil
import pytest

from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.real_node import START_S
from tests.support.nodes.server_process import ServerProcess
from tests.support.suite.optional_tools import require_cached_tool, require_tool

ROOT = Path(__file__).parents[4]
INSTALL_SCRIPT = "tests/cli/etcd_command/launchers/install_containers"
BUILD_TIMEOUT_S = 900
CAPABILITIES = "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+sys_chroot"
"""The part of a container engine's defaults that concerns files and processes."""


def run(*command, stdin=""):
    """The standard output of a command that must succeed."""
    completed = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S, check=False
    )
    assert completed.returncode == 0, f"{command}\n{completed.stdout}{completed.stderr}"
    return completed.stdout


def documented_tag(target):
    """The name that the containers guide gives to the image of a target."""
    option = f"--target {target} " if target else ""
    guide = (ROOT / "docs/operate/containers.md").read_text()
    return re.search(rf"^docker build --file Containerfile {option}--tag (\S+) \.$", guide, re.MULTILINE)[1]


class Images:
    """A private image store. Its layers are cached, so the targets share the steps that they have in common."""

    def __init__(self, directory):
        if os.geteuid() != 0:
            pytest.skip("containers need root")
        self._buildah = (
            *(require_tool("buildah"), "--storage-driver=overlay"),
            *(f"--root={directory}/storage", f"--runroot={directory}/run"),
        )
        self._directory, self._mounts, self._built_tags = directory, {}, set()
        self._python_root = require_cached_tool("the stand-in for Python's image", "python-root", INSTALL_SCRIPT)
        self._etcd_programs = {name: etcd_program("3.6", name) for name in ("etcd", "etcdctl", "etcdutl")}
        text = (ROOT / "Containerfile").read_text()
        self._python_bases = re.findall(r"^FROM (\S+/python:\S+)", text, re.MULTILINE)
        (self.etcd_base,) = re.findall(r"^FROM (\S+/etcd:\S+)", text, re.MULTILINE)
        # In a container, the temporary directory is on an overlay, which cannot hold the upper layer of another.
        run("mount", "-t", "tmpfs", "-o", "mode=0700", "tmpfs", directory)

    def buildah(self, *arguments):
        return run(*self._buildah, *arguments).strip()

    def create_bases(self):
        container = self.buildah("from", "scratch")
        self.buildah("copy", container, self._python_root, "/")
        self.buildah("config", "--env=PATH=/usr/local/bin:/usr/bin:/bin", container)
        self.buildah("tag", self.buildah("commit", "--quiet", "--rm", container), *self._python_bases)
        container = self.buildah("from", "--pull-never", self._python_bases[0])
        for name, path in self._etcd_programs.items():
            self.buildah("copy", container, path, f"/usr/local/bin/{name}")
        self.buildah("commit", "--quiet", "--rm", container, self.etcd_base)

    def build(self, target=""):
        """Build a target under the name that the guide gives it, and return that name."""
        tag = documented_tag(target)
        options = ("--format=docker", "--layers", "--pull-never", "--isolation=chroot")
        if tag not in self._built_tags:
            self.buildah("build", *options, f"--file={ROOT}/Containerfile", f"--target={target}", f"--tag={tag}", ROOT)
            self._built_tags.add(tag)
        return tag

    def mount(self, image):
        """The root directory of an image."""
        if image not in self._mounts:
            self._mounts[image] = Path(self.buildah("mount", self.buildah("from", "--pull-never", image)))
        return self._mounts[image]

    def read_config(self, image):
        return json.loads(self.buildah("inspect", "--type=image", image))["Docker"]["config"]

    def close(self):
        run("umount", "--lazy", self._directory)


class Container(ServerProcess):
    """A running container. `process` is the parent of its PID 1, and `entry` the prefix of each of its commands."""

    def __init__(self, entry, log_path):
        super().__init__(log_path)
        self._entry = entry

    def execute(self, *command):
        """Run a command in the container, and return the completed process."""
        namespaces = (f"--target={self._first_process().pid}", "--net", "--mount", "--pid")
        command = ("nsenter", *namespaces, *self._entry, *command)
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=START_S, check=False)

    def terminate(self):
        """Send SIGTERM to PID 1, and return the exit code."""
        self._first_process().terminate()
        return self.process.wait(START_S)

    def _first_process(self):
        return self.await_condition(psutil.Process(self.process.pid).children, "PID 1")[0]


class Engine:
    """Starts containers in one network namespace, whose only interface is its own loopback interface."""

    def __init__(self, images, directory, stack):
        self._images, self._directory, self._stack = images, directory, stack
        script = "ip link set lo up && echo ready && exec cat"
        command = (require_tool("unshare"), "--net", "--mount", "sh", "-c", script)
        holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline() == b"ready\n"
        self._network = f"/proc/{holder.pid}/ns/net"
        self.on_host = ("nsenter", f"--target={holder.pid}", "--net", "--mount")
        """The prefix of a command that runs in that network, with this machine's files and private mounts."""

    def spawn(self, *command, output):
        return self._stack.enter_context(ServerProcess(output)).spawn(command)

    def start(self, image, volumes, *, command=None, variables=(), user=None):
        """Like `docker run --read-only`. `volumes` maps the only writable paths in the container to directories."""
        config, root = self._images.read_config(image), self._images.mount(image)
        uid, gid = (user or config["User"] or "0:0").split(":")
        entry = (
            *("setpriv", "--no-new-privs", f"--bounding-set={CAPABILITIES}"),
            *("env", "--ignore-environment", *config["Env"], *variables),
            *(require_tool("unshare"), f"--root={root}", f"--wd={config['WorkingDir'] or '/'}", "-S", uid, "-G", gid),
        )
        steps = [
            ("mount", "--bind", root, root),
            ("mkdir", "-p", *(f"{root}{path}" for path in ("/proc", "/dev", *volumes))),
            ("touch", f"{root}/dev/null", f"{root}/dev/urandom"),
            ("mount", "-t", "proc", "proc", f"{root}/proc"),
            *(("mount", "--bind", path, f"{root}{path}") for path in ("/dev/null", "/dev/urandom")),
            *(("mount", "--bind", source, f"{root}{path}") for path, source in volumes.items()),
            ("mount", "-o", "remount,bind,ro", root),
            ("exec", *entry, *(command or (*(config["Entrypoint"] or ()), *config["Cmd"]))),
        ]
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        log_file = self._directory / f"container-{uuid.uuid4().hex[:8]}.log"
        namespaces = (f"--net={self._network}", "unshare", "--mount", "--pid", "--fork", "--kill-child")
        container = self._stack.enter_context(Container(entry, log_file))
        container.spawn(("nsenter", *namespaces, "sh", "-c", script))
        return container
