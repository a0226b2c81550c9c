// Package console serves the web console: its files, and one stream with the state of the cluster and the last hour of
// its changes (docs/design/observability.md). The pages are in the directory web, and call the REST API for everything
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

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/raftgroup"
)

// Config configures a Console. All fields are required.
type Config struct {
	Node      base.NodeID
	Path      string // the file with the history
	Inspector *inspect.Inspector
	Store     Store
	// Targets returns the rollout targets that this node last received from the leader of `sys`, or nil.
	Targets    func() *metapb.Targets
	UnixMicros func() int64
	Logger     *slog.Logger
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
