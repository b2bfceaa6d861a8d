# Three nodes as a StatefulSet. The pods start in parallel and find each other by name. They may return with other IP addresses,
# and a pod that lost its volume joins again by itself. For more nodes raise `replicas`, and run the command that the new pod logs;
# the seed nodes may stay as they are.
# To go back, first run `danube-raft members remove` for each pod that will go.
#
# The image is that of the `Containerfile` in this repository. Build it, push it to a registry that the cluster can reach, and write its
# whole name at `image:` below:
#   docker build --file Containerfile --tag registry.example.com/danube-raft .
#   docker push registry.example.com/danube-raft
#
# Before you apply this, generate the keys. Keep admin.key for yourself, and a copy of cluster.key with your backups:
#   danube-raft key new
#   kubectl create secret generic danube-raft --from-file=cluster.key
#
# Programs in the same namespace use the endpoint danube-raft:7750.
apiVersion: v1
kind: Service
metadata:
  name: danube-raft
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must find each other before they are ready
  selector: {app: danube-raft}
  ports:
    - {name: raft, port: 7650}
    - {name: client, port: 7750}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: danube-raft
spec:
  serviceName: danube-raft
  replicas: 3
  podManagementPolicy: Parallel # a node alone waits for the others, so it never becomes ready
  selector:
    matchLabels: {app: danube-raft}
  template:
    metadata:
      labels: {app: danube-raft}
    spec:
      topologySpreadConstraints: # a host that fails shall not take the majority with it
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: danube-raft}
      securityContext: # with those of the container, all that the Pod Security Standard "restricted" requires
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000 # the node may write to its volume, and read its key
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: registry.example.com/danube-raft
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true # the node writes to its volume only
          # For a million keys with values of 256 bytes, and 500 puts per second that arrive one by one (docs/performance.md, "What a node
          # needs"). Memory is twice the size of the keys plus 300 MiB, rounded up; a full store needs 6Gi.
          # There is no CPU limit, because throttling delays heartbeats and can cause elections.
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: DANUBE_RAFT_DATA_DIR, value: /data/node}
            - {name: DANUBE_RAFT_RAFT_LISTEN, value: "0.0.0.0:7650"}
            - {name: DANUBE_RAFT_RAFT_ADVERTISE, value: "$(POD).danube-raft:7650"}
            - {name: DANUBE_RAFT_CLIENT_LISTEN, value: "0.0.0.0:7750"}
            - {name: DANUBE_RAFT_CLIENT_ADVERTISE, value: "$(POD).danube-raft:7750"}
            - {name: DANUBE_RAFT_HEALTH_LISTEN, value: "0.0.0.0:7850"}
            - name: DANUBE_RAFT_SEED_NODES
              value: danube-raft-0.danube-raft:7650,danube-raft-1.danube-raft:7650,danube-raft-2.danube-raft:7650
            - {name: DANUBE_RAFT_CLUSTER_KEY_FILE, value: /keys/cluster.key}
          ports:
            - {name: raft, containerPort: 7650}
            - {name: client, containerPort: 7750}
            - {name: health, containerPort: 7850}
          readinessProbe:
            httpGet: {path: /ready, port: health}
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /health, port: health}
            timeoutSeconds: 3
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /keys, readOnly: true}
      volumes:
        - name: keys
          secret: {secretName: danube-raft, defaultMode: 0440} # a key that everybody may read is refused
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# `kubectl drain` evicts a pod only while all others are ready, so a majority always runs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: danube-raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: danube-raft}
