"""`docker run` of the default image, in namespaces."""

import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.host.container_host import SUBNET, WAIT_S, ContainerHost, run_on_container_host
from tests.support.host.namespaces import needs_namespaces
from tests.support.nodes.real_node import until


@needs_namespaces
@pytest.mark.needs_tools("setpriv")
@pytest.mark.process
@pytest.mark.timeout(900)
def test_bare_node_is_private_and_own_flags_keep_its_volume(tmp_path):
    run_on_container_host(__file__, tmp_path)


def list_open_ports(container):
    """The node's ports that accept a connection from outside the container."""
    ports = []
    for port in (7650, 7750, 7850):
        with suppress(ConnectionRefusedError), socket.create_connection((container.address, port), WAIT_S):
            ports.append(port)
    return ports


def main(directory):
    host = ContainerHost(directory)
    # A node with its data in its working directory first verifies that the image's volume has no store.
    lister = host.start("lister", {"user": "2000:2000", "entrypoint": ["ls", "/var/lib/danube-raft"]})
    assert lister.process.wait(WAIT_S) == 0

    service = {"user": "12345:0", "volumes": ["data:/var/lib/danube-raft"]}
    bare = host.start("bare", service)
    bare.await_ready()
    bare.execute("danube-raft", "put", "/key", "1")
    assert list_open_ports(bare) == []
    orphan_pid = bare.execute("python", "-Sc", "import os; print(os.fork() or os._exit(0))").strip()
    until(lambda: orphan_pid not in bare.execute("ls", "/proc").split(), "the orphan to be reaped", WAIT_S)
    bare.stop()

    # The container's name resolves to its address on the bridge. The advertised address is not the container's.
    flags = ["--raft-listen=restricted:7650", "--insecure", f"--client-advertise={SUBNET}.254:7750"]
    flags.append("--client-listen=127.0.0.1:7750")
    restricted = host.start("restricted", service | {"command": ["node", "start", *flags]})
    restricted.await_ready()
    assert list_open_ports(restricted) == [7650]
    assert restricted.execute("danube-raft", "get", "/key") == "1\n"
    restricted.stop()

    options = {"user": "0:0", "command": ["node", "start", "--insecure"], "ports": ["127.0.0.1:17750:7750"]}
    host.start("recreated", service | options).await_ready()
    assert host.run_command("get", "/key", "--endpoints=127.0.0.1:17750") == "1\n"


if __name__ == "__main__":
    main(Path(sys.argv[1]))
