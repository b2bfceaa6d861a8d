"""examples/kubernetes.yaml: nodes that start in parallel, behind names that appear late and change their addresses.

Each pod is a node with the settings of the example, on a loopback address of its own instead of [::].
"""

import os
import shutil
import sys
import time
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoSpace
from danube_raft.wire.limits import MIN_QUOTA_BYTES
from tests.support.host.helm_chart import objects_by_kind
from tests.support.host.namespaces import needs_namespaces, run_in_namespaces, set_up_namespaces
from tests.support.nodes.node_reports import doctor, unready_reasons
from tests.support.nodes.pod import Pod
from tests.support.nodes.real_cluster import has_voters
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.nodes.warm_cli import forking_commands, run_warm

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

EXAMPLE = Path(__file__).parents[2] / "examples" / "kubernetes.yaml"


@needs_namespaces
def test_pods_find_each_other_despite_late_and_changing_dns(tmp_path):
    print(run_in_namespaces(__file__, tmp_path, 110))


def _await_all_ready(pods, hosts, step_name):
    """Publish the addresses of all pods, and wait until all are ready and healthy voters."""
    hosts.write({pod.host: pod.address for pod in pods})
    started_at = time.monotonic()
    for pod in pods:
        if not pod.node_id:
            pod.await_ready()
        until(pod.is_ready, f"{pod.pod} to be ready")
    expected_voters = {f"{pod.host}:7650": pod.node_id for pod in pods}
    until(lambda: has_voters([f"{pod.host}:7750" for pod in pods], expected_voters), f"the voters {expected_voters}")
    print(f"{step_name}: {time.monotonic() - started_at:.1f} s")


def _roll_out_on_full_store(pods, store):
    """Replace the pods in Kubernetes' order, each when the previous pod is ready, and then empty the store."""
    quota_bytes = store.set_quota(MIN_QUOTA_BYTES)["previous_quota_bytes"]
    with suppress(NoSpace):
        for number in count():
            store.put(f"/fill/{number}", "v" * (MIN_QUOTA_BYTES // 32))
    for pod in reversed(pods):
        pod.stop()
        pod.schedule(1)
        pod.await_ready()
        until(pod.is_ready, f"{pod.pod} to be ready")
    until(lambda: all("the store is full" in unready_reasons(pod) for pod in pods), "/ready to fail on all pods")
    until(lambda: all(pod.is_ready() for pod in pods), "the probe to pass on all pods")
    expected_addresses = {f"{pod.host}.default.svc:7750" for pod in pods}
    until(lambda: {row["client_addr"] for row in store.members()} == expected_addresses, "the new client addresses")
    assert store.delete_prefix("/fill/") == number
    store.set_quota(quota_bytes)


def _run_pods(directory, hosts):
    run_warm([sys.executable, "-m", "danube_raft_cli", "key", "new"], cwd=directory, check=True, timeout=WAIT_S)
    os.environ["DANUBE_RAFT_KEY_FILE"] = str(directory / "admin.key")
    pods = [Pod(number, directory, objects_by_kind(EXAMPLE.read_text())) for number in range(4)]
    initial_pods = pods[:3]
    with ExitStack() as stack:
        for pod in pods:
            stack.callback(pod.__exit__, None, None, None)

        for pod in initial_pods:
            # The advertised address may change at a restart.
            pod.schedule(1, DANUBE_RAFT_CLIENT_ADVERTISE=f"{pod.host}:7750")
        for pod in initial_pods:
            until(pod.is_waiting_for_peers, f"{pod.pod} to wait for the others")
        _await_all_ready(initial_pods, hosts, "names appeared")
        with MetadataStore([f"{pod.host}:7750" for pod in initial_pods]) as store:
            store.put("/k", 1)
            assert not any(pod.count_in_log("does not fit") for pod in initial_pods)
            _roll_out_on_full_store(initial_pods, store)
            # The new client addresses do not resolve here, as behind `kubectl port-forward`.
            until(lambda: "nodes" not in dict(doctor(pods[0].endpoint, timeout_ms=500)), "doctor to find no fault")

            for pod in initial_pods:
                pod.kill_all()
            for pod in initial_pods:
                pod.schedule(2)
            _await_all_ready(initial_pods, hosts, "all returned with other addresses")
            record = store.get("/k", consistency="linearizable")
            assert record.value == 1

        initial_pods[0].kill_all()
        shutil.rmtree(initial_pods[0].data_dir)
        for pod in (initial_pods[0], pods[3]):
            pod.schedule(3)
        hosts.write({pod.host: pod.address for pod in pods})
        with MetadataStore([f"{pod.host}:7750" for pod in initial_pods], timeout_ms=int(WAIT_S * 1_000)) as store:
            store.add_member(f"{pods[3].host}:7650")
        _await_all_ready(pods, hosts, "one lost its volume and another address, and a fourth was added")


if __name__ == "__main__":
    with forking_commands():
        _run_pods(Path(sys.argv[1]), set_up_namespaces(Path(sys.argv[1])))
