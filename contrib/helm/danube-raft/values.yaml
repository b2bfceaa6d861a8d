# See docs/operate/kubernetes.md. The StatefulSet and the Service have the name of the release.

replicas: 3 # or 5. To change it later, follow "Scale the cluster".

image: # The repository is required, with a fixed tag or a digest.
  repository: ""
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

existingSecret: "" # The Secret with cluster.key. The default is the name of the release.

# The memory request defaults to the limit. There is no CPU limit, because throttling can cause elections.
resources:
  requests: {cpu: 1000m}
  limits: {memory: 2Gi}
# The quota of a new cluster, which must fit the memory limit. In a running cluster, also run `danube-raft quota set`.
quota: 512Mi

persistence:
  size: 10Gi
  storageClass: "" # If empty, the default StorageClass is used.

nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: # The chart adds the labelSelector.
  - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}
priorityClassName: ""
podAnnotations: {}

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
