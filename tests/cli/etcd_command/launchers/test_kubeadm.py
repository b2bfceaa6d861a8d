"""A control plane that grows from one member to three, with kubeadm's certificates, probes and join sequence."""

import http.client
import json
from contextlib import closing

import pytest

from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import format_flags
from tests.support.nodes.real_node import WAIT_S

pytestmark = pytest.mark.process


def start_static_pod(host, ca, initial_cluster, state):
    names = f"DNS:{host.name},DNS:localhost,IP:{host.address},IP:127.0.0.1"
    server, peer = (ca.issue(f"{host.name}-{purpose}", names) for purpose in ("server", "peer"))
    client = ca.issue(f"{host.name}-apiserver", "", purposes="clientAuth")
    flags = {
        "name": host.name,
        "data-dir": host.directory / "data",
        "listen-client-urls": f"{host.local_url},{host.client_url}",
        "advertise-client-urls": host.client_url,
        "listen-metrics-urls": f"http://127.0.0.1:{host.metrics_port}",
        "listen-peer-urls": host.peer_url,
        "initial-advertise-peer-urls": host.peer_url,
        "initial-cluster": initial_cluster,
        "initial-cluster-state": state,
        "cert-file": server["raft_cert_file"],
        "key-file": server["raft_key_file"],
        "trusted-ca-file": ca.root_file,
        "client-cert-auth": "true",
        "peer-cert-file": peer["raft_cert_file"],
        "peer-key-file": peer["raft_key_file"],
        "peer-trusted-ca-file": ca.root_file,
        "peer-client-cert-auth": "true",
        "feature-gates": "InitialCorruptCheck=true",
        "snapshot-count": 10_000,
        "watch-progress-notify-interval": "5s",
    }
    host.arguments = format_flags(flags)
    host.etcdctl_options = [
        f"--cacert={ca.root_file}",
        f"--cert={client['raft_cert_file']}",
        f"--key={client['raft_key_file']}",
    ]
    # The kubelet creates the volume.
    flags["data-dir"].mkdir(mode=0o700)
    host.start()


def passes_probe(host, path):
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", host.metrics_port, timeout=WAIT_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status == http.client.OK
    except OSError:
        return False


def await_probes(host):
    host.await_condition(lambda: passes_probe(host, "/readyz") and passes_probe(host, "/livez"), "the probes")


def join(host, first, ca):
    """Add a learner, start it, look up its ID by its peer URL, and promote it."""
    output = first.retry_etcdctl("member", "add", host.name, "--learner", f"--peer-urls={host.peer_url}", "-w", "json")
    names = {member["peerURLs"][0]: member.get("name") for member in json.loads(output)["members"]}
    assert names[host.peer_url] is None
    names[host.peer_url] = host.name
    start_static_pod(host, ca, ",".join(f"{name}={url}" for url, name in names.items()), "existing")
    (learner,) = (member for member in first.list_members() if member["peerURLs"] == [host.peer_url])
    assert learner["isLearner"]
    first.retry_etcdctl("member", "promote", f"{learner['ID']:x}")
    host.retry_etcdctl("endpoint", "status")


def test_control_plane_grows_by_learners_and_restarts(deployment, tmp_path):
    """At the restart, the manifests of the first two hosts still list only the members that existed at their join."""
    ca = PeerCa(tmp_path / "ca")
    first = deployment.add_host("https")
    start_static_pod(first, ca, f"{first.name}={first.peer_url}", "new")
    await_probes(first)
    for _ in range(2):
        host = deployment.add_host("https")
        join(host, first, ca)
        await_probes(host)
    deployment.assert_all_hosts_are_listed_as_voters()
    deployment.assert_restart_as_danube_raft_keeps_state(await_probes)
