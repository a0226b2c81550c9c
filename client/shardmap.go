package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/shard"
)

// ErrNoShardGroup reports that a shard group does not exist, or was dropped.
var ErrNoShardGroup = errors.New("no such shard group: list the groups with cairn shard-group ls")

// ErrNoShard reports that the map of a partitioned group has no shard with the given ID.
var ErrNoShard = errors.New("no such shard: it may have been split or merged, so route by key")

// ShardMap is the routing map of a shard group. It answers from memory, and follows the cluster's stream of routes. A
// route is a hint: a copy that does not lead must refuse the request, and should return the leader that it knows. A
// [Router] follows such redirects.
//
// In a partitioned group, each shard owns a span of routing keys, which are either the keys or their [Hash]. Such
// shards end when they split or merge, so look routes up by key, and not by ID. For each key, the map has the route
// with the highest epoch that it has seen.
//
// After the group is dropped, no route has a leader. If a group with the same name is created, the map switches to it.
// A ShardMap is safe for concurrent use.
type ShardMap struct {
	client    *Client
	group     string
	cachePath string
	inContact atomic.Bool

	mu      sync.RWMutex
	table   *shardTable
	waiters map[shard.ID]chan struct{} // by waitKey; closed when the shard's route changes
	unsaved chan struct{}              // capacity 1; full if the table has changed since it was saved

	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// ShardRoute is the location of a shard.
type ShardRoute struct {
	ID     shard.ID
	Epoch  shard.Epoch    // epoch of the latest leader; 0 if the shard never had a leader
	Leader shard.Member   // clients connect to its Endpoint
	Copies []shard.Member // the leader, its followers and the observers, but no witness; callers must not modify it

	CatchingUp []uint64   // Replica of each copy that is being added, or is out of sync; callers must not modify it
	Generation uint64     // increases with each change that the index reports
	Span       shard.Span // the routing keys of the shard; zero in a modulo group
}

// Hash returns the routing key of a key in a group that is partitioned by hash: the key's XXH64 with seed 0, as eight
// big-endian bytes. This function will never change.
func Hash(key string) string { return string(shard.ByHash.RoutingKey([]byte(key))) }

// routingKey is Partition.RoutingKey for a string.
func routingKey(p shard.Partition, key string) string {
	if p == shard.ByHash {
		return Hash(key)
	}
	return key
}

// ShardOf returns the shard of a key in a modulo group of n shards: the key's 32-bit FNV-1a hash modulo n. This
// function will never change. A database that assigns its keys differently uses ShardMap.Route instead of
// ShardMap.Find.
func ShardOf(key string, n int) shard.ID {
	h := fnv.New32a()
	_, _ = h.Write([]byte(key)) // never fails
	return shard.ID(h.Sum32() % uint32(n))
}

// ShardMap returns the map of a shard group. The caller must close it. In a secure cluster, the user needs the role
// viewer. If ctx has no deadline, the first map must arrive within Config.RequestTimeout.
//
// If cache is not empty, the map is saved in that file, which processes may share. If the file has a map of the group,
// ShardMap returns it without contacting the cluster, and fetches the changes in the background.
func (c *Client) ShardMap(ctx context.Context, group, cache string) (*ShardMap, error) {
	m := &ShardMap{
		client:    c,
		group:     group,
		cachePath: cache,
		waiters:   make(map[shard.ID]chan struct{}),
		unsaved:   make(chan struct{}, 1),
	}
	m.table = readShardCache(cache, group)
	isCached := m.table != nil
	if !isCached {
		m.table = &shardTable{}
	}
	starting, stopWaiting := context.WithCancel(ctx)
	defer stopWaiting()
	starting, cancel := c.withDeadline(starting)
	defer cancel()
	reports := make(chan error)
	follower := &routeFollower{m: m, report: func(err error) {
		select {
		case reports <- err:
		case <-starting.Done():
		}
	}}
	ctx, m.cancel = context.WithCancel(context.Background())
	m.wg.Go(func() { follower.run(ctx) })
	if !isCached {
		if err := awaitFirstUpdate(starting, reports); err != nil {
			stopWaiting()
			m.Close()
			return nil, fmt.Errorf("shard group %s: %w", group, err)
		}
	}
	if cache != "" {
		m.wg.Go(func() { m.keepSaving(ctx) })
	}
	return m, nil
}

// Close stops updating the map, and saves it to the cache file.
func (m *ShardMap) Close() {
	m.cancel()
	m.wg.Wait()
}

// Partition returns the way in which the group assigns keys to shards.
func (m *ShardMap) Partition() shard.Partition {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.table.partition
}

// Len returns the number of shards. Only in a modulo group are their IDs those below Len; see [ShardMap.All].
func (m *ShardMap) Len() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.table.entries) + len(m.table.spans.byID)
}

// All returns the routes of all shards, ordered by key, or by ID in a modulo group. After a call of Heal, their spans
// may overlap, and the shards may split at any time. So use [ScanShards] to read from all shards.
func (m *ShardMap) All() (routes []ShardRoute) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range shard.ID(len(m.table.entries)) {
		routes = append(routes, m.table.route(id))
	}
	for _, s := range m.table.spans.all() {
		routes = append(routes, s.route())
	}
	return routes
}

// Find returns the route of the shard that holds key. In a modulo group, that is the shard according to ShardOf. If the
// map knows no such shard, the route has neither a leader nor copies.
func (m *ShardMap) Find(key string) ShardRoute {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.table.at(routingKey(m.table.partition, key))
}

// At is like Find, but takes a routing key. The two differ only in a group that is partitioned by hash.
func (m *ShardMap) At(routingKey string) ShardRoute {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.table.at(routingKey)
}

// Endpoints returns the sorted endpoints of the database on all nodes that have storage for the group.
func (m *ShardMap) Endpoints() []string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Values(m.table.endpoints))
}

// Route returns the route of a shard. A shard that does not exist has neither a leader nor copies.
func (m *ShardMap) Route(id shard.ID) ShardRoute {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.table.route(id)
}

// Healthy returns those copies of a route that have their data, and that are neither down nor blocked. The cluster
// needs a few seconds to notice a failure. Healthy does not know how far a follower lags. A map from the cache file has
// no healthy copies until it reaches the cluster.
func (m *ShardMap) Healthy(r ShardRoute) []shard.Member {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.DeleteFunc(slices.Clone(r.Copies), func(c shard.Member) bool {
		n := m.table.nodes[c.Node]
		_, hasFailed := slices.BinarySearch(n.GetUnhealthyShards(), uint32(r.ID))
		return n.GetHealth() != clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP || hasFailed ||
			slices.Contains(r.CatchingUp, c.Replica)
	})
}

// InContact reports whether the map is receiving changes from a node that is in contact with the cluster. It turns
// false within about 1.5 s of a failure.
func (m *ShardMap) InContact() bool { return m.inContact.Load() }

// Observer is a copy that never leads, and that may serve stale reads.
type Observer struct {
	shard.Member
	// Lag is the number of bytes of the leader's log that the observer has not applied yet. It is math.MaxUint64 if it
	// is unknown, for example because the shard has no leader, or the observer does not answer.
	Lag uint64
}

// Observers returns the observers of a shard, ordered by their lag. Unlike the other methods, it sends a request, for
// which a node asks all others. So call it every few seconds, and not for each read.
func (m *ShardMap) Observers(ctx context.Context, id shard.ID) ([]Observer, error) {
	var resp *clusterpb.ListShardsResponse
	list := func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.ListShards(ctx,
			&clusterpb.ListShardsRequest{Group: m.group, First: uint32(id), Limit: 1}, opts...)
		return err
	}
	if err := m.client.callAnyNode(ctx, reads, list); err != nil {
		return nil, err
	}
	var observers []Observer
	for _, c := range m.Route(id).Copies {
		if c.Observer && len(resp.Shards) > 0 && resp.Shards[0].Shard == uint32(id) {
			observers = append(observers, Observer{c, lagOf(c, resp.Shards[0].Copies)})
		}
	}
	slices.SortStableFunc(observers, func(a, b Observer) int { return cmp.Compare(a.Lag, b.Lag) })
	return observers, nil
}

// lagOf returns Observer.Lag for a member, given the reports of all copies.
func lagOf(member shard.Member, copies []*clusterpb.CopyStatus) uint64 {
	whole := slices.ContainsFunc(copies, func(c *clusterpb.CopyStatus) bool {
		return c.NodeId == member.Node && c.Whole
	})
	for _, c := range copies {
		for _, f := range c.Followers {
			if whole && c.Serves && f.ReplicaId == member.Replica && (f.CaughtUp || f.BytesLeft > 0) {
				return f.BytesLeft + f.BytesUnapplied
			}
		}
	}
	return math.MaxUint64
}

// Heal corrects a route after a copy has refused a request and named another leader. The call has no effect unless
// moved.Epoch is newer than the epoch in the map. Only ID, Epoch and Leader.Endpoint are required.
//
// In a partitioned group, Span is required too, and the shard may be new to the map. Its route then replaces the routes
// with lower epochs within that span.
func (m *ShardMap) Heal(moved ShardRoute) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.table.heal(moved) {
		m.wake(moved.ID)
	}
}

// Await waits until a shard's epoch is greater than the given one, and returns the shard's route. It returns
// ErrNoShardGroup if the group is dropped or replaced during the wait. In a partitioned group, it returns ErrNoShard
// once the map lacks the shard: use AwaitKey there.
func (m *ShardMap) Await(ctx context.Context, id shard.ID, after shard.Epoch) (ShardRoute, error) {
	return m.await(ctx, after, func(t *shardTable) (ShardRoute, bool) {
		return t.route(id), !t.partitioned() || t.spans.byID[id] != nil
	})
}

// AwaitKey waits until the route of a key has an epoch greater than the given one, and returns that route. The key may
// then belong to another shard. AwaitKey returns ErrNoShardGroup if the group is dropped or replaced during the wait.
func (m *ShardMap) AwaitKey(ctx context.Context, key string, after shard.Epoch) (ShardRoute, error) {
	return m.await(ctx, after, func(t *shardTable) (ShardRoute, bool) {
		return t.at(routingKey(t.partition, key)), true
	})
}

// await waits until find returns a route with an epoch greater than after, or reports that the shard does not exist.
func (m *ShardMap) await(
	ctx context.Context, after shard.Epoch, find func(*shardTable) (ShardRoute, bool),
) (ShardRoute, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for group := m.table.group; ; {
		r, exists := find(m.table)
		switch {
		case group != m.table.group && group != groupID{}:
			return ShardRoute{}, ErrNoShardGroup
		case !exists:
			return ShardRoute{}, ErrNoShard
		case r.Epoch > after:
			return r, nil
		case ctx.Err() != nil:
			return ShardRoute{}, ctx.Err()
		}
		changed := m.waiters[m.waitKey(r.ID)]
		if changed == nil {
			changed = make(chan struct{})
			m.waiters[m.waitKey(r.ID)] = changed
		}
		m.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		m.mu.Lock()
	}
}

// waitKey returns the key of a shard in m.waiters. The shards of a partitioned group share one, because the route of
// one shard may replace those of others. m.mu is held.
func (m *ShardMap) waitKey(id shard.ID) shard.ID {
	if m.table.partitioned() {
		return 0
	}
	return id
}

// wake wakes the callers of await for a shard. m.mu is held.
func (m *ShardMap) wake(id shard.ID) {
	if changed := m.waiters[m.waitKey(id)]; changed != nil {
		close(changed)
		delete(m.waiters, m.waitKey(id))
	}
}
