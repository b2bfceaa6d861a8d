# Generated from contrib/prometheus-alerts.yaml by scripts/render_chart.py.
#
# Prometheus alerting rules for danube-raft. List this file under `rule_files`, and scrape all nodes of a cluster in one
# job whose name contains "danube-raft". See docs/operate/monitor.md for the settings that expose the metrics.
# A cluster is identified by `job` and, if its targets have that label, by `namespace`. Every alert keeps both.
# When an alert fires, start by running `danube-raft doctor`.
groups:
  - name: danube-raft
    interval: 15s
    rules:
      - alert: DanubeRaftNoLeader
        expr: max by (namespace, job) (danube_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept writes"
          description: >-
            Start the nodes that are down, or repair the network between them. If all addresses have changed, update
            seed_nodes. Do not restart a node for which DanubeRaftFilesRemoved fires.

      - alert: DanubeRaftFilesRemoved
        expr: danube_raft_fault_active{fault="lost_file"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Do not restart {{ $labels.instance }}: its files were removed; its memory may hold the last copy"
          description: >-
            Save the data of that node with `danube-raft snapshot save FILE --consistency stale`, then see
            "Files were removed" in docs/operate/troubleshoot.md.

      - alert: DanubeRaftTwoClusters
        expr: danube_raft_fault_active{fault=~"other_cluster|replaced_cluster"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A seed node of {{ $labels.instance }} belongs to a second cluster that accepts writes"
          description: Run `danube-raft doctor` with all hosts in --endpoints.

      - alert: DanubeRaftVoterUnavailable
        # The right side is the number of spare voters in a healthy cluster, which is 0 for one or two voters. The
        # window keeps the alert active for a voter that fails intermittently.
        expr: >-
          max by (namespace, job) (min_over_time(danube_raft_spare_voters[1m]))
          < floor((max by (namespace, job) (danube_raft_voters) - 1) / 2)
        for: 2m30s
        labels: {severity: warning}
        annotations:
          summary: "A voter of {{ $labels.job }} is unreachable or persists no entries (spare voters: {{ $value }})"
          description: Repair the voter that `danube-raft doctor` names before you stop any other node.

      - alert: DanubeRaftNodeDown
        expr: up{job=~".*danube-raft.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable"
          description: Bring the node back before you stop any other node.

      - alert: DanubeRaftMajorityDown
        # A node that is down exports nothing, so its last scrape decides whether it is a learner.
        expr: >-
          avg by (namespace, job) (up{job=~".*danube-raft.*"}
          unless on (namespace, job, instance) last_over_time(etcd_server_is_learner[1w]) == 1) <= 0.5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "At least half of the voters of {{ $labels.job }} are down or unreachable"
          description: >-
            Run `danube-raft doctor`, because the nodes may be unreachable only from Prometheus.
            Start the nodes that are down.

      - alert: DanubeRaftNoTargets
        # A Pending pod is not a target, so it has no `up`. The first part names a cluster for an hour after its last
        # scrape. The second part fires for as long as no job matches, unless a job of another name scrapes a node.
        expr: >-
          group by (namespace, job) (last_over_time(up{job=~".*danube-raft.*"}[1h]))
          unless on (namespace, job) up{job=~".*danube-raft.*"}
          or absent_over_time(up{job=~".*danube-raft.*"}[1h]) and absent(danube_raft_has_leader)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus discovers no node{{ if $labels.job }} of {{ $labels.job }}{{ end }}"
          description: Check the scrape configuration. On Kubernetes, check whether the pods are Pending or missing.

      - alert: DanubeRaftNodeCutOff
        expr: >-
          danube_raft_has_leader == 0 and on (namespace, job) max by (namespace, job) (danube_raft_has_leader) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running but partitioned from the leader"
          description: Check the network to the node's Raft port, and that all nodes use the same cluster key.

      - alert: DanubeRaftStatesDiffer
        expr: danube_raft_digest_differs == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} detected that replicas have diverged"
          description: Start all nodes that are down, then run `danube-raft digest`.

      - alert: DanubeRaftDiskFull
        expr: danube_raft_low_space == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: Free up disk space. Do not delete anything inside the data directory.

      - alert: DanubeRaftDiskFillsUp
        expr: predict_linear(danube_raft_disk_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is predicted to be full within four hours"
          description: Find out what is consuming the disk space.

      - alert: DanubeRaftStoreNearlyFull
        expr: max by (namespace, job) (danube_raft_state_bytes / etcd_server_quota_backend_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota"
          description: >-
            Delete unused keys and compact the history, revoke unused leases, or raise the quota with
            `danube-raft quota set`.

      - alert: DanubeRaftHistoryCutShort
        expr: max by (namespace, job) (danube_raft_history_cut_short) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} retains less history than configured"
          description: Raise history_max_bytes within the quota, or shorten the retention.

      - alert: DanubeRaftMemoryFull
        expr: max by (namespace, job) (danube_raft_low_memory) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects writes because its store fills the memory of a node"
          description: >-
            Delete keys, revoke unused leases, or give the node more memory. `danube-raft doctor` names the node.

      - alert: DanubeRaftMemoryNearlyFull
        expr: max by (namespace, job) (danube_raft_state_bytes / danube_raft_memory_capacity_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The store of {{ $labels.job }} is at {{ $value | humanizePercentage }} of what fits in memory"
          description: Delete unused keys, revoke unused leases, or give the nodes more memory.

      - alert: DanubeRaftDiskStalled
        # The histogram counts only completed fsyncs, and the faults cover only a pending fsync.
        expr: >-
          max by (namespace, job, instance)
          (danube_raft_fault_active{fault=~"disk_stalled|blocked_by_disk|writes_stalled"}) == 1
          or sum by (namespace, job, instance) (increase(danube_raft_log_fsync_seconds_count[10m])
          - ignoring (le) increase(danube_raft_log_fsync_seconds_bucket{le="2.5"}[10m])) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is stalled, or stalled for over 2.5 s in the last 10 minutes"
          description: Check the disk. Do not restart the node, because its next start would wait for the same disk.

      - alert: DanubeRaftSlowDisk
        # `for` exceeds the window, so that a single slow fsync does not fire the alert. The last quantile detects
        # recurring stalls on a busy node, where they are far below 1 % of the fsyncs.
        expr: >-
          histogram_quantile(0.99, rate(danube_raft_log_fsync_seconds_bucket[2m])) > 0.25
          or histogram_quantile(0.5, rate(danube_raft_log_fsync_seconds_bucket[2m])) > 0.025
          or histogram_quantile(0.9999, rate(danube_raft_log_fsync_seconds_bucket[2m])) > 1
        for: 2m30s
        labels: {severity: warning}
        annotations:
          summary: "fsync latency on {{ $labels.instance }} reaches {{ $value | humanizeDuration }}"
          description: Check the node's disk and other I/O on it. CPU throttling also lengthens the measured time.

      - alert: DanubeRaftSlowPeer
        expr: >-
          histogram_quantile(0.97,
          sum by (namespace, job, le) (rate(danube_raft_peer_round_trip_seconds_bucket[2m]))) > 0.25
        for: 2m30s
        labels: {severity: warning}
        annotations:
          summary: "Round trips between the nodes of {{ $labels.job }} reach {{ $value | humanizeDuration }}"
          description: Check the node that `danube-raft doctor` names for packet loss, network delay and CPU throttling.

      - alert: DanubeRaftSlowWrites
        expr: histogram_quantile(0.99, sum by (namespace, job, le) (rate(danube_raft_write_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 write latency of {{ $labels.job }} is {{ $value | humanizeDuration }}"
          description: If disk and network latency are normal, run `danube-raft top` to find the source of the load.

      - alert: DanubeRaftWritesFail
        expr: sum by (namespace, job) (rate(danube_raft_proposals_failed_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes to {{ $labels.job }} are timing out"
          description: The nodes' logs show where each slow request spent its time.

      - alert: DanubeRaftEtcdPortOverloaded
        # The two alerts above see neither the wait in the etcd port nor the calls that it rejects.
        expr: rate(danube_raft_etcd_rejected_calls_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The etcd port of {{ $labels.instance }} rejects calls that it cannot serve in time"
          description: Reduce the load of the client that `danube-raft doctor` names, or give the nodes more CPU time.

      - alert: DanubeRaftNodeBehind
        expr: min_over_time(danube_raft_peer_lag_entries[5m]) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} lags the leader by {{ $value }} log entries"
          description: Check that the node is running, then check its disk and its network.

      - alert: DanubeRaftManyElections
        expr: max by (namespace, job) (increase(danube_raft_unplanned_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had more than four unplanned leader changes in 15 minutes"
          description: "`danube-raft doctor` shows the cause of the last leader change."

      - alert: DanubeRaftRestarts
        # A restart of the whole node resets the counter, but changes the label boot_epoch. A start after a requested
        # shutdown does not count.
        expr: >-
          (increase(danube_raft_restarts_total[15m]) > 2)
          * on (namespace, job, instance) group_left (process, cause) danube_raft_last_restart_info
          or on (namespace, job, instance)
          count by (namespace, job, instance) (last_over_time(danube_raft_node_info[15m])) - 1 > 2
          and count by (namespace, job, instance) (last_over_time(danube_raft_node_info{boot_epoch!="0"}[15m])
          unless on (namespace, job, instance, boot_epoch) last_over_time(danube_raft_planned_start_info[15m])) > 2
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} is restarting its processes
            repeatedly{{ if $labels.cause }} ({{ $labels.process }}: {{ $labels.cause }}){{ end }}
          description: "`danube-raft doctor` and the node's log show the full error."

      - alert: DanubeRaftEtcdPortDown
        expr: danube_raft_process_up{process="etcd"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The etcd port of {{ $labels.instance }} is not listening"
          description: "`danube-raft doctor` and the node's log show the cause."

      - alert: DanubeRaftSnapshotsFail
        expr: increase(danube_raft_snapshots_failed_total[30m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write a snapshot, so its log grows"
          description: The node's log shows the cause. Check its memory and its disk.

      - alert: DanubeRaftDigestsFail
        expr: increase(danube_raft_digests_failed_total[30m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compute a digest, so its state is not compared with other nodes"
          description: The node's log shows the cause. Check its memory.

      - alert: DanubeRaftBackupFails
        expr: increase(danube_raft_backups_failed_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The scheduled backups of {{ $labels.instance }} or their retention have been failing for 10 minutes"
          description: Run `danube-raft doctor`, which shows the cause.

      - alert: DanubeRaftBackupIsOld
        expr: min by (namespace, job) (danube_raft_backup_age_seconds / danube_raft_backup_interval_seconds) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The latest backup of {{ $labels.job }} is more than two backup intervals old"
          description: The nodes' logs show the cause. Check backup_dir.

      - alert: DanubeRaftAlarmActive
        expr: max by (namespace, job, alarm) (danube_raft_alarm_active) == 1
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
          summary: "The etcd certificate of {{ $labels.instance }} expires within 14 days or has expired"
          description: Replace etcd_cert_file and etcd_key_file. The node reloads them, or logs why it cannot.

      - alert: DanubeRaftClientCaExpires
        expr: danube_raft_etcd_client_ca_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A client CA certificate of {{ $labels.instance }} expires within 14 days or has expired"
          description: Add a new CA to etcd_client_ca_file, reissue the client certificates, then remove the old CA.

      - alert: DanubeRaftPeerCertificateExpires
        expr: danube_raft_raft_certificate_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A peer certificate of {{ $labels.instance }} expires within 14 days or has expired"
          description: Renew raft_cert_file and any raft_client_cert_file, or no node can be added or replaced.

      - alert: DanubeRaftPeerCaExpires
        expr: danube_raft_raft_ca_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The peer CA of {{ $labels.instance }} expires within 14 days or has expired"
          description: Add a new CA to raft_ca_file on every node, then reissue the peer certificates.
