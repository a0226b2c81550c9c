package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/logqueue"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/server"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/shard/hosts"
	"github.com/cairndb/cairn/transport"
)

// Node is a node of a cluster. New validates the configuration, and Start opens the store and serves. Ready is closed
// when the node has joined its cluster and serves clients. Stop shuts it down. Fatal reports an error after which the
// node serves nothing.
type Node struct {
	cfg               Config
	log               *logqueue.Handler // the queue behind cfg.Logger
	hosts             *hosts.Resolver
	listener          net.Listener
	adminListener     net.Listener   // nil on an insecure node
	keyspaceListeners []net.Listener // one per entry of Config.ListenKeyspace
	keyspaceByPort    map[int]string // keyspaces of these listeners, by port

	engine    *engine.Pebble
	reserve   *engine.Reserve
	disk      *store.Disk
	lockedAt  base.Instant // when this process locked the store; the previous process had ended by then
	diskBytes uint64       // size of the store's file system at the start; 0 if unknown
	registry  *membership.Registry
	creds     *authn.Credentials
	joiner    *membership.Joiner
	guard     *authz.Guard
	budget    *memory.Budget
	tracer    *tracing.Tracer // nil: tracing is off
	server    *server.Server
	http      *server.HTTPHandler
	faults    *faults                // injects disk and clock faults in tests
	clock     *membership.Clock      // the source of all times that the node stores or enforces
	member    atomic.Pointer[member] // nil until all parts are started

	serving     chan struct{} // closed when the node first serves
	servingOnce sync.Once
	ready       chan struct{}
	unready     atomic.Pointer[error] // the latest result of tryPrepareOwners
	stopping    atomic.Bool
	fatal       chan error
	fatalOnce   sync.Once

	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// New returns a node with a validated configuration. It opens nothing.
func New(cfg Config) (*Node, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	log := logqueue.New(cfg.Logger.Handler())
	cfg.Logger = slog.New(log)
	n := &Node{
		cfg: cfg, log: log, faults: newFaults(&cfg), hosts: hosts.Open(filepath.Join(cfg.StoreDir, hostsDir)),
		serving: make(chan struct{}), ready: make(chan struct{}), fatal: make(chan error, 1),
	}
	n.clock = membership.NewClock(n.faults.unixMicros, n.faults.clock)
	n.budget = memory.NewBudget(cfg.Memory)
	n.guard = authz.NewGuard(cfg.Logger, n.clock.UnixMicros)
	n.ctx, n.cancel = context.WithCancel(context.Background())
	return n, nil
}

// Start opens the store, and returns when the listener accepts connections. The node then joins its cluster in the
// background. Until it has, it answers only health checks, Identity, Init and Consent, and Ready stays open.
func (n *Node) Start(ctx context.Context) error {
	// Listen first: a second process with the same address must not touch the store.
	if err := n.listen(ctx); err != nil {
		n.closeListeners()
		return err
	}
	if err := n.open(ctx); err != nil {
		n.closeListeners()
		n.log.Flush()
		return err
	}
	// A storage agent may still act on a lease that the previous process lent to it, so the store requests no support
	// for MaxLoan. Without support the node would lose any leadership that it was given, so it serves no connection
	// until then.
	usesAgent := func(g shards.Group) bool { return g.Storage == nil && g.Raft == nil }
	if n.disk.Incarnation() > 1 && slices.ContainsFunc(n.cfg.Shards, usesAgent) {
		<-time.After(n.lockedAt.Add(leadership.MaxLoan).Sub(n.faults.clock()))
	}
	n.running.Go(func() { n.creds.Run(n.ctx) })
	n.running.Go(n.awaitReady)
	n.running.Go(n.checkFiles)
	n.running.Go(n.refreshAddresses)
	for _, l := range n.listeners() {
		n.running.Go(func() {
			if err := n.server.Serve(l); err != nil && n.ctx.Err() == nil {
				n.fail(fmt.Errorf("the server on %s ended: %w", l.Addr(), err))
			}
		})
	}
	n.running.Go(func() {
		if err := n.run(); err != nil && n.ctx.Err() == nil {
			n.fail(err)
		}
	})
	return nil
}

// open opens the store, and creates the parts that serve before the node has joined a cluster.
func (n *Node) open(ctx context.Context) (err error) {
	if err := os.MkdirAll(n.cfg.StoreDir, 0o755); err != nil {
		return fmt.Errorf("cannot create the store directory: %w", err)
	}
	n.reserve = engine.NewReserve(n.cfg.StoreDir)
	eng, err := engine.OpenPebble(engine.PebbleConfig{
		Dir:        n.cfg.StoreDir,
		CacheBytes: min(engine.BlockCacheBytes, int64(n.cfg.Memory/blockCacheFraction)),
		Logger:     n.cfg.Logger,
		OnFatal:    n.fail,
		Reserve:    n.reserve,
		Faults:     n.faults.disk,
	})
	if err != nil {
		return fmt.Errorf("cannot open the store in %s: %w", n.cfg.StoreDir, err)
	}
	defer func() {
		if err != nil {
			eng.Close()
		}
	}()
	n.engine, n.lockedAt = eng, n.faults.clock()
	n.budget.Requests().PauseWhile(eng.CompactionsLag)
	disk, _ := platform.DiskOf(n.cfg.StoreDir) // a size of 0 means unknown
	n.diskBytes = disk.Total
	if err := maintenance.CheckStoreVersion(eng); err != nil {
		return fmt.Errorf("the store in %s: %w", n.cfg.StoreDir, err)
	}
	n.disk, err = store.OpenDisk(eng)
	if err != nil {
		return fmt.Errorf("the store in %s: %w", n.cfg.StoreDir, err)
	}
	if err := n.disk.CheckRelease(n.cfg.Version); err != nil {
		return fmt.Errorf("the store in %s: %w", n.cfg.StoreDir, err)
	}
	n.registry, err = membership.OpenRegistry(eng, n.cfg.Logger)
	if err != nil {
		return fmt.Errorf("the store in %s: %w", n.cfg.StoreDir, err)
	}
	if err := n.openCredentials(); err != nil {
		return err
	}
	n.joiner, err = membership.NewJoiner(membership.JoinConfig{
		Store:         n.disk,
		Self:          n.ownRecord(),
		Lineage:       n.disk.Lineage(),
		Addresses:     n.cfg.Join,
		Expect:        n.cfg.BootstrapExpect,
		ReplaceLost:   n.cfg.ReplaceLost || n.cfg.isDisposable() && n.disk.Node() == 0,
		LostNode:      n.cfg.LostNode,
		OnMemberFound: n.onNodeFound,
		Dial:          n.dialMembers(),
		Logger:        n.cfg.Logger,
		UnixMicros:    n.faults.unixMicros,
	})
	if err != nil {
		return err
	}
	if err := n.joiner.CheckOlderNodesStopped(ctx, n.registry.Nodes()); err != nil {
		return err
	}
	n.tracer, err = tracing.New(n.cfg.Tracing, n.cfg.Advertise, n.cfg.Version, n.cfg.Logger)
	if err != nil {
		return err
	}
	n.server, err = server.NewServer(server.Config{
		Bootstrap:       bootstrap{n.joiner, n},
		Logger:          n.cfg.Logger,
		MaxRequestBytes: n.cfg.MaxRequestBytes,
		MaxTxnOps:       n.cfg.MaxTxnOps,
		KeyspaceByPort:  n.keyspaceByPort,
		Acceptor:        n.creds,
		Guard:           n.guard,
		Budget:          n.budget,
		Dial:            n.dialMembers(),
		ConnectionAge:   n.connectionAge(),
		Tracer:          n.tracer,
		UnixMicros:      n.faults.unixMicros,
		Leaving:         n.isLeaving,
		Preparing:       n.isPreparing,
		OnMemberCall:    n.joiner.OnMemberCall,
	})
	if err != nil {
		return err
	}
	n.registry.OnChange(n.server.UpdateHealth)
	n.server.Reserve(&nodepb.Transport_ServiceDesc, &nodepb.Membership_ServiceDesc,
		&nodepb.Ranges_ServiceDesc, &nodepb.Scheduler_ServiceDesc,
		&nodepb.Leases_ServiceDesc, &nodepb.Replicas_ServiceDesc,
		&nodepb.Shards_ServiceDesc, &clusterpb.Enforcement_ServiceDesc,
		&clusterpb.Trust_ServiceDesc, &clusterpb.Signer_ServiceDesc,
		&clusterpb.Vault_ServiceDesc, &clusterpb.VaultPeer_ServiceDesc,
		&clusterpb.Declarations_ServiceDesc, &clusterpb.DeclarationsPeer_ServiceDesc,
		&clusterpb.Drills_ServiceDesc, &clusterpb.DrillsPeer_ServiceDesc)
	nodepb.RegisterFaultsServer(n.server, n.faults)
	n.http, err = n.server.EnableHTTP(n.checkLiveness, server.MetricsHandler(n.readMetrics, n.cfg.Logger))
	if err != nil {
		n.server.Stop()
	}
	return err
}

// run waits until the node is in a cluster, then runs it as a member. Clients are served once the cluster has recorded
// this start (see membership.Fence for the exception); the node's replicas run before that.
func (n *Node) run() error {
	joined, err := n.joiner.Run(n.ctx) // returns at once if the store already belongs to a cluster
	if err != nil {
		return err
	}
	former, _ := n.registry.Address(n.disk.Node()) // this node's address before this start
	n.registry.Learn(joined.Nodes...)
	if err := n.joiner.CheckAlone(n.ctx, former); err != nil {
		return err
	}
	// The replicas write the formats of this version without a gate, so older releases must refuse the store.
	if err := n.disk.SetClusterVersion(base.VersionOldest); err != nil {
		return err
	}
	m, err := n.newMember()
	if err != nil {
		return err
	}
	if joined.Root != nil {
		m.router.Learn(joined.Root)
	}
	if err := n.startMember(m); err != nil {
		return err
	}
	m.members.Run(n.ctx) // announces this node now, and again whenever it was fenced
	return nil
}

// setServing starts or stops serving clients. The first call with true closes n.serving. Once the node is stopping,
// such calls are ignored.
func (n *Node) setServing(serving bool) {
	if serving && n.stopping.Load() {
		return
	}
	n.server.SetServing(serving)
	if serving {
		n.servingOnce.Do(func() { close(n.serving) })
	}
}

// isLeaving reports whether this node is being decommissioned, or has left.
func (n *Node) isLeaving() bool {
	state := n.registry.Record(n.disk.Node()).GetState()
	return state == metapb.NodeState_NODE_STATE_LEAVING || state == metapb.NodeState_NODE_STATE_LEFT
}

// awaitReady closes n.ready when the node serves, clients can verify its certificate, and its owners are prepared.
func (n *Node) awaitReady() {
	for _, event := range []<-chan struct{}{n.serving, n.creds.Certified()} {
		select {
		case <-event:
		case <-n.ctx.Done():
			return
		}
	}
	if n.prepareOwners() {
		n.server.UpdateHealth()
		close(n.ready)
	}
}

// checkFiles periodically checks that the store's files still exist, which an idle engine would not notice. It also
// restores the file with the node's credentials if that was deleted.
func (n *Node) checkFiles() {
	for {
		select {
		case <-periodic.After(n.disk.Node(), checkFilesInterval):
			if n.engine.CheckFiles() {
				n.creds.RestoreFile()
			}
		case <-n.ctx.Done():
			return
		}
	}
}

// Ready returns a channel that is closed when the node has joined its cluster and serves its APIs.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// NotMember returns why the node is not ready yet. Call it only after Start, and before Ready.
func (n *Node) NotMember() error {
	if err := n.unready.Load(); err != nil && *err != nil {
		return *err
	}
	return n.joiner.NotMember()
}

// Delivery returns the part that delivers configuration documents on this node. Call it only after Ready.
func (n *Node) Delivery() *configsync.Delivery { return n.member.Load().delivery }

// Fatal returns a channel that receives at most one error. After it the node serves nothing and should be stopped.
func (n *Node) Fatal() <-chan error { return n.fatal }

func (n *Node) fail(err error) {
	n.fatalOnce.Do(func() {
		// Flush the log first, because the receiver of the error may exit at once. Do that in a goroutine, because the
		// caller must not wait for the log.
		go func() {
			n.log.Flush()
			n.fatal <- err
		}()
	})
}

// Stop transfers leadership, drains requests, and closes the store. It waits for the hand-overs of shards until they
// have made no progress for Config.StopTimeout, and for a minute longer for asynchronous shards. Draining then takes
// at most StopTimeout; the remaining requests are cancelled, which is safe. Both end early with ctx. Stopping the parts
// may take another StopTimeout.
func (n *Node) Stop(ctx context.Context) error {
	defer n.log.Flush()
	defer n.tracer.Stop()
	n.stopping.Store(true)
	n.server.SetServing(false)
	m := n.member.Load()
	var skipped []base.RangeID // their shards still serve, so their leadership cannot move
	if m != nil {
		m.events.Record(&clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_HEALTH,
			Detail:  clusterpb.Detail_DETAIL_STOPPING,
			Message: "is stopping",
		})
		m.placement.Stop()
		m.ranges.Stop()
		skipped = m.shards.Drain(ctx, n.cfg.StopTimeout)
	}
	ctx, cancel := context.WithTimeout(ctx, n.cfg.StopTimeout)
	defer cancel()
	if m != nil {
		_ = m.shards.StopOwners(ctx) // before their ranges move; the second call below reports the error
		m.store.HandOver(ctx, skipped...)
		m.router.Drain(ctx)
	}
	n.cancel()
	stopServer(ctx, n.server)
	var ownersErr error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		n.running.Wait()
		if m := n.member.Load(); m != nil { // the parts may have been started just now
			for _, part := range []interface{ Stop() }{
				m.console, m.problems, m.space, m.placement, m.ranges, m.maintenance, m.users, m.authority, m.members,
				m.vault, m.ops, m.delivery, m.routes, m.watches, m.leases, m.shards, m.store, m.router, m.events,
			} {
				part.Stop()
			}
			m.passes.Close()
			m.transport.Close()
			ownersErr = m.shards.StopOwners(context.Background())
		}
	}()
	limit := time.NewTimer(n.cfg.StopTimeout)
	defer limit.Stop()
	select {
	case <-ended:
		return errors.Join(ownersErr, n.disk.Close())
	case <-limit.C:
		// After a disk error a write may never return. Synced data is safe, and the process is about to exit.
		return fmt.Errorf("the node's parts did not end within %s", n.cfg.StopTimeout)
	}
}

// stopServer drains requests until ctx ends, then cancels them.
func stopServer(ctx context.Context, s *server.Server) {
	done := make(chan struct{})
	go func() {
		s.GracefulStop()
		close(done)
	}()
	select {
	case <-done:
	case <-ctx.Done():
		s.Stop()
		<-done
	}
}

// checkLiveness returns an error if the store that this process opened can no longer be read, or if one of its loops is
// stuck.
func (n *Node) checkLiveness() error {
	if m := n.member.Load(); m != nil {
		if err := m.store.Stuck(); err != nil {
			return err
		}
	}
	id, err := store.ReadIdentity(n.disk.Engine)
	if err != nil {
		return fmt.Errorf("cannot read the store: %w", err)
	}
	if id == nil {
		return errors.New("the store has lost its identity")
	}
	return nil
}

// onNodeFound records the address of a node of this cluster, which the registry may lack or have wrong, and starts
// gossip with the node.
func (n *Node) onNodeFound(id *clusterpb.IdentityResponse) {
	node := base.NodeID(id.NodeId)
	if node == 0 || node == n.disk.Node() {
		return
	}
	n.registry.LearnAddress(node, base.Incarnation(id.Incarnation), id.Address)
	if m := n.member.Load(); m != nil {
		m.members.Meet(node)
	}
}

var _ grpc.ServiceRegistrar = (*transport.GRPC)(nil)
