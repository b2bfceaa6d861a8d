"""`docker run` of the default image, in namespaces."""

import socket
import sys
from pathlib import Path

import pytest

from tests.support.host.container_host import WAIT_S, ContainerHost, run_on_container_host
from tests.support.host.namespaces import needs_namespaces


@needs_namespaces
@pytest.mark.needs_tools("setpriv")
@pytest.mark.process
@pytest.mark.timeout(900)
def test_bare_node_is_private_and_own_flags_keep_its_volume(tmp_path):
    run_on_container_host(__file__, tmp_path)


def main(directory):
    host = ContainerHost(directory)
    # A node with its data in its working directory first verifies that the image's volume has no store.
    lister = host.start("lister", {"user": "2000:2000", "entrypoint": ["ls", "/var/lib/danube-raft"]})
    assert lister.process.wait(WAIT_S) == 0

    service = {"user": "12345:0", "volumes": ["data:/var/lib/danube-raft"]}
    bare = host.start("bare", service)
    bare.await_ready()
    bare.execute("danube-raft", "put", "/key", "1")
    for port in (7650, 7750, 7850):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((bare.address, port))
    bare.stop()

    options = {"user": "0:0", "command": ["node", "start", "--insecure"], "ports": ["127.0.0.1:17750:7750"]}
    host.start("recreated", service | options).await_ready()
    assert host.run_command("get", "/key", "--endpoints=127.0.0.1:17750") == "1\n"


if __name__ == "__main__":
    main(Path(sys.argv[1]))
