"""Real nodes with the settings that the Helm chart renders, and the rollout Job's checks against them."""

import json
import os
import shutil
import ssl
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from danube_raft import MetadataStore
from tests.support.credentials.certificate_kinds import Kind, create_kind
from tests.support.credentials.certificates import issue
from tests.support.host.helm_chart import ALL_FEATURES, load_rollout, render
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces, set_up_namespaces
from tests.support.nodes.pod import Pod
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.nodes.warm_cli import forking_commands, run_warm

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]


@needs_namespaces
def test_pods_allow_safe_evictions_and_serve_etcd_and_metrics(tmp_path):
    (tmp_path / "objects.json").write_text(json.dumps(render("blue", **ALL_FEATURES)))
    server_files = create_kind(
        tmp_path / "server", Kind(), "DNS:blue-danube-raft.default.svc,DNS:*.blue-danube-raft.default.svc"
    )
    issue(tmp_path, "ca", is_ca=True)
    issue(tmp_path, "broker", "ca")
    names = ("tls.crt", "tls.key", "server-ca.crt", "ca.crt")
    for source, name in zip((*server_files, tmp_path / "ca.pem"), names, strict=True):
        Path(shutil.copy(source, tmp_path / name)).chmod(0o440)
    run_in_namespaces(__file__, tmp_path, 300)


def _check_evictions(pods):
    rollout = load_rollout()
    target, *others = (rollout.Pod(pod.pod, pod.address, is_running=True, is_ready=True) for pod in pods)
    until(lambda: not rollout.find_objection(target, others), "/can-stop to allow an eviction")
    pods[2].stop()
    until(lambda: "the quorum may depend on it" in rollout.find_objection(target, []), "/can-stop to object")
    pods[2].schedule(1)
    until(lambda: not rollout.find_objection(target, others), "/can-stop to allow an eviction again")


def _check_ports(pods, directory):
    with MetadataStore([pod.endpoint for pod in pods], timeout_ms=int(WAIT_S * 1_000)) as store:
        store.put("/k", 1)
        urls = {member["etcd_url"] for member in store.members()}
    assert urls == {f"https://{pod.host}.default.svc:2379" for pod in pods}
    _run_cli(directory, "user", "add", "broker", "--no-key", "--read", "/", "--endpoints", pods[1].endpoint)
    context = ssl.create_default_context(cafile=directory / "server-ca.crt")

    def read_key(url):
        with suppress(OSError), urlopen(f"{url}/v3/kv/range", b'{"key": "L2s="}', WAIT_S, context=context) as response:
            return json.load(response)["kvs"][0]["value"]

    assert not any(map(read_key, urls))
    context.load_cert_chain(directory / "broker.pem", directory / "broker-key.pem")
    until(lambda: set(map(read_key, urls)) == {"MQ=="}, "every etcd port to serve the key")

    # Only on loopback does a node serve its metrics without `health_open`.
    pods[0].stop()
    pods[0].schedule(1, DANUBE_RAFT_HEALTH_LISTEN="[::]:7851")
    pods[0].await_ready()
    with urlopen(f"http://{pods[0].address}:7851/metrics", timeout=WAIT_S) as response:
        assert b"danube_raft_node_info" in response.read()


def _run_cli(directory, *arguments):
    run_warm([sys.executable, "-m", "danube_raft_cli", *arguments], cwd=directory, check=True, timeout=WAIT_S)


def _run_pods(directory, hosts):
    objects = json.loads((directory / "objects.json").read_text())
    os.environ["no_proxy"] = "*"
    _run_cli(directory, "key", "new")
    with ExitStack() as stack:
        pods = [Pod(number, directory, objects) for number in range(3)]
        for pod in pods:
            stack.push(pod)
            pod.schedule(1)
        hosts.write({f"{pod.host}{domain}": pod.address for pod in pods for domain in ("", ".default.svc")})
        for pod in pods:
            pod.await_ready()
        _check_evictions(pods)
        os.environ["DANUBE_RAFT_KEY_FILE"] = str(directory / "admin.key")
        _check_ports(pods, directory)


if __name__ == "__main__":
    with forking_commands():
        _run_pods(Path(sys.argv[1]), set_up_namespaces(Path(sys.argv[1])))
