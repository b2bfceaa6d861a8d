{{- define "danube-raft.hookAnnotations" -}}
helm.sh/hook: post-install,post-upgrade,post-rollback
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
helm.sh/hook-output-log-policy: hook-failed
# Argo CD would map Helm's hooks to PostSync, which waits for a broken pod that only this Job can replace.
argocd.argoproj.io/hook: Sync
argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
{{- end }}

{{- if eq (include "danube-raft.updateStrategy" .) "OnDelete" }}
{{- $name := include "danube-raft.fullname" . }}
{{- $metadata := dict "root" . "name" (print $name "-rollout") "application" (print .Chart.Name "-rollout") -}}
apiVersion: v1
kind: ServiceAccount
{{ include "danube-raft.metadata" $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "danube-raft.metadata" $metadata }}
{{- /* The names cover the largest cluster, so that a rejected change of `replicas` leaves the Role intact. */}}
{{- $pods := list }}
{{- $claims := list }}
{{- range until 7 }}
{{- $pods = printf "%s-%d" $name . | append $pods }}
{{- $claims = printf "data-%s-%d" $name . | append $claims }}
{{- end }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
    resourceNames: [{{ quote $name }}]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, delete]
    resourceNames: {{- toYaml $pods | nindent 6 }}
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
    resourceNames: {{- toYaml $pods | nindent 6 }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get]
    resourceNames: {{- toYaml $claims | nindent 6 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "danube-raft.metadata" $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-rollout}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-rollout}
---
apiVersion: batch/v1
kind: Job
{{- $hook := dict "annotations" (include "danube-raft.hookAnnotations" . | fromYaml) }}
{{ include "danube-raft.metadata" (merge $hook $metadata) }}
spec:
  backoffLimit: 6 # if the pod is evicted, deleted or killed, another pod resumes the rollout
  {{- /* These versions reject the field. Without a cluster, some builds of Helm report 1.20. */}}
  {{- if not (semverCompare ">=1.21.0-0 <1.25.0-0" .Capabilities.KubeVersion.Version) }}
  podFailurePolicy:
    rules:
      - action: FailJob # the rollout has timed out
        onExitCodes: {containerName: rollout, operator: In, values: [1]}
  {{- end }}
  activeDeadlineSeconds: {{ add .Values.rolloutTimeoutSeconds 120 }} # for an image that cannot be pulled
  ttlSecondsAfterFinished: 86400
  template: # without the label `app`, because the Services and the disruption budget must not select this pod
    metadata:
      {{- $pod := dict "labels" (.Values.rollout).podLabels "annotations" (.Values.rollout).podAnnotations }}
      {{- include "danube-raft.labelsAndAnnotations" (merge $pod $metadata) | nindent 6 }}
    spec:
      {{- include "danube-raft.sharedPodFields" . }}
      {{- dict "affinity" (pick (.Values.affinity | default dict) "nodeAffinity") | include "danube-raft.podFields" }}
      serviceAccountName: {{ $name }}-rollout
      automountServiceAccountToken: true
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # as PID 1, Python ignores SIGTERM
      containers:
        - name: rollout
          image: {{ include "danube-raft.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "danube-raft.containerSecurityContext" . | nindent 12 }}
          resources:
            {{- with (.Values.rollout).resources }}{{ toYaml . | nindent 12 }}{{ else }}
            requests: {cpu: 50m, memory: 128Mi}
            limits: {cpu: 250m, memory: 128Mi}
            {{- end }}
          env:
            - {name: STATEFULSET, value: {{ quote $name }}}
            - {name: TIMEOUT_SECONDS, value: {{ int .Values.rolloutTimeoutSeconds | quote }}}
            - {name: SERVICE_ACCOUNT_DIR, value: /var/run/secrets/kubernetes.io/serviceaccount}
          command:
            - python
            - -c
            - | {{- .Files.Get "files/rollout.py" | trim | nindent 14 }}
{{- end }}
