"""The permissions of users with paths, by access key and by certificate. Every release must enforce the same."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection

from danube_raft.errors import PermissionDenied
from danube_raft.wire.byte_key import prefix_end
from tests.support.credentials.certificates import client_context, issue, settings
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, until

USERS = """
$ user add reader --read /m/a
reader.key is the key of user reader...
$ user add writer --write /m/w/
writer.key is the key of user writer...
$ user add both --write '/m/s*' --read /m/a/b
both.key is the key of user both...
""".lstrip()
"""A session of the command line that adds the users."""
KEYS = ("/m/a", "/m/a/b", "/m/a2", "/m/w", "/m/w/x", "/m/s2")
REQUESTS = (
    *(f"{op} {key}" for op in ("get", "put", "delete") for key in KEYS),
    *(f"list {prefix}" for prefix in ("/m/", "/m/a", "/m/a/", "/m/w/", "/m/s", "/danube-raft/users/")),
    "compact /",
)
ALLOWED = {
    "reader": {"get /m/a", "get /m/a/b", "list /m/a/"},
    "writer": {"get /m/w/x", "put /m/w/x", "delete /m/w/x", "list /m/w/"},
    "both": {"get /m/a/b", "get /m/s2", "put /m/s2", "delete /m/s2", "list /m/s"},
}


class PermissionMatrix:
    """Sends all requests as all users. `etcd_nodes` get an etcd port from their next start on."""

    def __init__(self, directory, etcd_nodes):
        self._directory = directory
        self._ports = dict(zip(etcd_nodes, free_ports(len(etcd_nodes)), strict=True))
        issue(directory, "ca", is_ca=True)
        for name in ("host1", *ALLOWED):
            issue(directory, name, "ca")
        for node, port in self._ports.items():
            node_settings = {"etcd_listen": f"127.0.0.1:{port}", **settings(directory)}
            node.environment |= {f"DANUBE_RAFT_{name.upper()}": value for name, value in node_settings.items()}

    def check(self, nodes, has_etcd_ports):
        """Each node allows exactly `ALLOWED`."""
        ports = [self._ports[node] for node in nodes if has_etcd_ports and node in self._ports]
        # One after another, the hundreds of requests would take a minute on a busy machine.
        with ThreadPoolExecutor(len(ALLOWED) * (len(nodes) + len(ports))) as threads:
            checks = [threads.submit(self._check_key, name, node) for name in ALLOWED for node in nodes]
            checks += [threads.submit(self._check_certificate, name, port) for name in ALLOWED for port in ports]
        for check in checks:
            check.result()

    def _check_key(self, name, node):
        with node.store(key_file=str(self._directory / f"{name}.key"), timeout_ms=round(1_000 * START_S)) as store:
            allowed = {each for each in REQUESTS if _is_allowed_with_key(store, *each.split())}
        assert allowed == ALLOWED[name], (name, node.name, allowed)

    def _check_certificate(self, name, port):
        context = client_context(self._directory, name)
        with closing(HTTPSConnection("localhost", port, context=context, timeout=START_S)) as connection:
            until(lambda: _try_connect(connection), "the etcd port", START_S)
            allowed = {each for each in REQUESTS if _is_allowed_with_certificate(connection, *each.split())}
        assert allowed == ALLOWED[name], (name, port, allowed)


def _is_allowed_with_key(store, op, key):
    calls = {
        "get": store.get, "put": lambda key: store.put(key, 1), "delete": store.delete, "list": store.get_prefix,
        "compact": lambda _: store.compact(1),
    }  # fmt: skip
    try:
        calls[op](key)
    except PermissionDenied:
        return False
    return True


def _try_connect(connection):
    try:
        connection.connect()
    except ConnectionRefusedError:
        return False
    return True


def _is_allowed_with_certificate(connection, op, key):
    start, end = (base64.b64encode(each.encode()).decode() for each in (key, prefix_end(key)))
    path, fields = {
        "get": ("range", {"key": start}),
        "put": ("put", {"key": start, "value": "MQ=="}),
        "delete": ("deleterange", {"key": start}),
        "list": ("range", {"key": start, "range_end": end}),
        "compact": ("compaction", {"revision": 1}),
    }[op]
    connection.request("POST", f"/v3/kv/{path}", json.dumps(fields))
    response = connection.getresponse()
    body = response.read()
    assert response.status in (200, 403), body
    return response.status == 200
