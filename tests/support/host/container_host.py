"""A host with containers of the default image, made of namespaces. It runs in a script of `run_in_namespaces`.

The image's last stage is run unchanged, with its owners and modes. Its base is this machine's `/usr`, and a virtual
environment that imports the checkout. Each container has a read-only root, a user, capabilities, mounts, and its own
IP address on a bridge. As in Docker, a new volume gets the owner and mode of its path in the image, and a proxy
forwards a published port to the container's address.
"""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
import venv
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.host.namespaces import run_in_namespaces, set_up_namespaces
from tests.support.suite.skip_policy import NO_NAMESPACES, PRIVATE_CHECKOUT

ROOT = Path(__file__).parents[3]
WAIT_S = 120
SUBNET = "10.78.0"
DEFAULT_CAPABILITIES = ("CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID")
VARIABLES = {"PATH": "/opt/danube-raft/bin:/usr/sbin:/usr/bin:/sbin:/bin"}


def run_on_container_host(file, directory):
    """Run a test file as a script that creates a `ContainerHost`."""
    output = run_in_namespaces(file, directory, 5 * WAIT_S).strip()
    if output in (NO_NAMESPACES, PRIVATE_CHECKOUT):
        pytest.skip(output)


def _skip(reason):
    print(reason)
    sys.exit()


def _run(*command):
    subprocess.run(command, check=True, timeout=WAIT_S)


def _read_last_stage():
    text = (ROOT / "Containerfile").read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    return dict(line.split(maxsplit=1) for line in text.splitlines() if line[:1].isupper())


def _forward(source, target):
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _serve_published_port(listener, address):
    while True:
        client, _ = listener.accept()
        try:
            server = socket.create_connection(address)
        except OSError:
            client.close()
            continue
        for ends in ((client, server), (server, client)):
            threading.Thread(target=_forward, args=ends, daemon=True).start()


class Container:
    """A started container. Its log is the script's standard error."""

    def __init__(self, process, entry, address):
        self.process, self._entry, self.address = process, entry, address

    def await_ready(self):
        assert self.process.stdout.readline().startswith("ready "), "the node has exited"

    def execute(self, *command):
        """Like `docker exec`. Returns the output of a command that must succeed."""
        namespaces = ("nsenter", f"--target={self._first_process().pid}", "--net", "--mount", "--pid")
        return subprocess.check_output([*namespaces, *self._entry, *command], text=True, timeout=WAIT_S)

    def stop(self):
        self._first_process().terminate()
        assert self.process.wait(WAIT_S) == 0

    def _first_process(self):
        return psutil.Process(self.process.pid).children()[0]


class ContainerHost:
    """Starts containers. They exit with the script."""

    def __init__(self, directory):
        os.umask(0o022)
        self._directory, self._root, self._steps = directory, directory / "root", _read_last_stage()
        self._hosts, self._addresses, self._container_count = set_up_namespaces(directory), {}, 0
        self.health_check = json.loads(self._steps["HEALTHCHECK"].partition(" CMD ")[2])
        _run("mount", "-t", "tmpfs", "tmpfs", "/run")
        # The unused pair of interfaces shows whether the kernel supports them.
        network = (
            f"link add bridge0 type bridge\naddress add {SUBNET}.254/24 dev bridge0\nlink set bridge0 up\n"
            "link add probe0 type veth peer name probe1\n"
        )
        if subprocess.run(["ip", "-batch", "-"], input=network, text=True, check=False).returncode:
            _skip(NO_NAMESPACES)
        self._build_image()

    def _build_image(self):
        prefix = self._root / "opt/danube-raft"
        venv.create(prefix, symlinks=True)
        (packages,) = prefix.glob("lib/python*/site-packages")
        (packages / "checkout.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
        script = Path(sys.executable).with_name("danube-raft").read_text().partition("\n")[2]
        (prefix / "bin/danube-raft").write_text(f"#!/opt/danube-raft/bin/python\n{script}")
        (prefix / "bin/danube-raft").chmod(0o755)
        python_home = Path(sys._base_executable).parent
        for path in filter(os.path.exists, ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/dev")):
            self._bind(path)
        for path in (sys.base_prefix, python_home, ROOT, sys.prefix):
            if not any(Path(f"{self._root}{path}").glob("*")):
                self._bind(path)
        for name in ("proc", "etc"):
            (self._root / name).mkdir()
        (self._root / "etc/hosts").touch()
        if Path("/etc/ld.so.cache").exists():
            shutil.copy("/etc/ld.so.cache", self._root / "etc")
        _run("chroot", self._root, "sh", "-c", self._steps["RUN"])
        files = (ROOT / "danube_raft/errors.py", psutil.__file__, os.__file__)
        command = ("chroot", "--userspec=+1000:+1000", "--groups=", self._root, "head", *files)
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            _skip(PRIVATE_CHECKOUT)

    def _bind(self, path):
        Path(f"{self._root}{path}").mkdir(parents=True, exist_ok=True)
        _run("mount", "--rbind", path, f"{self._root}{path}")

    def _find_source(self, source, target):
        """Return the path of a bind mount or of a named volume, and create the mount point."""
        mount_point = Path(f"{self._root}{target}")
        mount_point.parent.mkdir(parents=True, exist_ok=True)
        if Path(source).is_file():
            mount_point.touch()
            return source
        mount_point.mkdir(exist_ok=True)
        if not (volume := self._directory / f"volume-{source}").exists():
            _run("cp", "--archive", mount_point, volume)
        return volume

    def _create_network(self, name, is_connected):
        self._container_count += 1
        namespace, address = f"c{self._container_count}", f"{SUBNET}.{self._container_count}"
        script = f"ip netns add {namespace} && ip -n {namespace} link set lo up"
        if is_connected:
            self._addresses[name] = address
            self._hosts.write(self._addresses)
            script += (
                f" && ip link add {namespace} up master bridge0 type veth peer name eth0 netns {namespace}"
                f" && ip -n {namespace} address add {address}/24 dev eth0 && ip -n {namespace} link set eth0 up"
            )
        _run("sh", "-c", script)
        return f"/run/netns/{namespace}", address

    def start(self, name, service):
        """Start a container. `service` has the fields of a compose file, in their short syntax."""
        network, address = self._create_network(name, service.get("network_mode") != "none")
        uid, gid = service.get("user", self._steps["USER"]).split(":")
        capabilities = (
            *(() if service.get("cap_drop") == ["ALL"] else DEFAULT_CAPABILITIES),
            *service.get("cap_add", ()),
        )
        variables = VARIABLES | service.get("environment", {})
        entry = (
            *("chroot", str(self._root), "setpriv", "--no-new-privs", "--inh-caps=-all"),
            "--bounding-set=" + ",+".join(("-all", *capabilities)).lower(),
            *(f"--reuid={uid}", f"--regid={gid}", "--clear-groups", "env", "--ignore-environment"),
            *(f"{variable}={value}" for variable, value in variables.items()),
        )
        command = service.get("entrypoint") or (
            *json.loads(self._steps["ENTRYPOINT"]),
            *service.get("command", json.loads(self._steps["CMD"])),
        )
        steps = [
            ("mount", "--rbind", self._root, self._root),
            ("mount", "-t", "proc", "proc", self._root / "proc"),
        ]
        for mount in ("/etc/hosts:/etc/hosts:ro", *service.get("volumes", ())):
            source, target, mode, *_ = (*mount.split(":"), "rw")
            steps.append(("mount", "-o", f"bind,{mode}", self._find_source(source, target), f"{self._root}{target}"))
        steps += [("mount", "-o", "remount,bind,ro", self._root), ("exec", *entry, *command)]
        for port in service.get("ports", ()):
            host, host_port, container_port = port.split(":")
            ends = (socket.create_server((host, int(host_port))), (address, int(container_port)))
            threading.Thread(target=_serve_published_port, args=ends, daemon=True).start()
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        namespaces = ("nsenter", f"--net={network}", "unshare", "--mount", "--pid", "--fork", "--kill-child")
        process = subprocess.Popen([*namespaces, "sh", "-c", script], stdout=subprocess.PIPE, text=True)
        return Container(process, entry, address)

    def run_command(self, *arguments, check=True):
        """Return the output of a `danube-raft` command on the host."""
        command = (sys.executable, "-m", "danube_raft_cli", *arguments)
        completed = subprocess.run(
            command, cwd=self._directory, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False
        )
        assert completed.returncode == 0 or not check, f"{arguments}\n{completed.stdout}"
        return completed.stdout
