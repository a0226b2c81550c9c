package inspect

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// Counter counts the problems of the cluster for the metric cairn_problems. It is safe for concurrent use.
//
// A scrape must not wait for other nodes, so it gets the last counts, and requests new ones for the next scrape. A node
// that is not scraped therefore sends nothing. If every node asked all others, the cost would grow with the square of
// the cluster's size. So only the leader of `sys` counts or, while there is none, the nodes with a replica of `sys`.
type Counter struct {
	inspector *Inspector
	wanted    chan struct{} // capacity 1
	last      atomic.Pointer[Counts]
	ctx       context.Context
	cancel    context.CancelFunc
	running   sync.WaitGroup
}

// Counts is what an inspection contributes to the metrics.
type Counts struct {
	Problems map[clusterpb.ProblemKind]int
	Promises []*clusterpb.Promise
	Drills   []diagnosis.LastDrill
	taken    time.Time
}

// NewCounter returns a counter. It has no counts until Start.
func NewCounter(in *Inspector) *Counter {
	c := &Counter{inspector: in, wanted: make(chan struct{}, 1)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Start starts to serve the requests of Scrape.
func (c *Counter) Start() { c.running.Go(c.run) }

// Stop returns when the counter no longer uses the node.
func (c *Counter) Stop() {
	c.cancel()
	c.running.Wait()
}

// Scrape returns the last counts, and requests new ones. It never blocks. The result must not be modified. Its fields
// are nil if this node has no recent counts, which does not mean that there are no problems.
func (c *Counter) Scrape() Counts {
	select {
	case c.wanted <- struct{}{}:
	default:
	}
	if last := c.last.Load(); last != nil && time.Since(last.taken) < maxCountAge {
		return *last
	}
	return Counts{}
}

func (c *Counter) run() {
	for {
		select {
		case <-c.wanted:
		case <-c.ctx.Done():
			return
		}
		if !c.isResponsible() {
			c.last.Store(nil)
			continue
		}
		r := c.inspector.Inspect(c.ctx, Request{Problems: true})
		byKind := map[clusterpb.ProblemKind]int{}
		for _, p := range r.Cluster.Status.Diagnosis.Problems {
			byKind[p.Kind]++
		}
		c.last.Store(&Counts{
			Problems: byKind,
			Promises: r.Cluster.Status.Diagnosis.Promises,
			Drills:   r.Cluster.Records.LastDrills(),
			taken:    time.Now(),
		})
		pause := countInterval + time.Duration(len(r.Nodes))*countPerNode
		for _, p := range r.Cluster.Status.Diagnosis.Promises { // each node visits its copies
			pause += time.Duration(p.Shards) * countPerRange
		}
		select {
		case <-time.After(pause):
		case <-c.ctx.Done():
			return
		}
	}
}

func (c *Counter) isResponsible() bool {
	cfg := &c.inspector.cfg
	if _, reporter, age := cfg.Members.Health(); reporter != 0 && age <= MaxHealthAge {
		return uint64(reporter) == cfg.Self.OwnRecord().NodeId
	}
	return cfg.Router.Where(base.KeyspaceSys, nil).Local
}
