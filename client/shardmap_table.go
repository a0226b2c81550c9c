package client

import (
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// shardTable holds the routes of a group. Shards with the same members share a layout, so that a shard in a small
// cluster takes 24 bytes.
type shardTable struct {
	group     groupID // zero if the group was dropped
	revision  int64   // revision of the index that the table reflects; 0 if it must be reloaded
	partition shard.Partition
	entries   []shardEntry       // of a modulo group, by shard
	spans     spanTable          // of a partitioned group
	endpoints map[uint64]string  // by node; replaced, never modified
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
	Leader shard.Member
	Copies []shard.Member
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
	}
}

// set stores a route, and takes ownership of its copies.
func (t *shardTable) set(r ShardRoute) {
	key := binary.AppendUvarint(make([]byte, 0, 32), r.Leader.Replica)
	for _, c := range r.Copies {
		key = binary.AppendUvarint(binary.AppendUvarint(key, c.Node), c.Replica)
	}
	l := t.layouts[string(key)]
	if l == nil || l.Leader != r.Leader || !slices.Equal(l.Copies, r.Copies) {
		if t.layouts == nil || len(t.layouts) >= maxLayouts {
			t.layouts = make(map[string]*layout)
		}
		l = &layout{r.Leader, r.Copies}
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

// inherit adds the routes of the table that t replaces. The index may be older than these routes, and it lacks one half
// of a split shard until that half is published.
func (t *shardTable) inherit(old *shardTable) {
	for _, s := range old.spans.all() {
		if t.spans.byID[s.id] == nil {
			t.set(s.route())
		} else {
			t.heal(s.route())
		}
	}
}

// apply applies an index entry, and returns its shard. It keeps a newer leader that Heal has recorded.
func (t *shardTable) apply(entry []byte) (shard.ID, error) {
	d := &metapb.RangeDescriptor{}
	if err := proto.Unmarshal(entry, d); err != nil {
		return 0, err
	}
	l := d.ShardLeader
	r := ShardRoute{ID: shard.ID(base.ShardNumber(d.Start)), Epoch: shard.Epoch(l.GetEpoch()), Generation: d.Generation}
	if t.partitioned() {
		r.ID, r.Span = shard.ID(d.Shard.GetId()), shard.Span{Start: string(d.Start), End: string(d.End)}
		r.Epoch = max(r.Epoch, shard.Epoch(d.Shard.GetEpochFloor()))
	}
	r.Copies = make([]shard.Member, 0, len(d.Replicas))
	for _, c := range d.Replicas {
		if c.Kind == metapb.ReplicaKind_REPLICA_KIND_WITNESS {
			continue
		}
		member := shard.Member{
			Replica:  c.ReplicaId,
			Node:     c.NodeId,
			Endpoint: t.endpoints[c.NodeId],
			Voter:    c.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
			Observer: c.Kind == metapb.ReplicaKind_REPLICA_KIND_OBSERVER,
		}
		if d.Shard.GetAcks() == metapb.ShardAcks_SHARD_ACKS_IN_SYNC {
			member.Voter = c.Sync != metapb.SyncState_SYNC_STATE_UNSPECIFIED
		}
		r.Copies = append(r.Copies, member)
		if c.ReplicaId == l.GetReplicaId() {
			r.Leader = member
			r.Leader.Endpoint = l.GetEndpoint()
		}
	}
	if old := t.route(r.ID); old.Epoch > r.Epoch {
		r.Epoch, r.Leader = old.Epoch, old.Leader
	}
	t.set(r)
	return r.ID, nil
}

// setEndpoints updates the endpoints of all copies. It need not update layout.Leader, because a leader that restarts
// begins a new epoch, and publishes its endpoint in the index again.
func (t *shardTable) setEndpoints(endpoints map[uint64]string) {
	t.endpoints, t.layouts = endpoints, nil
	updated := map[*layout]*layout{nil: nil}
	update := func(e *shardEntry) {
		l, ok := updated[e.layout]
		if !ok {
			l = &layout{e.layout.Leader, slices.Clone(e.layout.Copies)}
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
