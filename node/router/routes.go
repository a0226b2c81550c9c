package router

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/route"
)

// routes is the node's descriptor cache. Its sources are local replicas, errors of other nodes, and lookups.
type routes struct {
	mu       sync.Mutex
	cache    *route.Cache
	subsumed map[base.RangeID]subsumedRange // ranges that were subsumed by others
	// terms holds the highest Raft terms that other nodes have reported for ranges without a local replica.
	terms map[base.RangeID]uint64
}

// subsumedRange is the keyspace and start key of a subsumed range.
type subsumedRange struct {
	keyspace base.KeyspaceID
	start    []byte
}

func newRoutes() *routes {
	return &routes{
		cache:    route.NewCache(base.MaxCachedDescriptors),
		subsumed: make(map[base.RangeID]subsumedRange),
		terms:    make(map[base.RangeID]uint64),
	}
}

func (r *routes) find(ks base.KeyspaceID, key []byte) *metapb.RangeDescriptor {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cache.Find(ks, key)
}

// byID returns the cached descriptor of a range, or nil.
func (r *routes) byID(id base.RangeID) *metapb.RangeDescriptor {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cache.ByID(id)
}

// replacement returns what to use for a range without a local replica: its cached descriptor, or that of the range that
// has subsumed it.
func (r *routes) replacement(id base.RangeID) []*metapb.RangeDescriptor {
	r.mu.Lock()
	defer r.mu.Unlock()
	d := r.cache.ByID(id)
	if t, ok := r.subsumed[id]; ok {
		d = r.cache.Find(t.keyspace, t.start)
	}
	if d == nil {
		return nil
	}
	return []*metapb.RangeDescriptor{d}
}

// recordSubsumed records that a range was subsumed by another one, whose descriptor is cached or will be soon.
func (r *routes) recordSubsumed(d *metapb.RangeDescriptor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.subsumed) >= maxSubsumedRanges {
		clear(r.subsumed) // a lookup in the index finds the same information
	}
	r.subsumed[base.RangeID(d.RangeId)] = subsumedRange{base.KeyspaceID(d.KeyspaceId), d.Start}
	r.cache.Drop(d)
}

func (r *routes) withNeighbours(refusal []*metapb.RangeDescriptor) []*metapb.RangeDescriptor {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cache.WithNeighbors(refusal)
}

func (r *routes) learn(ds ...*metapb.RangeDescriptor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, d := range ds {
		r.cache.Put(d)
	}
}

// Learn caches descriptors received from other nodes.
func (r *Router) Learn(ds ...*metapb.RangeDescriptor) { r.routes.learn(ds...) }

// Forget removes a descriptor from the cache.
func (r *Router) Forget(d *metapb.RangeDescriptor) {
	r.routes.mu.Lock()
	defer r.routes.mu.Unlock()
	r.routes.cache.Drop(d)
}

// Root returns the root range's descriptor, from the cache if possible.
func (r *Router) Root(ctx context.Context) (*metapb.RangeDescriptor, error) {
	return r.findDescriptor(ctx, base.KeyspaceRoot, nil)
}

// Location is what this node knows of the place of a key, without asking others.
type Location struct {
	Range  *metapb.RangeDescriptor // cached; nil if unknown
	Local  bool                    // this node has a replica of the range
	Leader base.NodeID             // known to the local replica; 0 if there is none
}

// Where returns the location of a key. It does not block.
func (r *Router) Where(ks base.KeyspaceID, key []byte) Location {
	w := Location{Range: r.routes.find(ks, key)}
	if w.Range == nil {
		return w
	}
	id := base.RangeID(w.Range.RangeId)
	w.Local = r.store.Has(id)
	if w.Local {
		st, _ := r.store.State(id)
		w.Leader = st.LeaderNode
	}
	return w
}

// recordTerm records a reported Raft term of a range, unless a higher term is known.
func (r *routes) recordTerm(id base.RangeID, heard uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if heard > r.terms[id] {
		if len(r.terms) >= base.MaxCachedDescriptors {
			clear(r.terms) // later responses report them again
		}
		r.terms[id] = heard
	}
}

// highestTerm returns the highest reported Raft term of a range, or 0.
func (r *routes) highestTerm(id base.RangeID) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.terms[id]
}

// Term returns the Raft term of the keyspace's first range, as known by the local replica or, without one, as reported
// by other nodes; 0 if unknown.
func (r *Router) Term(ks base.KeyspaceID) uint64 {
	desc := r.routes.find(ks, nil)
	if desc == nil {
		return 0
	}
	if st, ok := r.store.State(base.RangeID(desc.RangeId)); ok {
		return st.Term
	}
	return r.routes.highestTerm(base.RangeID(desc.RangeId))
}

// findDescriptor returns the range that holds a key, from the cache or with at most three reads of the index.
func (r *Router) findDescriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error) {
	if desc := r.routes.find(ks, key); desc != nil {
		return desc, nil
	}
	return r.runLookup(ctx, route.NewLookup(r.routes.cache, ks, key))
}

// refreshRoute refreshes a route in the background, because no node that it names leads the range. A newer descriptor
// wakes the waiting requests.
func (r *Router) refreshRoute(d *metapb.RangeDescriptor, key []byte) {
	r.spawn(func() { r.findNewerRoute(d, key) })
}

// findNewerRoute asks the index for a newer descriptor than d, and reports whether it has found one.
func (r *Router) findNewerRoute(d *metapb.RangeDescriptor, key []byte) bool {
	ctx, cancel := context.WithTimeout(r.ctx, route.RefreshAfter)
	defer cancel()
	if _, err := r.runLookup(ctx, route.NewRefresh(r.routes.cache, d, key)); err != nil {
		return false
	}
	r.wake()
	return true
}

// runLookup executes the steps of a lookup.
func (r *Router) runLookup(ctx context.Context, lookup *route.Lookup) (*metapb.RangeDescriptor, error) {
	for {
		r.routes.mu.Lock()
		q := lookup.Next()
		r.routes.mu.Unlock()
		var found []*metapb.RangeDescriptor
		var err error
		switch {
		case q.Found != nil:
			return q.Found, nil
		case q.Failed != nil:
			return nil, q.Failed
		case q.Root:
			found, err = r.askRoot(ctx)
		default:
			found, err = r.readIndex(ctx, q.Index)
		}
		var (
			moved      *base.RangeMoved
			notLeader  *base.NotLeader
			staleRoute bool
		)
		r.routes.mu.Lock()
		switch {
		case err == nil:
			lookup.Learn(found...)
		case errors.As(err, &moved):
			lookup.Moved(moved.Descriptors...)
			err = nil
		case errors.As(err, &notLeader):
			staleRoute = lookup.NoLeader(r.store.Now())
		}
		r.routes.mu.Unlock()
		switch {
		case staleRoute && lookup.IsRefresh():
			// A request retries its own lookup, but a failed refresh is repeated only after route.RefreshAfter. So a
			// refresh waits for the new route to the index.
			if r.findNewerRoute(q.Index.Range, q.Index.Start) {
				continue
			}
		case staleRoute:
			r.refreshRoute(q.Index.Range, q.Index.Start)
		}
		if err != nil {
			return nil, err
		}
	}
}

// askRoot asks the other nodes for the descriptor of the root range. A node without a replica of root refuses the
// request, but its error includes the descriptor that it has cached. That one may stay stale permanently, so each call
// continues after the node that was asked last.
func (r *Router) askRoot(ctx context.Context) ([]*metapb.RangeDescriptor, error) {
	nodes, first := r.nodes.Nodes(), int(r.nextForRoot.Load())
	for i := range nodes {
		at := (first + i) % len(nodes)
		n := nodes[at]
		if base.NodeID(n.NodeId) == r.cfg.Node || liveness.IsFinal(n.State) {
			continue
		}
		r.nextForRoot.Store(int64(at + 1))
		root := &metapb.RangeDescriptor{}
		err := r.stream(base.NodeID(n.NodeId)).call(ctx, base.RangeRoot,
			kvpb.RequestKind_REQUEST_KIND_DESCRIPTOR, nil, root)
		var moved *base.RangeMoved
		switch {
		case err == nil:
			return []*metapb.RangeDescriptor{root}, nil
		case errors.As(err, &moved) && len(moved.Descriptors) > 0:
			return moved.Descriptors, nil
		case ctx.Err() != nil:
			return nil, ctx.Err()
		}
	}
	return nil, &route.NoRange{Keyspace: base.KeyspaceRoot, Asked: 1} // no node responded: retryable
}

// readIndex reads an index entry from the range that holds it. It tries each node of the range once; the lookup handles
// errors.
func (r *Router) readIndex(ctx context.Context, q *route.IndexRead) ([]*metapb.RangeDescriptor, error) {
	req := &pb.RangeRequest{Key: q.Start, RangeEnd: q.End, Limit: 1}
	var last error
	local := r.localReplica(base.RangeID(q.Range.RangeId))
	for _, node := range route.Order(q.Range, local) {
		if node == local.Node && !local.Initialized {
			return nil, r.Absent(base.RangeID(q.Range.RangeId))
		}
		resp := &pb.RangeResponse{}
		err := r.readAt(ctx, target{q.Range, base.RangeID(q.Range.RangeId), node}, req, resp)
		var moved *base.RangeMoved
		if err == nil {
			r.outages.recordEnd(base.RangeID(q.Range.RangeId))
		}
		if errors.As(err, &moved) || err == nil && len(resp.Kvs) == 0 {
			return nil, err
		}
		if err != nil {
			last = err
			continue
		}
		found := &metapb.RangeDescriptor{}
		if err := proto.Unmarshal(resp.Kvs[0].Value, found); err != nil {
			return nil, &base.Corruption{Where: fmt.Sprintf("index entry %q", resp.Kvs[0].Key), Cause: err}
		}
		return []*metapb.RangeDescriptor{found}, nil
	}
	return nil, last
}

// Descriptor returns the descriptor of the range that holds a key, from a replica that has applied everything
// committed.
func (r *Router) Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error) {
	if ks < base.KeyspaceDefault && StaleAllowed(ctx) {
		if d := r.routes.find(ks, key); d != nil {
			return d, nil
		}
	}
	var out *metapb.RangeDescriptor
	err := r.withRetries(ctx, ks, key, func(to target) error {
		// Allocate a descriptor for each attempt, because the cache or a replica may refer to the previous one.
		out = &metapb.RangeDescriptor{}
		if to.node == r.cfg.Node {
			found, err := r.descriptorHere(ctx, to.id)
			if err != nil {
				return err
			}
			out = found.(*metapb.RangeDescriptor)
		} else {
			err := r.stream(to.node).call(ctx, to.id, kvpb.RequestKind_REQUEST_KIND_DESCRIPTOR, nil, out)
			if err != nil {
				return err
			}
		}
		if !desc.Contains(out, ks, key) {
			return &base.RangeMoved{Range: to.id, Descriptors: r.routes.withNeighbours([]*metapb.RangeDescriptor{out})}
		}
		return nil
	})
	return out, err
}

// CanSplit reports whether the ranges of a keyspace may split. A keyspace that was created with a single range may have
// been converted to a sharded keyspace since. So CanSplit asks its first range, unless the cache shows the conversion.
func (r *Router) CanSplit(ctx context.Context, ks base.KeyspaceID) (bool, error) {
	if !ks.Single() {
		return ks.CanSplit(), nil
	}
	if desc.CanSplit(r.routes.find(ks, nil)) {
		return true, nil
	}
	d, err := r.Descriptor(ctx, ks, nil)
	return err == nil && desc.CanSplit(d), err
}

func (r *Router) descriptorHere(ctx context.Context, id base.RangeID) (proto.Message, error) {
	if err := r.store.AwaitRead(ctx, id); err != nil {
		return nil, err
	}
	v := r.store.View(id)
	if v == nil {
		return nil, &base.RangeMoved{Range: id}
	}
	return v.Descriptor, nil
}
