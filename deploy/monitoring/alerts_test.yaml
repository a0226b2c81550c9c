# For promtool test rules: every alert fires for the cluster cairn-bad, and none for cairn-ok.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="cairn-ok"}', values: 1x40}
      - {series: 'up{job="cairn-bad"}', values: 0x40}
      - {series: 'cairn_nodes{job="cairn-ok", state="suspect"}', values: 0x40}
      - {series: 'cairn_nodes{job="cairn-bad", state="suspect"}', values: 1x40}
      - {series: 'cairn_node_serving{job="cairn-ok"}', values: 1x40}
      - {series: 'cairn_node_serving{job="cairn-bad"}', values: 0x40}
      - {series: 'cairn_nodes_slow{job="cairn-ok"}', values: 0x40}
      - {series: 'cairn_nodes_slow{job="cairn-bad"}', values: 1x40}
      - {series: 'cairn_clock_error_seconds{job="cairn-ok"}', values: 0x40}
      - {series: 'cairn_clock_error_seconds{job="cairn-bad"}', values: 60x40}
      - {series: 'cairn_log_lines_dropped_total{job="cairn-ok"}', values: 7x40}
      - {series: 'cairn_log_lines_dropped_total{job="cairn-bad"}', values: 0+5x40}
      - {series: 'cairn_sync_p99_seconds{job="cairn-ok"}', values: 0.09x40}
      - {series: 'cairn_sync_p99_seconds{job="cairn-bad"}', values: 0.2x40}
      - {series: 'cairn_put_p99_seconds{job="cairn-ok"}', values: 0.05x40}
      - {series: 'cairn_put_p99_seconds{job="cairn-bad"}', values: 0.2x40}
      - {series: 'cairn_put_normal_p99_seconds{job="cairn-ok"}', values: 0.01x40}
      - {series: 'cairn_put_normal_p99_seconds{job="cairn-bad"}', values: 0.01x40}
      - {series: 'cairn_timer_late_seconds{job="cairn-ok"}', values: 0.01x40}
      - {series: 'cairn_timer_late_seconds{job="cairn-bad"}', values: 0.2x40}
      - {series: 'cairn_disk_used_bytes{job="cairn-ok"}', values: 70x40}
      - {series: 'cairn_disk_used_bytes{job="cairn-bad"}', values: 85x40}
      - {series: 'cairn_disk_bytes{job="cairn-ok"}', values: 100x40}
      - {series: 'cairn_disk_bytes{job="cairn-bad"}', values: 100x40}
      - {series: 'cairn_store_bytes{job="cairn-ok"}', values: 70x40}
      - {series: 'cairn_store_bytes{job="cairn-bad"}', values: 85x40}
      - {series: 'etcd_server_quota_backend_bytes{job="cairn-ok"}', values: 100x40}
      - {series: 'etcd_server_quota_backend_bytes{job="cairn-bad"}', values: 100x40}
      - {series: 'etcd_server_has_leader{job="cairn-ok"}', values: 1x39 0}
      - {series: 'etcd_server_has_leader{job="cairn-bad"}', values: 0x40}
      - {series: 'cairn_shard_group_shards{job="cairn-ok", group="orders"}', values: 6x40}
      - {series: 'cairn_shard_group_shards{job="cairn-bad", group="orders"}', values: 6x40}
      - {series: 'cairn_shard_group_leaders{job="cairn-ok", group="orders"}', values: 6x40}
      - {series: 'cairn_shard_group_leaders{job="cairn-bad", group="orders"}', values: 5x40}
      - {series: 'cairn_shard_group_shards{job="cairn-bad", group="all-nodes-down"}', values: 6x40}
      - {series: 'cairn_shard_group_attached{job="cairn-ok", group="orders"}', values: 1x40}
      - {series: 'cairn_shard_group_attached{job="cairn-bad", group="orders"}', values: 0x40}
      - {series: 'cairn_shard_group_failed_copies{job="cairn-ok", group="users"}', values: 0x40}
      - {series: 'cairn_shard_group_failed_copies{job="cairn-bad", group="users"}', values: 1x40}
      - {series: 'cairn_shard_group_at_risk_copies{job="cairn-ok", group="users"}', values: 0x40}
      - {series: 'cairn_shard_group_at_risk_copies{job="cairn-bad", group="users"}', values: 1x40}
      - {series: 'etcd_server_leader_changes_seen_total{job="cairn-ok"}', values: 0+0.2x40}
      - {series: 'etcd_server_leader_changes_seen_total{job="cairn-bad"}', values: 0+1x40}
      - {series: 'cairn_failovers_total{job="cairn-ok"}', values: 0+0.2x40}
      - {series: 'cairn_failovers_total{job="cairn-bad"}', values: 0+0.3x40}
      - {series: 'cairn_leases_lost_total{job="cairn-ok"}', values: 0+0.2x40}
      - {series: 'cairn_leases_lost_total{job="cairn-bad"}', values: 0+1x40}
      - {series: 'cairn_heartbeats_total{job="cairn-ok", result="unanswered"}', values: 0+1x40}
      - {series: 'cairn_heartbeats_total{job="cairn-bad", result="unanswered"}', values: 0+60x40}
      - {series: 'cairn_peer_up{job="cairn-ok", peer="n2"}', values: 0x40}
      - {series: 'cairn_peer_up{job="cairn-bad", peer="n2"}', values: 0x40}
      - {series: 'cairn_peer_dropped_frames_total{job="cairn-ok", peer="n2"}', values: 5x40}
      - {series: 'cairn_peer_dropped_frames_total{job="cairn-bad", peer="n2"}', values: 0+1x40}
      - {series: 'cairn_placement_withheld{job="cairn-ok"}', values: 0x40}
      - {series: 'cairn_placement_withheld{job="cairn-bad"}', values: 1x40}
      - {series: 'cairn_placement_under_way{job="cairn-ok"}', values: 1x40}
      - {series: 'cairn_placement_under_way{job="cairn-bad"}', values: 1x40}
      - {series: 'cairn_placement_decisions_total{job="cairn-ok", event="done"}', values: 0+1x40}
      - {series: 'cairn_placement_decisions_total{job="cairn-bad", event="done"}', values: 9x40}
      - {series: 'cairn_snapshots_failed_total{job="cairn-ok"}', values: 1x40}
      - {series: 'cairn_snapshots_failed_total{job="cairn-bad"}', values: 0+1x40}
      - {series: 'cairn_keyspace_requests_failed_total{job="cairn-ok", keyspace="default"}', values: 0+1x40}
      - {series: 'cairn_keyspace_requests_failed_total{job="cairn-bad", keyspace="default"}', values: 0+20x40}
      - {series: 'cairn_keyspace_request_duration_seconds_count{job="cairn-ok", keyspace="default"}', values: 0+1000x40}
      - {series: 'cairn_keyspace_request_duration_seconds_count{job="cairn-bad", keyspace="default"}', values: 0+1000x40}
      - {series: 'cairn_watch_streams_behind{job="cairn-ok"}', values: 0x40}
      - {series: 'cairn_watch_streams_behind{job="cairn-bad"}', values: 1x40}
      - {series: 'cairn_watch_retries_total{job="cairn-ok"}', values: 0+60x40}
      - {series: 'cairn_watch_retries_total{job="cairn-bad"}', values: 0+1000x40}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{job="cairn-bad", alertname="CairnNodeDown"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnNodeUnreachable"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnNodeNotServing"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnNodeSlow"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnSlowDisk"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnSlowWrites"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnClockWrong"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnLogLinesDropped"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnProcessStarved"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnDiskAlmostFull"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnQuotaAlmostReached"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnNoLeader"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnShardsWithoutLeader"}', value: 2}
          - {labels: '{job="cairn-bad", alertname="CairnStorageFailing"}', value: 2}
          - {labels: '{job="cairn-bad", alertname="CairnFailoverAtRisk"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnLeaderChanges"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnFrequentFailovers"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnLeasesLost"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnHeartbeatsUnanswered"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnLinkDown"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnPlacementBlocked"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnMovesStuck"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnSnapshotsFailing"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnRequestsFailing"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnWatchesBehind"}', value: 1}
          - {labels: '{job="cairn-bad", alertname="CairnWatchesRetrying"}', value: 1}
  # A rolling restart of five nodes costs n1 the support of each peer once. A peer that keeps restarting is a problem.
  - interval: 1m
    input_series:
      - {series: 'cairn_leases_lost_total{job="cairn-ok", instance="n1"}', values: 0 0 1 2 3 4x5}
      - {series: 'process_start_time_seconds{job="cairn-ok", instance="n2"}', values: 0x1 120x8}
      - {series: 'process_start_time_seconds{job="cairn-ok", instance="n3"}', values: 0x2 180x7}
      - {series: 'process_start_time_seconds{job="cairn-ok", instance="n4"}', values: 0x3 240x6}
      - {series: 'process_start_time_seconds{job="cairn-ok", instance="n5"}', values: 0x4 300x5}
      - {series: 'cairn_leases_lost_total{job="cairn-bad", instance="n1"}', values: 0+1x10}
      - {series: 'process_start_time_seconds{job="cairn-bad", instance="n2"}', values: 0+60x10}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{job="cairn-bad", alertname="CairnLeasesLost"}', value: 1}
