"""Helm and kubectl deploy, upgrade and scale the chart under a real control plane, without risking the quorum."""

import re
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from tests.kubernetes.control_plane import WAIT_S, ApiError, ControlPlane
from tests.kubernetes.kubelet import ACCOUNT_PATH, BROKEN_TAG, MISSING_TAG, Kubelet, read_variables
from tests.kubernetes.namespace import CHART, RELEASE, REPOSITORY, ROOT, Namespace
from tests.support.compatibility.release import RELEASES
from tests.support.host.helm_chart import objects_by_kind
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(3 * WAIT_S)]

PODS = [f"{RELEASE}-{number}" for number in range(5)]
ONE_AT_A_TIME = [(PODS[2], 2), (PODS[1], 2), (PODS[0], 2)]
EXAMPLE = "examples/kubernetes.yaml"
LAST_RELEASE = list(RELEASES.values())[-1].commit


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with ExitStack() as stack:
        yield ControlPlane(tmp_path_factory.mktemp("control-plane"), stack)


@pytest.fixture
def namespace(control_plane):
    return Namespace(control_plane)


@pytest.fixture(autouse=True)
def kubelet(control_plane, namespace, threads):
    kubelet = Kubelet(control_plane, namespace.name)
    running = threads.submit(kubelet.run)
    yield kubelet
    kubelet.stopping.set()
    running.result(WAIT_S)
    print(*(log.read_text() for log in kubelet.job_logs), kubelet.deletions, sep="\n")


def await_objection(kubelet, upgrade, text):
    until(lambda: upgrade.done() or text in kubelet.job_logs[-1].read_text(), text, WAIT_S)
    assert not upgrade.done(), upgrade.result()


def run_git(*arguments):
    try:
        return subprocess.check_output(("git", *arguments), cwd=ROOT)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("git does not find the old release: clone the whole history")


def read_old_manifest():
    return run_git("show", f"{LAST_RELEASE}:{EXAMPLE}").decode()


@pytest.fixture(scope="module")
def old_chart(tmp_path_factory):
    directory = tmp_path_factory.mktemp("old-chart")
    archive = run_git("archive", f"{LAST_RELEASE}:{CHART.relative_to(ROOT)}")
    subprocess.run(("tar", "x"), input=archive, cwd=directory, check=True)
    return directory


def set_tag(manifest, tag):
    return re.sub(rf"{REPOSITORY}(:[\w.-]+)?", f"{REPOSITORY}:{tag}", manifest)


def read_pull_policies(namespace):
    return {pod["spec"]["containers"][0]["imagePullPolicy"] for pod in namespace.list_node_pods()}


def read_identity(namespace):
    """Everything that determines which cluster a pod belongs to."""
    pods = [(read_variables(pod), pod["spec"]["volumes"][:2]) for pod in namespace.list_node_pods()]
    return pods, namespace.list("persistentvolumeclaims"), namespace.list("secrets?fieldSelector=type=Opaque")


def await_budget(namespace, healthy_count, release=RELEASE):
    def is_current():
        status = namespace.list("poddisruptionbudgets", "apis/policy/v1")[release]["status"]
        return (status["currentHealthy"], status["expectedPods"]) == (healthy_count, 3)

    until(is_current, "the disruption budget", WAIT_S)


def evict(namespace, name):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    namespace.request("POST", f"pods/{name}/eviction", eviction)


def scale_by_printed_steps(namespace, replicas):
    """Run the steps that Helm prints, and return those that would need real nodes."""
    command, pods = ("v1", f"--set=replicas={replicas}"), namespace.list_node_pods()
    steps = re.findall(r"^  (\S.*)", namespace.deploy(*command, fails=True), re.MULTILINE)
    assert namespace.list_node_pods() == pods
    if replicas < len(pods):
        assert all(step.endswith(" &&") for step in steps[:-2])
    steps = [step.removesuffix(" &&") for step in steps]
    for step in steps:
        if step.startswith("kubectl "):
            namespace.kubectl(*step.split()[1:])
        elif step.startswith("repeat "):
            namespace.deploy(*command, *re.findall(r"--\S+", step))
    assert namespace.read_ready_tags() == ["v1"] * replicas
    return [step for step in steps if step.startswith("danube-raft ")]


def test_upgrade_waits_while_the_cluster_can_lose_no_voter(namespace, kubelet, threads):
    notes = namespace.deploy("v1", "--set=etcd.enabled=true,etcd.tlsSecret=tls")
    assert ",".join(f"https://{pod}.{RELEASE}.{namespace.name}.svc:2379" for pod in PODS[:3]) in notes
    assert f"{RELEASE}.{namespace.name}:7750" in notes
    assert namespace.read_ready_tags() == ["v1"] * 3
    assert read_pull_policies(namespace) == {"IfNotPresent"}

    kubelet.has_spare_voter = False
    upgrade = threads.submit(namespace.deploy, "v2")
    await_objection(kubelet, upgrade, "the quorum may depend on it")
    assert kubelet.deletions == []

    kubelet.unready = {(PODS[2], "v2")}
    kubelet.has_spare_voter = True
    await_objection(kubelet, upgrade, f"{PODS[2]} is not ready")
    assert namespace.read_ready_tags()[:2] == ["v1", "v1"]

    kubelet.unready = set()
    upgrade.result(WAIT_S)
    assert namespace.read_ready_tags() == ["v2"] * 3
    assert kubelet.deletions == ONE_AT_A_TIME


def make_pod_0_unready(namespace, kubelet, start_upgrade, *, is_midway):
    """Fail pod 0 with either image, before the upgrade or while the new pod 2 starts."""
    failures = {(PODS[0], "v1"), (PODS[0], "v2")}
    if not is_midway:
        kubelet.unready = failures
        namespace.await_ready_tags([None, "v1", "v1"])
        return start_upgrade()
    kubelet.unready = {(PODS[2], "v2")}
    upgrade = start_upgrade()
    until(lambda: kubelet.deletions, "the first deletion", WAIT_S)
    kubelet.unready |= failures
    namespace.await_ready_tags([None, "v1", None])
    kubelet.unready = failures
    return upgrade


@pytest.mark.parametrize("is_midway", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_upgrade_spares_ready_pods_while_one_is_unready(namespace, kubelet, threads, is_midway):
    namespace.deploy("v1")
    upgrade = make_pod_0_unready(
        namespace, kubelet, lambda: threads.submit(namespace.deploy, "v2"), is_midway=is_midway
    )
    until(lambda: (PODS[0], 2) in kubelet.deletions or upgrade.done(), "a new pod 0", WAIT_S)
    await_objection(kubelet, upgrade, f"yet: {PODS[0]} is not ready")
    assert namespace.read_ready_tags()[-2:] == ["v1", "v2" if is_midway else "v1"]
    kubelet.unready = set()
    upgrade.result(WAIT_S)
    assert sorted(kubelet.deletions) == sorted(ONE_AT_A_TIME)


@pytest.mark.nightly
@pytest.mark.parametrize("is_midway", [False, True])
def test_rolling_update_loses_the_quorum(namespace, kubelet, is_midway):
    """This is why the chart has a rollout Job. It also shows that the harness detects the fault."""
    namespace.deploy("v1", "--set=updateStrategy.type=RollingUpdate", "--no-hooks")
    namespace.await_ready_tags(["v1"] * 3)
    command = ("set", "image", f"statefulset/{RELEASE}", f"node={REPOSITORY}:v2")
    make_pod_0_unready(namespace, kubelet, lambda: namespace.kubectl(*command), is_midway=is_midway)
    until(lambda: (PODS[1 if is_midway else 2], 1) in kubelet.deletions, "a single ready pod", WAIT_S)


@pytest.mark.nightly
def test_cluster_of_old_manifest_accepts_new_manifest_and_helm(namespace, kubelet):
    namespace.apply(set_tag(read_old_manifest(), "v1"))
    namespace.await_ready_tags(["v1"] * 3)
    identity = read_identity(namespace)
    namespace.apply(set_tag((ROOT / EXAMPLE).read_text(), "v2"))
    namespace.apply(set_tag((ROOT / "examples/kubernetes-rollout.yaml").read_text(), "v2"))
    namespace.kubectl("wait", "--for=condition=Complete", f"job/{RELEASE}-rollout", f"--timeout={WAIT_S}s")
    namespace.await_ready_tags(["v2"] * 3)
    assert read_identity(namespace) == identity
    assert kubelet.deletions == ONE_AT_A_TIME

    backups = f"--set=backup.existingSecret={RELEASE}-backups"
    namespace.deploy("v2", backups, "--take-ownership", "--server-side=false")
    assert kubelet.deletions == ONE_AT_A_TIME
    namespace.deploy("v3", backups)
    assert kubelet.deletions == ONE_AT_A_TIME * 2
    assert read_identity(namespace) == identity


@pytest.mark.nightly
@pytest.mark.parametrize(("tag", "deletions"), [(MISSING_TAG, []), (BROKEN_TAG, [(PODS[2], 2)] * 2)])
def test_rollback_repairs_an_upgrade_to_a_bad_image(namespace, kubelet, tag, deletions):
    namespace.deploy("v1")
    identity = read_identity(namespace)
    assert "post-upgrade hooks failed" in namespace.deploy(tag, "--timeout=15s", fails=True)
    namespace.await_ready_tags(["v1", "v1", None if deletions else "v1"])
    namespace.helm("rollback", RELEASE, "1")
    assert namespace.read_ready_tags() == ["v1"] * 3
    assert read_identity(namespace) == identity
    assert kubelet.deletions == deletions


@pytest.mark.nightly
def test_replicas_change_only_by_the_printed_steps(namespace, kubelet):
    namespace.deploy("v1")
    for replicas, verb in ((5, "add"), (3, "remove")):
        revision = re.search(r"REVISION: (\d+)", namespace.deploy("v1", "--reuse-values"))[1]
        steps = scale_by_printed_steps(namespace, replicas)
        assert steps == [f"danube-raft members {verb} {pod}.{RELEASE}:7650" for pod in PODS[3:]]
        assert "Forbidden" in namespace.helm("rollback", RELEASE, revision, fails=True)
        assert namespace.list("statefulsets", "apis/apps/v1")[RELEASE]["spec"]["replicas"] == replicas
        namespace.helm("rollback", RELEASE)
        assert all(ready_count > replicas // 2 for _, ready_count in kubelet.deletions)


@pytest.mark.nightly
def test_reinstall_keeps_the_secret_volumes_and_addresses(namespace):
    namespace.kubectl("create", "secret", "generic", RELEASE, "--from-literal=cluster.key=unused")
    namespace.deploy("v1", "--set=replicas=5")
    identity = read_identity(namespace)
    namespace.helm("uninstall", RELEASE)
    namespace.await_ready_tags([])
    refusal = namespace.deploy("v1", fails=True)
    assert "install with replicas=5 first" in refusal
    assert "delete" not in refusal
    namespace.deploy("v1", "--set=replicas=5")
    assert read_identity(namespace) == identity


@pytest.mark.nightly
def test_two_releases_in_one_namespace_do_not_meet(namespace, kubelet):
    for release in (RELEASE, "other-danube-raft"):
        namespace.deploy("v1", release=release)
    for name, service in namespace.list("services").items():
        release = name.removesuffix("-ready")
        selector = ",".join(map("=".join, service["spec"]["selector"].items()))
        assert list(namespace.list(f"pods?labelSelector={selector}")) == [f"{release}-{number}" for number in range(3)]
    kubelet.unready = {("other-danube-raft-0", "v1")}
    await_budget(namespace, 2, "other-danube-raft")
    namespace.deploy("v2")
    assert namespace.read_ready_tags() == ["v2", "v2", "v2", None, "v1", "v1"]
    namespace.helm("uninstall", RELEASE)
    namespace.await_ready_tags([None, "v1", "v1"])
    assert {name for name, _ in kubelet.deletions} == set(PODS[:3])


@pytest.mark.nightly
def test_budget_allows_eviction_only_while_all_pods_are_ready(namespace, kubelet):
    namespace.deploy("v1")
    kubelet.unready = {(PODS[0], "v1")}
    await_budget(namespace, 2)
    with pytest.raises(ApiError, match="disruption budget"):
        evict(namespace, PODS[2])
    kubelet.unready = set()
    await_budget(namespace, 3)
    evict(namespace, PODS[2])
    assert until(lambda: kubelet.deletions, "the eviction", WAIT_S) == [(PODS[2], 2)]


@pytest.mark.nightly
def test_upgrade_is_refused_during_a_restore(namespace):
    namespace.deploy("v1", "--no-hooks")
    for replicas in (0, 1):
        namespace.kubectl("scale", "statefulset", RELEASE, f"--replicas={replicas}")
        assert "Finish the restore first" in namespace.deploy("v2", fails=True)
        assert namespace.list("statefulsets", "apis/apps/v1")[RELEASE]["spec"]["replicas"] == replicas


@pytest.mark.nightly
def test_cluster_grown_with_old_manifest_keeps_five_voters(namespace, kubelet):
    namespace.apply(set_tag(read_old_manifest(), "v0"))
    namespace.kubectl("scale", "statefulset", RELEASE, "--replicas=5")
    namespace.await_ready_tags(["v0"] * 5)
    assert "AlreadyExists" in namespace.kubectl("create", "--save-config", f"--filename={ROOT / EXAMPLE}", fails=True)
    adopt = ("v1", "--take-ownership", "--server-side=false")
    assert "has volumes for 5" in namespace.deploy(*adopt, fails=True)
    assert "scaled without the chart" in namespace.deploy(*adopt, "--set=replicas=5", fails=True)
    namespace.kubectl("delete", "statefulset", RELEASE, "--cascade=orphan")
    template = ("template", RELEASE, CHART, f"--set=replicas=5,image.repository={REPOSITORY},image.tag=v1")
    for option in ("--no-hooks", "--show-only=templates/rollout.yaml"):
        namespace.apply(namespace.helm(*template, option))
    namespace.await_ready_tags(["v1"] * 5)
    assert kubelet.deletions == [(pod, 4) for pod in reversed(PODS)]


def test_quota_above_the_memory_limit_creates_nothing(namespace):
    assert "does not fit" in namespace.deploy("v1", "--set=quota=2Gi", fails=True)
    assert not namespace.list("statefulsets", "apis/apps/v1")
    assert not namespace.list("secrets")


def test_namespace_rejects_a_pod_without_security_context(namespace):
    pod = {"metadata": {"name": "plain"}, "spec": {"containers": [{"name": "node", "image": REPOSITORY}]}}
    with pytest.raises(ApiError, match="violates PodSecurity"):
        namespace.request("POST", "pods", pod)


@pytest.mark.nightly
@pytest.mark.parametrize(("option", "is_server_side"), [("--reuse-values", True), ("--reset-then-reuse-values", False)])
def test_release_of_old_chart_upgrades_in_place_and_rolls_back(namespace, kubelet, old_chart, option, is_server_side):
    namespace.deploy("v1", f"--server-side={is_server_side}".lower(), chart=old_chart)
    identity = read_identity(namespace)
    assert f"set fullnameOverride={RELEASE}" in namespace.deploy("v2", "--set=fullnameOverride=a", fails=True)
    namespace.deploy("v2", option, "--set=commonLabels.team=a,serviceAccount.create=true")
    assert namespace.read_ready_tags() == ["v2"] * 3
    assert ACCOUNT_PATH not in str(namespace.list_node_pods())
    assert read_identity(namespace) == identity
    namespace.helm("rollback", RELEASE)
    assert namespace.read_ready_tags() == ["v1"] * 3
    assert kubelet.deletions == ONE_AT_A_TIME * 2


@pytest.mark.nightly
def test_longest_name_installs_and_cannot_change(namespace):
    release, override = "r" * 53, f"fullnameOverride={'a' * 52}"
    namespace.deploy("v1", f"--set={override}", release=release)
    assert namespace.read_ready_tags() == ["v1"] * 3
    assert f"set {override}" in namespace.deploy("v1", "--set=fullnameOverride=b", release=release, fails=True)


@pytest.mark.nightly
def test_job_runs_under_a_quota_on_limits(namespace):
    namespace.kubectl("create", "quota", "limits", "--hard=limits.cpu=7,limits.memory=7Gi")
    until(lambda: namespace.list("resourcequotas")["limits"]["status"], "the quota", WAIT_S)
    for tag in ("v1", "v2"):
        namespace.deploy(tag, "--set=resources.limits.cpu=2")
        assert namespace.read_ready_tags() == [tag] * 3


@pytest.mark.nightly
def test_rollout_resumes_after_its_pod_is_evicted(namespace, kubelet, threads):
    namespace.deploy("v1")
    kubelet.unready = {(PODS[2], "v2")}
    upgrade = threads.submit(namespace.deploy, "v2")
    await_objection(kubelet, upgrade, f"yet: {PODS[2]} is not ready")
    (name,) = namespace.list("pods?labelSelector=job-name&fieldSelector=status.phase=Running")
    evict(namespace, name)
    until(lambda: upgrade.done() or len(kubelet.job_logs) == 3, "another pod of the Job", WAIT_S)
    await_objection(kubelet, upgrade, f"yet: {PODS[2]} is not ready")
    kubelet.unready = set()
    upgrade.result(WAIT_S)
    assert kubelet.deletions == ONE_AT_A_TIME


@pytest.mark.nightly
def test_rollout_that_times_out_is_not_retried(namespace, kubelet):
    namespace.deploy(BROKEN_TAG, "--set=rolloutTimeoutSeconds=1", fails=True)
    (log,) = kubelet.job_logs
    assert "the rollout timed out" in log.read_text()


def sync_like_argo_cd(namespace, tag):
    """Apply the rendered chart. Argo CD starts a Sync hook at once, but Helm's hook only when all pods are ready."""
    objects = objects_by_kind(
        namespace.helm("template", RELEASE, CHART, f"--set=image.repository={REPOSITORY},image.tag={tag}")
    )
    job = objects.pop("Job")
    namespace.apply(yaml.safe_dump_all(objects.values()))
    if job["metadata"]["annotations"].get("argocd.argoproj.io/hook") != "Sync":
        until(lambda: all(namespace.read_ready_tags()), "a healthy StatefulSet", WAIT_S)
    namespace.kubectl("delete", "job", job["metadata"]["name"], "--ignore-not-found", "--cascade=foreground")
    namespace.apply(yaml.safe_dump(job))


@pytest.mark.nightly
def test_sync_hook_reverts_a_bad_image(namespace, kubelet):
    sync_like_argo_cd(namespace, "v1")
    namespace.await_ready_tags(["v1"] * 3)
    sync_like_argo_cd(namespace, BROKEN_TAG)
    until(lambda: f":{BROKEN_TAG}" in str(namespace.list_node_pods()), "a pod with the bad image", WAIT_S)
    sync_like_argo_cd(namespace, "v1")
    namespace.await_ready_tags(["v1"] * 3)
    assert kubelet.deletions == [(PODS[2], 2)] * 2


@pytest.mark.nightly
def test_rolling_update_needs_no_hook_and_is_reversible(namespace, kubelet):
    namespace.deploy("v1")
    namespace.deploy("v2", "--set=updateStrategy.type=RollingUpdate", "--no-hooks")
    namespace.await_ready_tags(["v2"] * 3)
    namespace.deploy("v3")
    assert namespace.read_ready_tags() == ["v3"] * 3
    assert kubelet.deletions == ONE_AT_A_TIME * 2
