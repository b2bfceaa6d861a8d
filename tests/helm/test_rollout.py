"""The rollout Job against a model of pods that fail at random, and whose status in Kubernetes is stale.

The model has no disruption budget, so the Job's own checks must preserve the quorum.
"""

import random
from dataclasses import dataclass

import pytest

from tests.support.host.helm_chart import load_rollout
from tests.support.suite.seeds import series

HEALTHY, UNREADY, CRASHED = STATES = ("healthy", "unready", "crashed")


@dataclass
class ModelPod:
    state: str = HEALTHY
    reported_state: str = HEALTHY
    revision: str = "old"
    started: str = "2000-01-01T00:00:00Z"


class Model:
    """The API server and the health endpoints of the StatefulSet `a`. A pod's IP address is its name."""

    def __init__(self, states):
        self.pods = {f"a-{number}": ModelPod(state, state) for number, state in enumerate(states)}
        self.claims, self.replaced = set(), []
        self.observed_generation, self.can_stop_status = 2, None
        self.rollout = load_rollout()
        self.rollout.call_api, self.rollout.probe = self._call_api, self._probe

    def _count_healthy_without(self, name):
        return sum(pod.state == HEALTHY for other, pod in self.pods.items() if other != name)

    def _probe(self, pod, path):
        state = self.pods[pod.ip].state
        if state == CRASHED:
            return None
        if path == "/can-stop":
            has_quorum = self._count_healthy_without(pod.ip) > len(self.pods) // 2
            return self.can_stop_status or (200 if has_quorum and state == HEALTHY else 503)
        return 200 if state == HEALTHY or path == "/health" else 503

    def _call_api(self, method, path, body=None, group=""):
        kind, name, *_ = path.split("/")
        if kind == "persistentvolumeclaims":
            return name in self.claims
        if kind == "statefulsets":
            status = {"observedGeneration": self.observed_generation, "updateRevision": "new"}
            return {"metadata": {"generation": 2}, "spec": {"replicas": len(self.pods)}, "status": status}
        pod = self.pods[name]
        if method != "GET":
            assert pod.state == CRASHED or (method, self._count_healthy_without(name)) == ("POST", len(self.pods) - 1)
            assert not any(each.revision == "new" and each.state == CRASHED for each in self.pods.values())
            self.pods[name] = ModelPod(UNREADY, UNREADY, "new")
            self.replaced.append(name)
        details = {"startedAt": pod.started}
        container = {"name": "node", "state": {"waiting" if pod.reported_state == CRASHED else "running": details}}
        condition = {"type": "Ready", "status": str(pod.reported_state == HEALTHY)}
        return {
            "metadata": {"resourceVersion": "1", "labels": {"controller-revision-hash": pod.revision}},
            "status": {"podIP": name, "conditions": [condition], "containerStatuses": [container]},
        }

    def finish(self):
        """Advance while every new pod becomes healthy, and return the last progress."""
        for _ in range(len(self.pods) + 1):
            for name in self.replaced:
                self.pods[name] = ModelPod(revision="new")
            progress = self.rollout.advance("a")
        return progress


@pytest.mark.parametrize("seed", series(40, long=2_000))
def test_rollout_preserves_quorum_under_random_faults(seed):
    rng = random.Random(seed)
    model = Model([HEALTHY] * rng.choice((3, 5)))
    for _ in range(2_000):
        for pod in model.pods.values():
            if rng.random() < 0.5:
                pod.reported_state = pod.state
            if rng.random() < 0.4:
                pod.state = rng.choices(STATES, (8, 2, 1))[0]
        if not model.rollout.advance("a"):
            break
    assert sorted(model.replaced) == list(model.pods)
    assert all(pod.reported_state == HEALTHY for pod in model.pods.values())


@pytest.mark.parametrize("states", [(UNREADY, HEALTHY, HEALTHY), (CRASHED, CRASHED, UNREADY), (CRASHED,) * 3])
def test_rollback_replaces_broken_pods(states):
    assert Model(states).finish() == ""


@pytest.mark.parametrize(
    ("attribute", "value", "message"),
    [
        ("can_stop_status", 503, "the quorum may depend on it"),
        ("can_stop_status", 404, "the quorum may depend on it"),
        ("claims", {"data-a-4"}, "data-a-4 may belong to a voter"),
        ("observed_generation", 1, "waiting for the StatefulSet"),
    ],
)
def test_ready_pods_stay_while_safety_is_unknown(attribute, value, message):
    model = Model([HEALTHY] * 3)
    setattr(model, attribute, value)
    assert message in model.finish()
    assert model.replaced == []


@pytest.mark.parametrize(
    ("old_state", "new_pod"),
    [
        (UNREADY, ModelPod(CRASHED, CRASHED, "new")),
        (UNREADY, ModelPod(UNREADY, UNREADY, "new", started="2999-01-01T00:00:00Z")),
        (HEALTHY, ModelPod(UNREADY, UNREADY, "new")),
    ],
)
def test_bad_template_does_not_spread_to_a_restarting_pod(old_state, new_pod):
    model = Model([old_state, CRASHED, HEALTHY])
    model.pods["a-2"] = new_pod
    assert "a-2 is not ready" in model.finish()
    assert model.replaced == []


def test_rollback_advances_while_the_repaired_pods_await_a_quorum():
    model = Model([CRASHED] * 5)
    for _ in model.pods:
        model.rollout.advance("a")
    assert sorted(model.replaced) == list(model.pods)
