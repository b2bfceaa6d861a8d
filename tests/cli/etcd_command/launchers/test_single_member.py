"""One member, started as compose files and a distribution's systemd unit start it."""

import pytest

pytestmark = pytest.mark.process


def await_health_check(host):
    host.retry_etcdctl("endpoint", "health")


def test_compose_service_with_only_variables_becomes_healthy(deployment):
    """The member advertises a host name, and stores its data in the default directory."""
    host = deployment.add_host()
    host.client_url, host.peer_url = f"http://localhost:{host.client_port}", f"http://localhost:{host.peer_port}"
    host.variables = {
        "ETCDCTL_API": "3",
        "ETCD_NAME": host.name,
        "ETCD_LISTEN_CLIENT_URLS": host.local_url,
        "ETCD_ADVERTISE_CLIENT_URLS": host.client_url,
        "ETCD_LISTEN_PEER_URLS": f"http://127.0.0.1:{host.peer_port}",
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": host.peer_url,
        "ETCD_INITIAL_CLUSTER": f"{host.name}={host.peer_url}",
        "ETCD_INITIAL_CLUSTER_STATE": "new",
        "ETCD_INITIAL_CLUSTER_TOKEN": "compose",
    }
    host.start()
    await_health_check(host)
    deployment.assert_all_hosts_are_listed_as_voters()
    deployment.assert_restart_as_danube_raft_keeps_state(await_health_check)
    assert (host.directory / f"{host.name}.etcd" / "member/snap/.touch/README").is_file()


def test_compose_service_with_single_dashes_and_tuning_becomes_healthy(deployment):
    host = deployment.add_host()
    host.arguments = [
        *(f"-advertise-client-urls={host.client_url}", "-listen-client-urls", host.client_url),
        *("-listen-peer-urls", host.peer_url, "--data-dir", "volume"),
    ]
    host.variables = {
        "ETCD_QUOTA_BACKEND_BYTES": str(4 << 30),
        "ETCD_AUTO_COMPACTION_MODE": "revision",
        "ETCD_AUTO_COMPACTION_RETENTION": "500",
        "ETCD_SNAPSHOT_COUNT": "20000",
    }
    (host.directory / "volume" / "lost+found").mkdir(parents=True)
    host.start()
    await_health_check(host)
    deployment.assert_restart_as_danube_raft_keeps_state(await_health_check)
    quota = f'"DBSizeQuota" : {4 << 30}'
    host.await_condition(lambda: quota in host.retry_etcdctl("endpoint", "status", "--write-out=fields"), "the quota")


def test_systemd_unit_serves_as_soon_as_it_reports_ready(deployment):
    def await_ready(host):
        host.await_ready_notification()
        # systemd starts the dependent units now, and they may not retry.
        host.etcdctl("endpoint", "health")

    host = deployment.add_host()
    host.variables = {
        "ETCD_NAME": host.name,
        "ETCD_DATA_DIR": str(host.directory / "lib" / "default"),
        "ETCD_LISTEN_CLIENT_URLS": host.client_url,
        "ETCD_ADVERTISE_CLIENT_URLS": host.client_url,
        "ETCD_LISTEN_PEER_URLS": host.peer_url,
    }
    host.use_notify_socket()
    # The first start runs the link itself, in an empty environment.
    host.is_warm = False
    host.start()
    await_ready(host)
    host.is_warm = True
    deployment.assert_restart_as_danube_raft_keeps_state(await_ready)
    host.process.terminate()
    assert host.process.wait(60) == 0
