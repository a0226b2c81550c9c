package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Every node sends a heartbeat to the leader of `sys` about once a second, with its load (gauges.go) and the nodes that
// it supports, and keeps the answer (heartbeat.go). The leader of `sys` runs the failure detector (liveness.Table)
// during its term, and writes changes into the nodes' records (monitor_leader.go). A node that learns that it was
// declared failed does not serve until it has announced itself again (fence.go). Members adds the reports and targets
// of rollouts to the same messages (members.go).

// HeartbeatCluster gives a Monitor access to the cluster.
type HeartbeatCluster interface {
	sysrecords.KV
	// Heartbeat sends a heartbeat to the leader of `sys`, and returns the answer and the leader's ID.
	Heartbeat(
		ctx context.Context, h *metapb.HeartbeatRequest,
	) (resp *metapb.HeartbeatResponse, leader base.NodeID, err error)
}

// Host is the node that a Monitor runs on. Members implements it.
type Host interface {
	// LeadsSys reports whether this node leads `sys`, and in which term.
	LeadsSys() (term uint64, leads bool)
	// PeerReports returns what this node can report about others.
	PeerReports() []*metapb.PeerReport
	// MeasureLoad returns how busy the node is, given how late its timer was. One goroutine calls it.
	MeasureLoad(late time.Duration) *metapb.NodeLoad
	// Epoch returns the epoch under which the node serves.
	Epoch() uint64
	// OnHeartbeat is called with the node's own record and the raised alarms, as the leader of `sys` has them. own may
	// be nil.
	OnHeartbeat(own *metapb.NodeRecord, alarms []*pb.AlarmMember)
	// OnUnanswered is called when no heartbeat was answered for MonitorConfig.Table.Window, and again after each
	// further such period. The cluster may have removed this node, which then has to find that out in another way.
	OnUnanswered()
}

// MonitorConfig configures a Monitor.
type MonitorConfig struct {
	Node        base.NodeID
	Incarnation base.Incarnation
	Address     string
	Version     string
	Cluster     HeartbeatCluster
	Host        Host
	Events      *events.Log // nil: events are discarded

	Now        func() base.Instant
	UnixMicros func() int64
	Interval   time.Duration   // between two heartbeats; 0: liveness.HeartbeatInterval
	Step       time.Duration   // between two steps of the table; 0: HealthStep
	Table      liveness.Config // fields that are zero get defaults
	Logger     *slog.Logger
}

// EnsureDefaults sets fields that are empty.
func (c *MonitorConfig) EnsureDefaults() {
	if c.Interval == 0 {
		c.Interval = liveness.HeartbeatInterval
	}
	if c.Step == 0 {
		c.Step = HealthStep
	}
	if c.UnixMicros == nil {
		c.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.Table.EnsureDefaults()
}

// Validate returns an error for each invalid field.
func (c *MonitorConfig) Validate() error {
	var errs []error
	if c.Node == 0 || c.Cluster == nil || c.Host == nil || c.Now == nil {
		errs = append(errs, errors.New("missing Node, Cluster, Host or Now"))
	}
	if c.Interval <= 0 || c.Step <= 0 {
		errs = append(errs, errors.New("intervals must be positive"))
	}
	if c.Interval*3 > c.Table.Window {
		errs = append(errs,
			fmt.Errorf("window of %s is too short: it must have room for three heartbeats at an interval of %s",
				c.Table.Window, c.Interval))
	}
	return errors.Join(append(errs, c.Table.Validate())...)
}

// Monitor sends this node's heartbeats, keeps the last answer, and runs the failure detector while this node leads
// `sys`. Its methods may be called from any goroutine.
type Monitor struct {
	cfg  MonitorConfig
	wake chan struct{} // capacity 1: the leadership or the records may have changed

	last atomic.Pointer[report]
	load atomic.Pointer[metapb.NodeLoad]

	wantsAllUntil atomic.Int64  // a base.Instant; see WantAllHealth
	beatNow       chan struct{} // requests an immediate heartbeat; capacity 1

	lastBeatTook time.Duration // only sendHeartbeat uses it
	beats        struct{ answered, unanswered atomic.Uint64 }

	dirty       atomic.Bool // `sys` may have changed since the table read it
	mu          sync.Mutex
	leaderState *leaderState // nil: this node does not lead `sys`

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// report is the last report of the leader of `sys` about all nodes.
type report struct {
	nodes      []*metapb.NodeHealth
	reporter   base.NodeID
	receivedAt base.Instant
	brief      bool          // the report lists only the nodes with a problem
	replaced   chan struct{} // closed when there is a later report
}

// NewMonitor returns a monitor. Start runs it.
func NewMonitor(cfg MonitorConfig) (*Monitor, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("monitor: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	return &Monitor{
		cfg: cfg, wake: make(chan struct{}, 1), beatNow: make(chan struct{}, 1), ctx: ctx, cancel: cancel,
	}, nil
}

// Start starts to send heartbeats, and to run the failure detector while this node leads `sys`.
func (m *Monitor) Start() {
	m.wg.Go(m.heartbeatLoop)
	m.wg.Go(m.run)
	m.OnSysChanged()
}

// Stop stops the monitor and aborts its writes.
func (m *Monitor) Stop() {
	m.cancel()
	m.wg.Wait()
}

// OnSysChanged is called when `sys` has a new leader, or something was written there. It does not block.
func (m *Monitor) OnSysChanged() {
	m.dirty.Store(true)
	select {
	case m.wake <- struct{}{}:
	default:
	}
}

// Beats returns how many heartbeats were answered since the start, and how many were not.
func (m *Monitor) Beats() (answered, unanswered uint64) {
	return m.beats.answered.Load(), m.beats.unanswered.Load()
}

// Health returns the last report of the leader of `sys` about all nodes, the node that sent it, and its age. The
// messages must not be modified. reporter is 0 before the first report.
func (m *Monitor) Health() (nodes []*metapb.NodeHealth, reporter base.NodeID, age time.Duration) {
	t := m.last.Load()
	if t == nil {
		return nil, 0, 0
	}
	return t.nodes, t.reporter, m.cfg.Now().Sub(t.receivedAt)
}

// WantAllHealth makes the next reports cover all nodes. Otherwise, in a large cluster, they cover only the nodes with a
// problem, so that their size does not grow with the cluster. It waits at most for the given time until a full report
// has arrived, and not at all while heartbeats get no answers.
func (m *Monitor) WantAllHealth(wait time.Duration) {
	now := m.cfg.Now()
	wanted := m.wantsAllUntil.Swap(int64(now.Add(fullHealthFor))) > int64(now)
	if last := m.last.Load(); !wanted && last != nil && last.brief {
		select {
		case m.beatNow <- struct{}{}:
		default:
		}
	}
	timeout := time.After(wait)
	isRecentAndBrief := func(r *report) bool {
		return r != nil && r.brief && now.Sub(r.receivedAt) < m.cfg.Table.Window
	}
	for last := m.last.Load(); isRecentAndBrief(last); last = m.last.Load() {
		select {
		case <-last.replaced:
		case <-timeout:
			return
		}
	}
}

// Load returns the load of this node as last reported, or nil before its first heartbeat. It must not be modified.
func (m *Monitor) Load() *metapb.NodeLoad { return m.load.Load() }
