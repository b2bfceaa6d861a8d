"""What the Helm chart renders and rejects. `tests/kubernetes/` installs it."""

import random
import re
import subprocess
from decimal import Decimal
from math import ceil

import pytest
import yaml

from danube_raft.config import MIB
from danube_raft.node.memory_budget import describe_oversized_quota, largest_store_bytes, required_memory_bytes
from scripts.render_chart import ALERTS, generate_files
from tests.support.host.helm_chart import ALL_FEATURES, IMAGE, render, require_helm, run_helm
from tests.support.suite.optional_tools import require_tool
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow

FACTORS = {
    **{suffix: Decimal(1000) ** power for power, suffix in enumerate([*"num", "", *"kMGTPE"], -3)},
    **{f"{letter}i": Decimal(1024) ** power for power, letter in enumerate("KMGTPE", 1)},
    **{exponent: Decimal(f"1{exponent}") for exponent in ("e6", "E+9", "e-2")},
}


def pod_spec(workload):
    return workload["spec"]["template"]["spec"]


def test_generated_files_are_current():
    for path, text in generate_files(require_helm()).items():
        assert path.read_text() == text, "run scripts/render_chart.py"


@pytest.mark.parametrize("values", [{}, ALL_FEATURES | {"replicas": 5}])
def test_chart_passes_lint(values):
    result = run_helm("lint", "--strict", **values)
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {"tag": "v1"}}, "set image.repository"),
        ({"image": IMAGE | {"tag": ""}}, "a fixed image.tag"),
        ({"image": IMAGE | {"tag": "latest"}}, "a fixed image.tag"),
        ({"image": IMAGE | {"repository": "a:v1"}}, "repository"),
        ({"replicas": 4}, "replicas"),
        ({"replicaCount": 5}, "replicaCount"),
        ({"quota": "512MiB"}, "quota 512MiB is not a Kubernetes quantity"),
        ({"resources": {"limits": {"memory": "4GB"}}}, "memory 4GB is not a Kubernetes quantity"),
        ({"quota": 8589934592}, "quota 8589934592 does not fit"),
        ({"quota": "1Ti"}, "does not fit"),
        ({"persistence": {"size": "3071Mi"}}, "persistence.size of 3072Mi"),
        ({"resources": {"limits": {"cpu": 0.5}}}, "cpu 1000m exceeds its limit 0.5"),
        ({"resources": {"requests": {"memory": "3G"}}}, "memory 3G exceeds"),
        ({"podLabels": {"app": "a"}}, "the chart sets it"),
        ({"image": IMAGE | {"tag": None}}, "a fixed image.tag"),
        (ALL_FEATURES | {"extraEnv": [{"name": "DANUBE_RAFT_HEALTH_OPEN"}]}, "the chart sets it"),
        ({"quota": 0}, "between 1Mi and 1Ti"),
        ({"quota": "9Ei"}, "between 1Mi and 1Ti"),
        ({"resources": {"limits": {"memory": None}}}, "memory"),
        ({"etcd": {"enabled": True}}, "requires etcd.tlsSecret"),
        ({"metrics": {"podMonitor": {"enabled": True}}}, "requires metrics.enabled"),
        ({"metrics": {"prometheusRule": {"enabled": True}}}, "requires metrics.podMonitor"),
        ({"extraEnv": [{"name": "DANUBE_RAFT_SEED_NODES", "value": ""}]}, "the chart sets it"),
    ],
)
def test_invalid_values_are_rejected(values, message):
    result = run_helm("template", **values)
    assert result.returncode != 0
    assert message in result.stderr


def assert_quota_rule(quota, quota_bytes, limit, limit_bytes):
    result = run_helm("template", quota=quota, resources={"limits": {"memory": limit}}, persistence={"size": "6Ti"})
    if describe_oversized_quota(quota_bytes, 0, limit_bytes, "cgroup"):
        store_mib, limit_mib = largest_store_bytes(limit_bytes) // MIB, required_memory_bytes(quota_bytes) // MIB
        assert f"lower it to {store_mib}Mi, or raise the limit to {limit_mib}Mi" in result.stderr, (quota, limit)
    else:
        assert f'QUOTA_BYTES, value: "{quota_bytes}"' in result.stdout, (quota, limit, result.stderr)


def spell(size_bytes, suffix):
    """A quantity of about that size, and its exact number of bytes."""
    number = Decimal(f"{size_bytes / FACTORS[suffix]:.5g}")
    return f"{number:f}{suffix}", ceil(number * FACTORS[suffix])


@pytest.mark.parametrize("seed", series(len(FACTORS), long=200))
def test_quota_rule_agrees_with_the_node(seed):
    rng, suffix = random.Random(seed), list(FACTORS)[seed % len(FACTORS)]
    limit, limit_bytes = spell(int(2 ** rng.uniform(26, 38)), suffix)
    largest_bytes = largest_store_bytes(limit_bytes)
    assert_quota_rule(largest_bytes + 1, largest_bytes + 1, limit, limit_bytes)
    assert_quota_rule(*spell(int(largest_bytes * rng.uniform(0.5, 1.1)), suffix), limit_bytes, limit_bytes)


def test_quota_rule_agrees_at_its_boundaries():
    assert_quota_rule("1320Mi", 1320 * MIB, "+2.Gi", 2 << 30)
    assert_quota_rule("1320Mi", 1320 * MIB, (2 << 30) - 1, (2 << 30) - 1)
    assert_quota_rule("1Gi", 1 << 30, ".5Gi", 1 << 29)


def test_release_is_deterministic_and_generates_no_secret():
    objects = render(**ALL_FEATURES)
    assert objects == render(**ALL_FEATURES)
    assert "Secret" not in objects


def test_release_refers_only_to_its_own_name():
    objects = render("blue", **ALL_FEATURES)
    assert {each["metadata"]["name"] for each in objects.values()} == {"blue-danube-raft", "blue-danube-raft-rollout"}
    assert {each["metadata"]["namespace"] for each in objects.values()} == {"default"}
    assert objects["Service"]["spec"]["selector"] == {"app": "blue-danube-raft"}
    for kind in ("StatefulSet", "PodDisruptionBudget", "PodMonitor"):
        assert objects[kind]["spec"]["selector"] == {"matchLabels": {"app": "blue-danube-raft"}}
    assert "danube-raft" not in str(objects["StatefulSet"]).replace(IMAGE["repository"], "").replace(
        "blue-danube-raft", ""
    )
    assert all("blue" in name for rule in objects["Role"]["rules"] for name in rule["resourceNames"])


def test_replicas_change_the_seeds_and_an_immutable_field():
    three, five = (render("a", replicas=replicas)["StatefulSet"] for replicas in (3, 5))
    seeds = ",".join(f"a-danube-raft-{number}.a-danube-raft:7650" for number in range(5))
    assert {"name": "DANUBE_RAFT_SEED_NODES", "value": seeds} in pod_spec(five)["containers"][0]["env"]
    assert three["spec"]["volumeClaimTemplates"] != five["spec"]["volumeClaimTemplates"]


def test_image_and_placement_apply_to_nodes_and_job():
    fields = {
        "imagePullSecrets": [{"name": "registry"}],
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
    }
    digest = "sha256:" + "0" * 64
    objects = render(image={"repository": "a", "digest": digest}, **fields)
    for pod in (pod_spec(objects["StatefulSet"]), pod_spec(objects["Job"])):
        assert {name: pod[name] for name in fields} == fields
        (container,) = pod["containers"]
        assert (container["image"], container["imagePullPolicy"]) == (f"a@{digest}", "IfNotPresent")


def test_alerts_are_the_shared_rules_limited_to_the_release(tmp_path):
    promtool, objects = require_tool("promtool"), render("blue", **ALL_FEATURES)
    job = objects["PodMonitor"]["spec"]["podMetricsEndpoints"][0]["relabelings"][0]["replacement"]
    assert job == "danube-raft/default/blue-danube-raft"
    alerts = objects["PrometheusRule"]["spec"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(alerts))
    subprocess.run([promtool, "check", "rules", tmp_path / "rules.yaml"], check=True, timeout=120)
    for rule in alerts["groups"][0]["rules"]:
        without_labels = re.sub(rf'\w+{{job="{job}".*?}}|\b(by|on|ignoring|group_left) \(.*?\)', "", rule["expr"])
        words = set(re.findall(r"\b[a-z]\w*\b(?!\()", without_labels))
        assert words <= {"and", "or", "unless", "avg", "count", "max", "min", "sum"}, "a metric is not limited"
        rule["expr"] = rule["expr"].replace(f'{{job="{job}"}}', "").replace(f'job="{job}", ', "")
    assert alerts == yaml.safe_load(ALERTS.read_text())


def test_blank_values_and_the_condition_of_a_subchart_change_nothing():
    blanks = {"existingSecret": None, "backup": {"existingSecret": None}, "etcd": {"tlsSecret": None}}
    assert render(enabled=True, image=IMAGE | {"digest": None}, **blanks) == render()


def test_backups_enabled_by_a_variable_are_encrypted():
    objects = render(extraEnv=[{"name": "DANUBE_RAFT_BACKUP_DIR", "value": "/data/backups"}])
    assert "DANUBE_RAFT_BACKUP_RECIPIENTS_FILE" in str(objects["StatefulSet"])


def test_pods_take_labels_security_context_and_spread_selector():
    spread = [{"maxSkew": 1, "labelSelector": {"matchLabels": {"team": "a"}}}]
    objects = render(
        podLabels={"team": "a"},
        podSecurityContext={"runAsUser": None, "fsGroup": 1000680000},
        topologySpreadConstraints=spread,
    )
    assert objects["StatefulSet"]["spec"]["template"]["metadata"]["labels"] == {"app": "danube-raft", "team": "a"}
    assert pod_spec(objects["StatefulSet"])["topologySpreadConstraints"] == spread
    for kind in ("StatefulSet", "Job"):
        context = pod_spec(objects[kind])["securityContext"]
        assert (context.get("runAsUser"), context["fsGroup"], context["runAsNonRoot"]) == (None, 1000680000, True)
