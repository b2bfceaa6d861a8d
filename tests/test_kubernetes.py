"""examples/kubernetes.yaml preserves the quorum and meets the "restricted" Pod Security Standard.

`tests/process/test_containers.py` runs nodes with its settings.
"""

import re
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples" / "kubernetes.yaml"

ALLOWED_VOLUMES = {
    "configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret",
}  # fmt: skip


@pytest.fixture(scope="module")
def objects():
    """The specifications in the example, by kind."""
    return {each["kind"]: each["spec"] for each in yaml.safe_load_all(EXAMPLE.read_text())}


@pytest.fixture(scope="module")
def pod(objects):
    return objects["StatefulSet"]["template"]["spec"]


def test_a_drain_leaves_a_majority(objects):
    nodes, budget = objects["StatefulSet"], objects["PodDisruptionBudget"]
    assert nodes["replicas"] - budget["maxUnavailable"] > nodes["replicas"] // 2
    labels = nodes["template"]["metadata"]["labels"]
    assert budget["selector"]["matchLabels"].items() <= labels.items()


def test_the_nodes_prefer_different_hosts(objects, pod):
    (spread,) = pod["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["maxSkew"]) == ("kubernetes.io/hostname", 1)
    assert spread["labelSelector"] == objects["StatefulSet"]["selector"]


def test_the_pods_meet_the_restricted_standard(pod):
    """The rules of https://kubernetes.io/docs/concepts/security/pod-security-standards/ for a pod on Linux."""
    of_pod = pod["securityContext"]
    assert of_pod["runAsNonRoot"] is True
    assert of_pod["runAsUser"] > 0
    assert of_pod["seccompProfile"] == {"type": "RuntimeDefault"}
    assert not {"hostNetwork", "hostPID", "hostIPC"} & pod.keys()
    assert {kind for volume in pod["volumes"] for kind in volume.keys() - {"name"}} <= ALLOWED_VOLUMES
    for container in [*pod["containers"], *pod.get("initContainers", ())]:
        own = container["securityContext"]
        assert own["allowPrivilegeEscalation"] is False
        assert own["capabilities"] == {"drop": ["ALL"]}
        assert not {"privileged", "procMount", "runAsUser", "seccompProfile", "runAsNonRoot"} & own.keys()
        assert not any("hostPort" in port for port in container["ports"])


def test_the_node_may_write_to_its_volume_and_read_its_key(pod):
    (container,) = pod["containers"]
    environment = {each["name"]: each.get("value", "") for each in container["env"]}
    mounts = {mount["name"]: mount for mount in container["volumeMounts"]}
    assert container["securityContext"]["readOnlyRootFilesystem"] is True
    assert environment["DANUBE_RAFT_DATA_DIR"].startswith(mounts["data"]["mountPath"] + "/")
    assert not mounts["data"].get("readOnly")
    # The files of a secret belong to root and to the group `fsGroup`.
    (keys,) = [volume["secret"] for volume in pod["volumes"] if volume["name"] == "keys"]
    assert pod["securityContext"]["fsGroup"] == pod["securityContext"]["runAsGroup"]
    assert keys["defaultMode"] == 0o440


def test_the_memory_is_reserved_and_covers_a_million_keys_and_the_cpu_is_not_throttled(pod):
    (container,) = pod["containers"]
    requests, limits = container["resources"]["requests"], container["resources"]["limits"]
    documented = re.search(r"([\d.]+) GiB for a million", (ROOT / "docs" / "performance.md").read_text())
    assert float(requests["memory"].removesuffix("Gi")) >= float(documented[1])
    assert limits == {"memory": requests["memory"]}
    assert "cpu" in requests


def test_the_recovery_pod_has_the_user_settings_and_volume_of_the_first_pod(objects, pod):
    recovery = yaml.safe_load(EXAMPLE.with_name("kubernetes-recover.yaml").read_text())
    assert "labels" not in recovery["metadata"], "the Service must not select it"
    spec = recovery["spec"]
    (node,), (container,) = pod["containers"], spec["containers"]
    assert spec["securityContext"] == pod["securityContext"]
    for field in ("image", "securityContext", "resources"):
        assert container[field] == node[field]
    settings = [each for each in node["env"] if "value" in each]
    assert container["env"] == [each | {"value": each["value"].replace("$(POD)", "danube-raft-0")} for each in settings]
    assert container["volumeMounts"] == [*node["volumeMounts"], {"name": "tmp", "mountPath": "/tmp"}]
    (claim,) = [each["metadata"]["name"] for each in objects["StatefulSet"]["volumeClaimTemplates"]]
    data = {"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-danube-raft-0"}}
    assert spec["volumes"] == [data, *pod["volumes"], {"name": "tmp", "emptyDir": {}}]
