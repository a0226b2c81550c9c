package leadership

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// changeConditions gives a node's copies random conditions, and lets time pass. A leader that is blocked may be
// deposed. All conditions are false, because the copies work as before.
func (w *model) changeConditions(n *modelNode) {
	n.effect = []metapb.Effect{0, 0, Degraded, Unfit, Blocked}[w.rand.IntN(5)]
	w.passTime(time.Duration(w.rand.IntN(3)) * time.Second)
	if n.effect != Blocked || n.applied == nil || !n.core.Opened(n.facts()) {
		n.patience = Patience{}
		return
	}
	f := n.facts()
	n.patience.Observe(f, Blockage{Starting: !n.core.leading})
	f.Now = n.patience.Deadline()
	others := map[base.ReplicaID]Fitness{}
	for _, r := range f.otherCopies() {
		other := w.nodes[r.NodeId]
		others[idOf(r)] = Fitness{Effect: other.effect, Position: other.copy(idOf(r)).position()}
	}
	if verdict := n.patience.Decide(f, others); verdict.Depose {
		w.seen["leader deposed"]++
		w.note("n%d is deposed", n.id)
		n.restarts++ // its calls are cancelled, but its storage keeps running
		n.busy, n.successor = false, verdict.Successor
		n.core.OnRestarted()
	}
}

// countRanking counts the steps that the conditions have caused.
func (w *model) countRanking(n *modelNode, f Facts, next Step) {
	switch {
	case next.Action == Transfer && next.Reason == "its copy is fitter":
		w.seen["leadership moved to a fitter copy"]++
	case next.Action == Fence && next.Until != 0 && n.core.rankingSince != 0:
		w.seen["waited for a fitter copy"]++
	case next.Action == Lead && n.core.answers[f.Replica].Effect >= Unfit:
		w.seen["unfit copy served"]++
	}
}
