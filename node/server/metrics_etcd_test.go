package server

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// mixinMetrics are the metrics that the alerts and the dashboard of etcd's contrib/mixin use.
var mixinMetrics = []string{
	"etcd_disk_backend_commit_duration_seconds",
	"etcd_disk_wal_fsync_duration_seconds",
	"etcd_mvcc_db_total_size_in_bytes",
	"etcd_mvcc_db_total_size_in_use_in_bytes",
	"etcd_network_client_grpc_received_bytes_total",
	"etcd_network_client_grpc_sent_bytes_total",
	"etcd_network_peer_received_bytes_total",
	"etcd_network_peer_round_trip_time_seconds",
	"etcd_network_peer_sent_bytes_total",
	"etcd_network_peer_sent_failures_total",
	"etcd_server_has_leader",
	"etcd_server_leader_changes_seen_total",
	"etcd_server_proposals_failed_total",
	"etcd_server_quota_backend_bytes",
	"grpc_server_handled_total",
	"grpc_server_handling_seconds",
	"grpc_server_started_total",
	"process_resident_memory_bytes",
	"etcd_debugging_mvcc_db_total_size_in_bytes", // in the dashboard of etcd 3.4
}

// TestEtcdMetrics compares the served metrics with docs/reference/etcd-metrics.md, and with those that etcd's alerts
// and dashboard use.
func TestEtcdMetrics(t *testing.T) {
	var served []string
	for _, m := range regexp.MustCompile(`(?m)^# TYPE (\S+)`).FindAllStringSubmatch(scrape(t, testReading), -1) {
		served = append(served, m[1])
	}
	for _, name := range mixinMetrics {
		if !slices.Contains(served, name) {
			t.Errorf("%s is not served, but etcd's alerts and dashboard use it", name)
		}
	}
	page, err := os.ReadFile("../../docs/reference/etcd-metrics.md")
	if err != nil {
		t.Fatal(err)
	}
	_, notServed, ok := strings.Cut(string(page), "\n## Not served\n")
	if !ok {
		t.Fatal("docs/reference/etcd-metrics.md has no section \"Not served\"")
	}
	row := regexp.MustCompile("(?m)^\\| `([a-z_]+)` \\|")
	for _, m := range row.FindAllStringSubmatch(notServed, -1) {
		if slices.Contains(served, m[1]) {
			t.Errorf("docs/reference/etcd-metrics.md lists %s as not served, but it is", m[1])
		}
	}
}

// TestNoQuotaMetricWithoutQuota: an alert divides by the quota, and would fire if it were 0.
func TestNoQuotaMetricWithoutQuota(t *testing.T) {
	r := testReading()
	r.Member.Quota = 0
	if page := scrape(t, func() *MetricsSnapshot {
		return r
	}); strings.Contains(page, "etcd_server_quota_backend_bytes") {
		t.Error("etcd_server_quota_backend_bytes is served without a quota")
	}
}

// TestEmptyHistogramHasAllBuckets: if the bucket +Inf appeared a scrape before the others, its rate would be higher,
// and every p99 the largest bound.
func TestEmptyHistogramHasAllBuckets(t *testing.T) {
	page := scrape(t, testReading)
	const bucket = `etcd_network_peer_round_trip_time_seconds_bucket{To=`
	if got, want := strings.Count(page, bucket+`"2"`), strings.Count(page, bucket+`"1e"`); got != want || want < 2 {
		t.Errorf("a peer without round trips has %d buckets, want %d, like the other", got, want)
	}
}
