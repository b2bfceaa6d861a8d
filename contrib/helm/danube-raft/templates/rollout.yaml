{{- $name := include "danube-raft.fullname" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-rollout
  namespace: {{ quote .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-rollout
  namespace: {{ quote .Release.Namespace }}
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
metadata:
  name: {{ $name }}-rollout
  namespace: {{ quote .Release.Namespace }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-rollout}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-rollout}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-rollout
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add .Values.rolloutTimeoutSeconds 120 }} # for an image that cannot be pulled
  ttlSecondsAfterFinished: 86400
  template: # without the label `app`, because the Service and the disruption budget must not select this pod
    spec:
      {{- pick .Values "imagePullSecrets" "nodeSelector" "tolerations" | include "danube-raft.podFields" }}
      {{- dict "affinity" (pick (.Values.affinity | default dict) "nodeAffinity") | include "danube-raft.podFields" }}
      serviceAccountName: {{ $name }}-rollout
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # as PID 1, Python ignores SIGTERM
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: rollout
          image: {{ include "danube-raft.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "danube-raft.containerSecurityContext" . | nindent 12 }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 128Mi}
          env:
            - {name: STATEFULSET, value: {{ quote $name }}}
            - {name: TIMEOUT_SECONDS, value: {{ int .Values.rolloutTimeoutSeconds | quote }}}
            - {name: SERVICE_ACCOUNT_DIR, value: /var/run/secrets/kubernetes.io/serviceaccount}
            - name: DANUBE_RAFT_KEY # only for nodes that cannot serve /can-stop
              valueFrom: {secretKeyRef: {name: {{ $name }}-rollout, key: admin.key, optional: true}}
          command:
            - python
            - -c
            - | {{- .Files.Get "files/rollout.py" | trim | nindent 14 }}
