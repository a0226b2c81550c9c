package client

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// A watch needs many seconds to notice that its node is silent, is cut off, or cannot write. A majorityWatch does not
// have to notice that. It runs the same watch on a majority of the range's voters, and takes each revision from the
// first one that sends it. Any two majorities overlap, so one of the watched voters is among those that have committed
// the revision. No timer is involved, and an idle watch sends nothing.

// majorityWatch assigns a different node to each of several equal watches.
type majorityWatch struct {
	kv   KV
	span Span

	mu          sync.Mutex
	taken       map[string]bool // the addresses that the watches use, or are connecting to
	next        int64           // the next revision to return to the caller
	refreshedAt instant         // when the route was last read
}

// watchResult is what one of the watches has yielded.
type watchResult struct {
	update Update
	err    error
}

// errNoFreeVoter makes one of the watches wait, while another one delivers the updates.
var errNoFreeVoter = &Unavailable{Cause: errors.New("no further voter is reachable")}

// watchMajority is like Watch, but the failure of a minority of the voters delays no update. o.From is required.
func (k KV) watchMajority(ctx context.Context, o WatchOptions) iter.Seq2[Update, error] {
	assert.Debug(o.From > 0, "the watches on a majority start at different revisions")
	return func(yield func(Update, error) bool) {
		var wg sync.WaitGroup
		defer wg.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		m := &majorityWatch{kv: k, span: o.Span, taken: map[string]bool{}, next: o.From}
		if len(m.voters().Replicas) == 0 {
			m.refreshRoute(ctx)
		}
		results := make(chan watchResult)
		for range max(minMajorityWatches, len(m.voters().Replicas)/2+1) {
			wg.Go(func() { m.run(ctx, o, results) })
		}
		for {
			var r watchResult
			select {
			case r = <-results:
			case <-ctx.Done():
				r.err = ctx.Err()
			}
			if r.err != nil {
				yield(Update{}, r.err)
				return
			}
			if m.advance(r.update.Revision) && !yield(r.update, nil) {
				return
			}
		}
	}
}

// run runs one of the watches. If that watch falls behind a compaction while another one has passed it, it restarts.
func (m *majorityWatch) run(ctx context.Context, o WatchOptions, results chan<- watchResult) {
	send := func(u Update, err error) bool {
		select {
		case results <- watchResult{u, err}:
			return true
		case <-ctx.Done():
			return false
		}
	}
	for {
		w := newWatcher(m.kv, o)
		w.majority = m
		err := w.run(ctx, send)
		m.mu.Lock()
		o.From = m.next
		m.mu.Unlock()
		if compacted, ok := errors.AsType[*Compacted](err); !ok || o.From < compacted.Revision {
			send(Update{}, err)
			return
		}
		pause(ctx, base.ReconnectMin)
	}
}

// advance reports whether a revision is new. Each watch yields all revisions in order, so none is skipped.
func (m *majorityWatch) advance(revision int64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	isNew := revision >= m.next
	m.next = max(m.next, revision+1)
	return isNew
}

// pickConn returns a connection to a node that no other watch uses, preferably not to lastAddr. If the client reaches
// no voter, for example because it is behind a proxy, one watch uses any node. The caller must release the connection,
// and call free when the watch leaves the node.
func (m *majorityWatch) pickConn(ctx context.Context, lastAddr string) (*conn, error) {
	c := m.kv.client
	if n := m.pickVoter(ctx, lastAddr); n != nil {
		return n, nil
	}
	m.mu.Lock()
	hasOthers, isRouteOld := len(m.taken) > 0, since(m.refreshedAt) >= votersRefreshInterval
	m.mu.Unlock()
	if hasOthers {
		if isRouteOld {
			m.refreshRoute(ctx)
		}
		return nil, errNoFreeVoter
	}
	n, err := c.pickConn(ctx, location{}, lastAddr)
	if err == nil && !m.take(n.addr) {
		c.conns.release(n)
		return nil, errNoFreeVoter
	}
	return n, err
}

// pickVoter returns nil if it cannot connect to a free voter within the dial timeout.
func (m *majorityWatch) pickVoter(ctx context.Context, lastAddr string) *conn {
	c := m.kv.client
	ctx, cancel := context.WithTimeout(ctx, c.cfg.DialTimeout)
	defer cancel()
	addrs := c.routes.replicas(m.voters())
	shuffle(addrs)
	if i := slices.Index(addrs, lastAddr); i >= 0 {
		addrs = append(slices.Delete(addrs, i, i+1), lastAddr)
	}
	for _, addr := range addrs {
		if !m.take(addr) {
			continue
		}
		if n, err := c.conns.acquire(addr); err == nil {
			if n.readyOrConnect() || !n.down.Load() && n.wait(ctx) {
				return n
			}
			c.conns.release(n)
		}
		m.free(addr)
	}
	return nil
}

// take reserves an address, and reports whether it was free.
func (m *majorityWatch) take(addr string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	wasFree := !m.taken[addr]
	m.taken[addr] = true
	return wasFree
}

// free ends a reservation. m may be nil.
func (m *majorityWatch) free(addr string) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.taken, addr)
}

// refreshRoute reads a key, because only the response to a request names the range's voters.
func (m *majorityWatch) refreshRoute(ctx context.Context) {
	m.mu.Lock()
	m.refreshedAt = now()
	m.mu.Unlock()
	first := Span{Start: m.span.Start, End: m.span.Start + "\x00"}
	_, _ = m.kv.GetRange(ctx, Query{Span: first, KeysOnly: true, Stale: true}) // the watches also work without a route
}

// voters returns the cached descriptor of the range without its learners.
func (m *majorityWatch) voters() *metapb.RangeDescriptor {
	key, _ := m.span.wire()
	replicas := slices.Clone(m.kv.client.routes.find(m.kv.keyspace, key).Range.GetReplicas())
	isLearner := func(r *metapb.Replica) bool { return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER }
	return &metapb.RangeDescriptor{Replicas: slices.DeleteFunc(replicas, isLearner)}
}
