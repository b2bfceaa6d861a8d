# Generated from contrib/helm/danube-raft by scripts/render_chart.py.
#
# A Job that replaces the outdated pods of kubernetes.yaml, and preserves the quorum. Set the same `image:` here.
# See "Upgrade on Kubernetes" in docs/operate/upgrade.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "danube-raft-rollout"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft-rollout
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "danube-raft-rollout"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft-rollout
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
    resourceNames: ["danube-raft"]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, delete]
    resourceNames:
      - danube-raft-0
      - danube-raft-1
      - danube-raft-2
      - danube-raft-3
      - danube-raft-4
      - danube-raft-5
      - danube-raft-6
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
    resourceNames:
      - danube-raft-0
      - danube-raft-1
      - danube-raft-2
      - danube-raft-3
      - danube-raft-4
      - danube-raft-5
      - danube-raft-6
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get]
    resourceNames:
      - data-danube-raft-0
      - data-danube-raft-1
      - data-danube-raft-2
      - data-danube-raft-3
      - data-danube-raft-4
      - data-danube-raft-5
      - data-danube-raft-6
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "danube-raft-rollout"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft-rollout
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: danube-raft-rollout}
subjects:
  - {kind: ServiceAccount, name: danube-raft-rollout}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: "danube-raft-rollout"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft-rollout
  annotations:
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 6 # if the pod is evicted, deleted or killed, another pod resumes the rollout
  podFailurePolicy:
    rules:
      - action: FailJob # the rollout has timed out
        onExitCodes: {containerName: rollout, operator: In, values: [1]}
  activeDeadlineSeconds: 400 # for an image that cannot be pulled
  ttlSecondsAfterFinished: 86400
  template: # without the label `app`, because the Services and the disruption budget must not select this pod
    metadata:
      labels:
        app.kubernetes.io/instance: danube-raft
        app.kubernetes.io/name: danube-raft-rollout
    spec:
      securityContext:
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 1000
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: danube-raft-rollout
      automountServiceAccountToken: true
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # as PID 1, Python ignores SIGTERM
      containers:
        - name: rollout
          image: "registry.example.com/danube-raft:0.13.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: 250m, memory: 128Mi}
          env:
            - {name: STATEFULSET, value: "danube-raft"}
            - {name: TIMEOUT_SECONDS, value: "280"}
            - {name: SERVICE_ACCOUNT_DIR, value: /var/run/secrets/kubernetes.io/serviceaccount}
          command:
            - python
            - -c
            - |
              """Replaces the outdated pods of a StatefulSet, and exits with 0 when all are current and ready.

              - A pod whose node is not running has no vote, so it is deleted without a quorum. A rollback
                depends on that. It stays while a current pod fails, because a bad template must not spread.
              - Any other pod is evicted only if all other pods are ready, and the cluster can lose its node.
                The disruption budget serializes these evictions with those of `kubectl drain`.
              - Whatever is unknown means no. Each step starts from the current state, so a new Job can resume.

              After a rollback, this runs in the image of an earlier release, so it uses only the standard library.
              """

              import json
              import logging
              import os
              import ssl
              import sys
              import time
              from contextlib import closing
              from datetime import datetime
              from http import HTTPStatus
              from http.client import HTTPConnection, HTTPException, HTTPSConnection
              from pathlib import Path
              from typing import Any, NamedTuple

              READY_PATH = "/ready?exclude=NOSPACE&include=REPLICATION"
              REQUEST_TIMEOUT_S = 5
              POLL_INTERVAL_S = 1
              MAX_REPLICAS = 7
              STABLE_UPTIME_S = 30

              log = logging.getLogger("rollout")


              class Pod(NamedTuple):
                  """The state of a pod. A missing or terminating pod has only a name."""

                  name: str
                  ip: str = ""
                  resource_version: str = ""
                  is_outdated: bool = False
                  is_running: bool = False
                  is_ready: bool = False
                  uptime_s: float = 0


              def call_api(method: str, path: str, body: object = None, group: str = "api/v1") -> Any:
                  """Return an object of this namespace, or None if it does not exist. Raises OSError."""
                  account = Path(os.environ["SERVICE_ACCOUNT_DIR"])
                  namespace, token = ((account / name).read_text().strip() for name in ("namespace", "token"))
                  context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                  context.load_verify_locations(account / "ca.crt")
                  host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
                  headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
                  url = f"/{group}/namespaces/{namespace}/{path}"
                  with closing(HTTPSConnection(host, port, timeout=REQUEST_TIMEOUT_S, context=context)) as api:
                      api.request(method, url, json.dumps(body) if body else None, headers)
                      response = api.getresponse()
                      text = response.read().decode()
                  if response.status == HTTPStatus.NOT_FOUND:
                      return None
                  if response.status >= HTTPStatus.MULTIPLE_CHOICES:
                      raise OSError(f"{method} {path} failed: {text.strip()}")
                  return json.loads(text)


              def read_pod(name: str, revision: str) -> Pod:
                  """Return the state of a pod that should have this revision of the pod template."""
                  pod = call_api("GET", f"pods/{name}")
                  if pod is None or "deletionTimestamp" in pod["metadata"]:
                      return Pod(name)
                  metadata, status = pod["metadata"], pod["status"]
                  conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
                  states = {each["name"]: each["state"] for each in status.get("containerStatuses", ())}
                  is_ready = conditions.get("Ready") == "True"
                  is_running = is_ready or "running" in states.get("node", ())
                  is_outdated = metadata["labels"]["controller-revision-hash"] != revision
                  ip = status.get("podIP", "")
                  started = states.get("node", {}).get("running", {}).get("startedAt")
                  uptime_s = time.time() - datetime.fromisoformat(started).timestamp() if started else 0
                  return Pod(name, ip, metadata["resourceVersion"], is_outdated, is_running, is_ready, uptime_s)


              def probe(pod: Pod, path: str) -> int | None:
                  """Return the HTTP status of a health endpoint, or None if the node does not respond."""
                  if not pod.ip:
                      return None
                  try:
                      with closing(HTTPConnection(pod.ip, 7850, timeout=REQUEST_TIMEOUT_S)) as node:
                          node.request("GET", path)
                          return node.getresponse().status
                  except (OSError, HTTPException):
                      return None


              def find_objection(pod: Pod, others: list[Pod]) -> str:
                  """Return why a running pod must not stop now, or an empty string."""
                  # Kubernetes needs three failed probes to mark a pod as unready.
                  for other in others:
                      if not other.is_ready or probe(other, READY_PATH) != HTTPStatus.OK:
                          return f"{other.name} is not ready; see `kubectl logs {other.name}`"
                  if probe(pod, "/can-stop") == HTTPStatus.OK:
                      return ""
                  # A broken node cannot respond for itself. A ready node that serves /can-stop is a healthy voter.
                  is_broken = not pod.is_ready and probe(pod, READY_PATH) != HTTPStatus.OK
                  decisions = (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE)
                  if is_broken and all(probe(other, "/can-stop") in decisions for other in others):
                      return ""
                  return "the quorum may depend on it; run `danube-raft doctor`"


              def find_failing_current_pod(pods: list[Pod]) -> str:
                  """Name a pod whose state suggests that the current template is bad, or an empty string."""
                  has_ready_outdated_pod = any(pod.is_outdated and pod.is_ready for pod in pods)
                  for pod in pods:
                      # Without a quorum, no pod is ready. A crash-looping pod also runs, but only briefly.
                      awaits_quorum = not has_ready_outdated_pod and pod.uptime_s >= STABLE_UPTIME_S
                      seems_healthy = pod.is_ready or awaits_quorum
                      if not pod.is_outdated and not (seems_healthy and probe(pod, "/health") == HTTPStatus.OK):
                          return pod.name
                  return ""


              def advance(name: str) -> str:
                  """Replace at most one pod. Return the progress, or an empty string if the rollout is complete."""
                  statefulset = call_api("GET", f"statefulsets/{name}", group="apis/apps/v1")
                  status = statefulset and statefulset["status"]
                  if not status or status.get("observedGeneration") != statefulset["metadata"]["generation"]:
                      return f"waiting for the StatefulSet {name}"
                  replicas = statefulset["spec"]["replicas"]
                  for number in range(replicas, MAX_REPLICAS):
                      if call_api("GET", f"persistentvolumeclaims/data-{name}-{number}"):
                          return (
                              f"data-{name}-{number} may belong to a voter, but replicas is {replicas}; "
                              'see "Scale the cluster" in docs/operate/kubernetes.md'
                          )
                  pods = [read_pod(f"{name}-{number}", status["updateRevision"]) for number in range(replicas)]
                  outdated = [pod for pod in reversed(pods) if pod.is_outdated]
                  if not outdated:
                      unready = next((pod.name for pod in pods if not pod.is_ready), "")
                      return unready and f"{unready} is not ready; see `kubectl logs {unready}`"
                  pod = min(outdated, key=lambda each: (each.is_running, each.is_ready))
                  options = {"preconditions": {"resourceVersion": pod.resource_version}}
                  if not pod.is_running and probe(pod, "/health") is None:
                      if failing := find_failing_current_pod(pods):
                          return f"cannot replace {pod.name} yet: {failing} is not ready; see `kubectl logs {failing}`"
                      call_api("DELETE", f"pods/{pod.name}", options)
                      return f"deleted {pod.name}, whose node was not running"
                  if objection := find_objection(pod, [each for each in pods if each != pod]):
                      return f"cannot replace {pod.name} yet: {objection}"
                  eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
                  call_api("POST", f"pods/{pod.name}/eviction", {**eviction, "deleteOptions": options})
                  return f"evicted {pod.name}"


              def main() -> None:
                  """Advance the rollout until it is complete or times out."""
                  logging.basicConfig(format="%(asctime)s %(message)s")
                  log.setLevel(logging.INFO)
                  deadline = time.monotonic() + int(os.environ["TIMEOUT_SECONDS"])
                  last_progress = ""
                  while time.monotonic() < deadline:
                      try:
                          progress = advance(os.environ["STATEFULSET"])
                      except (OSError, HTTPException) as error:
                          progress = f"retrying after an error: {error}"
                      if not progress:
                          log.info("all pods are current and ready")
                          return
                      if progress != last_progress:
                          log.info(progress)
                      last_progress = progress
                      time.sleep(POLL_INTERVAL_S)
                  sys.exit(f"the rollout timed out: {last_progress}")


              if __name__ == "__main__":
                  main()
