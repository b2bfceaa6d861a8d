# A three-node cluster as a StatefulSet. The pods start in parallel and discover each other by DNS name, so their IP
# addresses may change. A pod that loses its volume rejoins automatically. See docs/operate/kubernetes.md.
#
# To scale up, raise `replicas` and run the command that the new pod logs; the seed nodes can stay unchanged.
# To scale down, first run `danube-raft members remove` for each pod that will be removed. Afterward, delete the
# volume claims of those pods, because a removed node does not start again on its old volume.
#
# Build the image from the `Containerfile` in this repository, push it to a registry that the cluster can reach, and set
# `image:` below to its full name:
#   docker build --file Containerfile --tag registry.example.com/danube-raft .
#   docker push registry.example.com/danube-raft
#
# Generate the keys before you apply this. Keep admin.key private, and store a copy of cluster.key with your backups:
#   danube-raft key new
#   age-keygen --output backup-identity.txt
#   age-keygen -y backup-identity.txt > backup-recipients.txt
#   kubectl create secret generic danube-raft --from-file=cluster.key --from-file=backup-recipients.txt
#
# The nodes upload an encrypted backup to S3 every hour, and keep the latest 24. Only backup-identity.txt decrypts them,
# so store it outside the cluster. Specify the bucket and its credentials:
#   kubectl create secret generic danube-raft-backups --from-literal=DANUBE_RAFT_BACKUP_DIR=s3://BUCKET/danube-raft \
#     --from-literal=AWS_REGION=REGION --from-literal=AWS_ACCESS_KEY_ID=ID --from-file=AWS_SECRET_ACCESS_KEY=FILE
#
# Clients use the endpoint danube-raft:7750, or danube-raft.NAMESPACE:7750 from another namespace.
apiVersion: v1
kind: Service
metadata:
  name: danube-raft
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must resolve each other before they are ready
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
  podManagementPolicy: Parallel # the first pod cannot become ready until its peers have started
  selector:
    matchLabels: {app: danube-raft}
  template:
    metadata:
      labels: {app: danube-raft}
    spec:
      topologySpreadConstraints: # spread the pods, so that one host failure does not cause quorum loss
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: danube-raft}
      securityContext: # with the container's securityContext, this meets the "restricted" Pod Security Standard
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000 # lets the node write to its volume and read the cluster key
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: registry.example.com/danube-raft
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true # the node writes only to its volume
          # Sized for 1.7 million keys with 256-byte values and 500 unbatched puts per second.
          # The memory must fit DANUBE_RAFT_QUOTA_BYTES, by the rule in docs/operate/size.md.
          # There is no CPU limit, because throttling delays heartbeats and can cause elections.
          resources:
            requests: {cpu: 1000m, memory: 2Gi}
            limits: {memory: 2Gi}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DANUBE_RAFT_DATA_DIR, value: /data/node}
            - {name: DANUBE_RAFT_QUOTA_BYTES, value: "536870912"} # 512 MiB
            # [::] accepts IPv4 and IPv6, and also works on a host without IPv6.
            - {name: DANUBE_RAFT_RAFT_LISTEN, value: "[::]:7650"}
            - {name: DANUBE_RAFT_RAFT_ADVERTISE, value: "$(POD).danube-raft:7650"}
            - {name: DANUBE_RAFT_CLIENT_LISTEN, value: "[::]:7750"}
            # This name resolves in every namespace, whatever the cluster's domain is.
            - {name: DANUBE_RAFT_CLIENT_ADVERTISE, value: "$(POD).danube-raft.$(NAMESPACE).svc:7750"}
            - {name: DANUBE_RAFT_HEALTH_LISTEN, value: "[::]:7850"}
            - name: DANUBE_RAFT_SEED_NODES
              value: danube-raft-0.danube-raft:7650,danube-raft-1.danube-raft:7650,danube-raft-2.danube-raft:7650
            - {name: DANUBE_RAFT_CLUSTER_KEY_FILE, value: /keys/cluster.key}
            - {name: DANUBE_RAFT_BACKUP_RECIPIENTS_FILE, value: /keys/backup-recipients.txt}
          envFrom: # DANUBE_RAFT_BACKUP_DIR and the AWS_* variables
            - secretRef: {name: danube-raft-backups}
          ports:
            - {name: raft, containerPort: 7650}
            - {name: client, containerPort: 7750}
            - {name: health, containerPort: 7850}
          # A pod on which the quorum cannot rely is unready, so that the disruption budget protects the other pods.
          readinessProbe: # a full store stays reachable, so that clients can read and delete keys
            httpGet: {path: "/ready?exclude=NOSPACE&include=REPLICATION", port: health}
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
          secret: {secretName: danube-raft, defaultMode: 0440} # the node rejects a world-readable key file
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# `kubectl drain` evicts a pod only while all other pods are ready, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: danube-raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: danube-raft}
