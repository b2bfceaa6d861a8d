# See docs/operate/kubernetes.md.

# The name of the objects, which cannot change later.
fullnameOverride: "" # The default is RELEASE-danube-raft, or RELEASE if that contains "danube-raft".
commonLabels: {} # For all objects and pods.
commonAnnotations: {}

# Whether these values of a parent chart apply. The StorageClass of a running cluster cannot change.
#   global.imageRegistry        for an image.repository that names no registry
#   global.imagePullSecrets     in addition to imagePullSecrets
#   global.defaultStorageClass  or global.storageClass, for an empty persistence.storageClass
useGlobalValues: false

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
podAnnotations: {} # Both are only for the nodes.
podLabels: {}
podSecurityContext: # Also for the rollout Job. To remove a field, set it to "". Helm 4 ignores a parent chart's null.
  runAsNonRoot: true
  runAsUser: 1000 # OpenShift assigns the IDs, so remove this field, runAsGroup and fsGroup there.
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

serviceAccount: # For the nodes. The rollout Job has its own.
  create: false
  name: "" # The default is the name of the other objects with `create`, and otherwise "default".
  annotations: {} # For example, a cloud identity for backups.
  # The nodes need no API token. By default, their pods get it only with podLabels or podAnnotations (other than
  # `restarted`), because these can request a sidecar that needs it. Set true or false to override that.
  automount: null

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
extraVolumes: []
extraVolumeMounts: []

updateStrategy:
  # With OnDelete, the rollout Job replaces the pods. RollingUpdate needs no hooks, but can cause quorum loss.
  type: OnDelete
rollout: # The pod of that Job.
  resources: {} # The default is {requests: {cpu: 50m, memory: 128Mi}, limits: {cpu: 250m, memory: 128Mi}}.
  podLabels: {} # For example, {sidecar.istio.io/inject: "false"}.
  podAnnotations: {}
rolloutTimeoutSeconds: 280 # The time to replace all pods. Keep it below Helm's --timeout, which defaults to 300 s.
