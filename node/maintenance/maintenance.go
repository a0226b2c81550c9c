package maintenance

import (
	"context"
	"crypto/ecdh"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Config configures a node's Maintenance.
type Config struct {
	Identity   *metapb.StoreIdentity
	Engine     engine.Engine
	Quota      int64            // maximum size of the store on disk in bytes; 0: unlimited
	Retention  retention.Policy // retention of clients' history
	OwnHistory time.Duration    // retention of Cairn's own history; 0: OwnHistory
	Version    string
	StoreDir   string
	SealKey    func() *ecdh.PrivateKey // returns nil while the cluster is insecure
	UnixMicros func() int64            // wall clock
	Logger     *slog.Logger
}

// Members knows the nodes of the cluster and the raised alarms. membership.Members implements it.
type Members interface {
	router.Nodes
	AlarmList
}

// Maintenance limits the size of a node's store, and reads whole keyspaces: for snapshots, hashes and checks. It is
// safe for concurrent use.
type Maintenance struct {
	*Alarms
	*Replicas
	Divergences *Divergences
	Scrubber    *Scrubber
	Schedule    *Schedule

	cfg       Config
	members   Members
	retention *Retention
}

// New returns a node's Maintenance.
func New(cfg Config, s *store.Store, rt *router.Router, m Members) (*Maintenance, error) {
	node := base.NodeID(cfg.Identity.NodeId)
	r, err := NewRetention(RetentionConfig{
		Policy: cfg.Retention,
		Own:    cfg.OwnHistory,
		Node:   node,
		Store:  s,
		Engine: cfg.Engine,
		Router: rt,
		Logger: cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	divergences, err := loadDivergences(cfg.Engine, s.Quarantine(), cfg.Logger)
	if err != nil {
		return nil, err
	}
	replicas := NewReplicas(node, s, rt)
	all := &Maintenance{
		cfg: cfg, members: m, retention: r, Replicas: replicas, Divergences: divergences,
		Scrubber: &Scrubber{node: node, store: s, cluster: replicas, divergences: divergences, log: cfg.Logger},
		Alarms: NewAlarms(AlarmsConfig{
			Node:    node,
			Cluster: rt,
			List:    m,
			Quota:   cfg.Quota,
			Used:    func() int64 { return int64(cfg.Engine.Metrics().DiskBytes) },
			Logger:  cfg.Logger,
		}),
	}
	all.Schedule = &Schedule{
		suffix:   fmt.Sprintf("-%x-%s.snap.age", cfg.Identity.ClusterId, node),
		storeDir: cfg.StoreDir,
		hasSys:   func() bool { return s.Has(base.RangeSys) },
		save:     all.SaveCluster,
		now:      func() time.Time { return time.UnixMicro(cfg.UnixMicros()) },
		log:      cfg.Logger,
		wake:     make(chan struct{}, 1),
	}
	return all, nil
}

// Start starts the background work.
func (m *Maintenance) Start() {
	m.Alarms.Start()
	m.retention.Start()
	m.Scrubber.start()
	m.Schedule.start()
}

// Stop stops the background work.
func (m *Maintenance) Stop() {
	m.Schedule.stop()
	m.Scrubber.stop()
	m.retention.Stop()
	m.Alarms.Stop()
}

// Quota returns the maximum size of the store on disk in bytes, or 0.
func (m *Maintenance) Quota() int64 { return m.cfg.Quota }

// Defragment compacts the keyspace's part of the store on disk. It first waits for the removal of compacted history,
// which would otherwise be rewritten and keep its space.
func (m *Maintenance) Defragment(ctx context.Context, ks base.KeyspaceID) error {
	m.catchUp(ctx, ks)
	if err := m.store.AwaitCompaction(ctx); err != nil {
		return err
	}
	return m.cfg.Engine.Compact(ctx, keys.KeyspaceSpan(ks))
}

// catchUp gives the local replicas of a keyspace time to apply what is committed.
func (m *Maintenance) catchUp(ctx context.Context, ks base.KeyspaceID) {
	ctx, cancel := context.WithTimeout(ctx, defragmentCatchUp)
	defer cancel()
	for id, view := range m.store.Views() {
		if ctx.Err() != nil {
			return
		}
		if base.KeyspaceID(view.Descriptor.KeyspaceId) == ks {
			_ = m.store.AwaitRead(ctx, id) // errors are ignored: defragmentation must work without a quorum
		}
	}
}

// Check checks the consistency of the cluster. status returns the status of all nodes.
func (m *Maintenance) Check(
	ctx context.Context,
	req *clusterpb.CheckRequest,
	status func(context.Context) *clusterpb.StatusResponse,
	send func(*clusterpb.CheckResponse) error,
) error {
	cfg := CheckConfig{Cluster: m.Replicas, Keyspaces: m.keyspaces, Status: status, Logger: m.cfg.Logger}
	return Check(ctx, cfg, req, send)
}

// ReportDivergence implements nodepb.ReplicasServer.
func (m *Maintenance) ReportDivergence(
	_ context.Context, req *nodepb.ReportDivergenceRequest,
) (*nodepb.ReportDivergenceResponse, error) {
	if req.GetDivergence().GetRange() == nil {
		return nil, errors.New("report of a divergence: the range is missing")
	}
	return &nodepb.ReportDivergenceResponse{}, m.Divergences.add(req.Divergence)
}

func (m *Maintenance) keyspaces(ctx context.Context) ([]*metapb.KeyspaceRecord, error) {
	return sysrecords.Keyspaces(ctx, m.Router)
}

// Snapshot writes a snapshot of the clients' data in the whole cluster.
func (m *Maintenance) Snapshot(ctx context.Context, w io.Writer) error {
	src := &Source{Cluster: m.Replicas, Keyspaces: m.keyspaces, Pin: m.store.Pin, Beginning: m.beginning()}
	return Save(ctx, src, w)
}

func (m *Maintenance) beginning() *kvpb.Beginning {
	id := m.cfg.Identity
	return &kvpb.Beginning{
		Writer:                   m.cfg.Version,
		ClusterId:                id.ClusterId,
		ClusterCreatedUnixMicros: id.ClusterCreatedUnixMicros,
		TakenUnixMicros:          m.cfg.UnixMicros(),
	}
}

// SnapshotLocal writes a snapshot of what this node's replicas hold. It needs no other node.
func (m *Maintenance) SnapshotLocal(ctx context.Context, w io.Writer) error {
	tails, err := m.store.Tails(ctx)
	if err != nil {
		return err
	}
	snap := m.cfg.Engine.NewSnapshot()
	defer snap.Close()
	b := m.beginning()
	b.OnlyNode = m.cfg.Identity.NodeId
	return SaveLocal(ctx, snap, tails, b, w)
}

// Survey reports what this node's store holds, for the recovery of a cluster that has lost a majority.
//
// It syncs the store, because entries are applied without a sync. Otherwise a node that is killed after the survey
// could return to an older descriptor, and refuse the plan.
func (m *Maintenance) Survey(ctx context.Context) (*clusterpb.Survey, error) {
	tails, err := m.store.Tails(ctx)
	if err != nil {
		return nil, err
	}
	snap := m.cfg.Engine.NewSnapshot()
	defer snap.Close()
	b := m.cfg.Engine.NewBatch()
	defer b.Close()
	wait, err := b.CommitSync()
	if err != nil {
		return nil, err
	}
	if err := wait(); err != nil {
		return nil, err
	}
	return TakeSurvey(ctx, snap, tails, m.cfg.Identity, m.members.Nodes())
}
