"""Certificates for the etcd port, generated as documented. They identify users, whose permissions are enforced."""

import json
import shutil
import ssl
from contextlib import closing
from http.client import HTTPSConnection

import pytest

from danube_raft_cli.diagnostics.certificates import check_certificates
from danube_raft_cli.diagnostics.survey import Surveyor
from tests.support.credentials.certificates import client_context, create_as_documented, issue, settings
from tests.support.etcd.hosts import encode
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process


def post(port, directory, path, **fields):
    """Call the JSON gateway with the broker's certificate. Returns the HTTP status and the first JSON value."""
    context = client_context(directory, "broker")
    with closing(HTTPSConnection("localhost", port, context=context, timeout=20)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(fields))
        response = connection.getresponse()
        return response.status, json.loads(response.readline())


def test_client_certificate_gets_its_users_permissions(tmp_path):
    create_as_documented(tmp_path)
    (port,) = free_ports(1)
    node = RealNode(
        tmp_path / "data",
        cluster_key_file=tmp_path / "cluster.key",
        etcd_listen=f"0.0.0.0:{port}",
        etcd_advertise=f"localhost:{port}",
        **settings(tmp_path),
    )
    assert node.run("key", "new", cwd=tmp_path).returncode == 0
    with node:
        with node.store(key_file=tmp_path / "admin.key") as store:
            store.put("/other/a", 1)

            def post_as_broker(path, **fields):
                return post(port, tmp_path, path, **fields)

            put = {"key": encode("/topics/a"), "value": encode("1")}
            assert post_as_broker("kv/put", **put)[0] == 403  # there is no such user yet
            store.set_user("broker", write=["/topics"])
            assert post_as_broker("kv/put", **put)[0] == 200
            assert store.get("/topics/a").value == 1
            assert post_as_broker("kv/range", key=encode("/other/a"))[0] == 403
            # The permission for a key allows a watch on that key, but not on /topics2.
            for end, is_canceled in (("", None), ("/topics\0", None), ("/topict", True)):
                create = {"key": encode("/topics"), "range_end": encode(end)}
                assert post_as_broker("watch", create_request=create)[1]["result"].get("canceled") is is_canceled
            assert post_as_broker("kv/compaction", revision=2)[0] == 403
        anonymous_context = client_context(tmp_path)
        with (
            closing(HTTPSConnection("localhost", port, context=anonymous_context, timeout=20)) as connection,
            pytest.raises((ssl.SSLError, ConnectionError)),
        ):
            connection.request("GET", "/version")
            connection.getresponse()


def test_expiring_certificate_is_reported_until_it_is_rotated(tmp_path):
    issue(tmp_path, "ca", is_ca=True)
    issue(tmp_path, "broker", "ca")
    issue(tmp_path, "host1", "ca", days=3)
    (port,) = free_ports(1)
    node = RealNode(
        tmp_path / "data",
        cluster_key_file=tmp_path / "cluster.key",
        etcd_listen=f"127.0.0.1:{port}",
        etcd_certificates_admin=True,
        progress_ms=100,
        **settings(tmp_path),
    )
    assert node.run("key", "new", cwd=tmp_path).returncode == 0

    def get(path):
        """The name in the node's certificate, and the body."""
        context = client_context(tmp_path, "broker")
        with closing(HTTPSConnection("localhost", port, context=context, timeout=20)) as connection:
            connection.request("GET", path)
            return connection.sock.getpeercert()["subject"][0][0][1], connection.getresponse().read()

    def check_levels():
        survey = Surveyor(store, node.endpoint).collect()
        return [result.level for result in check_certificates(survey)]

    with node, node.store(key_file=tmp_path / "admin.key") as store:
        status, put = post(port, tmp_path, "kv/put", key=encode("/a"), value=encode("1"))
        assert status == 200
        assert post(port, tmp_path, "kv/compaction", revision=put["header"]["revision"])[0] == 200
        until(lambda: b"\ndanube_raft_etcd_certificate_expiry_seconds " in get("/metrics")[1], "the metrics")
        until(lambda: check_levels() == ["warning"], "the warning of doctor")
        issue(tmp_path, "host2", "ca")
        for name in ("host2.pem", "host2-key.pem"):
            shutil.copy(tmp_path / name, tmp_path / name.replace("2", "1"))
        until(lambda: get("/version")[0] == "host2", "the new certificate")
        until(lambda: check_levels() == ["ok"], "the end of the warning")
