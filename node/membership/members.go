package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// Config configures Members.
type Config struct {
	Address  string // advertised
	Version  string
	StoreDir string // for the size of its file system
	Clock    *Clock
	// OnServing is called when the node starts or stops serving clients, OnFinal when it never will again. Neither may
	// block.
	OnServing func(bool)
	OnFinal   func(error)
	// Drain returns when the clients of this node have finished their requests. It may be nil.
	Drain func(context.Context)
	// CheckLost returns a *base.Refused if a new node must not retire a lost one.
	CheckLost func(context.Context, base.NodeID) error
	Database  Database
	Events    *events.Log // nil: events are discarded
	// Dial connects to members, and DialJoiner also to nodes that ask to join.
	Dial, DialJoiner Dialer
	Logger           *slog.Logger
}

// Database adds the load of the database's shards to that of the node. shards.Shards implements it.
type Database interface {
	AddLoad(*metapb.NodeLoad)
}

// Reporter is this node's side of rollouts. configsync.Delivery implements it. Its methods must not block.
type Reporter interface {
	// Report returns the settings that are in effect on the node.
	Report() *metapb.NodeReport
	// OnTargets is called with the answer to a heartbeat that was sent age ago. t may be nil.
	OnTargets(t *metapb.Targets, age time.Duration)
}

// Driver runs rollouts on the leader of `sys`: it reads the report in a heartbeat, and returns that node's targets.
// operations.Manager implements it.
type Driver interface {
	OnHeartbeat(*metapb.HeartbeatRequest) *metapb.Targets
}

// Members knows which nodes belong to the cluster, where they are, and which are healthy. It also keeps this node a
// member: it announces the node, sends its heartbeats, and fences it. It is safe for concurrent use.
type Members struct {
	nodepb.UnimplementedMembershipServer
	*Registry
	cfg       Config
	joiner    *Joiner
	disk      *store.Disk
	store     *store.Store
	router    *router.Router
	transport *transport.GRPC
	registrar *Registrar
	fence     *Fence
	monitor   *Monitor
	gossip    *Gossip
	gauges    *Gauges
	reporter  Reporter
	driver    Driver
	alarms    atomic.Pointer[[]*pb.AlarmMember]

	founding   atomic.Bool // the node has announced itself, and waits in awaitSecondVoters
	replicated bool        // awaitSecondVoters has succeeded

	sysChanged   chan struct{} // capacity 1; signals that the records may have changed
	nodesChanged chan struct{} // capacity 1; signals that the registry has changed
	ctx          context.Context
	cancel       context.CancelFunc
	wg           sync.WaitGroup
}

var (
	_ Host                    = (*Members)(nil)
	_ FenceHost               = (*Members)(nil)
	_ GossipHost              = (*Members)(nil)
	_ nodepb.MembershipServer = (*Members)(nil)
)

// New returns the members of the cluster that j has joined. Start runs them, and Run announces this node.
func New(
	cfg Config, j *Joiner, reg *Registry, d *store.Disk, s *store.Store, rt *router.Router, t *transport.GRPC,
) (*Members, error) {
	m := &Members{
		Registry:     reg,
		cfg:          cfg,
		joiner:       j,
		disk:         d,
		store:        s,
		router:       rt,
		transport:    t,
		sysChanged:   make(chan struct{}, 1),
		nodesChanged: make(chan struct{}, 1),
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.gauges = NewGauges(GaugesConfig{
		Node:     d.Node(),
		Store:    s,
		Engine:   d.Engine,
		Puts:     s.WriteLatency(),
		StoreDir: cfg.StoreDir,
	})
	m.fence = NewFence(FenceConfig{Node: d.Node(), Epoch: d.Identity().Epoch, Host: m, Logger: cfg.Logger})
	var err error
	m.registrar, err = NewRegistrar(RegistrarConfig{
		Cluster: rt, Identity: d.Identity, Version: cfg.Version, Dial: cfg.DialJoiner,
		CheckLost: cfg.CheckLost, UnixMicros: cfg.Clock.UnixMicros, Logger: cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	m.monitor, err = NewMonitor(MonitorConfig{
		Node:        d.Node(),
		Incarnation: d.Incarnation(),
		Address:     cfg.Address,
		Version:     cfg.Version,
		Cluster:     reportingCluster{heartbeatCluster{rt}, m},
		Host:        m,
		Now:         s.Now,
		UnixMicros:  cfg.Clock.UnixMicros,
		Events:      cfg.Events,
		Logger:      cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	m.gossip, err = NewGossip(GossipConfig{
		Node:        d.Node(),
		Incarnation: d.Incarnation(),
		Address:     cfg.Address,
		Version:     cfg.Version,
		Transport:   t,
		Host:        m,
		Seed:        d.Start().Id,
		Logger:      cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	reg.OnChange(m.gossip.Wake)
	reg.OnChange(func() {
		select {
		case m.nodesChanged <- struct{}{}:
		default:
		}
	})
	return m, nil
}

// CarryRollouts makes heartbeats carry the reports and targets of rollouts. Call it before Start.
func (m *Members) CarryRollouts(r Reporter, d Driver) { m.reporter, m.driver = r, d }

// Start starts the background work.
func (m *Members) Start() {
	m.wg.Go(m.watchRecords)
	m.wg.Go(m.watchClocks)
	m.wg.Go(m.serveWithoutSys)
	m.gossip.Start()
	m.monitor.Start()
}

// Stop stops the background work.
func (m *Members) Stop() {
	m.cancel()
	m.monitor.Stop()
	m.gossip.Stop()
	m.wg.Wait()
}

// Run announces this node now, and again whenever it was fenced. It returns when ctx ends, or when the node can never
// serve again.
func (m *Members) Run(ctx context.Context) { m.fence.Run(ctx) }

// serveWithoutSys opens the fence of a restarted node whose announcement gets no answer. It waits until a peer supports
// the node, because that peer has checked that the node is a member and does not run on an old copy of its store.
func (m *Members) serveWithoutSys() {
	isSupported := func(s store.SupportStatus) bool { return s.Left > 0 && s.Node != m.disk.Node() }
	for pause := announceWait; m.disk.Incarnation() > 1 && m.fence.IsStarting(); pause = base.RetryMax {
		select {
		case <-time.After(pause):
		case <-m.ctx.Done():
			return
		}
		knowsTime := m.cfg.Clock.clusterTime.Load().Known()
		if knowsTime && !m.founding.Load() && slices.ContainsFunc(m.store.Supports(), isSupported) {
			m.fence.OpenProvisionally()
		}
	}
}

// IsProvisional reports whether this node serves although `sys` has not recorded its start.
func (m *Members) IsProvisional() bool { return m.fence.IsProvisional() }

// OnReplicaChanged implements store.ReplicaObserver.
func (m *Members) OnReplicaChanged(c raftgroup.StateChange) {
	if c.Range == base.RangeSys {
		m.monitor.OnSysChanged()
	}
}

// OnApplied implements store.ApplyObserver.
func (m *Members) OnApplied(a store.Applied) {
	if a.Range != base.RangeSys {
		return
	}
	m.monitor.OnSysChanged()
	select {
	case m.sysChanged <- struct{}{}:
	default:
	}
}

// OnGossip implements store.GossipObserver.
func (m *Members) OnGossip(from base.NodeID, g *kvpb.Gossip) error {
	return m.gossip.Handle(from, g)
}

// watchRecords reads the node records when the local replica of `sys` has changed, and periodically, for nodes without
// a replica.
func (m *Members) watchRecords() {
	for known := int64(0); ; {
		if err := m.readRecords(&known); err != nil && m.ctx.Err() == nil {
			m.cfg.Logger.Debug("cannot read the node records", "error", err)
		}
		select {
		case <-m.ctx.Done():
			return
		case <-m.sysChanged:
		case <-periodic.After(m.disk.Node(), base.NodesInterval):
		}
	}
}

// readRecords reads the records that have changed after *knownRevision, and advances that revision.
func (m *Members) readRecords(knownRevision *int64) error {
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	records, revision, err := sysrecords.NodesChangedAfter(ctx, sysrecords.Serializable(m.router), *knownRevision)
	if err == nil {
		*knownRevision = revision
		m.LearnRecords(records...)
	}
	return err
}

// LearnRecords merges records of `sys`, possibly including this node's own.
func (m *Members) LearnRecords(records ...*metapb.NodeRecord) {
	m.Learn(records...)
	for _, r := range records {
		m.fence.Learn(r)
	}
}

// CheckServing returns why clients must not be served now, or nil.
func (m *Members) CheckServing() error { return m.fence.Check() }

// CheckAcceptsReplicas returns why this node must not accept new replicas now, or nil. A founder accepts replicas even
// before it serves, because it waits for the first ranges to be replicated.
func (m *Members) CheckAcceptsReplicas() error {
	if m.founding.Load() {
		return nil
	}
	return m.CheckServing()
}

// IsFounding reports whether this node waits for the second voters of the cluster that it has founded.
func (m *Members) IsFounding() bool { return m.founding.Load() }

// AwaitService waits until CheckServing returns nil, or ctx ends.
func (m *Members) AwaitService(ctx context.Context) error { return m.fence.Await(ctx) }

// Health returns the last report of the leader of `sys` about all nodes, the node that sent it, and its age. reporter
// is 0 before the first report.
func (m *Members) Health() (nodes []*metapb.NodeHealth, reporter base.NodeID, age time.Duration) {
	return m.monitor.Health()
}

// WantAllHealth makes the next results of Health cover all nodes; see Monitor.WantAllHealth.
func (m *Members) WantAllHealth(wait time.Duration) { m.monitor.WantAllHealth(wait) }

// Down reports whether the cluster suspects that another node has failed, as far as this node knows.
func (m *Members) Down(id base.NodeID) bool {
	if id == m.disk.Node() {
		return false
	}
	state := m.Record(id).GetState()
	if state == metapb.NodeState_NODE_STATE_SUSPECT || state == metapb.NodeState_NODE_STATE_FAILED {
		return true
	}
	health, _, _ := m.Health() // the record of a leaving node never becomes suspect
	return slices.ContainsFunc(health, func(h *metapb.NodeHealth) bool {
		return base.NodeID(h.NodeId) == id && h.SuspectedMicros > 0
	})
}

// Load returns the load of this node as last reported, or nil before its first heartbeat.
func (m *Members) Load() *metapb.NodeLoad { return m.monitor.Load() }

// Beats returns how many heartbeats were answered since the start, and how many were not.
func (m *Members) Beats() (answered, unanswered uint64) { return m.monitor.Beats() }

// Alarms returns the raised alarms, as the leader of `sys` last reported them.
func (m *Members) Alarms() []*pb.AlarmMember {
	if a := m.alarms.Load(); a != nil {
		return *a
	}
	return nil
}

// SetAlarms replaces the alarms, after this node has read them.
func (m *Members) SetAlarms(all []*pb.AlarmMember) { m.alarms.Store(&all) }

// Join admits another node to the cluster.
func (m *Members) Join(ctx context.Context, req *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	resp, err := m.registrar.Join(ctx, req)
	if err == nil {
		m.Learn(resp.Nodes...)
	}
	return resp, err
}

// Announce records the announcement of another node. Like the transport, it rejects a node that runs on an old copy of
// its store.
func (m *Members) Announce(ctx context.Context, req *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error) {
	id := base.NodeID(req.GetNode().GetNodeId())
	if err := m.disk.Starts.Admit(id, req.Lineage); err != nil {
		var missing *liveness.MissingStart
		if errors.As(err, &missing) {
			err = OutdatedStoreError(id, err, m.disk.Node().String())
		}
		return nil, err
	}
	resp, err := m.registrar.Announce(ctx, req)
	if err == nil {
		m.Learn(resp.Nodes...)
	}
	return resp, err
}

// Heartbeat implements nodepb.MembershipServer, for the leader of `sys`.
func (m *Members) Heartbeat(_ context.Context, h *metapb.HeartbeatRequest) (*metapb.HeartbeatResponse, error) {
	if err := m.router.CheckLeads(base.RangeSys); err != nil {
		return nil, err
	}
	resp, err := m.monitor.Heartbeat(h)
	if err == nil {
		resp.Targets = m.driver.OnHeartbeat(h)
	}
	return resp, err
}

// heartbeatCluster implements HeartbeatCluster.
type heartbeatCluster struct{ *router.Router }

// Heartbeat implements HeartbeatCluster.
func (c heartbeatCluster) Heartbeat(
	ctx context.Context, h *metapb.HeartbeatRequest,
) (resp *metapb.HeartbeatResponse, leader base.NodeID, err error) {
	err = c.OnLeader(ctx, base.KeyspaceSys, nil, func(ctx context.Context, l router.Leader) (err error) {
		leader = l.Node
		resp, err = nodepb.NewMembershipClient(l.Conn).Heartbeat(ctx, h)
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	return resp, leader, nil
}

// reportingCluster adds the node's report to each heartbeat, and passes on the targets in the answer.
type reportingCluster struct {
	heartbeatCluster
	members *Members
}

// Heartbeat implements HeartbeatCluster.
func (c reportingCluster) Heartbeat(
	ctx context.Context, h *metapb.HeartbeatRequest,
) (*metapb.HeartbeatResponse, base.NodeID, error) {
	sent := c.members.store.Now()
	h.Report = c.members.reporter.Report()
	h.Failovers, _ = c.members.store.Failovers(liveness.FailoverMemory)
	resp, leader, err := c.heartbeatCluster.Heartbeat(ctx, h)
	c.members.reporter.OnTargets(resp.GetTargets(), c.members.store.Now().Sub(sent))
	return resp, leader, err
}

// NodeStatus requests the status of another node.
func (m *Members) NodeStatus(
	ctx context.Context, node base.NodeID, ranges bool,
) (*clusterpb.NodeStatusResponse, error) {
	address, ok := m.Address(node)
	if !ok {
		return nil, fmt.Errorf("the address of %s is unknown", node)
	}
	conn, err := m.cfg.Dial(address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	resp, err := clusterpb.NewClusterClient(conn).NodeStatus(ctx, &clusterpb.NodeStatusRequest{Ranges: ranges})
	switch {
	case err != nil:
		return nil, errors.New(status.Convert(err).Message())
	case base.NodeID(resp.Node.GetNodeId()) != node:
		return nil, fmt.Errorf("unexpected node %s at address %s", base.NodeID(resp.Node.GetNodeId()), address)
	}
	return resp, nil
}

// LeadsSys implements Host.
func (m *Members) LeadsSys() (term uint64, leads bool) {
	st, ok := m.store.State(base.RangeSys)
	return st.Term, ok && st.Role == raftgroup.Leader
}

// PeerReports implements Host. It reports on the nodes that share ranges with this one.
func (m *Members) PeerReports() (out []*metapb.PeerReport) {
	for _, s := range m.store.Supports() {
		out = append(out, &metapb.PeerReport{
			NodeId: uint64(s.Node), Supports: s.Promised, Supported: s.Left > 0, RoundTripMicros: s.Trip.Microseconds(),
			DistanceMicros: s.Distance.Microseconds(),
		})
	}
	return out
}

// MeasureLoad implements Host.
func (m *Members) MeasureLoad(late time.Duration) *metapb.NodeLoad {
	l := m.gauges.Load(late)
	m.cfg.Database.AddLoad(l)
	return l
}

// Epoch implements Host.
func (m *Members) Epoch() uint64 { return m.fence.Epoch() }

// OnHeartbeat implements Host.
func (m *Members) OnHeartbeat(own *metapb.NodeRecord, alarms []*pb.AlarmMember) {
	m.SetAlarms(alarms)
	if own != nil {
		m.LearnRecords(own)
	}
}

// OnUnanswered implements Host.
func (m *Members) OnUnanswered() { m.fence.Reannounce() }

// SetEpoch implements FenceHost.
func (m *Members) SetEpoch(epoch uint64) error { return m.disk.SetEpoch(epoch) }

// AnnounceSelf implements FenceHost.
func (m *Members) AnnounceSelf(ctx context.Context) (*metapb.NodeRecord, error) {
	// After a recovery, each lost node would cost a timeout before this node serves.
	survivors := func() []*metapb.NodeRecord {
		return slices.DeleteFunc(slices.Clone(m.Nodes()), func(n *metapb.NodeRecord) bool {
			return m.disk.Starts.Newest(base.NodeID(n.NodeId)).GetDeclaredLost()
		})
	}
	resp, err := m.joiner.AnnounceSelf(ctx, survivors, m.registrar.Announce)
	if err != nil {
		return nil, err
	}
	m.Learn(resp.Nodes...)
	m.settleClock(ctx)
	if resp.Root != nil {
		m.router.Learn(resp.Root)
	}
	if err := m.awaitSecondVoters(ctx); err != nil {
		return nil, err
	}
	for _, r := range resp.Nodes {
		if base.NodeID(r.NodeId) == m.disk.Node() {
			return r, nil
		}
	}
	return nil, errors.New("the response to the announcement lacks the record of this node")
}

// OnServing implements FenceHost.
func (m *Members) OnServing(ok bool) {
	m.founding.Store(false)
	m.cfg.OnServing(ok)
}

// OnFinal implements FenceHost.
func (m *Members) OnFinal(err error) { m.cfg.OnFinal(err) }

// DrainClients implements FenceHost.
func (m *Members) DrainClients(done func()) {
	// The goroutine ends with m.ctx. It is not added to m.wg, because the caller may run while Stop already waits.
	go func() {
		defer done()
		if m.cfg.Drain != nil {
			m.cfg.Drain(m.ctx)
		}
	}()
}

// OwnRecord implements GossipHost.
func (m *Members) OwnRecord() *metapb.NodeRecord { return m.Record(m.disk.Node()) }

// Seek implements GossipHost. It probes the addresses in --join, and starts gossip with the nodes that answer there.
func (m *Members) Seek(ctx context.Context) { m.joiner.Seek(ctx) }

// Meet starts gossip with a node that was found at an address in --join.
func (m *Members) Meet(id base.NodeID) { m.gossip.Meet(id) }
