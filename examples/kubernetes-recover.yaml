# A temporary pod for running `danube-raft node recover` on the volume of danube-raft-0. See docs/operate/recover.md.
#
# The pod uses the same user, cluster key and addresses as danube-raft-0 in kubernetes.yaml; set the same `image:` too.
# It omits the label `app: danube-raft`, because the Services must not route clients to it.
apiVersion: v1
kind: Pod
metadata:
  name: danube-raft-recover
spec:
  serviceAccountName: default # as in the StatefulSet, if the backups use a cloud identity
  automountServiceAccountToken: false
  restartPolicy: Never
  terminationGracePeriodSeconds: 1 # as PID 1, `sleep` ignores SIGTERM
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: recover
      image: registry.example.com/danube-raft:0.13.0
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
        readOnlyRootFilesystem: true
      resources: # the command loads the whole state into memory, as a node does
        requests: {cpu: 1000m, memory: 2Gi}
        limits: {memory: 2Gi}
      env:
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - {name: DANUBE_RAFT_DATA_DIR, value: /data/node}
        - {name: DANUBE_RAFT_QUOTA_BYTES, value: "536870912"} # 512 MiB
        - {name: DANUBE_RAFT_RAFT_LISTEN, value: "[::]:7650"}
        - {name: DANUBE_RAFT_RAFT_ADVERTISE, value: "danube-raft-0.danube-raft:7650"}
        - {name: DANUBE_RAFT_CLIENT_LISTEN, value: "[::]:7750"}
        - {name: DANUBE_RAFT_CLIENT_ADVERTISE, value: "danube-raft-0.danube-raft.$(NAMESPACE).svc:7750"}
        - {name: DANUBE_RAFT_HEALTH_LISTEN, value: "[::]:7850"}
        - name: DANUBE_RAFT_SEED_NODES # must equal the list in the StatefulSet, and include the recovered pod
          value: danube-raft-0.danube-raft:7650,danube-raft-1.danube-raft:7650,danube-raft-2.danube-raft:7650
        - {name: DANUBE_RAFT_CLUSTER_KEY_FILE, value: /keys/cluster.key}
        - {name: DANUBE_RAFT_BACKUP_RECIPIENTS_FILE, value: /keys/backup-recipients.txt}
      envFrom: # DANUBE_RAFT_BACKUP_DIR and the AWS_* variables
        - secretRef: {name: danube-raft-backups, optional: true}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: keys, mountPath: /keys, readOnly: true}
        - {name: tmp, mountPath: /tmp} # `--from` downloads and decrypts the backup here
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-danube-raft-0}
    - name: keys
      secret: {secretName: danube-raft, defaultMode: 0440}
    - name: tmp
      emptyDir: {}
