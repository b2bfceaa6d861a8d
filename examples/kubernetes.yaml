# Generated from contrib/helm/danube-raft by scripts/render_chart.py.
#
# A three-node cluster as a StatefulSet. See "Deploy without Helm" in docs/operate/kubernetes.md.
# A change of the pod template restarts no pod until you run kubernetes-rollout.yaml.
# Over a cluster of five, this file stops two voters. Apply it to an existing cluster only by the steps of
# "Upgrade on Kubernetes" in docs/operate/upgrade.md.
#
# Build and push the image, and set `image:` below to its full name, with a tag that you never reuse:
#   docker build --file Containerfile --tag registry.example.com/danube-raft:0.13.0 .
#   docker push registry.example.com/danube-raft:0.13.0
#
# Create the Secrets with the keys, and with the S3 location of the hourly backups:
#   danube-raft key new
#   age-keygen --output backup-identity.txt
#   age-keygen -y backup-identity.txt > backup-recipients.txt
#   kubectl create secret generic danube-raft --from-file=cluster.key --from-file=backup-recipients.txt
#   kubectl create secret generic danube-raft-backups --from-literal=DANUBE_RAFT_BACKUP_DIR=s3://BUCKET/danube-raft \
#     --from-literal=AWS_REGION=REGION --from-literal=AWS_ACCESS_KEY_ID=ID --from-file=AWS_SECRET_ACCESS_KEY=FILE
#
# Keep admin.key and backup-identity.txt outside the cluster, and store a copy of cluster.key with your backups.
apiVersion: v1
kind: Service
metadata:
  name: "danube-raft"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must resolve each other before they are ready
  selector: {app: "danube-raft"}
  ports:
    - {name: raft, port: 7650}
    - {name: client, port: 7750}
---
# Resolves only to the ready pods, for clients that take a single address.
apiVersion: v1
kind: Service
metadata:
  name: "danube-raft-ready"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft
spec:
  clusterIP: None # a client gets all addresses, so it can try the next if a pod has just failed
  selector: {app: "danube-raft"}
  ports:
    - {name: client, port: 7750}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "danube-raft"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft
spec:
  serviceName: "danube-raft"
  replicas: 3
  podManagementPolicy: Parallel # the first pod cannot become ready until its peers have started
  updateStrategy: # OnDelete leaves the pods to the rollout Job. RollingUpdate deletes a pod while another is unready.
    type: OnDelete
    rollingUpdate: null # makes `kubectl apply` remove the field from an existing StatefulSet
  selector:
    matchLabels: {app: "danube-raft"}
  template:
    metadata:
      labels:
        app: danube-raft
        app.kubernetes.io/instance: danube-raft
        app.kubernetes.io/name: danube-raft
    spec:
      securityContext:
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 1000
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      automountServiceAccountToken: false
      topologySpreadConstraints: # spread the pods, so that one host failure does not cause quorum loss
        - labelSelector:
            matchLabels:
              app: danube-raft
          maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: node
          image: "registry.example.com/danube-raft:0.13.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources: # the memory must fit DANUBE_RAFT_QUOTA_BYTES, by the rule in docs/operate/size.md
            limits:
              memory: 2Gi
            requests:
              cpu: 1000m
              memory: 2Gi
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DANUBE_RAFT_DATA_DIR, value: /data/node}
            - {name: DANUBE_RAFT_QUOTA_BYTES, value: "536870912"}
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
            - secretRef: {name: "danube-raft-backups"}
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
        - name: keys # the node rejects a world-readable key file
          secret: {secretName: "danube-raft", defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# `kubectl drain` and the rollout Job evict a pod only while all other pods are ready, which preserves the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "danube-raft"
  labels:
    app.kubernetes.io/instance: danube-raft
    app.kubernetes.io/name: danube-raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: "danube-raft"}
