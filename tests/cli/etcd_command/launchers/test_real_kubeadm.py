"""The swap under a real kubeadm and kube-apiserver, as docs/from-etcd/move.md describes it, on one host.

The test plays the kubelet: it runs the manifests that kubeadm writes, probes them, and creates their mirror pods. etcd
and danube-raft run from images. The host has its own network, and its own /etc, /run and /var/lib.
"""

import base64
import json
import re
import subprocess
import uuid
from pathlib import Path

import pytest
import yaml

from tests.cli.etcd_command.launchers.containers import INSTALL_SCRIPT, ROOT, run
from tests.cli.etcd_command.launchers.deployment import DANUBE_RAFT
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.optional_tools import require_cached_tool, require_tool

pytestmark = [pytest.mark.nightly, pytest.mark.process]

NODE, ADDRESS = "control-plane", "192.0.2.1"
"""kubeadm rejects a loopback address. This address exists only in the test's network namespace."""
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
SYSTEM_PODS = "/api/v1/namespaces/kube-system/pods"
COMPONENTS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")


class ControlPlane:
    """One host, on which kubeadm has generated the certificates and the manifests."""

    def __init__(self, engine, directory):
        self._engine, self._directory = engine, directory
        self._programs = Path(require_cached_tool("Kubernetes", "kubernetes/bin", INSTALL_SCRIPT))
        self._curl = (*engine.on_host, require_tool("curl"), "--silent", "--show-error", "--noproxy", "*")
        self.etcd = None
        self._prepare_host()
        self._version = self.kubeadm("version", "--output=short").strip()
        self.write_config({})
        for phase in ("certs all", "kubeconfig all", "etcd local", "control-plane all"):
            self.run_init_phase(phase)

    def _prepare_host(self):
        config, data = map(self.path, ("/etc/kubernetes", "/var/lib/etcd"))
        for path in (config, data):
            path.mkdir(mode=0o700, parents=True)
        for command in (
            *(("mount", "-t", "tmpfs", "tmpfs", path) for path in ("/run", "/var/lib")),
            # The temporary directory may be on an overlay, which cannot hold an upper layer.
            ("mkdir", "/run/upper", "/run/work"),
            ("mount", "-t", "overlay", "overlay", "-o", "lowerdir=/etc,upperdir=/run/upper,workdir=/run/work", "/etc"),
            ("mount", "--bind", "--mkdir", config, "/etc/kubernetes"),
            ("mount", "--bind", "--mkdir", data, "/var/lib/etcd"),
            ("ip", "address", "add", ADDRESS, "dev", "lo"),
        ):
            run(*self._engine.on_host, *command)

    def path(self, host_path):
        return self._directory / "host" / host_path.lstrip("/")

    def kubeadm(self, *arguments):
        return run(*self._engine.on_host, self._programs / "kubeadm", *arguments)

    def write_config(self, local_etcd):
        registration = {"name": NODE, "criSocket": f"unix://{self._directory}/no-runtime.sock"}
        documents = (
            {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": ADDRESS},
             "nodeRegistration": registration},
            {"kind": "ClusterConfiguration", "kubernetesVersion": self._version, "etcd": {"local": local_etcd}},
        )  # fmt: skip
        text = yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4", **document} for document in documents)
        self.path("/kubeadm.yaml").write_text(text)

    def run_init_phase(self, phase):
        self.kubeadm("init", "phase", *phase.split(), f"--config={self.path('/kubeadm.yaml')}")

    def manifest_file(self, component):
        return self.path(f"/etc/kubernetes/manifests/{component}.yaml")

    def read_pod(self, component):
        return yaml.safe_load(self.manifest_file(component).read_text())

    def read_container(self, component):
        return self.read_pod(component)["spec"]["containers"][0]

    def start_etcd(self):
        """Start the manifest's image, command and volumes."""
        pod, container = self.read_pod("etcd"), self.read_container("etcd")
        sources = {volume["name"]: self.path(volume["hostPath"]["path"]) for volume in pod["spec"]["volumes"]}
        volumes = {mount["mountPath"]: sources[mount["name"]] for mount in container["volumeMounts"]}
        self.etcd = self._engine.start(container["image"], volumes, command=container["command"])
        self.etcd.await_condition(lambda: self.passes_probes("etcd"), "etcd's probes")

    def start_api_server(self):
        program, *flags = self.read_container("kube-apiserver")["command"]
        log = self._directory / "kube-apiserver.log"
        process = self._engine.spawn(*self._engine.on_host, self._programs / program, *flags, output=log)
        until(lambda: process.poll() is not None or self.passes_probes("kube-apiserver"), "the API server", START_S)
        assert process.poll() is None, log.read_text()

    def passes_probes(self, component):
        container = self.read_container(component)
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        probes = (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness"))
        urls = (f"{probe['scheme']}://{probe['host']}:{ports[probe['port']]}{probe['path']}" for probe in probes)
        command = (*self._curl, "--fail", "--fail-early", "--insecure", "--max-time", "15", *urls)
        return subprocess.run(command, capture_output=True, timeout=START_S, check=False).returncode == 0

    def _api_command(self, path, *options):
        certificate = self._directory / "admin.pem"
        if not certificate.exists():
            user = yaml.safe_load(self.path("/etc/kubernetes/super-admin.conf").read_text())["users"][0]["user"]
            certificate.write_bytes(b"".join(map(base64.b64decode, user.values())))
        tls = ("--cacert", "/etc/kubernetes/pki/ca.crt", "--cert", certificate)
        return (*self._curl, "--fail-with-body", *tls, *options, f"https://{ADDRESS}:6443{path}")

    def request(self, method, path, body=None):
        options = ("--json", json.dumps(body)) if body else ()
        return json.loads(run(*self._api_command(path, "--request", method, *options)))

    def watch(self, path, version):
        """Start a watch, and return a function that lists its events so far."""
        output = self._directory / f"watch-{uuid.uuid4().hex[:8]}"
        command = self._api_command(f"{path}?watch=true&resourceVersion={version}", "--no-buffer")
        self._engine.spawn(*command, output=output)
        return lambda: [json.loads(line) for line in output.read_text().split("\n")[:-1]]

    def publish_mirror_pod(self, component):
        pod, config_hash = self.read_pod(component), uuid.uuid4().hex
        pod["metadata"]["name"] = f"{component}-{NODE}"
        annotations = pod["metadata"].setdefault("annotations", {})
        annotations |= {"kubernetes.io/config.hash": config_hash, "kubernetes.io/config.mirror": config_hash}
        pod["spec"]["nodeName"] = NODE
        self.request("DELETE", f"{SYSTEM_PODS}?labelSelector=component={component}&gracePeriodSeconds=0")
        pod = self.request("POST", SYSTEM_PODS, pod)
        self.request("PUT", f"{SYSTEM_PODS}/{component}-{NODE}/status", pod | {"status": {"phase": "Running"}})

    def start_upgrade(self, image):
        """Name `image` in the ClusterConfiguration, and start the phase of `kubeadm upgrade` that replaces etcd."""
        repository, tag = image.split("/etcd:")
        self.write_config({"imageRepository": repository, "imageTag": tag})
        self.run_init_phase("upload-config all")
        log = self._directory / f"upgrade-{tag}.log"
        command = (self._programs / "kubeadm", "upgrade", "node", "phase", "control-plane")
        options = ("--certificate-renewal=false", "--kubeconfig=/etc/kubernetes/super-admin.conf")
        return self._engine.spawn(*self._engine.on_host, *command, *options, output=log), log

    def set_etcd_image(self, image):
        file = self.manifest_file("etcd")
        file.write_text(file.read_text().replace(self.read_container("etcd")["image"], image))


def create_config_map(host, name):
    return host.request("POST", CONFIG_MAPS, {"metadata": {"name": name}, "data": {"name": name}})


def await_events(list_events, *expected):
    until(lambda: len(list_events()) >= len(expected), "the events", START_S)
    assert [(event["type"], event["object"]["metadata"].get("name")) for event in list_events()] == list(expected)


def register_node(host):
    """Create what `kubeadm init` and the kubelet leave in the cluster, and `kubeadm upgrade` reads."""
    annotations = {"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///no-runtime.sock"}
    host.request("POST", "/api/v1/nodes", {"metadata": {"name": NODE, "annotations": annotations}})
    for component in COMPONENTS:
        host.publish_mirror_pod(component)


def assert_upgrade_replaces_image(host, images, image):
    upgrade, log = host.start_upgrade(image.replace(image.rpartition(":")[2], "latest"))
    assert upgrade.wait(START_S) != 0
    assert 'could not parse "latest" as version' in log.read_text()

    name, _, build = image.rpartition(".")
    newer_image = f"{name}.{int(build) + 1}"
    images.buildah("tag", image, newer_image)
    upgrade, log = host.start_upgrade(newer_image)
    until(lambda: upgrade.poll() is not None or "Moving new manifest" in log.read_text(), "a new manifest", START_S)
    assert upgrade.poll() is None, log.read_text()
    until(lambda: "Waiting for the kubelet" in log.read_text(), "kubeadm to wait for the pod", START_S)
    assert host.read_container("etcd")["image"] == newer_image
    assert host.etcd.terminate() == 0
    host.start_etcd()
    host.publish_mirror_pod("etcd")
    assert upgrade.wait(START_S) == 0, log.read_text()
    assert 'Component "etcd" upgraded successfully' in log.read_text()


def test_swap_keeps_objects_and_watches_and_kubeadm_upgrades(images, engine, tmp_path):
    host = ControlPlane(engine, tmp_path)
    guide = (ROOT / "docs/from-etcd/move.md").read_text()
    built_image, image = re.search(r"docker tag (\S+) (\S+)", guide).groups()
    assert images.build("etcd") == built_image
    images.buildah("tag", built_image, image)
    images.buildah("tag", images.etcd_base, host.read_container("etcd")["image"])
    host.start_etcd()
    host.start_api_server()
    register_node(host)
    objects = [create_config_map(host, f"before-{number}") for number in range(10)]
    list_events = host.watch(CONFIG_MAPS, objects[-2]["metadata"]["resourceVersion"])
    await_events(list_events, ("ADDED", "before-9"))

    _, *flags = host.read_container("etcd")["command"]
    run(*engine.on_host, DANUBE_RAFT, "--check", *flags)
    host.etcd.terminate()
    host.set_etcd_image(image)
    host.start_etcd()
    assert host.path("/var/lib/etcd/member/danube-raft").is_dir()
    until(lambda: host.passes_probes("kube-apiserver"), "the API server", START_S)

    # The API server reads a single object from etcd, not from its cache.
    assert [host.request("GET", f"{CONFIG_MAPS}/{item['metadata']['name']}") for item in objects] == objects
    create_config_map(host, "after")
    host.request("DELETE", f"{CONFIG_MAPS}/before-0")
    events = [("ADDED", "before-9"), ("ADDED", "after"), ("DELETED", "before-0")]
    await_events(list_events, *events)

    assert_upgrade_replaces_image(host, images, image)
    create_config_map(host, "upgraded")
    await_events(list_events, *events, ("ADDED", "upgraded"))
