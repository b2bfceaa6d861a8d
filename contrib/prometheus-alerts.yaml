# Alerts for Prometheus: name this file under `rule_files`. All nodes of one cluster are one job, whose name contains "danube-raft".
# docs/monitoring.md has the settings that let Prometheus read the metrics. `danube-raft doctor` is the first step after any of these.
groups:
  - name: danube-raft
    rules:
      - alert: DanubeRaftNoLeader
        expr: max by (job) (danube_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, so nothing can be written"
          description: Start the nodes that are down, or repair the network between them.

      - alert: DanubeRaftNodeDown
        expr: up{job=~".*danube-raft.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Bring it back before you stop any other node.

      - alert: DanubeRaftMajorityDown
        expr: sum by (job) (up{job=~".*danube-raft.*"}) <= count by (job) (up{job=~".*danube-raft.*"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Half of the nodes of {{ $labels.job }} or more do not answer"
          description: Run `danube-raft doctor`, because the nodes may be unreachable only from Prometheus. Start those that are down.

      - alert: DanubeRaftNodeCutOff
        expr: danube_raft_has_leader == 0 and on (job) max by (job) (danube_raft_has_leader) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but does not reach the leader"
          description: Check the network to its Raft port, and that it has the same cluster.key as the others.

      - alert: DanubeRaftStatesDiffer
        expr: danube_raft_digest_differs == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found that the nodes have different states"
          description: Start all nodes that are down, then run `danube-raft digest`.

      - alert: DanubeRaftDiskFull
        expr: danube_raft_low_space == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: Make room on it. Delete nothing inside the data directory.

      - alert: DanubeRaftDiskFillsUp
        expr: predict_linear(danube_raft_disk_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} is full within four hours"
          description: Find out what fills it.

      - alert: DanubeRaftStoreNearlyFull
        expr: max by (job) (danube_raft_state_bytes) > 0.8 * 2 ^ 31
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} holds {{ $value | humanize1024 }}B of at most 2 GiB"
          description: Save a backup, then delete unused keys or compact the history that you no longer need.

      - alert: DanubeRaftSlowDisk
        expr: histogram_quantile(0.99, rate(danube_raft_log_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of {{ $labels.instance }} take up to {{ $value | humanizeDuration }}"
          description: Check that disk, and what else uses it.

      - alert: DanubeRaftSlowWrites
        expr: histogram_quantile(0.99, sum by (job, le) (rate(danube_raft_write_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.job }} take up to {{ $value | humanizeDuration }}"
          description: If disks and round trips are fine, `danube-raft top` shows who causes the load.

      - alert: DanubeRaftWritesFail
        expr: sum by (job) (rate(danube_raft_proposals_failed_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.job }} run out of time"
          description: The log of the nodes says where each slow request has waited.

      - alert: DanubeRaftNodeBehind
        expr: min_over_time(danube_raft_peer_lag_entries[5m]) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} lacks {{ $value }} entries of the log"
          description: Check that it runs, then its disk and its network.

      - alert: DanubeRaftManyElections
        expr: max by (job) (increase(danube_raft_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} changes again and again"
          description: "`danube-raft doctor` names the cause of the last change."

      - alert: DanubeRaftRestarts
        # Nodes before 0.3.0 do not export the cause.
        expr: >-
          (increase(danube_raft_restarts_total[15m]) > 2) * on (job, instance) group_left (process, cause) danube_raft_last_restart_info
          or on (job, instance) increase(danube_raft_restarts_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarts its processes repeatedly{{ if $labels.cause }} ({{ $labels.process }}: {{ $labels.cause }}){{ end }}"
          description: "`danube-raft doctor` and the node's log show the full error."

      - alert: DanubeRaftEtcdPortDown
        # The port stays closed at feature level 1.
        expr: danube_raft_process_up{process="etcd"} == 0 and on (job, instance) danube_raft_feature_level > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The etcd port of {{ $labels.instance }} does not listen"
          description: "`danube-raft doctor` and /ready show the cause."

      - alert: DanubeRaftSnapshotsFail
        expr: increase(danube_raft_snapshots_failed_total[30m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write a snapshot, so its log grows"
          description: Its log says why. Check its memory and its disk.

      - alert: DanubeRaftDigestsFail
        expr: increase(danube_raft_digests_failed_total[30m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compute a digest, so its state is not compared with other nodes"
          description: Its log has the cause. Check its memory.

      - alert: DanubeRaftBackupIsOld
        expr: min by (job) (danube_raft_backup_age_seconds / danube_raft_backup_interval_seconds) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last two backups of {{ $labels.job }} were not made"
          description: The log of the nodes says why. Check backup_dir.

      - alert: DanubeRaftAlarmActive
        expr: max by (job, alarm) (danube_raft_alarm_active) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Writes to {{ $labels.job }} fail because the {{ $labels.alarm }} alarm is active"
          description: Fix the cause, then run `etcdctl alarm disarm`.

      - alert: DanubeRaftCertificateExpires
        expr: danube_raft_etcd_certificate_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The etcd certificate of {{ $labels.instance }} has less than 14 days left"
          description: Replace etcd_cert_file and etcd_key_file. The node reloads them, or logs why it cannot.

      - alert: DanubeRaftClientCaExpires
        expr: danube_raft_etcd_client_ca_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A client CA of {{ $labels.instance }} has less than 14 days left"
          description: Add a new CA to etcd_client_ca_file, reissue the client certificates, then remove the old CA.
