package server

import (
	"fmt"
	"log/slog"
	"net/http"
	"regexp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/security/authn"
)

// This file exports a node's metrics to Prometheus. Other packages keep plain counters, which are copied into a
// MetricsSnapshot at each scrape. The size of a MetricsSnapshot does not grow with the number of ranges.

// MetricsSnapshot has the values of a node's counters at one time. Member is nil before the node is part of a cluster.
type MetricsSnapshot struct {
	Version, EtcdVersion string
	Serving              bool // the node serves clients
	Calls                []CallCount
	Keyspaces            []KeyspaceCount
	Healthy, Unhealthy   uint64 // answers of /health
	Received, Sent       uint64 // bytes of messages from and to clients
	LogLinesDropped      uint64
	Expiries             []authn.Expiry // of the certificates in use, the earliest first
	Memory               memory.Stats
	// ClockOffset is how far the machine's clock is ahead. It is 0 unless the error is so large that the node ignores
	// that clock.
	ClockOffset time.Duration
	Member      *Member
}

// Member has the counters of a node that is part of a cluster.
type Member struct {
	Node          base.NodeID
	Store         *clusterpb.StoreMetrics
	Load          *metapb.NodeLoad // as last reported to the leader of `sys`; nil before the first report
	HasLeader     bool             // this node knows the leader of the default keyspace's first range
	LeaderChanges uint64           // how often the leader of that range has changed
	IsLeader      bool             // this node leads that range
	Syncs, Puts   histogram.Totals
	Commits       histogram.Totals // the latency of writing applied entries to the storage engine

	Committed, Applied, Failed uint64 // entries and proposals, over all ranges
	Pending                    int    // proposals in progress
	Quota                      int64  // the store's quota in bytes, or 0
	LiveBytes                  int64  // size of the store without deleted and overwritten data
	VersionCacheBytes          int64
	EntryCacheBytes            int64
	EventBytes                 int64

	DiskShort       bool
	DiskReserved    int64  // size of the reserve file
	RefusedForSpace uint64 // writes

	ClientLeases                 int    // the client leases whose expiry this node tracks
	LeasesExpired, LeasesRenewed uint64 // expiries and keep-alives on this node since it started

	DivergedReplicas   int    // local replicas that are known to differ from others
	ReplicasCompared   uint64 // background comparisons that have confirmed a local replica
	DamagedConnections uint64 // connections that have ended with a wrong checksum

	Nodes              []*metapb.NodeRecord // as this node knows them
	SlowNodes          int                  // number of slow nodes, as last reported by the leader of `sys`
	ReportAge          time.Duration        // time since that report
	HasReport          bool                 // there was a report
	HeartbeatsAnswered uint64               // this node's heartbeats that were answered
	HeartbeatsMissed   uint64               // this node's heartbeats that were not answered
	Failovers          uint64               // the failovers in which this node has voted
	Peers              []Peer

	Problems  map[clusterpb.ProblemKind]int // of the whole cluster; nil: this node has not counted them
	Promises  []*clusterpb.Promise          // set together with Problems
	Snapshots ScheduledSnapshots
	Drills    []diagnosis.LastDrill // set together with Problems

	Decided, Done, GivenUp, Held uint64 // this node's placement decisions, by outcome
	UnderWay, Withheld           int    // placement changes that are in progress, and that are blocked

	OperationsRunning, OperationsPaused int
	OperationsDone, OperationsFailed    uint64

	Groups      []Group
	GroupShards map[string]uint32 // number of shards by group; only on the leader of `sys`

	WatchStreams, Watches, WatchesBehind int // WatchesBehind counts the streams that wait for a slow client
	WatchEvents, WatchResponses          uint64
	WatchPulls, WatchCloses, WatchFailed uint64
}

// ScheduledSnapshots describes the snapshots that this node saves according to the policy snapshots.
type ScheduledSnapshots struct {
	Active, Overdue bool
	Newest          time.Time // zero if there is none
	Failures        uint64
}

// Peer is a node to which this one keeps a connection.
type Peer struct {
	Node                             base.NodeID
	Up                               bool
	Queued, Sent, SentBytes, Dropped uint64
	ReceivedBytes                    uint64
	RoundTrips                       histogram.Totals // round-trip times
}

// Group summarizes this node's copies of a shard group.
type Group struct {
	Group                   string
	Attached                bool
	Copies, Leaders, Failed int
	AtRisk                  int
	Bytes                   uint64
	Rate                    float64
	Backups                 backup.Summary
	Triggers                reshard.LoadSummary
	FollowerLag             map[base.NodeID]int64 // bytes

	Following, OutOfSync, Alone, Blocked, SharedZone uint32
	DisconnectedObservers                            uint32
	ObserverLag                                      int64 // bytes
}

// MetricsHandler serves scrapes. It calls read for each, from any goroutine.
func MetricsHandler(read func() *MetricsSnapshot, log *slog.Logger) http.Handler {
	reg := prometheus.NewRegistry()
	// Unlike the default series of the heap, go_gc_heap_live_bytes does not include garbage.
	liveHeap := collectors.WithGoCollectorRuntimeMetrics(collectors.GoRuntimeMetricsRule{
		Matcher: regexp.MustCompile(`^/gc/heap/live:bytes$`),
	})
	reg.MustRegister(collectors.NewGoCollector(liveHeap),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), &collector{read})
	return promhttp.HandlerFor(reg, promhttp.HandlerOpts{
		EnableOpenMetrics:   true, // the text format that has exemplars
		ErrorLog:            errorLog{log},
		MaxRequestsInFlight: scrapesInFlight,
	})
}

// errorLog logs the errors of promhttp.
type errorLog struct{ *slog.Logger }

// Println implements promhttp.Logger.
func (l errorLog) Println(v ...any) { l.Warn("metrics scrape failed", "error", fmt.Sprint(v...)) }

// collector reads the node at each scrape.
type collector struct{ read func() *MetricsSnapshot }

// Describe implements prometheus.Collector. It describes nothing, because the set of series depends on the state of the
// node.
func (*collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	r := c.read()
	s := &sink{metrics: ch}
	s.node(r)
	s.calls(r.Calls)
	s.keyspaces(r.Keyspaces)
	if m := r.Member; m != nil {
		s.store(m)
		s.load(m.Load)
		s.cluster(m)
		s.problems(m.Problems)
		s.promises(m.Promises)
		s.drills(m.Drills)
		s.scheduledSnapshots(m.Snapshots)
		s.watches(m)
		s.shardGroups(m)
		s.etcd(m)
	}
}

// sink sends metrics to a scrape.
type sink struct{ metrics chan<- prometheus.Metric }

// send sends a metric. labels are pairs of name and value.
func (s *sink) send(kind prometheus.ValueType, name, help string, value float64, labels ...string) {
	names, values := split(labels)
	s.metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, names, nil), kind, value, values...)
}

// split separates pairs of name and value.
func split(labels []string) (names, values []string) {
	assert.Debug(len(labels)%2 == 0, "a label has no value")
	for i := 0; i < len(labels); i += 2 {
		names, values = append(names, labels[i]), append(values, labels[i+1])
	}
	return names, values
}

func (s *sink) gauge(name, help string, value float64, labels ...string) {
	s.send(prometheus.GaugeValue, name, help, value, labels...)
}

func (s *sink) counter(name, help string, value uint64, labels ...string) {
	s.send(prometheus.CounterValue, name, help, float64(value), labels...)
}

func (s *sink) histogram(name, help string, t histogram.Totals, labels ...string) {
	names, values := split(labels)
	if t.Below == nil { // export all buckets from the start: buckets that appear later would distort quantiles
		t = new(histogram.Histogram).Totals()
	}
	below := make(map[float64]uint64, len(t.Below))
	for d, n := range t.Below {
		below[d.Seconds()] = n
	}
	metric := prometheus.MustNewConstHistogram(prometheus.NewDesc(name, help, names, nil),
		t.Count, t.Sum.Seconds(), below, values...)
	var exemplars []prometheus.Exemplar
	for _, e := range t.Exemplars {
		exemplars = append(exemplars, prometheus.Exemplar{
			Value:     e.Took.Seconds(),
			Labels:    prometheus.Labels{"trace_id": e.TraceID},
			Timestamp: e.At,
		})
	}
	if len(exemplars) > 0 {
		metric = prometheus.MustNewMetricWithExemplars(metric, exemplars...)
	}
	s.metrics <- metric
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
