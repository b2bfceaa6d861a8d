"""Systemd units with an environment file and one shared certificate, and another that a role adds later."""

import re

import pytest

from tests.support.credentials.peer_ca import PeerCa
from tests.support.suite.seeds import is_long_run

pytestmark = pytest.mark.process


def configure_unit(host, initial_hosts, certificate):
    host.variables = {
        "ETCD_NAME": host.name,
        # The data directory is the home of etcd's user, and holds other files.
        "ETCD_DATA_DIR": str(host.directory),
        "ETCD_LISTEN_CLIENT_URLS": f"{host.client_url},{host.local_url}",
        "ETCD_ADVERTISE_CLIENT_URLS": host.client_url,
        "ETCD_LISTEN_PEER_URLS": host.peer_url,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": host.peer_url,
        "ETCD_INITIAL_CLUSTER": ",".join(f"{each.name}={each.peer_url}" for each in initial_hosts),
        "ETCD_INITIAL_CLUSTER_STATE": "new",
        "ETCD_INITIAL_CLUSTER_TOKEN": "role",
        "ETCD_INITIAL_ELECTION_TICK_ADVANCE": "false",
        "ETCD_AUTO_COMPACTION_RETENTION": "1",
        "ETCD_TLS_MIN_VERSION": "TLS1.2",
    }
    for prefix in ("ETCD", "ETCD_PEER"):
        host.variables |= {
            f"{prefix}_CERT_FILE": certificate["raft_cert_file"],
            f"{prefix}_KEY_FILE": certificate["raft_key_file"],
            f"{prefix}_TRUSTED_CA_FILE": certificate["raft_ca_file"],
            f"{prefix}_CLIENT_CERT_AUTH": "true",
        }
    host.etcdctl_options = [
        f"--cacert={certificate['raft_ca_file']}",
        f"--cert={certificate['raft_cert_file']}",
        f"--key={certificate['raft_key_file']}",
    ]
    host.use_notify_socket()


def await_unit(host):
    host.await_ready_notification()
    host.retry_etcdctl("endpoint", "health")


@pytest.mark.parametrize("deployment", ["new", pytest.param("swapped", marks=pytest.mark.nightly)], indirect=True)
def test_role_adds_a_member_from_the_printed_variables(deployment, tmp_path):
    *initial_hosts, added = hosts = [deployment.add_host("https") for _ in range(4 if is_long_run() else 3)]
    names = ",".join(f"IP:{host.address}" for host in hosts)
    certificate = PeerCa(tmp_path / "ca").issue("etcd", f"{names},IP:127.0.0.1")
    for host in hosts:
        configure_unit(host, initial_hosts, certificate)
    for host in initial_hosts:
        host.start()
    for host in initial_hosts:
        await_unit(host)

    output = hosts[0].retry_etcdctl("member", "add", added.name, f"--peer-urls={added.peer_url}")
    assert re.search(rf"unstarted, , {re.escape(added.peer_url)},", hosts[0].retry_etcdctl("member", "list"))
    added.variables |= dict(re.findall(r'^(ETCD_\w+)="(.*)"$', output, re.MULTILINE))
    added.start()
    await_unit(added)
    deployment.assert_all_hosts_are_listed_as_voters()
    added.retry_etcdctl("endpoint", "health", "--cluster")
    deployment.assert_restart_as_danube_raft_keeps_state(await_unit)
