// Package console serves the web console: its files, and one stream with the state of the cluster and the last hour of
// its changes (docs/rfc/0016-console.md). The pages are in the directory web, and call the REST API for everything
// else.
//
// One goroutine computes the view and encodes its changes, however many pages are open. While no page is open, it reads
// only this node's memory and replicas, every ten seconds.
package console

import (
	"context"
	"log/slog"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// Config configures a Console. All fields are required.
type Config struct {
	Node   base.NodeID
	Path   string // the file with the history
	Router Router
	Store  Store
	// Members returns the nodes and their health from this node's memory.
	Members func() *clusterpb.ListNodesResponse
	// Targets returns the rollout targets that this node last received from the leader of `sys`, or nil.
	Targets func() *metapb.Targets
	// AskAll sends a request to all nodes, and returns the responses and the error messages, both by node ID.
	AskAll func(
		context.Context, *clusterpb.NodeStatusRequest,
	) (map[uint64]*clusterpb.NodeStatusResponse, map[uint64]string)
	// Explain asks the scheduler of a range to explain the range's placement.
	Explain    func(ctx context.Context, id base.RangeID, from base.NodeID) (*metapb.Explanation, base.NodeID, error)
	UnixMicros func() int64
	Logger     *slog.Logger
}

// Router reads Cairn's own keyspaces. router.Router implements it.
type Router interface {
	sysrecords.Reader
	Page(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (resp *pb.RangeResponse, next []byte, err error)
	Where(ks base.KeyspaceID, key []byte) router.Location
}

// Store reports on this node's replicas. store.Store implements it.
type Store interface {
	State(base.RangeID) (raftgroup.StateChange, bool)
	SupportEntries() []*clusterpb.SupportEntry
}

// Console monitors the cluster, and streams its view. It is safe for concurrent use.
type Console struct {
	cfg     Config
	history *history
	opened  chan struct{} // capacity 1; wakes the sampler for the first stream
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu         sync.Mutex
	streams    int
	lastClosed time.Time // end of the latest stream
}

// New returns a console. Its view stays empty until Start.
func New(cfg Config) *Console {
	c := &Console{cfg: cfg, history: newHistory(), opened: make(chan struct{}, 1)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Start starts monitoring the cluster.
func (c *Console) Start() {
	s := &sampler{Console: c, last: &sample{}, survey: &survey{}}
	c.running.Go(func() { s.run(c.ctx) })
}

// Stop returns when the console no longer uses the node.
func (c *Console) Stop() {
	c.cancel()
	c.running.Wait()
}

// trackStream counts a page's stream as open until the returned function is called.
func (c *Console) trackStream() (done func()) {
	wake := !c.hasViewers()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.streams++
	if wake {
		select {
		case c.opened <- struct{}{}:
		default:
		}
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.streams, c.lastClosed = c.streams-1, time.Now()
	}
}

// hasViewers reports whether a page is open, or was closed less than linger ago.
func (c *Console) hasViewers() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.streams > 0 || time.Since(c.lastClosed) < linger
}

func (c *Console) now() time.Time { return time.UnixMicro(c.cfg.UnixMicros()) }
