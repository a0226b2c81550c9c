# Prometheus alerts for Cairn. They assume one job for each cluster, with "cairn" in its name. make e2e SUITE=monitoring checks them.
groups:
  - name: cairn-nodes
    rules:
      - alert: CairnNodeDown
        expr: up{job=~".*cairn.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Its replicas are replaced after 5 minutes."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/missing-node.md#a-node-is-down
      - alert: CairnNodeUnreachable
        expr: max by (job, state) (cairn_nodes{state=~"suspect|failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are {{ $labels.state }}, because the other nodes do not hear them."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/missing-node.md#a-node-is-down
      - alert: CairnNodeNotServing
        expr: cairn_node_serving == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but serves no clients."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/missing-node.md#a-node-waits-and-does-not-join
      - alert: CairnNodeSlow
        expr: max by (job) (cairn_nodes_slow) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are much slower than the others."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-node-is-slow
      - alert: CairnClockWrong
        expr: cairn_clock_error_seconds != 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-clock-is-wrong
      - alert: CairnCertificateExpiring
        expr: cairn_certificates_expiring > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} or of its clients expires soon. cairn status names it."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-certificate-expires
      - alert: CairnLogLinesDropped
        expr: increase(cairn_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops log lines, because the reader of its log does not keep up."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#the-log-is-blocked-or-a-loop-is-stuck
      - alert: CairnSlowDisk
        expr: cairn_sync_p99_seconds > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}. Good disks stay below 10 ms."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-node-is-slow
      - alert: CairnSlowWrites
        expr: cairn_put_p99_seconds > 10 * (cairn_put_normal_p99_seconds > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} take ten times as long as usual. Check its disk, its CPU and its snapshots."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-node-is-slow
      - alert: CairnProcessStarved
        expr: cairn_timer_late_seconds > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Timers on {{ $labels.instance }} are {{ $value | humanizeDuration }} late. At 0.24 s it loses its leases."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unhealthy-node.md#a-node-is-slow
      - alert: CairnDiskAlmostFull
        expr: cairn_disk_used_bytes / cairn_disk_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk for {{ $labels.purpose }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full. Above 90% it accepts no replicas."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/disk.md#the-disk-is-full-or-fails
      - alert: CairnResponsesTooLarge
        expr: increase(cairn_responses_refused_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses reads that are too large for its memory. The client must read in pages."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/overload.md#a-read-is-too-large-or-waits-for-memory
      - alert: CairnResponsesWaitForMemory
        expr: rate(cairn_response_waits_total[2m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Large responses on {{ $labels.instance }} keep waiting for memory."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/overload.md#a-read-is-too-large-or-waits-for-memory
      - alert: CairnDiskShort
        expr: cairn_disk_short == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is short of disk space. Puts are refused if a range needs this node for its quorum."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/disk.md#the-disk-is-full-or-fails
      - alert: CairnQuotaAlmostReached
        expr: cairn_store_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota. At 100% the cluster accepts no more data."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/disk.md#the-space-quota-is-reached
      - alert: CairnProblem
        # The other kinds have their own alerts.
        expr: >-
          max by (job, kind) (cairn_problems{kind=~"unchecked|no_quorum|alarm|node_warning|node_not_active|symptom|localities_differ|revision_ahead|copy_warning|shard_hot|database_unhealthy|rollout_failed|settings_differ|drill_failed"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has a problem of the kind {{ $labels.kind }}. cairn status names the cause and the next step."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/reference/problems.md#where-problems-appear
      - alert: CairnProblemsUnknown
        expr: max by (job) (cairn_node_member) == 1 unless max by (job) (cairn_problems)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No node reports the problems of the cluster. Check that all nodes are scraped, and run cairn status."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/reference/problems.md#where-problems-appear
  - name: cairn-promises
    rules:
      - alert: CairnShardsUnavailable
        expr: max by (job, keyspace) (cairn_promise_shards{verdict="unavailable"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards or ranges of {{ $labels.keyspace }} accept no writes. cairn status names the cause."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-promise-is-not-kept
      - alert: CairnPromiseNotKept
        # By default, the repair of a lost node starts after 5 minutes.
        expr: min by (job, keyspace) (cairn_promise_kept) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.keyspace }} lacks working copies, or would not survive a loss that it should. See cairn status."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-promise-is-not-kept
  - name: cairn-leaders
    rules:
      - alert: CairnNoLeader
        expr: etcd_server_has_leader == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader of the keyspace default."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-leader.md#a-range-has-no-leader
      - alert: CairnShardsWithoutLeader
        expr: |
          max by (job, group) (cairn_shard_group_shards)
            - (sum by (job, group) (cairn_shard_group_leaders) or 0 * max by (job, group) (cairn_shard_group_shards))
            - (sum by (job, group) (cairn_shard_group_following_shards) or 0 * max by (job, group) (cairn_shard_group_shards)) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} have no leader on the nodes that answer."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-leader.md#a-shard-has-no-leader
      - alert: CairnStorageFailing
        expr: cairn_shard_group_attached == 0 or cairn_shard_group_failed_copies > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The storage of {{ $labels.group }} on {{ $labels.instance }} is detached, or reports failures."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-leader.md#a-shard-has-no-leader
      - alert: CairnFailoverAtRisk
        expr: cairn_shard_group_at_risk_copies > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The next failover of {{ $labels.group }} would fail or do harm. cairn status names the cause on {{ $labels.instance }}."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-failover-is-at-risk
      - alert: CairnArchiveFailing
        expr: sum by (job, group) (cairn_shard_group_archive_failing_copies) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Recent writes to {{ $labels.group }} cannot be restored, because archiving fails. cairn status names the cause."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/backups.md
      - alert: CairnArchiveLagging
        expr: sum by (job, group) (cairn_shard_group_archive_lagging_copies) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.group }} is more than five minutes behind."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/backups.md
      - alert: CairnBackupFailed
        expr: sum by (job, group) (cairn_shard_group_backup_failed_shards) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The latest backup of {{ $value }} shards of {{ $labels.group }} has failed, or their repository cannot be read."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/backups.md
      - alert: CairnBackupOverdue
        expr: sum by (job, group) (cairn_shard_group_backup_overdue_shards) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} lack a scheduled backup."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/backups.md
      - alert: CairnWritesWaitForCopies
        expr: sum by (job, group) (cairn_shard_group_blocked_shards) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} take no writes, because fewer than min_copies copies answer."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-copy-is-not-in-sync
      - alert: CairnOneCopyInSync
        expr: sum by (job, group) (cairn_shard_group_single_copy_shards) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} have only one copy in sync, and cannot fail over."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-copy-is-not-in-sync
      - alert: CairnCopyOutOfSync
        expr: sum by (job, group) (cairn_shard_group_out_of_sync_shards) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} have a voting copy that is not in sync."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-copy-is-not-in-sync
      - alert: CairnWitnessSharesZone
        expr: sum by (job, group) (cairn_shard_group_shared_zone_shards) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.group }} have a witness in the zone of a copy."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#a-witness-shares-a-zone-with-a-copy
      - alert: CairnObserverBehind
        expr: |
          sum by (job, group) (cairn_shard_group_disconnected_observers) > 0
            or max by (job, group) (cairn_shard_group_observer_lag_bytes) > 2 ^ 30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An observer of {{ $labels.group }} is disconnected, or lacks more than 1 GiB."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/copies.md#an-observer-is-behind
      - alert: CairnLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent elections. Look for slow disks, lost packets or paused machines."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unstable-leaders.md#a-link-is-down-or-leaders-lose-their-leases
      - alert: CairnFrequentFailovers
        expr: increase(cairn_failovers_total[10m]) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps replacing leaders. cairn status has the evidence; a longer failover_after may help."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unstable-leaders.md#failovers-are-frequent
      - alert: CairnLeasesLost
        # Each node that has restarted explains one loss.
        expr: >-
          increase(cairn_leases_lost_total[10m]) > 3
          unless on (job) max by (job) (increase(cairn_leases_lost_total[10m]))
          <= 3 + sum by (job) (changes(process_start_time_seconds[10m]) > bool 0)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps losing the support of other nodes."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unstable-leaders.md#a-link-is-down-or-leaders-lose-their-leases
      - alert: CairnHeartbeatsUnanswered
        expr: rate(cairn_heartbeats_total{result="unanswered"}[5m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the leader of sys, or there is none."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-leader.md#a-range-has-no-leader
      - alert: CairnLinkDown
        expr: cairn_peer_up == 0 and rate(cairn_peer_dropped_frames_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}. See cairn node matrix."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/unstable-leaders.md#a-link-is-down-or-leaders-lose-their-leases
  - name: cairn-placement
    rules:
      - alert: CairnPlacementBlocked
        expr: sum by (job) (cairn_placement_withheld) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} needed moves are blocked."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-progress.md#replicas-do-not-move
      - alert: CairnMovesStuck
        expr: sum by (job) (cairn_placement_under_way) > 0 and sum by (job) (increase(cairn_placement_decisions_total{event="done"}[15m])) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} moves are in progress, but none finishes."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-progress.md#replicas-do-not-move
      - alert: CairnSnapshotsFailing
        expr: rate(cairn_snapshots_failed_total[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot create replicas on other nodes. See its log."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/no-progress.md#replicas-do-not-move
  - name: cairn-integrity
    rules:
      - alert: CairnReplicaDiffers
        expr: cairn_replicas_diverged > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} differ from those on other nodes."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/damaged-data.md#a-replica-differs-from-the-others
      - alert: CairnDataDamagedInTransit
        expr: increase(cairn_peer_connections_damaged_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has received damaged data from another node, and has discarded it."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/damaged-data.md#data-is-damaged-between-nodes
  # These need a job that scrapes the agents.
  - name: cairn-valkey
    rules:
      - alert: CairnValkeyMemoryLow
        expr: |
          cairn_valkey_memory_used_bytes / (cairn_valkey_memory_max_bytes > 0) > 0.9
            and cairn_valkey_eviction_enabled == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its maxmemory, and will refuse writes."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-runs-out-of-memory
      - alert: CairnValkeyOutOfMemory
        expr: increase(cairn_valkey_out_of_memory_errors_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} refuses writes, because it has reached its maxmemory."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-runs-out-of-memory
      - alert: CairnValkeyEvicting
        expr: rate(cairn_valkey_evicted_keys_total[5m]) > 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} evicts {{ $value | humanize }} keys per second."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-evicts-keys
      - alert: CairnValkeyClientsNearLimit
        expr: cairn_valkey_clients / cairn_valkey_clients_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} of its maxclients."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-refuses-or-closes-connections
      - alert: CairnValkeyClientsRejected
        expr: increase(cairn_valkey_clients_rejected_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} refuses connections, because it has reached its maxclients."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-refuses-or-closes-connections
      - alert: CairnValkeyClientsEvicted
        expr: increase(cairn_valkey_clients_evicted_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }}/{{ $labels.shard }} on {{ $labels.instance }} closes connections whose buffers are too large."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/valkey.md#valkey-refuses-or-closes-connections
  - name: cairn-clients
    rules:
      - alert: CairnRequestsFailing
        expr: |
          sum by (job, keyspace) (rate(cairn_keyspace_requests_failed_total[5m]))
            / sum by (job, keyspace) (rate(cairn_keyspace_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.keyspace }} fail."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/clients.md#clients-get-errors
      - alert: CairnWatchesBehind
        expr: cairn_watch_streams_behind > 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "Clients of {{ $labels.instance }} read their watches too slowly."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/clients.md#watches-are-late
      - alert: CairnWatchesRetrying
        expr: rate(cairn_watch_retries_total[5m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the events of some ranges."
          runbook_url: https://github.com/cairndb/cairn/blob/main/docs/how-to/troubleshoot/clients.md#watches-are-late
