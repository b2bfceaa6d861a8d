# `kubectl drain` and the rollout Job evict a pod only while all other pods are ready, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ quote .Release.Name }}}
