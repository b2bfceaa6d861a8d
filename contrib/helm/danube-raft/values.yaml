# See docs/operate/kubernetes.md.
# The objects are named RELEASE-danube-raft, or RELEASE if that contains "danube-raft".

replicas: 3 # or 5. To change it later, follow "Scale the cluster".

image: # The repository is required, with a fixed tag or a digest.
  repository: ""
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: [] # For example, [{name: registry-credentials}].

existingSecret: "" # The Secret with cluster.key. The default is the name of the other objects.

# The memory request defaults to the limit. There is no CPU limit, because throttling can cause elections.
resources:
  requests: {cpu: 1000m}
  limits: {memory: 2Gi}
# The quota of a new cluster, which must fit the memory limit. In a running cluster, also run `danube-raft quota set`.
quota: 512Mi

persistence:
  size: 10Gi # At least six times the quota.
  storageClass: "" # If empty, the default StorageClass is used.

nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: # The default labelSelector matches the pods of this release.
  - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}
priorityClassName: ""
podAnnotations: {}
podLabels: {}
podSecurityContext: # Also for the rollout Job. To remove a field, set it to null.
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

backup:
  existingSecret: "" # A Secret with DANUBE_RAFT_BACKUP_DIR and the AWS_* variables enables hourly backups.
  encrypt: true # Requires backup-recipients.txt in the Secret with the cluster key.

etcd:
  enabled: false # Serve the etcd API on port 2379.
  tlsSecret: "" # The Secret with tls.crt and tls.key.
  clientCertAuth: true # Verify client certificates with ca.crt in that Secret. Otherwise, clients need passwords.

metrics:
  enabled: false # Serve /metrics on port 7850, without authentication.
  podMonitor: {enabled: false, labels: {}} # Both need the Prometheus Operator.
  prometheusRule: {enabled: false, labels: {}}

extraEnv: [] # Other settings, such as {name: DANUBE_RAFT_BACKUP_KEEP, value: "48"}.

rolloutTimeoutSeconds: 280 # The time to replace all pods. Keep it below Helm's --timeout, which defaults to 300 s.
