package leadership

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// This part of the model has the floor. A leader raises it to any position that it has had, whatever its followers
// hold. It does so in TestModel too, whose copies keep their data and are ranked, although only asynchronous shards
// have a floor in the product.

// maybeRaiseFloor lets a serving leader propose a floor, in two thirds of the runs.
func (w *model) maybeRaiseFloor() {
	n := w.nodes[max(w.leader, 1)]
	if w.floorRand == nil || w.floorRand.IntN(40) > 0 || n.applied == nil {
		return
	}
	f := n.facts()
	c := n.copies[f.Replica]
	if c == nil || !w.serves(n, c) {
		return
	}
	length := max(1, len(c.log)-w.floorRand.IntN(3))
	floor, epoch := Position{c.log[length-1].epoch, uint64(length)}, c.epoch
	w.later(func() {
		if l := w.committed.ShardLeader; w.term != f.Term || l.Epoch != epoch || l.Closed {
			return
		}
		async := desc.Clone(w.committed)
		async.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC, Floor: async.Shard.GetFloor()}
		if next := desc.RaiseFloor(async, floor.Proto(), 0 /* reachedUnixMicros */); next != async {
			next.Shard.Acks = w.committed.Shard.GetAcks()
			w.committed = next
			w.seen["floor raised"]++
			w.note("n%d raises the floor to %v", n.id, floor)
		}
	})
}

// checkFloor checks a leader that is about to be committed. It compares the floor with the copies themselves, and not
// with their answers.
func (w *model) checkFloor(n *modelNode, l *metapb.ShardLeader) {
	if l.Closed || !desc.IsBelowFloor(w.committed, l.Position) || n.policy != nil {
		return
	}
	w.seen["floor was out of reach"]++
	for _, r := range w.committed.Replicas {
		c := w.nodes[r.NodeId].copies[idOf(r)]
		if isVoter(r) && c != nil && c.exists && !c.lost && !desc.IsBelowFloor(w.committed, c.position().Proto()) {
			w.fail("n%d leads at %v, although n%d has reached the floor: %s",
				n.id, l.Position, r.NodeId, desc.Format(w.committed))
		}
	}
}

// liftHopelessFloor is the operator of a shard that waits for a copy whose data is lost. Such a copy cannot answer.
func (w *model) liftHopelessFloor() {
	n := w.nodes[w.leader]
	if n.applied == nil || n.core.FloorWait(n.facts()) == "" {
		return
	}
	cannotAnswer := func(r *metapb.Replica) bool {
		holder := w.nodes[r.NodeId]
		c := holder.copies[idOf(r)]
		return isVoter(r) && holder.hadCopy[idOf(r)] && (c == nil || !c.exists || c.lost && c.floor == nil)
	}
	if slices.ContainsFunc(w.committed.Replicas, cannotAnswer) {
		for _, n := range w.nodes[1:] {
			n.policy = &metapb.PlacementPolicy{MaxLossMillis: math.MaxUint64}
		}
	}
}
