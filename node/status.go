package node

import (
	"cmp"
	"context"
	"os"
	"runtime"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/server"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// bootstrap implements service.Bootstrap.
type bootstrap struct {
	*membership.Joiner
	node *Node
}

// Identity implements service.Bootstrap.
func (b bootstrap) Identity() service.Identity {
	d, id := b.node.disk, b.node.disk.Identity()
	return service.Identity{
		ClusterID: id.ClusterId, NodeID: base.NodeID(id.NodeId), StoreUUID: id.StoreUuid, Address: b.node.cfg.Advertise,
		Version: b.node.cfg.Version, Incarnation: d.Incarnation(), StartID: d.Start().Id,
	}
}

// Init creates a cluster with this node as its first member, and returns when the node serves.
func (b bootstrap) Init(ctx context.Context) (*clusterpb.InitResponse, error) {
	resp, err := b.Joiner.Init(ctx)
	if err != nil {
		return nil, err
	}
	select {
	case <-b.node.ready:
		return resp, nil
	case <-b.node.ctx.Done():
		return nil, base.ErrStopped
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// ownRecord returns this node's record, built from its configuration and its store.
func (n *Node) ownRecord() *metapb.NodeRecord {
	host, err := os.Hostname()
	if err != nil {
		n.cfg.Logger.Warn("cannot read the host name", "error", err)
	}
	id := n.disk.Identity()
	var agents []*metapb.StorageAgent
	for _, g := range n.cfg.Shards {
		agents = append(agents, &metapb.StorageAgent{Group: g.Name, Endpoint: g.Endpoint})
	}
	key, sealKey := n.creds.PublicKeys()
	return &metapb.NodeRecord{
		PublicKey:   key,
		SealKey:     sealKey,
		Agents:      agents,
		NodeId:      id.NodeId,
		StoreUuid:   id.StoreUuid,
		Start:       n.disk.Start(),
		Address:     n.cfg.Advertise,
		Locality:    n.cfg.Locality,
		Name:        cmp.Or(n.cfg.Name, membership.DefaultName(host, n.cfg.Advertise)),
		NameChosen:  n.cfg.Name != "",
		Version:     n.cfg.Version,
		Incarnation: uint64(n.disk.Incarnation()),
		Attributes:  n.cfg.Attributes,
		DiskBytes:   n.diskBytes,
		Cpus:        uint32(runtime.NumCPU()),
	}
}

// opsStore implements operations.Store. The leadership of a shard changes hands by a planned hand-over.
type opsStore struct {
	*store.Store
	shards *shards.Shards
	peers  func() []transport.PeerStatus
}

// Transfer implements operations.Store. It does nothing while the replica's node is unreachable, because clients would
// wait until the transfer times out. Unless force is set, it also does nothing if the target is a lagging copy of a
// shard, except if the shard's storage lets the copy catch up before it stops the old leader.
func (s opsStore) Transfer(ctx context.Context, id base.RangeID, to base.ReplicaID, force bool) {
	st, _ := s.State(id)
	node := base.NodeID(desc.Replica(st.Descriptor, to).GetNodeId())
	if slices.ContainsFunc(s.peers(), func(p transport.PeerStatus) bool { return p.Node == node && !p.Up }) {
		return
	}
	switch {
	case st.Descriptor.GetShard() == nil:
		s.Store.Transfer(id, to)
	case force:
		s.shards.ForceHandOver(id, to)
	case s.shards.PreparesHandOver(id) || !s.Lags(ctx, id, node):
		s.shards.HandOver(id, to)
	}
}

// Obstacle implements operations.Store.
func (s opsStore) Obstacle(ctx context.Context, id base.RangeID, to base.NodeID) string {
	return s.shards.Obstacle(ctx, id, to)
}

// Lags implements operations.Store.
func (s opsStore) Lags(ctx context.Context, id base.RangeID, to base.NodeID) bool {
	st, _ := s.State(id)
	if st.Descriptor.GetShard() == nil {
		return false
	}
	lagging, _ := s.shards.Lagging(ctx, st.Descriptor) // without an answer, the hand-over fails with the reason
	return slices.Contains(lagging, base.ReplicaID(desc.ReplicaOn(st.Descriptor, to).GetReplicaId()))
}

// nodeStore implements service.Store.
type nodeStore struct {
	*store.Store
	member *member
	disk   *store.Disk
}

// LocalReplicas implements service.Store. It adds the conditions of each copy of a shard. For each shard that this node
// leads, it asks the storage which copies are still catching up.
func (s nodeStore) LocalReplicas(ctx context.Context, only base.RangeID) ([]*clusterpb.ReplicaStatus, error) {
	out, err := s.Store.LocalReplicas(ctx, only)
	for _, r := range out {
		r.Conditions = s.member.shards.Conditions(base.RangeID(r.Descriptor_.GetRangeId()))
		if !r.Leader || !base.KeyspaceID(r.Descriptor_.GetKeyspaceId()).Managed() {
			continue
		}
		lagging, err := s.member.shards.Lagging(ctx, r.Descriptor_)
		obstacles := s.member.shards.Obstacles(r.Descriptor_)
		for _, p := range r.Progress {
			replica := desc.Replica(r.Descriptor_, base.ReplicaID(p.ReplicaId))
			if replica == nil || replica.Kind == desc.Witness || r.Descriptor_.Shard.GetUpstream() != "" {
				continue // it gets no data from this node
			}
			p.Unfit = obstacles[base.ReplicaID(p.ReplicaId)] != ""
			p.Copying = p.ReplicaId != r.ReplicaId &&
				(err != nil || slices.Contains(lagging, base.ReplicaID(p.ReplicaId)))
		}
	}
	return out, err
}

// Metrics implements service.Store.
func (s nodeStore) Metrics() *clusterpb.StoreMetrics { return s.member.storeMetrics(s.disk) }

func (m *member) storeMetrics(d *store.Disk) *clusterpb.StoreMetrics {
	e, sn := d.Metrics(), m.store.SnapshotStats()
	leaders, quiescent := m.store.Leaders()
	var frames uint64
	for _, p := range m.transport.Peers() {
		frames += p.Sent
	}
	bySize, byLoad, requested := m.ranges.SplitCounts()
	return &clusterpb.StoreMetrics{
		Syncs:              e.Syncs,
		BytesWritten:       e.BytesWritten,
		DiskBytes:          e.DiskBytes,
		MemtableBytes:      e.MemtableBytes,
		BlockCacheBytes:    e.BlockCacheBytes,
		Compactions:        e.Compactions,
		Passes:             m.store.Passes(),
		Leaders:            uint64(leaders),
		LeadersResting:     uint64(quiescent),
		FramesSent:         frames,
		LeasesLost:         m.store.SupportsLost(),
		SnapshotsSent:      sn.Sent,
		SnapshotsFailed:    sn.SendFailed,
		SnapshotsInstalled: sn.Installed,
		SnapshotsResumed:   sn.Resumed,
		SplitsSize:         bySize,
		SplitsLoad:         byLoad,
		SplitsHand:         requested,
	}
}

// nodeStatus implements operations.Members. It reads this node's own status directly, without an RPC.
type nodeStatus struct {
	*membership.Members
	member *member
	self   base.NodeID
}

// NodeStatus implements operations.Members.
func (s nodeStatus) NodeStatus(
	ctx context.Context, node base.NodeID, ranges bool,
) (*clusterpb.NodeStatusResponse, error) {
	if node != s.self {
		return s.Members.NodeStatus(ctx, node, ranges)
	}
	leaders, _ := s.member.store.Leaders()
	out := &clusterpb.NodeStatusResponse{
		Store:   &clusterpb.StoreMetrics{Leaders: uint64(leaders)},
		Copying: s.member.shards.Copying(),
	}
	var err error
	if ranges {
		out.Replicas, err = s.member.store.LocalReplicas(ctx, 0 /* all ranges */)
	}
	return out, err
}

// newInspector connects the inspector to the parts that it reads. It may be used only after these parts were provided
// to the server.
func (n *Node) newInspector(m *member) *inspect.Inspector {
	return inspect.New(inspect.Config{
		ClusterID:  n.disk.Identity().ClusterId,
		Self:       n.server.Cluster(),
		Members:    m.members,
		Router:     m.router,
		Dial:       n.dialMembers(),
		Verdicts:   func(ctx context.Context) (*kvpb.Verdicts, error) { return inspect.AskSchedulers(ctx, m.router) },
		RoundTrip:  m.store.RoundTrip,
		UnixMicros: n.clock.UnixMicros,
		Timeout:    operations.StatusTimeout,
		Fanout:     operations.StatusFanout,
		Logger:     n.cfg.Logger,
	})
}

// readMetrics returns the values for a metrics scrape. It calls no other node, and waits for no loop.
func (n *Node) readMetrics() *server.MetricsSnapshot {
	r := &server.MetricsSnapshot{
		Version:     n.cfg.Version,
		EtcdVersion: etcdapi.EtcdVersion,
		Calls:       n.server.CallCounts(),
		Keyspaces:   n.server.KeyspaceCounts(),
		Expiries:    n.creds.Expiries(),
		Memory:      n.budget.Stats(),
	}
	r.LogLinesDropped, r.ClockOffset = n.log.Dropped(), n.clock.Offset()
	r.Healthy, r.Unhealthy = n.http.HealthChecks()
	r.Received, r.Sent = n.server.Traffic()
	m := n.member.Load()
	if m == nil {
		return r
	}
	select {
	case <-n.serving:
		r.Serving = !n.stopping.Load() && m.members.CheckServing() == nil
	default:
	}
	st, known := m.store.State(base.RangeDefault)
	out := &server.Member{
		Node:          n.disk.Node(),
		Store:         m.storeMetrics(n.disk),
		Load:          m.members.Load(),
		Nodes:         m.members.Nodes(),
		HasLeader:     !known || st.LeaderNode != 0,
		IsLeader:      known && st.Role == raftgroup.Leader,
		LeaderChanges: n.http.LeaderChanges(),
		Syncs:         m.store.SyncLatency().Totals(),
		Puts:          m.store.WriteLatency().Totals(),
		Commits:       m.store.CommitLatency().Totals(),
		Quota:         n.cfg.QuotaBytes,
	}
	_, out.LiveBytes = m.store.DiskUsage()
	out.VersionCacheBytes, out.EntryCacheBytes = m.store.CacheBytes()
	space := m.space.State()
	out.DiskShort, out.DiskReserved, out.RefusedForSpace = space.Short, space.Reserved, m.router.Shortages().Refused()
	out.EventBytes = m.events.Bytes()
	proposals := m.store.Proposals()
	out.Committed, out.Applied = proposals.Committed, proposals.Applied
	out.Failed, out.Pending = proposals.Failed, proposals.Pending
	leases := m.leases.Counts()
	out.ClientLeases, out.LeasesExpired, out.LeasesRenewed = leases.Leases, leases.Expired, leases.Renewed
	snapshots := m.maintenance.Schedule.State()
	out.Snapshots = server.ScheduledSnapshots{
		Active:   snapshots.Active,
		Overdue:  snapshots.Overdue,
		Newest:   snapshots.Newest,
		Failures: snapshots.Failures,
	}
	out.DivergedReplicas = len(m.maintenance.Divergences.Warnings())
	out.ReplicasCompared, out.DamagedConnections = m.maintenance.Scrubber.Compared(), n.creds.DamagedConnections()
	out.HeartbeatsAnswered, out.HeartbeatsMissed = m.members.Beats()
	_, out.Failovers = m.store.Failovers(0 /* period */)
	health, reporter, age := m.members.Health()
	out.HasReport, out.ReportAge = reporter != 0, age
	for _, h := range health {
		if h.Slow != "" {
			out.SlowNodes++
		}
	}
	for _, p := range m.transport.Peers() {
		out.Peers = append(out.Peers, server.Peer{
			Node:          p.Node,
			Up:            p.Up,
			Queued:        p.Queued,
			Sent:          p.Sent,
			SentBytes:     p.SentBytes,
			Dropped:       p.Dropped,
			ReceivedBytes: p.ReceivedBytes,
			RoundTrips:    m.store.RoundTrips(p.Node),
		})
	}
	d := m.placement.Counts()
	out.Decided, out.Done, out.GivenUp = d.Decided, d.Done, d.GivenUp
	out.Held, out.UnderWay, out.Withheld = d.Held, d.UnderWay, d.Withheld
	op := m.ops.Counts()
	out.OperationsRunning, out.OperationsPaused = op.Running, op.Paused
	out.OperationsDone, out.OperationsFailed = op.Done, op.Failed
	ws := m.watches.Counts()
	out.WatchStreams, out.Watches, out.WatchesBehind = ws.Streams, ws.Watches, ws.Behind
	out.WatchEvents, out.WatchResponses = ws.Events, ws.Responses
	out.WatchPulls, out.WatchCloses, out.WatchFailed = ws.Pulls, ws.Closes, ws.Failed
	for _, g := range m.shards.Counts() {
		out.Groups = append(out.Groups, server.Group(g))
	}
	out.GroupShards = m.groupShards(n.ctx)
	counts := m.problems.Scrape()
	out.Problems = counts.Problems
	out.Promises = counts.Promises
	out.Drills = counts.Drills
	r.Member = out
	return r
}

// groupShards returns the number of shards of each group, if this node leads `sys`.
func (m *member) groupShards(ctx context.Context) map[string]uint32 {
	if m.router.CheckLeads(base.RangeSys) != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, operations.StatusTimeout) // in case the replica is removed just now
	defer cancel()
	// On failure, this scrape lacks the series.
	records, _ := sysrecords.Keyspaces(ctx, sysrecords.Serializable(m.router))
	out := make(map[string]uint32)
	for _, r := range records {
		switch {
		case r.ShardGroup == nil || r.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING:
		case desc.PartitionedGroup(r.ShardGroup): // the record has only the initial number
			n, err := sysrecords.CountShards(ctx, sysrecords.Serializable(m.router), base.KeyspaceID(r.KeyspaceId))
			if err == nil {
				out[r.Name] = max(n, 1)
			}
		default:
			out[r.Name] = r.ShardGroup.Shards
		}
	}
	return out
}

// newDelivery connects the node's documents to their receivers.
func (n *Node) newDelivery(m *member) *configsync.Delivery {
	receivers := slices.Clone(n.cfg.Receivers)
	for _, g := range m.shards.Configurable() {
		receivers = append(receivers, configsync.Receiver{
			Document:     cmp.Or(g.Document, g.Name),
			Group:        g.Name,
			Configurable: g.Configurable,
			HandOver:     m.shards.HandOverForRestart,
		})
	}
	return configsync.New(configsync.Config{
		Incarnation: n.disk.Incarnation(),
		StoreDir:    n.cfg.StoreDir,
		Secret:      n.secrets(m),
		OnApplied:   m.vault.Wake,
		Receivers:   receivers,
		Process:     n.cfg.Process,
		Host:        deliveryHost{m.shards, n, m.store},
		Sys:         m.router,
		Events:      m.events,
		Logger:      n.cfg.Logger,
	})
}

// deliveryHost implements configsync.Host.
type deliveryHost struct {
	*shards.Shards
	node  *Node
	store *store.Store
}

// OwnRecord implements configsync.Host. It builds the record from the configuration, which is newer than the stored
// record. Only a default name comes from the stored record, because the cluster may have changed that name to make it
// unique.
func (h deliveryHost) OwnRecord() *metapb.NodeRecord {
	r := h.node.ownRecord()
	if !r.NameChosen {
		r.Name = cmp.Or(h.node.registry.Record(h.node.disk.Node()).GetName(), r.Name)
	}
	return r
}

// HandOverLeaders implements configsync.Host.
func (h deliveryHost) HandOverLeaders(ctx context.Context) error {
	return h.Shards.HandOverLeaders(ctx, h.node.cfg.StopTimeout)
}

// Now implements configsync.Host.
func (h deliveryHost) Now() base.Instant { return h.store.Now() }

// SetClusterVersion implements configsync.Host.
func (h deliveryHost) SetClusterVersion(v base.Version) error {
	err := h.node.disk.SetClusterVersion(v)
	if err == nil {
		h.store.SetClusterVersion(v)
	}
	return err
}
