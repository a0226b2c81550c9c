package server

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/node/security/authz"
)

// testReading returns a reading with a value for almost every series.
func testReading() *MetricsSnapshot {
	var syncs histogram.Histogram
	for _, d := range []time.Duration{100 * time.Microsecond, 3 * time.Millisecond, time.Minute} {
		syncs.Record(d)
	}
	return &MetricsSnapshot{
		Version: "1.1.0", EtcdVersion: "3.6.0", Serving: true, Healthy: 5, Unhealthy: 1,
		Calls: []CallCount{
			{
				Service: "etcdserverpb.KV",
				Method:  "Put",
				Kind:    "unary",
				Started: 9,
				Ended:   map[codes.Code]uint64{codes.OK: 7, codes.Unavailable: 2},
			},
			{Service: "etcdserverpb.Watch", Method: "Watch", Kind: "bidi_stream", Started: 1},
		},
		Keyspaces: []KeyspaceCount{{Name: "default", Took: syncs.Totals(), Failed: 1}},
		Member: &Member{
			Groups:      []Group{{Group: "orders", Attached: true, Copies: 6, Leaders: 2}},
			GroupShards: map[string]uint32{"orders": 8},
			Node:        1,
			Store: &clusterpb.StoreMetrics{
				Syncs:          3,
				Leaders:        4,
				LeadersResting: 2,
				LeasesLost:     6,
				SplitsSize:     8,
				SplitsHand:     1,
			},
			Load:          &metapb.NodeLoad{Replicas: 50000, CpuPermille: 250, PutMicros: 1500, LateMicros: 20},
			HasLeader:     true,
			LeaderChanges: 2,
			Syncs:         syncs.Totals(),
			Commits:       syncs.Totals(),
			Committed:     41,
			Applied:       40,
			Failed:        5,
			Pending:       6,
			Quota:         1 << 30,
			LiveBytes:     77,
			Nodes: []*metapb.NodeRecord{
				{State: metapb.NodeState_NODE_STATE_ACTIVE},
				{State: metapb.NodeState_NODE_STATE_ACTIVE, Cordoned: true},
				{State: metapb.NodeState_NODE_STATE_FAILED, Draining: true},
			},
			ClientLeases:       31,
			LeasesExpired:      32,
			LeasesRenewed:      33,
			HasReport:          true,
			SlowNodes:          1,
			ReportAge:          1500 * time.Millisecond,
			HeartbeatsAnswered: 10,
			HeartbeatsMissed:   3,
			Peers: []Peer{
				{Node: 2, Up: true, Sent: 11, SentBytes: 12, Queued: 1},
				{Node: 30, Dropped: 4, ReceivedBytes: 13, RoundTrips: syncs.Totals()},
			},
			Decided:           21,
			Done:              20,
			GivenUp:           1,
			UnderWay:          2,
			Withheld:          1,
			OperationsRunning: 1,
			OperationsDone:    2,
			WatchStreams:      12,
			Watches:           34,
			WatchesBehind:     1,
			WatchEvents:       5678,
			WatchPulls:        9,
		},
	}
}

// scrape returns the page that Prometheus reads.
func scrape(t *testing.T, read func() *MetricsSnapshot) string {
	t.Helper()
	w := httptest.NewRecorder()
	MetricsHandler(read, slog.New(slog.DiscardHandler)).ServeHTTP(w,
		httptest.NewRequest(http.MethodGet, "/metrics", nil))
	if w.Code != http.StatusOK {
		t.Fatalf("got %d %s, want %d", w.Code, w.Body, http.StatusOK)
	}
	return w.Body.String()
}

func TestMetrics(t *testing.T) {
	page := scrape(t, testReading)
	for _, line := range []string{
		`cairn_build_info{version="1.1.0"} 1`,
		`cairn_node_serving 1`,
		`cairn_keyspace_requests_failed_total{keyspace="default"} 1`,
		`cairn_shard_group_leaders{group="orders"} 2`,
		`cairn_shard_group_shards{group="orders"} 8`,
		`grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 2`,
		`grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 1`,
		`grpc_server_handled_total{grpc_code="OK",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 0`,
		`cairn_ranges_led 4`,
		`cairn_ranges_led_resting 2`,
		`cairn_leases_lost_total 6`,
		`cairn_splits_total{cause="size"} 8`,
		`cairn_client_leases 31`,
		`cairn_client_leases_expired_total 32`,
		`cairn_client_leases_kept_alive_total 33`,
		`cairn_replicas 50000`,
		`cairn_cpu_ratio 0.25`,
		`cairn_put_p99_seconds 0.0015`,
		`cairn_nodes{state="active"} 2`,
		`cairn_nodes{state="failed"} 1`,
		`cairn_nodes{state="suspect"} 0`,
		`cairn_nodes_cordoned 1`,
		`cairn_nodes_draining 1`,
		`cairn_nodes_slow 1`,
		`cairn_health_age_seconds 1.5`,
		`cairn_heartbeats_total{result="unanswered"} 3`,
		`cairn_peer_up{peer="n2"} 1`,
		`cairn_peer_dropped_frames_total{peer="n30"} 4`,
		`cairn_placement_decisions_total{event="given_up"} 1`,
		`cairn_placement_withheld 1`,
		`cairn_operations{state="running"} 1`,
		`cairn_sync_duration_seconds_bucket{le="0.000128"} 1`,
		`cairn_sync_duration_seconds_bucket{le="33.554432"} 2`,
		`cairn_sync_duration_seconds_count 3`,
		`cairn_sync_duration_seconds_sum 60.0031`,
		`cairn_watch_streams 12`,
		`cairn_watches 34`,
		`cairn_watch_streams_behind 1`,
		`cairn_watch_events_total 5678`,
		`cairn_watch_pulls_total 9`,
		`etcd_server_proposals_committed_total 41`,
		`etcd_server_proposals_applied_total 40`,
		`etcd_server_proposals_failed_total 5`,
		`etcd_server_proposals_pending 6`,
		`etcd_mvcc_db_total_size_in_use_in_bytes 77`,
		`etcd_network_peer_sent_failures_total{To="1e"} 4`,
		`etcd_network_peer_received_bytes_total{From="1e"} 13`,
		`etcd_network_peer_round_trip_time_seconds_count{To="1e"} 3`,
		`etcd_server_has_leader 1`,
		`etcd_server_leader_changes_seen_total 2`,
		`etcd_server_health_success 5`,
	} {
		if !strings.Contains(page, "\n"+line+"\n") {
			t.Errorf("missing line: %s", line)
		}
	}
	for _, family := range []string{"go_goroutines", "process_resident_memory_bytes"} {
		if !strings.Contains(page, "\n"+family+" ") {
			t.Errorf("missing metric: %s", family)
		}
	}
}

// TestMetricsBeforeJoining: a node that is no member has no metrics of the cluster, instead of zeros.
func TestMetricsBeforeJoining(t *testing.T) {
	page := scrape(t, func() *MetricsSnapshot { return &MetricsSnapshot{Version: "1.1.0"} })
	if !strings.Contains(page, "\ncairn_node_member 0\n") || strings.Contains(page, "cairn_ranges_led") ||
		strings.Contains(page, "etcd_server_has_leader") {
		t.Errorf("got\n%s\nwant cairn_node_member 0, and neither cairn_ranges_led nor etcd_server_has_leader", page)
	}
}

// TestMetricsFollowConventions: names, units and help texts follow the conventions of Prometheus, except for those of
// etcd.
func TestMetricsFollowConventions(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	reg.MustRegister(&collector{testReading})
	problems, err := testutil.GatherAndLint(reg)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range problems {
		if !strings.HasPrefix(p.Metric, "etcd_") {
			t.Errorf("%s: %s", p.Metric, p.Text)
		}
	}
}

// TestMetricLabelsAreBounded: no label has a value for each range, since a node may have many thousands.
func TestMetricLabelsAreBounded(t *testing.T) {
	labels := regexp.MustCompile(`[{,]([a-z_]+)="`)
	known := "version server_version grpc_type grpc_service grpc_method grpc_code server_id " +
		"cause state result peer event le quantile keyspace group"
	for _, m := range labels.FindAllStringSubmatch(scrape(t, testReading), -1) {
		if !strings.Contains(" "+known+" ", " "+m[1]+" ") {
			t.Errorf("unknown label %s: if its number of values is bounded, add it to this test", m[1])
		}
	}
}

func TestSeriesOfKeyspacesAndGroupsAreBounded(t *testing.T) {
	const many = 20 * MaxMetricsKeyspaces
	s, r := &Server{}, testReading()
	var calls sync.WaitGroup
	for i := range many {
		r.Member.GroupShards[fmt.Sprint("group", i)] = 1
		calls.Go(func() { s.keyspaceCounts.of(fmt.Sprint("keyspace", i)).record(time.Millisecond, nil) })
	}
	calls.Wait()
	r.Keyspaces = s.KeyspaceCounts()
	page := scrape(t, func() *MetricsSnapshot { return r })
	for text, want := range map[string]int{
		"\ncairn_keyspace_request_duration_seconds_count{":                                MaxMetricsKeyspaces + 1,
		"\ncairn_shard_group_shards{":                                                     MaxMetricsKeyspaces,
		fmt.Sprintf("_count{keyspace=%q} %d\n", otherKeyspaces, many-MaxMetricsKeyspaces): 1,
	} {
		if got := strings.Count(page, text); got != want {
			t.Errorf("got %q %d times, want %d", text, got, want)
		}
	}
}

func TestCountingByKeyspaceAllocatesNothing(t *testing.T) {
	var counts keyspaceCounts
	pass := &authz.Pass{Call: authz.Call{Method: &authz.Method{Needs: authz.Keys}}}
	if n := testing.AllocsPerRun(100, func() { counts.record(pass, time.Millisecond, nil) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}
