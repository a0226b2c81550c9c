package server

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/drill"
	"github.com/cairndb/cairn/node/security/authn"
)

// This file defines the series. Names are only added, never changed or removed; deploy/monitoring has the alerts and
// dashboards that use them.

func (s *sink) node(r *MetricsSnapshot) {
	s.gauge("cairn_build_info", "Always 1; the label is the version of cairn.", 1, "version", r.Version)
	s.gauge("cairn_node_member", "1 if this node is part of a cluster.", boolValue(r.Member != nil))
	s.gauge("cairn_node_serving", "1 if this node serves clients; 0 while it is joining, fenced or stopping.",
		boolValue(r.Serving))
	s.gauge("cairn_clock_error_seconds",
		"How far this machine's clock is ahead of most other nodes. It is 0 if the error is within 5 seconds.",
		r.ClockOffset.Seconds())
	s.counter("cairn_log_lines_dropped_total",
		"Log lines that were dropped because the reader of the log was too slow.",
		r.LogLinesDropped)
	s.gauge("cairn_memory_limit_bytes", "Memory for which this node has sized itself.", float64(r.Memory.Limit))
	s.gauge("cairn_response_limit_bytes", "Size of the largest response that this node builds.",
		float64(r.Memory.MaxResponse))
	s.gauge("cairn_responses_bytes", "Memory reserved for responses that are being built or sent.",
		float64(r.Memory.Held))
	s.counter("cairn_response_waits_total", "Times that a response had to wait for memory.", r.Memory.Waits)
	s.counter("cairn_responses_refused_total", "Requests that were refused because their response was too large.",
		r.Memory.Refused)
	s.gauge("cairn_requests_bytes", "Size of the requests that wait, are being received, or run.",
		float64(r.Memory.Requests.Held))
	s.counter("cairn_request_waits_total", "Times that a request had to wait for memory.", r.Memory.Requests.Waits)
	s.counter("cairn_requests_refused_total", "Requests that were refused because there was no memory for them.",
		r.Memory.Requests.Refused)
	s.counter("etcd_server_health_success", "Successful responses of /health.", r.Healthy)
	s.counter("etcd_server_health_failures", "Failed responses of /health.", r.Unhealthy)
	s.counter("etcd_network_client_grpc_received_bytes_total",
		"Uncompressed bytes received from gRPC clients.", r.Received)
	s.counter("etcd_network_client_grpc_sent_bytes_total", "Uncompressed bytes sent to gRPC clients.", r.Sent)
	s.gauge("etcd_server_version", "Always 1; the label is the etcd version of the served API.",
		1, "server_version", r.EtcdVersion)
	s.certificates(r.Expiries)
}

func (s *sink) certificates(expiries []authn.Expiry) {
	due, exported := 0, map[string]bool{}
	for _, e := range expiries {
		if e.Due {
			due++
		}
		if !exported[e.Kind] {
			exported[e.Kind] = true
			s.gauge("cairn_certificate_expiry_timestamp_seconds",
				"Unix time at which the first certificate in use expires, by kind: node, ca, server (--cert) or client.",
				float64(e.At.Unix()), "kind", e.Kind)
		}
	}
	s.gauge("cairn_certificates_expiring",
		"Certificates in use that have expired, or that expire within 30 days and are not being renewed.", float64(due))
}

func (s *sink) calls(calls []CallCount) {
	for _, c := range calls {
		labels := []string{"grpc_type", c.Kind, "grpc_service", c.Service, "grpc_method", c.Method}
		s.counter("grpc_server_started_total", "gRPC calls started on this node.", c.Started, labels...)
		// etcd's dashboard subtracts the completed streams from the started ones, which gives no result unless both
		// series exist. So always export the code OK.
		ended := map[codes.Code]uint64{codes.OK: 0}
		maps.Copy(ended, c.Ended)
		for code, n := range ended {
			s.counter("grpc_server_handled_total", "gRPC calls completed on this node, by status code.",
				n, append(labels[:len(labels):len(labels)], "grpc_code", code.String())...)
		}
		if c.Kind == unaryKind {
			s.histogram("grpc_server_handling_seconds", "Latency of unary gRPC calls.", c.Took, labels...)
		}
	}
}

func (s *sink) keyspaces(counts []KeyspaceCount) {
	for _, k := range counts {
		s.histogram("cairn_keyspace_request_duration_seconds",
			"Latency of this node's unary calls for the keys and leases of a keyspace.", k.Took, "keyspace", k.Name)
		s.counter("cairn_keyspace_requests_failed_total",
			"Unary calls for the keys and leases of a keyspace that failed through no fault of the client.",
			k.Failed, "keyspace", k.Name)
	}
}

func (s *sink) problems(counts map[clusterpb.ProblemKind]int) {
	if counts == nil { // zeros would claim that the cluster is well
		return
	}
	for _, kind := range diagnosis.Kinds() {
		s.gauge("cairn_problems",
			"Problems that cairn status lists. Only the leader of sys reports them, or its replicas if it has none.",
			float64(counts[kind]), "kind", diagnosis.KindName(kind))
	}
}

func (s *sink) drills(all []diagnosis.LastDrill) {
	for _, d := range all {
		s.gauge("cairn_last_drill_timestamp_seconds",
			"When a part of a shard's drill last passed or failed. The nodes that report problems report it.",
			float64(d.Result.UnixMicros)/1e6, "group", d.Group, "shard", strconv.Itoa(int(d.Shard)),
			"part", drill.PartName(d.Result.Part), "outcome", drill.OutcomeName(d.Result.Outcome))
	}
}

func (s *sink) scheduledSnapshots(state ScheduledSnapshots) {
	if !state.Active {
		return
	}
	var newest, overdue float64
	if !state.Newest.IsZero() {
		newest = float64(state.Newest.Unix())
	}
	if state.Overdue {
		overdue = 1
	}
	s.gauge("cairn_scheduled_snapshot_timestamp_seconds",
		"When the node took its newest scheduled snapshot; 0 if it has none. The nodes that save snapshots report it.",
		newest)
	s.gauge("cairn_scheduled_snapshot_overdue", "1 if a scheduled snapshot has been due for over 15 minutes.", overdue)
	s.counter("cairn_scheduled_snapshot_failures_total", "Failed attempts to save a scheduled snapshot.",
		state.Failures)
}

func (s *sink) shardGroups(m *Member) {
	groups := slices.Sorted(maps.Keys(m.GroupShards))
	for _, name := range groups[:min(len(groups), MaxMetricsKeyspaces)] {
		s.gauge("cairn_shard_group_shards", "Shards of the group. Only the leader of sys reports them.",
			float64(m.GroupShards[name]), "group", name)
	}
	for _, g := range m.Groups { // needs no limit: the node's configuration lists these groups
		s.gauge("cairn_shard_group_attached",
			"1 if this node is connected to the database that stores the group's shards.",
			boolValue(g.Attached), "group", g.Group)
		s.gauge("cairn_shard_group_copies", "Copies of the group's shards on this node.",
			float64(g.Copies), "group", g.Group)
		s.gauge("cairn_shard_group_leaders",
			"Shards of the group whose copy on this node leads and serves clients.",
			float64(g.Leaders), "group", g.Group)
		s.gauge("cairn_shard_group_failed_copies",
			"Copies of the group's shards on this node for which the database reports a failure.",
			float64(g.Failed), "group", g.Group)
		s.gauge("cairn_shard_group_at_risk_copies",
			"Copies of the group's shards on this node with a fault that the next failover would expose.",
			float64(g.AtRisk), "group", g.Group)
		s.gauge("cairn_shard_group_bytes",
			"Total size of the copies of the group's shards on this node.",
			float64(g.Bytes), "group", g.Group)
		s.gauge("cairn_shard_group_requests_per_second",
			"Recent request rate of the copies of the group's shards on this node.",
			g.Rate, "group", g.Group)
		s.shardRoles(g)
		s.shardTriggers(g)
		s.shardBackups(g.Group, &g.Backups)
	}
}

func (s *sink) shardBackups(group string, b *backup.Summary) {
	s.gauge("cairn_shard_group_archive_failing_copies", "Copies on this node that fail to archive their log.",
		float64(b.Count(backup.ArchiveFailing)), "group", group)
	s.gauge("cairn_shard_group_archive_lagging_copies",
		"Copies on this node whose archiver does not fail, but is at least five minutes behind.",
		float64(b.Count(backup.ArchiveLagging)), "group", group)
	s.gauge("cairn_shard_group_archive_pending_bytes", "Size of the log on this node that waits to be archived.",
		float64(b.PendingBytes), "group", group)
	s.gauge("cairn_shard_group_backup_failed_shards",
		"Shards led by this node whose latest backup has failed, or whose repository cannot be read.",
		float64(b.Count(backup.Failed)+b.Count(backup.Damaged)), "group", group)
	s.gauge("cairn_shard_group_backup_overdue_shards", "Shards led by this node that lack a scheduled backup.",
		float64(b.Count(backup.Overdue)), "group", group)
	s.gauge("cairn_shard_group_last_backup_timestamp_seconds",
		"End of the latest backup: the minimum over the shards that this node leads, or 0 if none has a backup.",
		float64(b.LastBackupMicros)/1e6, "group", group)
	s.gauge("cairn_shard_group_next_backup_timestamp_seconds",
		"When the next scheduled backup of a shard that this node leads is due, or 0 if none is waiting.",
		float64(b.NextBackupMicros)/1e6, "group", group)
	from, until := b.Window()
	s.gauge("cairn_shard_group_restorable_from_timestamp_seconds",
		"Earliest time to which all shards that this node leads can be restored, or 0 if no such time is known.",
		float64(from)/1e6, "group", group)
	s.gauge("cairn_shard_group_restorable_until_timestamp_seconds",
		"Latest time to which all shards that this node leads can be restored, or 0 if no such time is known.",
		float64(until)/1e6, "group", group)
}

func (s *sink) shardTriggers(g Group) {
	const splits = "cairn_shard_group_automatic_splits_total"
	const splitsHelp = "Shards that this node has split because of split_size or split_load."
	s.counter(splits, splitsHelp, g.Triggers.SplitsBySize, "group", g.Group, "cause", "size")
	s.counter(splits, splitsHelp, g.Triggers.SplitsByLoad, "group", g.Group, "cause", "load")
	s.counter("cairn_shard_group_automatic_merges_total", "Pairs of cold shards that this node has merged.",
		g.Triggers.Merges, "group", g.Group)
	s.gauge("cairn_shard_group_hot_shards",
		"Shards led by this node whose load is above split_load, and cannot be spread by splits.",
		float64(len(g.Triggers.Hot)), "group", g.Group)
	s.gauge("cairn_shard_group_split_overdue_shards",
		"Shards led by this node that should split, but cannot, for example because of max_shards or a lagging copy.",
		float64(g.Triggers.Overdue), "group", g.Group)
}

func (s *sink) shardRoles(g Group) {
	s.gauge("cairn_shard_group_following_shards",
		"Shards that follow a foreign primary, and so have no leader. One node reports each shard.",
		float64(g.Following), "group", g.Group)
	s.gauge("cairn_shard_group_out_of_sync_shards",
		"Shards with a voting copy that is not in sync. One node reports each shard.",
		float64(g.OutOfSync), "group", g.Group)
	s.gauge("cairn_shard_group_single_copy_shards",
		"Shards that have only one copy in sync. One node reports each shard.",
		float64(g.Alone), "group", g.Group)
	s.gauge("cairn_shard_group_blocked_shards",
		"Shards led by this node whose writes wait, because fewer than min_copies copies acknowledge them.",
		float64(g.Blocked), "group", g.Group)
	s.gauge("cairn_shard_group_shared_zone_shards",
		"Shards with a witness in the zone of a copy. One node reports each shard.",
		float64(g.SharedZone), "group", g.Group)
	s.gauge("cairn_shard_group_disconnected_observers",
		"Observers that do not replicate from the shards that this node leads.",
		float64(g.DisconnectedObservers), "group", g.Group)
	s.gauge("cairn_shard_group_observer_lag_bytes",
		"The most data that a connected observer has not received from this node. A replay delay does not count.",
		float64(g.ObserverLag), "group", g.Group)
	for node, lag := range g.FollowerLag {
		s.gauge("cairn_shard_group_follower_lag_bytes",
			"The most data of a shard led by this node that the peer has not applied. Only connected copies count.",
			float64(lag), "group", g.Group, "peer", node.String())
	}
}

func (s *sink) store(m *Member) {
	st := m.Store
	s.gauge("cairn_ranges_led", "Ranges that this node leads.", float64(st.GetLeaders()))
	s.gauge("cairn_ranges_led_resting",
		"Ranges that this node leads and that are quiescent: they are idle, and send no messages.",
		float64(st.GetLeadersResting()))
	s.counter("cairn_failovers_total",
		"Times that this node has voted to replace the leaders of a lost node.", m.Failovers)
	s.counter("cairn_leases_lost_total",
		"Times that a peer's support for this node expired. Range leases depend on support.", st.GetLeasesLost())
	s.gauge("cairn_client_leases",
		"Leases of etcd clients whose expiry this node tracks, because it leads their range.",
		float64(m.ClientLeases))
	s.counter("cairn_client_leases_expired_total", "Client leases expired by this node.", m.LeasesExpired)
	s.counter("cairn_client_leases_kept_alive_total",
		"Client lease keep-alives answered by this node.", m.LeasesRenewed)
	s.gauge("cairn_replicas_diverged", "Replicas on this node that are known to differ from others.",
		float64(m.DivergedReplicas))
	s.counter("cairn_replicas_compared_total",
		"Background comparisons in which a replica on this node agreed with the others.", m.ReplicasCompared)
	s.counter("cairn_peer_connections_damaged_total",
		"Connections without TLS that this node has closed because of a wrong checksum.", m.DamagedConnections)
	s.counter("cairn_loop_passes_total", "Passes of the Raft loops. Each pass syncs at most once.", st.GetPasses())
	s.counter("cairn_store_syncs_total", "Syncs of the write-ahead log.", st.GetSyncs())
	s.counter("cairn_store_written_bytes_total",
		"Bytes written to the write-ahead log and to tables.", st.GetBytesWritten())
	s.counter("cairn_store_compactions_total", "Compactions of the storage engine.", st.GetCompactions())
	s.gauge("cairn_store_bytes", "Size of the store on disk.", float64(st.GetDiskBytes()))
	s.gauge("cairn_disk_short", "1 if the file system of the store is short of space.", boolValue(m.DiskShort))
	s.gauge("cairn_disk_reserve_bytes", "Space that the store holds in reserve for a full disk.",
		float64(m.DiskReserved))
	s.counter("cairn_disk_refused_writes_total", "Writes that this node refused because disks were short of space.",
		m.RefusedForSpace)
	s.gauge("cairn_store_memtable_bytes", "Size of the memtables.", float64(st.GetMemtableBytes()))
	s.gauge("cairn_store_version_cache_bytes", "Size of the cache of the latest versions of keys.",
		float64(m.VersionCacheBytes))
	s.gauge("cairn_store_entry_cache_bytes", "Size of the cache of Raft entries for lagging followers.",
		float64(m.EntryCacheBytes))
	s.gauge("cairn_events_bytes",
		"Memory used by the events that this node keeps for cairn events.",
		float64(m.EventBytes))
	s.gauge("cairn_store_block_cache_bytes", "Size of the block and row caches.", float64(st.GetBlockCacheBytes()))
	s.counter("cairn_snapshots_sent_total", "Range snapshots sent to other nodes.", st.GetSnapshotsSent())
	s.counter("cairn_snapshots_failed_total", "Range snapshots that could not be sent completely.",
		st.GetSnapshotsFailed())
	s.counter("cairn_snapshots_installed_total", "Range snapshots received and installed.", st.GetSnapshotsInstalled())
	s.counter("cairn_snapshots_resumed_total", "Range snapshots resumed after an interruption.",
		st.GetSnapshotsResumed())
	const splits = "Range splits started by this node, by cause: size, load, or hand for a manual split."
	s.counter("cairn_splits_total", splits, st.GetSplitsSize(), "cause", "size")
	s.counter("cairn_splits_total", splits, st.GetSplitsLoad(), "cause", "load")
	s.counter("cairn_splits_total", splits, st.GetSplitsHand(), "cause", "hand")
	s.histogram("cairn_sync_duration_seconds", "Latency of write-ahead log syncs.", m.Syncs)
	s.histogram("cairn_put_duration_seconds",
		"Latency of writes to ranges that this node leads, from arrival to response.", m.Puts)
}

// load exports the load that the node measures once a second for its heartbeats. So a scrape does not repeat costly
// measurements.
func (s *sink) load(l *metapb.NodeLoad) {
	if l == nil {
		return
	}
	s.gauge("cairn_replicas", "Replicas of ranges on this node.", float64(l.Replicas))
	s.gauge("cairn_replicas_bytes", "Data size of the replicas on this node.", float64(l.Bytes))
	s.gauge("cairn_requests_per_second",
		"Recent request rate of the ranges that this node leads.",
		l.RequestsPerSecond)
	s.pools(l)
	s.gauge("cairn_cpu_ratio", "Share of all CPU cores used by this process.", float64(l.CpuPermille)/1000)
	s.gauge("cairn_timer_late_seconds",
		"Maximum delay of timers in the last seconds. A high value means that the process is overloaded or was paused.",
		microsToSeconds(l.LateMicros))
	s.gauge("cairn_put_p99_seconds",
		"99th percentile of the write latency in the last seconds, for ranges that this node leads.",
		microsToSeconds(l.PutMicros))
	s.gauge("cairn_put_normal_p99_seconds", "99th percentile of the write latency while no replicas move.",
		microsToSeconds(l.PutNormalMicros))
	s.gauge("cairn_sync_p99_seconds", "99th percentile of the sync latency in the last seconds.",
		microsToSeconds(l.SyncMicros))
	s.gauge("cairn_snapshots_sending", "Range snapshots being sent by this node.", float64(l.SnapshotsSending))
	s.gauge("cairn_snapshots_receiving", "Range snapshots being received by this node.", float64(l.SnapshotsReceiving))
	s.gauge("cairn_snapshot_bytes_per_second", "Rate of range snapshots sent and received by this node.",
		float64(l.SnapshotBytesPerSecond))
}

func microsToSeconds(us int64) float64 { return (time.Duration(us) * time.Microsecond).Seconds() }

func (s *sink) cluster(m *Member) {
	states := map[metapb.NodeState]int{}
	for state := range metapb.NodeState_name {
		states[metapb.NodeState(state)] = 0
	}
	cordoned, draining := 0, 0
	for _, n := range m.Nodes {
		states[n.State]++
		cordoned += int(boolValue(n.Cordoned))
		draining += int(boolValue(n.Draining))
	}
	delete(states, metapb.NodeState_NODE_STATE_UNSPECIFIED)
	for state, n := range states {
		s.gauge("cairn_nodes", "Nodes of the cluster by state, as known to this node.", float64(n),
			"state", strings.ToLower(strings.TrimPrefix(state.String(), "NODE_STATE_")))
	}
	s.gauge("cairn_nodes_cordoned", "Cordoned nodes, which get no new replicas.", float64(cordoned))
	s.gauge("cairn_nodes_draining", "Draining nodes, which must not lead ranges.", float64(draining))
	if m.HasReport {
		s.gauge("cairn_nodes_slow", "Slow nodes, as last reported by the leader of sys.", float64(m.SlowNodes))
		s.gauge("cairn_health_age_seconds", "Time since the last health report from the leader of sys.",
			m.ReportAge.Seconds())
	}
	const beats = "Heartbeats sent by this node to the leader of sys, by result: answered or unanswered."
	s.counter("cairn_heartbeats_total", beats, m.HeartbeatsAnswered, "result", "answered")
	s.counter("cairn_heartbeats_total", beats, m.HeartbeatsMissed, "result", "unanswered")
	for _, p := range m.Peers {
		s.gauge("cairn_peer_up",
			"1 if a stream to the peer is open. After an interruption, it stays 0 until there is something to send.",
			boolValue(p.Up), "peer", p.Node.String())
		s.gauge("cairn_peer_queued_frames",
			"Frames (batches of messages) that wait to be sent to the peer.",
			float64(p.Queued), "peer", p.Node.String())
		s.counter("cairn_peer_sent_frames_total", "Frames sent to the peer.", p.Sent, "peer", p.Node.String())
		s.counter("cairn_peer_sent_bytes_total", "Bytes sent to the peer.", p.SentBytes, "peer", p.Node.String())
		s.counter("cairn_peer_dropped_frames_total",
			"Frames to the peer dropped because its queue was full or it was unreachable.",
			p.Dropped, "peer", p.Node.String())
	}
	const decisions = "Placement decisions on this node, by event: decided, done, given_up, or held if blocked."
	s.counter("cairn_placement_decisions_total", decisions, m.Decided, "event", "decided")
	s.counter("cairn_placement_decisions_total", decisions, m.Done, "event", "done")
	s.counter("cairn_placement_decisions_total", decisions, m.GivenUp, "event", "given_up")
	s.counter("cairn_placement_decisions_total", decisions, m.Held, "event", "held")
	s.gauge("cairn_placement_under_way", "Placement decisions in progress.", float64(m.UnderWay))
	s.gauge("cairn_placement_withheld", "Needed placement changes that are blocked. cairn range why shows the reason.",
		float64(m.Withheld))
	const activeHelp = "Operations that are running or paused. All nodes but the leader of sys report 0."
	s.gauge("cairn_operations", activeHelp, float64(m.OperationsRunning), "state", "running")
	s.gauge("cairn_operations", activeHelp, float64(m.OperationsPaused), "state", "paused")
	const ended = "Operations that ended while this node led sys, by final state: done or failed."
	s.counter("cairn_operations_ended_total", ended, m.OperationsDone, "state", "done")
	s.counter("cairn_operations_ended_total", ended, m.OperationsFailed, "state", "failed")
}

func (s *sink) watches(m *Member) {
	s.gauge("cairn_watch_streams",
		"Watch streams that clients have open on this node. A stream can carry many watches.",
		float64(m.WatchStreams))
	s.gauge("cairn_watches",
		"Watches that clients have open on this node.",
		float64(m.Watches))
	s.gauge("cairn_watch_streams_behind",
		"Watch streams that are paused until their slow clients have read the queued events.", float64(m.WatchesBehind))
	s.counter("cairn_watch_events_total", "Events delivered to watches, counted once per watch.", m.WatchEvents)
	s.counter("cairn_watch_responses_total", "Watch responses, before responses for the same watch were merged.",
		m.WatchResponses)
	s.counter("cairn_watch_pulls_total",
		"Pages of changes that this node fetched for watches, to catch up or because it has no replica.",
		m.WatchPulls)
	s.counter("cairn_watch_closes_total",
		"Requests to an idle range to raise its revision, for watches that also cover a busy range.", m.WatchCloses)
	s.counter("cairn_watch_retries_total",
		"Requests that this node made for its watches, and had to repeat after a failure.",
		m.WatchFailed)
}
