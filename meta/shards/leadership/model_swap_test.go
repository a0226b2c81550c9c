package leadership

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// This part of the model has the loss of copies, and the faults that are aimed at a joint configuration. Faults at
// random times hit that configuration too rarely.

// chooseSwap sets the goal to three random voters, once the previous goal is reached.
func (w *model) chooseSwap() {
	if len(w.goal.Voters) == 0 || w.goal.MatchesReplicas(w.committed) {
		to := w.rand.Perm(nodes)
		w.goal = change.VotersOn(base.NodeID(to[0]+1), base.NodeID(to[1]+1), base.NodeID(to[2]+1))
	}
}

// disturbSwap may inject a fault when the range has entered a joint configuration, of which the storage of the leader
// knows nothing yet.
func (w *model) disturbSwap(leader *modelNode) {
	switch at := w.rand.IntN(8); {
	case at < 5:
		w.partitionDuringSwap(leader)
	case at < 6:
		for _, i := range w.rand.Perm(nodes) {
			w.lose(w.nodes[i+1])
		}
		w.endsFaults = !w.majorityHasData(true /* inNew */)
	}
}

// partitionDuringSwap lets the leader acknowledge a write on its side of a partition, and then elects any voter. The
// outgoing voter is on that side, and each other node is on a random side.
func (w *model) partitionDuringSwap(leader *modelNode) {
	for i := range w.side {
		role := desc.ReplicaOn(w.committed, base.NodeID(i)).GetRole()
		isOutgoing := role == metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
		w.side[i] = base.NodeID(i) == leader.id || isOutgoing || w.rand.IntN(4) == 0
	}
	w.seen["partition during a swap"]++
	w.note("the nodes are on the sides %v", w.side[1:])
	w.write(leader)
	for _, n := range w.nodes[1:] {
		w.replicate(n)
	}
	w.elect(0)
}

// lose deletes the storage of a node, if a majority of the old voters keeps its data.
func (w *model) lose(n *modelNode) {
	id := base.ReplicaID(desc.ReplicaOn(w.committed, n.id).GetReplicaId())
	c := n.copies[id]
	if c == nil || !c.exists || w.singleFaults {
		return
	}
	delete(n.copies, id)
	if !w.majorityHasData(false /* inNew */) {
		n.copies[id] = c
		return
	}
	w.restart(n)
	w.seen["copy lost"]++
	w.note("n%d loses its copy", n.id)
}

// majorityHasData reports whether most of the new or of the old voters still have all that they have acknowledged.
func (w *model) majorityHasData(inNew bool) bool {
	voters, intact := 0, 0
	for _, r := range w.committed.Replicas {
		if isNew, isOld := desc.Votes(r.Role); inNew && !isNew || !inNew && !isOld {
			continue
		}
		voters++
		n, id := w.nodes[r.NodeId], idOf(r)
		if c := n.copies[id]; !n.hadCopy[id] || c != nil && c.exists && !c.lost {
			intact++
		}
	}
	return 2*intact > voters
}

// awaitLeader ends all faults, and checks that a copy serves again. It excuses a shard in which a change of the voters
// has overtaken the loss of a copy, so that most of its voters have no data.
func (w *model) awaitLeader() {
	w.side = [nodes + 1]bool{}
	for _, n := range w.nodes[1:] {
		w.restart(n) // the model does not cancel the calls of a former leader
	}
	w.elect(0)
	for range 500 {
		w.passTime(time.Second)
		w.liftHopelessFloor()
		for _, n := range w.nodes[1:] {
			w.learn(n)
			w.take(n)
			w.replicate(n)
		}
		for range len(w.pending) {
			w.deliver()
		}
		w.checkWaits()
		if w.failure != "" || !w.majorityHasData(false /* inNew */) {
			return
		}
		if n := w.nodes[w.leader]; n.applied != nil && n.core.Serves(n.facts()) {
			if w.endsFaults {
				w.seen["served after most new voters lost their copies"]++
			}
			return
		}
	}
	w.fail("no copy serves after the faults: %s", desc.Format(w.committed))
}

// checkChange checks the two conditions for a change of members directly, because breaking them only rarely loses a
// write.
func (w *model) checkChange(leader *modelCopy, from, to *metapb.RangeDescriptor) {
	if leader.members.GetGeneration() < desc.GenerationIgnoringFloor(from) {
		w.fail("generation %d changes while the storage uses generation %d",
			from.Generation, leader.members.GetGeneration())
	}
	if own := desc.ReplicaOn(from, w.leader); leader.committed(idOf(own)) < leader.first {
		w.fail("generation %d changes before a majority has the leader's first record", from.Generation)
	}
	for _, r := range to.Replicas {
		if id := base.ReplicaID(r.ReplicaId); isVoter(r) && !isVoter(desc.Replica(from, id)) &&
			leader.synced[id] < len(leader.log)-1 {
			w.fail("replica %d becomes a voter with %d of %d records", id, leader.synced[id], len(leader.log))
		}
	}
}

func describe(s Step) string {
	name := [...]string{"rest", "fence", "propose", "lead", "confirm", "yield", "transfer", "follow"}[s.Action]
	return fmt.Sprintf("%s at epoch %d, to %d, replicas %v, %v %s", name, s.Epoch, s.To, s.Replicas, s.Leader, s.Reason)
}
