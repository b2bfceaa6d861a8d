"""Runs `danube-raft-etcd` or a real etcd from the same flags, and connects to any kind of etcd URL."""

import http.client
import os
import socket
import ssl
import sys
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

from tests.support.nodes.real_cluster import Guard
from tests.support.nodes.real_node import START_S, until
from tests.support.nodes.warm_cli import WarmProcess

OUR_COMMAND = (sys.executable, "-m", "danube_raft_cli.etcd_command")
LOG_NAME = "output.log"


@dataclass(frozen=True)
class Endpoint:
    """A URL, and the TLS context with which a client connects to it. A wildcard is reached over loopback."""

    url: str
    context: ssl.SSLContext | None = None
    protocol: str = "http/1.1"

    def __str__(self):
        return "localhost"

    def connect(self):
        scheme, _, address = self.url.partition("://")
        with ExitStack() as exit_stack:
            if scheme.startswith("unix"):
                connection = exit_stack.enter_context(socket.socket(socket.AF_UNIX))
                connection.settimeout(START_S)
                connection.connect(address)
            else:
                host, _, port = address.replace("0.0.0.0", "127.0.0.1").rpartition(":")
                connection = exit_stack.enter_context(socket.create_connection((host, int(port)), START_S))
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if scheme.endswith("s"):
                self.context.set_alpn_protocols([self.protocol])
                return self.context.wrap_socket(connection, server_hostname="localhost")
            exit_stack.pop_all()
            return connection

    def request(self, path, body=None, headers=None):
        """Return the status and the body of a GET, or of a POST if there is a `body`. The status is 0 if none came."""
        with closing(http.client.HTTPConnection(str(self))) as connection:
            try:
                connection.sock = self.connect()
                connection.request("GET" if body is None else "POST", path, body, headers or {})
                with connection.getresponse() as response:
                    return response.status, response.read().decode()
            except (OSError, http.client.HTTPException):
                return 0, ""


class Member:
    """A process that runs in `directory`."""

    def __init__(self, process, directory):
        self.process, self.directory = process, directory

    def read_log(self):
        return (self.directory / LOG_NAME).read_text()

    def wait_for(self, condition, description):
        """Like `until`, but fails with the log as soon as the process has exited."""

        def check():
            assert self.process.poll() is None, self.read_log()
            return condition()

        return until(check, description, 2 * START_S)

    def wait_until_serving(self):
        self.wait_for(lambda: "ready to serve client requests" in self.read_log(), "the member to serve")


@contextmanager
def running_member(command, directory, flags, variables=None):
    """Start a member with a mapping of flags, and stop it afterward."""
    directory.mkdir(exist_ok=True)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "DANUBE_RAFT_"))}
    with (
        closing(Guard()) as guard,
        (directory / LOG_NAME).open("wb") as log,
        WarmProcess(
            [*command, *(f"--{name}={value}" for name, value in flags.items())],
            cwd=directory,
            env=environment | (variables or {}),
            stdout=log,
            stderr=log,
        ) as process,
    ):
        guard.watch(process.pid)
        try:
            yield Member(process, directory)
            if command == OUR_COMMAND:
                process.terminate()
                process.wait(START_S)
        finally:
            process.kill()
