package server

import "strconv"

// etcd sends the series that dashboards and alerts for etcd use, if they have a meaning here.
// docs/reference/etcd-metrics.md lists those without a counterpart.
func (s *sink) etcd(m *Member) {
	s.gauge("etcd_server_id", "Always 1; the label is the member id of this node.",
		1, "server_id", strconv.FormatUint(uint64(m.Node), 16))
	s.gauge("etcd_server_has_leader",
		"1 if this node knows the leader of the default keyspace, or has no replica of it.", boolValue(m.HasLeader))
	s.gauge("etcd_server_is_leader", "1 if this node leads the default keyspace.", boolValue(m.IsLeader))
	s.counter("etcd_server_leader_changes_seen_total",
		"Leader changes of the default keyspace seen by this node, including planned transfers.", m.LeaderChanges)
	s.counter("etcd_server_proposals_committed_total",
		"Log entries committed by the replicas on this node, over all ranges.", m.Committed)
	s.counter("etcd_server_proposals_applied_total",
		"Log entries applied by the replicas on this node, over all ranges.", m.Applied)
	s.counter("etcd_server_proposals_failed_total",
		"Proposals of this node with an unknown outcome, for instance after a timeout.", m.Failed)
	s.gauge("etcd_server_proposals_pending", "Pending proposals of this node.", float64(m.Pending))
	if m.Quota > 0 { // alerts divide by the quota, so 0 is not exported
		s.gauge("etcd_server_quota_backend_bytes", "Storage quota, set with --quota-backend-bytes.", float64(m.Quota))
	}
	s.histogram("etcd_disk_wal_fsync_duration_seconds",
		"Latency of write-ahead log syncs; same as cairn_sync_duration_seconds.", m.Syncs)
	s.histogram("etcd_disk_backend_commit_duration_seconds",
		"Latency of writing applied entries to the storage engine.", m.Commits)
	s.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the store on disk; same as cairn_store_bytes.",
		float64(m.Store.GetDiskBytes()))
	s.gauge("etcd_mvcc_db_total_size_in_use_in_bytes",
		"Size of live data in the store, without deleted and overwritten entries.", float64(m.LiveBytes))
	s.gauge("etcd_debugging_mvcc_db_total_size_in_bytes",
		"Same as etcd_mvcc_db_total_size_in_bytes, for the dashboard of etcd 3.4.", float64(m.Store.GetDiskBytes()))
	s.gauge("etcd_debugging_mvcc_watcher_total", "Watches; same as cairn_watches.", float64(m.Watches))
	s.gauge("etcd_debugging_mvcc_watch_stream_total",
		"Watch streams; same as cairn_watch_streams.", float64(m.WatchStreams))
	for _, p := range m.Peers {
		id := strconv.FormatUint(uint64(p.Node), 16) // etcd's format of member IDs
		s.counter("etcd_network_peer_sent_bytes_total",
			"Bytes sent to the peer, without snapshots.", p.SentBytes, "To", id)
		s.counter("etcd_network_peer_received_bytes_total",
			"Bytes received from the peer, without snapshots.", p.ReceivedBytes, "From", id)
		s.counter("etcd_network_peer_sent_failures_total",
			"Dropped frames to the peer; same as cairn_peer_dropped_frames_total.", p.Dropped, "To", id)
		s.histogram("etcd_network_peer_round_trip_time_seconds",
			"Round-trip time of support requests to the peer.", p.RoundTrips, "To", id)
	}
}
