"""A node with the settings of a StatefulSet's pod, on a loopback address of its own instead of [::].

The ports are fixed, so it needs a network namespace. One directory holds the files of all Secrets.
"""

from tests.support.nodes.node_reports import poll_unready_reasons
from tests.support.nodes.real_cluster import ClusterNode

PREFIX = "DANUBE_RAFT_"
WILDCARD_HOST = "[::]"


class Pod(ClusterNode):
    """A pod of a manifest, whose `objects` are given by kind."""

    def __init__(self, number, directory, objects):
        service, pods = objects["Service"], objects["StatefulSet"]
        self.pod = f"{pods['metadata']['name']}-{number}"
        self.host = f"{self.pod}.{service['metadata']['name']}"
        (container,) = pods["spec"]["template"]["spec"]["containers"]
        self._settings = {
            variable["name"]: variable["value"]
            .replace("$(POD)", self.pod)
            .replace("$(NAMESPACE)", "default")
            .replace("/keys/", f"{directory}/")
            .replace("/tls/", f"{directory}/")
            for variable in container["env"]
            if variable["name"].startswith(PREFIX)
        }
        self._settings[f"{PREFIX}MEMORY_LIMIT_BYTES"] = str(int(container["resources"]["limits"]["memory"][:-2]) << 30)
        self.probe_path = container["readinessProbe"]["httpGet"]["path"]
        super().__init__(number, directory / self.pod)
        self.address = ""

    def schedule(self, host, **overrides):
        """Start at another address, with `overrides` in place of the manifest's environment variables."""
        self.address = f"127.0.{host}.{self.number + 1}"
        settings = {name: value.replace(WILDCARD_HOST, self.address) for name, value in self._settings.items()}
        self.environment.update(settings | overrides)
        self.endpoint, self.raft_endpoint = (settings[f"{PREFIX}{role}_LISTEN"] for role in ("CLIENT", "RAFT"))
        self.node_id = 0
        self.spawn()

    def is_ready(self):
        """Whether the readiness probe succeeds."""
        return self._unready_reason() == ""

    def is_waiting_for_peers(self):
        """Whether the pod is unready because it cannot reach its peers."""
        return "to respond" in (self._unready_reason() or "")

    def _unready_reason(self):
        return poll_unready_reasons(f"{self.address}:7850", self.probe_path)
