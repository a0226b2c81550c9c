package client

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// shardTable holds the routes of a group. Shards with the same members share a layout, so that a shard in a small
// cluster takes 24 bytes.
type shardTable struct {
	group     groupID // zero if the group was dropped
	cursor    string  // of the latest update; empty if there was none
	partition shard.Partition
	entries   []shardEntry      // of a modulo group, by shard
	spans     spanTable         // of a partitioned group
	endpoints map[uint64]string // by node; replaced, never modified
	nodes     map[uint64]*clusterpb.RoutedNode
	layouts   map[string]*layout // recently used layouts, keyed by their node and replica IDs
}

// groupID distinguishes groups that have the same name, even in different clusters.
type groupID struct {
	Keyspace base.KeyspaceID
	Created  int64
}

type shardEntry struct {
	epoch      shard.Epoch
	generation uint64
	layout     *layout // nil: not in the index
}

// layout is the leader and the copies of a shard. It is immutable, because shards share it and callers keep Copies.
type layout struct {
	Leader     shard.Member
	Copies     []shard.Member
	CatchingUp []uint64
}

// newShardTable returns a table without routes.
func newShardTable(g *clusterpb.RoutedGroup) (*shardTable, error) {
	t := &shardTable{
		group:     groupID{base.KeyspaceID(g.KeyspaceId), g.CreatedUnixMicros},
		partition: shard.Partition(g.Partition),
		entries:   make([]shardEntry, g.Shards),
	}
	if t.partition > shard.ByHash || t.partitioned() != (g.Shards == 0) {
		return nil, errUnknownPartition
	}
	return t, nil
}

func (t *shardTable) partitioned() bool { return t.partition != shard.Modulo }

func (t *shardTable) route(id shard.ID) ShardRoute {
	if s := t.spans.byID[id]; s != nil {
		return s.route()
	}
	if int(id) >= len(t.entries) || t.entries[id].layout == nil {
		return ShardRoute{ID: id}
	}
	return t.entries[id].route(id)
}

// at returns the route of a routing key.
func (t *shardTable) at(routingKey string) ShardRoute {
	if !t.partitioned() {
		return t.route(ShardOf(routingKey, len(t.entries)))
	}
	if s := t.spans.at(routingKey); s != nil {
		return s.route()
	}
	return ShardRoute{}
}

func (e shardEntry) route(id shard.ID) ShardRoute {
	return ShardRoute{
		ID:         id,
		Epoch:      e.epoch,
		Generation: e.generation,
		Leader:     e.layout.Leader,
		Copies:     slices.Clip(e.layout.Copies),
		CatchingUp: slices.Clip(e.layout.CatchingUp),
	}
}

// set stores a route, and takes ownership of its copies.
func (t *shardTable) set(r ShardRoute) {
	key := binary.AppendUvarint(make([]byte, 0, 32), r.Leader.Replica)
	for _, c := range r.Copies {
		key = binary.AppendUvarint(binary.AppendUvarint(key, c.Node), c.Replica)
	}
	l := t.layouts[string(key)]
	if l == nil || l.Leader != r.Leader || !slices.Equal(l.Copies, r.Copies) ||
		!slices.Equal(l.CatchingUp, r.CatchingUp) {
		if t.layouts == nil || len(t.layouts) >= maxLayouts {
			t.layouts = make(map[string]*layout)
		}
		l = &layout{r.Leader, r.Copies, r.CatchingUp}
		t.layouts[string(key)] = l
	}
	if e := (shardEntry{r.Epoch, r.Generation, l}); t.partitioned() {
		t.spans.set(r.ID, r.Span, e)
	} else if int(r.ID) < len(t.entries) {
		assert.Debug(r.Epoch >= t.entries[r.ID].epoch, "the route of a shard returns to an earlier epoch")
		t.entries[r.ID] = e
	}
}

// heal implements ShardMap.Heal, and reports whether a route may have changed.
func (t *shardTable) heal(moved ShardRoute) bool {
	r := t.route(moved.ID)
	switch {
	case moved.Epoch <= r.Epoch || moved.Leader.Endpoint == "":
		return false
	case !t.partitioned() && len(r.Copies) == 0, t.partitioned() && t.group == groupID{}:
		return false
	case t.partitioned() && t.spans.byID[moved.ID] == nil:
		r.Span, r.Copies = moved.Span, t.at(moved.Span.Start).Copies // a new shard starts on the nodes of its source
	}
	r.Epoch, r.Leader = moved.Epoch, moved.Leader
	for _, c := range r.Copies {
		if c.Endpoint == moved.Leader.Endpoint {
			r.Leader = c
		}
	}
	t.set(r)
	return true
}

// inherit adds the routes of the table that t replaces. The index may be older than those that Heal has set.
func (t *shardTable) inherit(old *shardTable) {
	for _, s := range old.spans.all() {
		if t.spans.byID[s.id] == nil {
			t.set(s.route())
		} else {
			t.heal(s.route())
		}
	}
}

// apply applies one response of the stream of routes.
func (t *shardTable) apply(resp *clusterpb.WatchRoutesResponse) {
	if len(resp.Nodes) > 0 {
		t.applyNodes(resp.Nodes)
	}
	for _, r := range resp.Routes {
		t.applyRoute(r)
	}
	if resp.Complete {
		t.cursor = resp.Cursor
	}
}

func (t *shardTable) applyNodes(nodes []*clusterpb.RoutedNode) {
	endpoints := map[uint64]string{}
	maps.Copy(endpoints, t.endpoints)
	if t.nodes == nil {
		t.nodes = map[uint64]*clusterpb.RoutedNode{}
	}
	for _, n := range nodes {
		t.nodes[n.NodeId] = n
		if n.Endpoint == "" {
			delete(endpoints, n.NodeId)
		} else {
			endpoints[n.NodeId] = n.Endpoint
		}
	}
	if !maps.Equal(endpoints, t.endpoints) {
		t.setEndpoints(endpoints)
	}
}

// applyRoute stores a route. It keeps a newer leader that Heal has recorded.
func (t *shardTable) applyRoute(sent *clusterpb.ShardRoute) {
	r := ShardRoute{
		ID:         shard.ID(sent.Shard),
		Epoch:      shard.Epoch(sent.Epoch),
		Copies:     make([]shard.Member, 0, len(sent.Copies)),
		Generation: sent.Generation,
		Span:       shard.Span{Start: string(sent.Start), End: string(sent.End)},
	}
	for _, c := range sent.Copies {
		member := shard.Member{
			Replica:  c.ReplicaId,
			Node:     c.NodeId,
			Endpoint: t.endpoints[c.NodeId],
			Voter:    c.Voter,
			Observer: c.Observer,
		}
		r.Copies = append(r.Copies, member)
		if c.CatchingUp {
			r.CatchingUp = append(r.CatchingUp, c.ReplicaId)
		}
		if c.NodeId == sent.LeaderNodeId {
			r.Leader = member
			r.Leader.Endpoint = sent.LeaderEndpoint
		}
	}
	if old := t.route(r.ID); old.Epoch > r.Epoch {
		r.Epoch, r.Leader = old.Epoch, old.Leader
	}
	t.set(r)
}

// setEndpoints updates the endpoints of all copies. It need not update layout.Leader, because a leader that restarts
// begins a new epoch, and publishes its endpoint in the index again.
func (t *shardTable) setEndpoints(endpoints map[uint64]string) {
	t.endpoints, t.layouts = endpoints, nil
	updated := map[*layout]*layout{nil: nil}
	update := func(e *shardEntry) {
		l, ok := updated[e.layout]
		if !ok {
			l = &layout{e.layout.Leader, slices.Clone(e.layout.Copies), e.layout.CatchingUp}
			for j := range l.Copies {
				l.Copies[j].Endpoint = endpoints[l.Copies[j].Node]
			}
			updated[e.layout] = l
		}
		e.layout = l
	}
	for i := range t.entries {
		update(&t.entries[i])
	}
	for _, s := range t.spans.byID {
		update(&s.shardEntry)
	}
}
