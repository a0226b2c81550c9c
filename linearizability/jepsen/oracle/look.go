package oracle

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/shard"
)

// shardState is what the oracle has seen of a shard.
type shardState struct {
	id         shard.ID
	serves     bool // the shard has acknowledged the latest marker
	lastServed time.Time
	promised   bool   // Cairn has promised that the shard survives the latest fault
	copies     set    // the databases that hold the latest marker, and all earlier ones
	voters     voters // according to the descriptor

	written   int      // the number of markers, including those with an unknown outcome
	markers   []string // the acknowledged ones
	lost      []string // acknowledged markers that the leader lacks
	epoch     uint64   // of the latest marker
	failovers int      // changes of the epoch between two markers
}

// ownRange is a range of one of Cairn's keyspaces. These have no database, so the oracle takes their voters from
// their descriptors, and adds the true zones and faults.
type ownRange struct {
	name, keyspace string
	voters         voters
}

const markerPrefix = "marker/"

func (s *shardState) name() string { return fmt.Sprint("shard ", s.id) }

// look finds out which shards serve, and which of their copies work.
func (o *oracle) look(ctx context.Context) {
	var all sync.WaitGroup
	var st *clusterpb.StatusResponse
	began, node := time.Now(), o.anyNode().Index
	all.Go(func() { st, _ = o.cluster.Status(ctx, node) }) // without an answer, the previous descriptors stay
	for _, s := range o.shards {
		all.Go(func() { o.lookAt(ctx, s) })
	}
	all.Wait()
	if st != nil {
		o.readDescriptors(st)
		o.describedAt = began
	}
	for _, s := range o.shards {
		o.cluster.Logger.Info("oracle looked",
			"shard", s.id, "serves", s.serves, "copies", s.copies, "voters", s.voters)
	}
}

// lookAt writes a marker, and looks for it in each database that the oracle has not stopped.
func (o *oracle) lookAt(ctx context.Context, s *shardState) {
	// A follower applies a write only when it receives the next one. So a second write follows the marker.
	s.copies, s.serves = 0, o.writeMarker(ctx, s) && o.cluster.Group.Probe(ctx, s.id) == nil
	if !s.serves {
		return
	}
	s.lastServed = time.Now()
	cluster.Sleep(ctx, replicationTime)
	for _, i := range o.where(machine.isSound).indexes() {
		limit, cancel := context.WithTimeout(ctx, requestTimeout)
		found, err := o.cluster.ReadCopy(limit, o.machines[i].node, s.id, readMarkers())
		cancel()
		if err == nil && len(s.missingIn(found)) == 0 {
			s.copies |= only(i)
		}
	}
}

// writeMarker reports whether a shard has acknowledged a new marker.
func (o *oracle) writeMarker(ctx context.Context, s *shardState) bool {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s.written++
	marker, txn := fmt.Sprint(markerPrefix, s.written), readMarkers()
	txn.Puts = []*kvpb.Item{{Key: []byte(marker)}}
	result, err := o.cluster.Group.KV.Do(ctx, s.id, txn)
	if err != nil {
		return false
	}
	if s.epoch != 0 && result.Epoch != s.epoch {
		s.failovers++
	}
	s.markers, s.epoch = append(s.markers, marker), result.Epoch
	s.lost = append(s.lost, s.missingIn(result)...)
	return true
}

func readMarkers() *kvpb.Txn {
	return &kvpb.Txn{ReadFrom: []byte(markerPrefix), ReadTo: cluster.PrefixEnd(markerPrefix)}
}

// missingIn returns the acknowledged markers that a read has not returned.
func (s *shardState) missingIn(read *kvpb.Result) []string {
	return slices.DeleteFunc(slices.Clone(s.markers), func(marker string) bool {
		return slices.ContainsFunc(read.GetItems(), func(item *kvpb.Item) bool { return string(item.Key) == marker })
	})
}

// readDescriptors updates the voters of the shards and of Cairn's own ranges.
func (o *oracle) readDescriptors(st *clusterpb.StatusResponse) {
	for _, s := range o.shards {
		if d := o.cluster.Group.Descriptor(st, s.id); d != nil {
			o.checkVotersStay(s, o.votersOf(d))
			s.voters = o.votersOf(d)
		}
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		for _, d := range cluster.DescriptorsOf(st, ks) {
			r := ownRange{fmt.Sprintf("range %d of %s", d.RangeId, ks), ks.String(), o.votersOf(d)}
			o.own = append(slices.DeleteFunc(o.own, func(old ownRange) bool { return old.name == r.name }), r)
		}
	}
}

func (o *oracle) votersOf(d *metapb.RangeDescriptor) (v voters) {
	for _, r := range d.Replicas {
		at := o.where(func(m machine) bool { return m.id == r.NodeId })
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER || r.Role == metapb.ReplicaRole_REPLICA_ROLE_OUTGOING {
			v.old |= at
		}
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER || r.Role == metapb.ReplicaRole_REPLICA_ROLE_INCOMING {
			v.new |= at
		}
	}
	return v
}
