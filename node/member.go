package node

import (
	"context"
	"path/filepath"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/segments"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/console"
	"github.com/cairndb/cairn/node/declare"
	"github.com/cairndb/cairn/node/drills"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/placement"
	"github.com/cairndb/cairn/node/ranges"
	"github.com/cairndb/cairn/node/recorder"
	"github.com/cairndb/cairn/node/routefeed"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/security/vault"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/watch"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// member holds the parts that a node runs once it has joined a cluster, in the order of their layers. Each part is
// built from the parts before it. startMember registers the callbacks from lower layers to higher ones.
type member struct {
	events       *events.Log
	passes       *recorder.Recorder // the planner's inputs and decisions, for cairn debug replay
	transport    *transport.GRPC
	store        *store.Store
	router       *router.Router
	shards       *shards.Shards
	members      *membership.Members
	authority    *authn.Authority
	users        *authz.Store
	vault        *vault.Vault
	leases       *lease.Leases
	watches      *watch.Watches
	routes       *routefeed.Feeds
	ranges       *ranges.Controller
	placement    *placement.Placement
	delivery     *configsync.Delivery
	declarations *declare.Service
	drills       *drills.Service
	ops          *operations.Manager
	maintenance  *maintenance.Maintenance
	space        *maintenance.SpaceMonitor
	inspector    *inspect.Inspector
	problems     *inspect.Counter
	console      *console.Console
}

// newMember creates the parts, from the lowest layer to the highest. Nothing runs yet.
func (n *Node) newMember() (*member, error) {
	assert.Debug(n.disk.Node() != 0 && n.disk.Identity().ClusterId != 0, "the node has not joined a cluster")
	m := &member{}
	if err := n.addReplicationParts(m); err != nil {
		return nil, err
	}
	if err := n.addServingParts(m); err != nil {
		return nil, err
	}
	if err := n.addManagementParts(m); err != nil {
		return nil, err
	}
	return m, nil
}

// addReplicationParts creates the parts that run the node's replicas and reach the replicas of other nodes.
func (n *Node) addReplicationParts(m *member) error {
	id, self, log := n.disk.Identity(), n.disk.Node(), n.cfg.Logger
	// If the store turns out to be an old copy, stop it before it sends anything else.
	outdated := func(err error) { m.store.Fatal(err) }
	n.registry.OnChange(n.learnAddresses)
	n.learnAddresses()
	var err error
	m.transport, err = transport.NewGRPC(transport.GRPCConfig{
		ClusterID:   id.ClusterId,
		Node:        self,
		Incarnation: n.disk.Incarnation(),
		Address:     n.cfg.Advertise,
		Lineage:     n.disk.Lineage(),
		Starts:      membership.NewStartChecker(n.disk, n.registry, outdated, log),
		Resolver:    n.registry,
		Dial:        n.hosts.Dial,
		Credentials: n.creds.ToMembers(),
		Logger:      log,
		OnRefused:   func(peer base.NodeID) { m.store.OnRefused(peer) },
	})
	if err != nil {
		return err
	}
	space := n.reserve.Space()
	m.store, err = store.New(store.Config{
		Engine:          n.disk.Engine,
		Disk:            n.disk,
		Node:            self,
		Incarnation:     n.disk.Incarnation(),
		Seed:            n.disk.Start().Id,
		Loops:           n.cfg.Loops,
		Memory:          n.cfg.Memory,
		Clock:           n.faults.clock,
		SegmentBytes:    int(space.LogFileBytes(int64(segments.SegmentBytes))),
		LogKeepBytes:    uint64(space.LogFileBytes(raftgroup.LogKeepBytes)),
		LockedAt:        n.lockedAt,
		SupportInterval: n.cfg.supportInterval(),
		SupportDuration: n.cfg.SupportDuration,
		ClusterVersion:  base.ClusterVersion(id.ClusterVersion),
		OnFatal:         n.fail,
		Logger:          log,
	})
	if err != nil {
		return err
	}
	m.router = router.New(router.Config{
		Node: self, CreatedMicros: id.ClusterCreatedUnixMicros, UnixMicros: n.clock.EarliestMicros,
		Tracer: n.tracer, Logger: log, Budget: n.budget, Compactions: n.engine,
	}, m.store, m.transport, n.registry)
	return nil
}

// addServingParts creates the event logs, and the parts for membership, security, shards, client leases and watches.
func (n *Node) addServingParts(m *member) (err error) {
	self, log := n.disk.Node(), n.cfg.Logger
	m.events = events.Open(events.Config{
		Path:        filepath.Join(n.cfg.StoreDir, "events"),
		Node:        self,
		Incarnation: n.disk.Incarnation(),
		UnixMicros:  n.clock.UnixMicros,
		Logger:      log,
	})
	m.passes = recorder.Open(recorder.Config{
		Path:     filepath.Join(n.cfg.StoreDir, "passes"),
		MaxBytes: plannerPassesBytes,
		Logger:   log,
	})
	m.shards, err = shards.New(shards.Config{
		Node:      self,
		ClusterID: n.disk.Identity().ClusterId,
		Groups:    n.cfg.Shards,
		Routes:    m.watchRoutes,
		Events:    m.events,
		Hosts:     n.hosts,
		Logger:    log,
	}, m.store, m.router, n.registry)
	if err != nil {
		return err
	}
	m.members, err = membership.New(membership.Config{
		Address:    n.cfg.Advertise,
		Version:    n.cfg.Version,
		StoreDir:   n.cfg.StoreDir,
		Clock:      n.clock,
		OnServing:  n.recordServing(m.events),
		OnFinal:    n.fail,
		Drain:      n.drainClients,
		CheckLost:  func(ctx context.Context, id base.NodeID) error { return m.ops.CheckLost(ctx, id) },
		Database:   m.shards,
		Events:     m.events,
		Dial:       n.dialMembers(),
		DialJoiner: membership.DialerWith(n.creds.ToJoiners(), grpc.WithContextDialer(n.hosts.Dial)),
		Logger:     log,
	}, n.joiner, n.registry, n.disk, m.store, m.router, m.transport)
	if err != nil {
		return err
	}
	m.authority = authn.NewAuthority(n.creds, m.router, max(n.cfg.BootstrapExpect-1, n.cfg.numJoinPeers()))
	m.users = authz.NewStore(authz.StoreConfig{
		Node:          self,
		Guard:         n.guard,
		Sys:           m.router,
		Conn:          m.transport.Conn,
		Down:          m.members.Down,
		IsProvisional: m.members.IsProvisional,
		RolesFile:     filepath.Join(n.cfg.StoreDir, "roles"),
		Logger:        log,
	})
	m.vault = n.newVault(m)
	m.leases = lease.New(m.store, m.router, log)
	m.routes = routefeed.New(routefeed.Config{
		ClusterID: n.disk.Identity().ClusterId,
		Router:    m.router,
		Members:   m.members,
		Logger:    log,
	})
	m.watches, err = watch.New(watch.Config{
		Ranges:           m.router,
		Subscribe:        m.store.Subscribe,
		Now:              m.store.Now,
		Memory:           n.cfg.Memory,
		Seed:             n.disk.Start().Id,
		ProgressInterval: n.cfg.WatchProgressInterval,
		Logger:           log,
	})
	return err
}

// addManagementParts creates the parts that place ranges, run operations, and maintain and show the cluster.
func (n *Node) addManagementParts(m *member) (err error) {
	self, log, micros := n.disk.Node(), n.cfg.Logger, n.clock.UnixMicros
	m.ranges = ranges.New(ranges.Config{
		Node:       self,
		UnixMicros: micros,
		Locality:   func(id base.NodeID) []*metapb.LocalityTier { return n.registry.Record(id).GetLocality() },
		Health: func() []*metapb.NodeHealth {
			m.members.WantAllHealth(base.HeartbeatTimeout)
			health, _, _ := m.members.Health()
			return health
		},
		NamesFile: filepath.Join(n.cfg.StoreDir, "keyspaces"),
		Logger:    log,
	}, m.store, m.router, m.transport, n.registry, m.shards)
	m.placement = placement.New(placement.Config{
		Node:       self,
		Events:     m.events,
		Passes:     m.passes,
		UnixMicros: micros,
		Logger:     log,
		OnPolicies: func(records []*metapb.PolicyRecord) {
			m.shards.SetPolicies(records)
			m.ranges.SetPolicies(records)
			m.maintenance.Schedule.SetPolicies(records)
		},
	}, m.store, m.router, m.members, m.shards)
	m.delivery = n.newDelivery(m)
	m.declarations = n.newDeclarations(m)
	m.drills = n.newDrills(m)
	cluster := operations.NewCluster(m.router, nodeStatus{m.members, m, self})
	m.ops = operations.New(operations.Config{
		Node:       self,
		Cluster:    cluster,
		Store:      opsStore{m.store, m.shards, m.transport.Peers},
		Status:     n.server.Cluster().FullStatus,
		Targets:    m.delivery.Targets,
		Perform:    performer{n.server, func() *operations.Manager { return m.ops }, micros}.perform,
		Tracer:     n.tracer,
		Events:     m.events,
		UnixMicros: micros,
		Logger:     log,
		Founders:   n.cfg.BootstrapExpect,
	})
	m.space = maintenance.NewSpaceMonitor(maintenance.SpaceConfig{
		Node:      self,
		Engine:    n.disk.Engine,
		Reserve:   n.reserve,
		Store:     m.store,
		Shortages: m.router.Shortages(),
		Logger:    log,
	})
	m.inspector = n.newInspector(m)
	m.problems = inspect.NewCounter(m.inspector)
	m.console = n.newConsole(m)
	m.maintenance, err = maintenance.New(maintenance.Config{
		Identity:   n.disk.Identity(),
		Engine:     n.disk.Engine,
		Quota:      n.cfg.QuotaBytes,
		Retention:  n.cfg.Retention,
		OwnHistory: n.cfg.OwnHistory,
		StoreDir:   n.cfg.StoreDir,
		SealKey:    n.creds.SealKey,
		Version:    n.cfg.Version,
		UnixMicros: micros,
		Logger:     log,
	}, m.store, m.router, m.members)
	return err
}

// startMember connects the parts, starts them, and lets the server use them.
func (n *Node) startMember(m *member) error {
	assert.Debug(n.member.Load() == nil, "the parts of the node start twice")
	// Publish m last, so that Stop does not stop parts that are still being started.
	defer n.member.Store(m)
	observer, symptoms := newEventObserver(m.events), newSymptoms(n, m)
	// Callbacks from lower layers to higher ones. They are registered here, because all parts must exist first.
	m.transport.Handle(&transport.Handlers{
		Raft:      m.store.HandleRaft,
		Support:   m.store.HandleSupport,
		Snapshots: m.store.HandleSnapshot,
		Requests:  m.router.ServeRequests,
		Address:   n.registry.LearnAddress,
		Peers:     []transport.PeerObserver{m.store, m.ranges, observer, symptoms},
		Logger:    n.cfg.Logger,
	})
	m.store.Observe(store.Observers{
		Replicas: []store.ReplicaObserver{
			m.router, m.members, m.leases, m.shards, m.ranges, m.placement, m.ops, n.http, observer, symptoms,
		},
		Applies: []store.ApplyObserver{
			m.members, m.authority, m.leases, m.shards, m.ranges, m.placement, m.ops, m.space,
		},
		Events: m.watches, Gossip: m.members, Hibernated: m.router, Support: m.router, Silence: m.shards,
		Transfers: m.leases,
	})
	n.registry.OnChange(m.placement.OnNodesChanged)
	n.registry.OnChange(m.vault.Wake)
	m.shards.Observe(m.ranges)
	m.shards.ReshardWith(m.ranges)
	m.shards.LeadAfter(m.delivery.Ready())
	m.members.CarryRollouts(m.delivery, m.ops)
	nodepb.RegisterMembershipServer(m.transport, m.members)
	nodepb.RegisterRangesServer(m.transport, m.ranges)
	nodepb.RegisterSchedulerServer(m.transport, m.placement)
	nodepb.RegisterLeasesServer(m.transport, m.leases)
	nodepb.RegisterReplicasServer(m.transport, m.maintenance)
	nodepb.RegisterShardsServer(m.transport, m.shards)
	clusterpb.RegisterSignerServer(m.transport, m.authority)
	clusterpb.RegisterEnforcementServer(m.transport, m.users)
	clusterpb.RegisterVaultPeerServer(m.transport, m.vault)
	clusterpb.RegisterDeclarationsPeerServer(m.transport, m.declarations)
	clusterpb.RegisterDrillsPeerServer(m.transport, m.drills)
	n.guard.RecordEvents(m.events.Record)
	n.faults.store.Store(m.store)
	if err := m.store.Start(m.transport); err != nil {
		return err
	}
	for _, view := range m.store.Views() {
		m.router.Learn(view.Descriptor)
	}
	for _, part := range []interface{ Start() }{
		m.events, m.router, m.space, m.watches, m.leases, m.shards, m.ranges, m.members,
		m.authority, m.users, m.maintenance, m.placement, m.delivery, m.vault,
	} {
		part.Start()
	}
	// Serve other nodes only after the store has started. Until then the store would report its replicas as absent.
	m.transport.Serve(n.server.LateRegistrar())
	clusterpb.RegisterTrustServer(n.server.LateRegistrar(), trustService{m.authority, m.users, n.ctx})
	clusterpb.RegisterVaultServer(n.server.LateRegistrar(), m.vault)
	clusterpb.RegisterDeclarationsServer(n.server.LateRegistrar(), m.declarations)
	clusterpb.RegisterDrillsServer(n.server.LateRegistrar(), m.drills)
	n.server.Provide(service.Parts{
		Router:      m.router,
		Leases:      m.leases,
		Watches:     m.watches,
		Keyspaces:   m.ranges.Keyspaces(),
		Members:     tokenMembers{m.members, m.authority},
		Maintenance: m.maintenance,
		Operations:  m.ops,
		Store:       nodeStore{m.store, m, n.disk},
		Shards:      m.shards,
		Routes:      m.routes,
		Events:      m.events,
		Users:       m.users,
		Delivery:    m.delivery,
		Inspector:   m.inspector,
		Console:     m.console,
		SyncVault:   m.vault.SyncReaders,
		RoundTrip:   m.store.RoundTrip,
		Distance:    m.store.Distance,
		Bundle:      n.bundleFiles(m),
		Warnings: []func() []*clusterpb.Warning{
			m.maintenance.Divergences.Warnings,
			m.maintenance.Schedule.Warnings,
			m.space.Warnings,
			n.creds.Warnings,
			symptoms.warnings,
		},
	})
	m.ops.Start() // after Provide, because it asks the server for the status of the cluster
	m.problems.Start()
	m.console.Start()
	return nil
}

// watchRoutes implements agentclient.RouteSource.
func (m *member) watchRoutes(ctx context.Context, req *clusterpb.WatchRoutesRequest, send func([]byte) error) error {
	return m.routes.Watch(ctx, req, func(part routefeed.Message) error { return send(part) })
}
