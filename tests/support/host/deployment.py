"""The hosts of the deployment guide, made of network namespaces. They run in a script of `run_in_namespaces`.

Each host has its own name, IP address and directory, and one link to the script's namespace. That namespace is the
router, the firewall and the operator's workstation. All processes exit with the script.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from tests.support.host.namespaces import set_up_namespaces
from tests.support.nodes.real_node import START_S, WAIT_S, until

GUIDE = Path(__file__).parents[3] / "docs/operate/deploy.md"
COMMAND = (sys.executable, "-m", "danube_raft_cli")
FIREWALL_PRIORITY = 100


def read_guide_settings():
    """Return the configuration that the guide gives for host1."""
    return yaml.safe_load(re.search(r"```yaml\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1])


def _run_ip(*commands, options=()):
    subprocess.run(["ip", *options, "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=WAIT_S)


class Host:
    """One host and its node. Paths in its settings are relative to its directory."""

    def __init__(self, number, directory):
        self.name = f"host{number}"
        self.ip_address = f"10.79.{number}.2"
        self.directory = directory / self.name
        self.directory.mkdir()
        self.settings = read_guide_settings() | {
            "data_dir": "data",
            "raft_advertise": f"{self.name}:7650",
            "client_advertise": f"{self.name}:7750",
            "cluster_key_file": "../cluster.key",
        }
        self._log_path = self.directory / "node.log"
        self._log_path.touch()
        self._process = None
        self._connect(gateway=f"10.79.{number}.1")

    def _connect(self, gateway):
        _run_ip(
            f"netns add {self.name}",
            f"link add name {self.name} up type veth peer name uplink netns {self.name}",
            f"address add {gateway}/24 dev {self.name}",
        )
        _run_ip(
            "link set lo up",
            f"address add {self.ip_address}/24 dev uplink",
            "link set dev uplink up",
            f"route add default via {gateway}",
            options=("-netns", self.name),
        )

    def start(self, **changes):
        """Start the node with a new log. A change to None leaves that setting out."""
        settings = {name: value for name, value in (self.settings | changes).items() if value is not None}
        (self.directory / "node.yaml").write_text(yaml.safe_dump(settings))
        command = ("nsenter", f"--net=/run/netns/{self.name}", *COMMAND, "node", "start", "--config", "node.yaml")
        with self._log_path.open("w") as log:
            self._process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    @property
    def node_id(self):
        """The ID with which the node has become ready."""
        return int(re.search(r"ready endpoint=.* node_id=(\d+)", self.read_log())[1])

    def read_log(self):
        return self._log_path.read_text()

    def await_ready(self):
        until(lambda: "ready endpoint=" in self.read_log(), f"{self.name} to be ready", START_S)

    def stop(self):
        self._process.terminate()
        self._process.wait(WAIT_S)

    def erase_disk(self):
        shutil.rmtree(self.directory / "data")


class Deployment:
    """Four hosts without running nodes, the keys of their cluster, and another cluster's key in `other/`."""

    def __init__(self, directory):
        names = set_up_namespaces(directory)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.hosts = [Host(number, directory) for number in range(1, 5)]
        names.write({host.name: host.ip_address for host in self.hosts})

        (directory / "other").mkdir()
        for key_directory in (directory, directory / "other"):
            subprocess.run([*COMMAND, "key", "new"], cwd=key_directory, capture_output=True, check=True)
        self.key_file = directory / "admin.key"

    def close_port(self, host, port, direction):
        """Drop the connections to `port` that enter ("in") or leave ("out") the host, as a firewall does."""
        selector = {"in": "to", "out": "from"}[direction]
        _run_ip(
            f"rule add priority {FIREWALL_PRIORITY} {selector} {host.ip_address} ipproto tcp dport {port} blackhole"
        )

    def open_ports(self):
        _run_ip(f"rule flush priority {FIREWALL_PRIORITY}")

    def start_command(self, output_path, *arguments):
        """Start a `danube-raft` command on the workstation, as an admin."""
        environment = os.environ | {
            "DANUBE_RAFT_KEY_FILE": str(self.key_file),
            "DANUBE_RAFT_ENDPOINTS": "host1:7750,host2:7750,host3:7750",
        }
        with output_path.open("a") as output:
            return subprocess.Popen([*COMMAND, *arguments], env=environment, stdout=output, stderr=output)
