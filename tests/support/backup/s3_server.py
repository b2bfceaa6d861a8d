"""A real S3 server on loopback, and the age tool. `tests/backup/install` installs both.

Without an endpoint, the S3 library contacts AWS, and without credentials it contacts the instance metadata service.
Tests therefore always use `S3Server.environment`, which directs both to loopback.
"""

import json
import os
import subprocess
from pathlib import Path

from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, WAIT_S, run_command, until
from tests.support.suite.optional_tools import require_cached_tool

SERVICES = ("master", "volume", "filer")
BUCKET, ACCESS_KEY_ID, SECRET = "backups", "TESTACCESSKEYID", "test-secret-f3a9c1"
LIMITED_ACCESS_KEY_ID = "TESTLIMITEDKEYID"
"""With `SECRET`, it may list the bucket and read below the prefix `limited`."""


def find_tool(name):
    """The path of an installed program. Skips the test if it is missing."""
    return require_cached_tool(name, f"backup-tools/bin/{name}", "tests/backup/install")


class S3Server:
    """SeaweedFS with one bucket. Its S3 gateway is a separate process, which a test can kill and start again."""

    def __init__(self, directory):
        self._weed, self._directory = find_tool("weed"), directory
        options = [f"{service}.port{kind}" for service in SERVICES for kind in ("", ".grpc")]
        *ports, self._port, self._grpc_port = free_ports(len(options) + 2)
        self._ports = dict(zip(options, ports, strict=True))
        self._storage = self._gateway = None
        self.endpoint = f"http://127.0.0.1:{self._port}"
        self.environment = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_METADATA_ENDPOINT": self.endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }

    def use(self, monkeypatch):
        """Make this server the only target of this process and of its children."""
        for name in list(os.environ):
            if name.startswith("AWS_") or name.lower().endswith("_proxy"):
                monkeypatch.delenv(name)
        for name, value in self.environment.items():
            monkeypatch.setenv(name, value)

    def client(self):
        """A client of the bucket that is independent of the code under test."""
        return S3Store(
            BUCKET,
            endpoint=self.endpoint,
            access_key_id=ACCESS_KEY_ID,
            secret_access_key=SECRET,
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

    def names(self, prefix):
        """The sorted names of the objects below `prefix`."""
        return sorted(item["path"].removeprefix(f"{prefix}/") for item in self.client().list(prefix).collect())

    def request(self, method, query=""):
        """Send a request about the bucket that the S3 library does not offer, and return the response body."""
        return run_command(
            "curl", "--silent", "--noproxy", "*", "--request", method, "--aws-sigv4", "aws:amz:us-east-1:s3",
            "--user", f"{ACCESS_KEY_ID}:{SECRET}", f"{self.endpoint}/{BUCKET}{query}",
        ).stdout  # fmt: skip

    def _spawn(self, *arguments):
        with (self._directory / "weed.log").open("ab") as log:
            command = [self._weed, "-logtostderr", *arguments]
            return subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)

    def ensure_gateway(self):
        """Start the S3 gateway unless it is running."""
        if self._gateway is not None and self._gateway.poll() is None:
            return
        filer = f"127.0.0.1:{self._ports['filer.port']}.{self._ports['filer.port.grpc']}"
        self._gateway = self._spawn(
            "s3", "-ip.bind=127.0.0.1", f"-port={self._port}", f"-port.grpc={self._grpc_port}", "-port.iceberg=0",
            f"-filer={filer}", "-config=s3.json", "-localSocket=s3.sock",
        )  # fmt: skip
        until(self._is_writable, "the S3 server to accept a write", START_S)

    def _is_writable(self):
        assert self._gateway.poll() is self._storage.poll() is None, (self._directory / "weed.log").read_text()
        self.request("PUT")
        try:
            return self.client().put("probe", bytes(4096))
        except (BaseError, FileNotFoundError):
            return False

    def kill_gateway(self):
        self._gateway.kill()
        self._gateway.wait(WAIT_S)

    def __enter__(self):
        actions_by_key_id = {
            ACCESS_KEY_ID: ["Admin", "Read", "Write", "List"],
            LIMITED_ACCESS_KEY_ID: [f"List:{BUCKET}", f"Read:{BUCKET}/limited/*"],
        }
        identities = [
            {"name": key_id, "credentials": [{"accessKey": key_id, "secretKey": SECRET}], "actions": actions}
            for key_id, actions in actions_by_key_id.items()
        ]
        (self._directory / "s3.json").write_text(json.dumps({"identities": identities}))
        self._storage = self._spawn(
            "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none", "-dir=.",
            "-filer", "-filer.localSocket=filer.sock", "-volume.max=100", "-master.volumeSizeLimitMB=1024",
            "-volume.minFreeSpace=1MiB", *(f"-{name}={port}" for name, port in self._ports.items()),
        )  # fmt: skip
        try:
            self.ensure_gateway()
            # The first write creates a volume. SeaweedFS then delays or fails writes until 15 s after its start.
            until(self._is_writable, "the S3 server to accept a second write", START_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process in filter(None, (self._gateway, self._storage)):
            process.kill()
            process.wait(WAIT_S)
        # SeaweedFS has no option for the paths of these sockets.
        for service in SERVICES:
            Path(f"/tmp/seaweedfs-{service}-grpc-{self._ports[f'{service}.port.grpc']}.sock").unlink(missing_ok=True)
