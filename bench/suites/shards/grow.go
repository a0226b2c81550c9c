package shards

import (
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/shard"
)

// sizeSpread is the standard deviation of the logarithm of the shards' sizes. The largest of a thousand shards is then
// about twenty times as large as the smallest.
const sizeSpread = 0.5

// grow fills the shards unevenly, adds joiningNodes nodes, and counts the bytes of all copies that Cairn then starts.
// The fewest bytes are those that the new nodes hold if all nodes have equal shares.
func (m *cairnManager) grow(ctx context.Context, out *report.Block) error {
	db := m.db
	random := rand.New(rand.NewPCG(db.Seed, 0))
	sizes, total := make([]int, db.shards), 0
	for id := range sizes {
		sizes[id] = int(float64(db.shardBytes) * math.Exp(sizeSpread*random.NormFloat64()-sizeSpread*sizeSpread/2))
		total += copiesPerShard * sizes[id]
	}
	if err := db.fill(ctx, sizes); err != nil {
		return err
	}
	if err := db.settle(ctx); err != nil {
		return err
	}
	before, oldNodes := db.newestReplicas(), db.bytesByNode(sizes)
	err := db.underLoad(ctx, nil, out, func() error {
		for i := range joiningNodes {
			if err := db.startNode(db.InitialNodes + i); err != nil {
				return err
			}
		}
		allHoldCopies := func() bool { return len(db.bytesByNode(sizes)) == len(db.processes) }
		if err := await(ctx, "the new nodes to get copies", allHoldCopies); err != nil {
			return err
		}
		return db.settle(ctx)
	})
	if err != nil {
		return err
	}
	moved, onNewNodes := 0, 0
	for id, newest := range db.newestReplicas() {
		moved += int(newest-before[id]) * sizes[id]
	}
	held := db.bytesByNode(sizes)
	for node, bytes := range held {
		if _, isOld := oldNodes[node]; !isOld {
			onNewNodes += bytes
		}
	}
	mean, loads := float64(total)/float64(len(held)), slices.Collect(maps.Values(held))
	out.Add("moved, MB", float64(moved)/1e6)
	out.Add("moved / fewest bytes", float64(moved)/(joiningNodes*mean))
	out.Add("moved / bytes on the new nodes", float64(moved)/float64(onNewNodes))
	out.Add("bytes per node, max / mean", float64(slices.Max(loads))/mean)
	out.Add("bytes per node, min / mean", float64(slices.Min(loads))/mean)
	return nil
}

// newestReplicas returns the highest ID of a replica for each shard. Each new copy gets the next ID.
func (db *database) newestReplicas() []uint64 {
	newest := make([]uint64, db.shards)
	for id := range shard.ID(db.shards) {
		for _, member := range db.routes.Route(id).Copies {
			newest[id] = max(newest[id], member.Replica)
		}
	}
	return newest
}

// bytesByNode returns the bytes that each node with a copy holds. sizes has those of each shard.
func (db *database) bytesByNode(sizes []int) map[uint64]int {
	held := map[uint64]int{}
	for id := range shard.ID(db.shards) {
		for _, member := range db.routes.Route(id).Copies {
			held[member.Node] += sizes[id]
		}
	}
	return held
}
