package client

import (
	"strconv"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// routes caches keyspace IDs, range descriptors, leaders and node addresses. Entries may be stale. The cache is
// bounded, and responses restore what was evicted.
type routes struct {
	mu        sync.Mutex
	limit     int
	createdAt instant
	ranges    *route.Cache
	leaders   map[base.RangeID]base.NodeID
	names     map[string]base.KeyspaceID
	nodes     map[base.NodeID]string
}

func newRoutes(limit int) *routes {
	return &routes{
		limit: limit, createdAt: now(), ranges: route.NewCache(limit), leaders: make(map[base.RangeID]base.NodeID),
		names: make(map[string]base.KeyspaceID), nodes: make(map[base.NodeID]string),
	}
}

// location is the cached location of a key.
type location struct {
	Range  *metapb.RangeDescriptor // nil if unknown
	Leader base.NodeID             // 0 if unknown
	Addr   string                  // the leader's address; empty if unknown
}

// hint returns the value of base.RouteHeader. Without a leader's address, it claims generation 0. Otherwise a leader
// that received the request by chance would assume that the client knows everything, and omit its own address.
func (loc location) hint() string {
	generation := loc.Range.GetGeneration()
	if loc.Addr == "" {
		generation = 0
	}
	b := strconv.AppendUint(make([]byte, 0, 24), loc.Range.GetRangeId(), 10)
	return string(strconv.AppendUint(append(b, '.'), generation, 10))
}

func (r *routes) find(keyspace string, key []byte) (loc location) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ks, ok := r.names[keyspace]
	if !ok {
		return loc
	}
	loc.Range = r.ranges.Find(ks, key)
	if loc.Range != nil {
		loc.Leader = r.leaders[base.RangeID(loc.Range.RangeId)]
		loc.Addr = r.nodes[loc.Leader]
	}
	return loc
}

// replicas returns the known addresses of a range's replicas, voters first.
func (r *routes) replicas(d *metapb.RangeDescriptor) (out []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range route.Order(d, route.LocalReplica{}) {
		if a := r.nodes[n]; a != "" {
			out = append(out, a)
		}
	}
	return out
}

// anyNodes returns the addresses of up to n arbitrary nodes.
func (r *routes) anyNodes(n int) (out []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, a := range r.nodes {
		if len(out) == n {
			break
		}
		out = append(out, a)
	}
	return out
}

// learn caches the route that a node has reported in a response. assumed is the location that the client used for the
// request.
func (r *routes) learn(keyspace string, assumed location, reported *clusterpb.Route) {
	r.mu.Lock()
	defer r.mu.Unlock()
	makeRoom(r.names, base.MaxCachedKeyspaceNames)
	r.names[keyspace] = base.KeyspaceID(reported.KeyspaceId)
	for _, n := range reported.Nodes {
		makeRoom(r.nodes, maxNodes)
		r.nodes[base.NodeID(n.NodeId)] = n.Address
	}
	if reported.Range == nil {
		return
	}
	if reported.Leads && assumed.Range != nil && reported.Range.RangeId != assumed.Range.RangeId {
		// The assumed range no longer contains the key.
		r.ranges.Moved(assumed.Range, []*metapb.RangeDescriptor{reported.Range})
	} else {
		r.ranges.Put(reported.Range)
	}
	makeRoom(r.leaders, r.limit)
	if id := base.RangeID(reported.Range.RangeId); reported.LeaderNode != 0 {
		r.leaders[id] = base.NodeID(reported.LeaderNode)
	} else {
		delete(r.leaders, id)
	}
	assert.Debug(len(r.leaders) <= r.limit && len(r.nodes) <= maxNodes, "the cache of routes exceeds its limits")
}

// learnNodes caches the addresses from a stream of routes.
func (r *routes) learnNodes(nodes []*clusterpb.RoutedNode) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range nodes {
		makeRoom(r.nodes, maxNodes)
		if n.Address == "" {
			delete(r.nodes, base.NodeID(n.NodeId))
		} else {
			r.nodes[base.NodeID(n.NodeId)] = n.Address
		}
	}
}

// put caches descriptors that a node has attached to an error.
func (r *routes) put(ds []*metapb.RangeDescriptor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, d := range ds {
		r.ranges.Put(d)
	}
}

// forgetLeader removes the cached leader of a range, because that node did not answer.
func (r *routes) forgetLeader(loc location) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if id := base.RangeID(loc.Range.GetRangeId()); loc.Leader != 0 && r.leaders[id] == loc.Leader {
		delete(r.leaders, id)
	}
}

// markSuspect records that a range could not be reached by its cached descriptor. If that persists for longer than an
// election takes, the descriptor is dropped: the nodes may be partitioned, or no longer have replicas, and any other
// node may know better.
func (r *routes) markSuspect(d *metapb.RangeDescriptor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ranges.MarkSuspect(d, base.Instant(since(r.createdAt))) {
		r.ranges.Drop(d)
	}
}

// forgetName removes a cached keyspace name, because the keyspace no longer exists.
func (r *routes) forgetName(keyspace string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.names, keyspace)
}

// makeRoom clears the map if it is full. Responses restore the entries.
func makeRoom[K comparable, V any](m map[K]V, limit int) {
	if len(m) >= limit {
		clear(m)
	}
}
