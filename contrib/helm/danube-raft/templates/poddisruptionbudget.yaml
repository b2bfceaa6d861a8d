# `kubectl drain` and the rollout Job evict a pod only while all other pods are ready, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "danube-raft.fullname" . | quote }}
  namespace: {{ quote .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ include "danube-raft.fullname" . | quote }}}
