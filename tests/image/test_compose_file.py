"""examples/compose.yaml: Compose accepts it, and its services form a cluster in namespaces."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.host.container_host import ROOT, WAIT_S, ContainerHost, run_on_container_host
from tests.support.host.namespaces import needs_namespaces
from tests.support.suite.optional_tools import require_cached_tool

COMPOSE_FILE = ROOT / "examples/compose.yaml"
HOST_USER = 4242


def documented_endpoints():
    guide = (ROOT / "docs/operate/containers.md").read_text()
    return re.search(r"^export DANUBE_RAFT_ENDPOINTS=(.*)$", guide, re.MULTILINE)[1]


@pytest.mark.needs_tools
def test_compose_accepts_file_with_least_privileges():
    compose = require_cached_tool("Docker Compose", "compose/bin/docker-compose", "tests/image/install")
    command = (compose, "--file", COMPOSE_FILE, "config", "--format=json")
    services = json.loads(subprocess.check_output(command, timeout=WAIT_S))["services"]
    for service in services.values():
        assert (service["read_only"], service["cap_drop"], service["pull_policy"]) == (True, ["ALL"], "never")
    key = services.pop("key")
    assert (key["network_mode"], key["cap_add"]) == ("none", ["DAC_OVERRIDE"])
    assert Path(key["build"]["context"], key["build"]["dockerfile"]).samefile(ROOT / "Containerfile")
    for node in services.values():
        assert not {"user", "cap_add", "secrets"} & node.keys()
        assert node["image"] == key["image"]
        assert node["depends_on"]["key"]["condition"] == "service_completed_successfully"
    published = [f"{port['host_ip']}:{port['published']}" for node in services.values() for port in node["ports"]]
    assert ",".join(published) == documented_endpoints()


def test_git_ignores_the_keys_beside_the_compose_file():
    keys = ["examples/cluster.key", "examples/admin.key"]
    assert subprocess.check_output(["git", "check-ignore", *keys], cwd=ROOT, text=True).split() == keys


@needs_namespaces
@pytest.mark.needs_tools("setpriv")
@pytest.mark.process
@pytest.mark.timeout(900)
def test_services_form_a_cluster_that_the_host_can_use(tmp_path):
    run_on_container_host(__file__, tmp_path)


def main(directory):
    host, project = ContainerHost(directory), yaml.safe_load(COMPOSE_FILE.read_text())
    host.run_command("key", "new")
    os.chown(directory / "cluster.key", HOST_USER, HOST_USER)
    key = project["services"].pop("key")
    key["volumes"] += [
        f"{directory / project['secrets'][name]['file']}:/run/secrets/{name}:ro" for name in key["secrets"]
    ]
    # Every `docker compose up` runs this service again.
    for _ in range(2):
        assert host.start("key", key).process.wait(WAIT_S) == 0
    nodes = {name: host.start(name, service) for name, service in project["services"].items()}
    for node in nodes.values():
        node.await_ready()
    nodes["node1"].execute(*host.health_check)

    os.environ.update(DANUBE_RAFT_KEY_FILE="admin.key", DANUBE_RAFT_ENDPOINTS=documented_endpoints())
    # With one endpoint, it has to discover the others. Its exit code also depends on the load of this machine.
    report = host.run_command("doctor", "--endpoints=127.0.0.1:7750", "--timeout=1m", check=False)
    assert "3 of 3 voters are healthy" in report, report
    members = host.run_command("members", "--output=table")
    for name, service in project["services"].items():
        assert re.search(rf"^{name}:7650 .* {service['ports'][0].removesuffix(':7750')} ", members, re.MULTILINE)
    nodes[re.search(r"^(node\d):.* voter +yes ", members, re.MULTILINE)[1]].stop()
    host.run_command("put", "/key", "1", "--timeout=1m")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
