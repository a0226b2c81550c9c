package leadership

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// TestVolatileModel is TestModel for an asynchronous shard whose copies live in memory. A crash leaves any prefix of a
// log, Lead waits for no copy, and Yield cannot be undone. A write counts as acknowledged when a majority has received
// it.
//
// In half of the runs, only one copy at a time has crashed, and no wait runs out. Those runs must lose no such write.
// In the others, an election may lose it only if it reports that, and the shard must get a leader after a crash of all.
func TestVolatileModel(t *testing.T) {
	count := *runs / 2
	seen := map[string]int{}
	for seed := *firstRun; seed < *firstRun+uint64(count); seed++ {
		w := newModel(seed, seen)
		w.volatile, w.singleFaults = true, seed%4 < 2
		w.committed.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}
		for steps := 0; steps < 2000 && w.failure == "" && !w.endsFaults; steps++ {
			if w.rand.IntN(100) == 0 {
				w.passTime(time.Duration(w.rand.IntN(40)) * time.Second)
			}
			w.step()
		}
		for _, n := range w.nodes[1:] {
			w.crash(n)
		}
		if w.failure == "" {
			w.awaitLeader()
		}
		if w.failure != "" {
			t.Fatalf("seed %d: %s\nlast steps:\n%s", seed, w.failure, w.trace())
		}
	}
	t.Logf("seen: %v", seen)
	for _, what := range []string{
		"served after hand-over", "voters changed", "yield failed", "crash lost an acknowledged write",
		"leadership moved to a fitter copy", "leader deposed",
		"elected after crashes", "elected without waiting any longer", "reported loss",
		"floor raised", "waited for the floor", "floor was out of reach",
	} {
		if seen[what] < count/300 {
			t.Errorf("%s: got %d in %d runs, want more", what, seen[what], count)
		}
	}
}

// volatility is the part of the model for TestVolatileModel.
type volatility struct {
	volatile, singleFaults bool
	reports                []lossReport
}

// lossReport is an election that has reported a possible loss of replicated writes.
type lossReport struct {
	writes uint64 // the number of writes before it
	log    []modelRecord
}

type volatileCopy struct {
	crashed   bool
	goal      *Position // of the first leader that the copy has reached after its crash
	demotedAt uint64    // the epoch at which the copy has yielded
}

func (w *model) passTime(d time.Duration) {
	for _, n := range w.nodes[1:] {
		if !w.singleFaults {
			n.now = n.now.Add(d)
		} else if n.core.rankingSince != 0 { // of all waits, only this one may run out
			n.core.rankingSince = n.now.Add(-rankPatience)
		}
	}
}

// crash restarts the storage of a node with an older version of its data.
func (w *model) crash(n *modelNode) {
	c := n.copies[base.ReplicaID(desc.ReplicaOn(n.applied, n.id).GetReplicaId())]
	if c == nil || !c.exists || w.singleFaults && w.hasCrashedCopy() {
		return
	}
	n.restarts++
	n.busy = false
	n.core.OnRestarted()
	before := c.log
	c.log = slices.Clone(c.log[:w.rand.IntN(len(c.log)+1)])
	c.follows, c.leads, c.open, c.crashed, c.goal = 0, false, false, true, nil
	if slices.ContainsFunc(w.acked, func(id uint64) bool { return hasWrite(before[len(c.log):], id) }) {
		w.seen["crash lost an acknowledged write"]++
	}
	w.note("the server of n%d crashes, and keeps %d of %d records", n.id, len(c.log), len(before))
}

func (w *model) hasCrashedCopy() bool {
	return slices.ContainsFunc(w.committed.Replicas, func(r *metapb.Replica) bool {
		c := w.nodes[r.NodeId].copies[idOf(r)]
		return c != nil && c.crashed
	})
}

func (c *modelCopy) onReplicated(leader *modelCopy) {
	if c.crashed && c.goal == nil {
		c.goal = new(leader.position())
	}
	c.crashed = c.crashed && c.position().Compare(*c.goal) < 0
}

// onOpening remembers what a new leader reports to the operator. w.committed still has the previous epoch.
func (w *model) onOpening(c *modelCopy, step Step) {
	if !step.AfterCrashes || w.singleFaults || PossibleLoss(w.committed, step.Leader) == "" {
		return
	}
	w.seen["elected after crashes"]++
	if n := w.nodes[step.Leader.NodeId]; n.applied != nil && len(n.core.unanswered(n.facts())) > 0 {
		w.seen["elected without waiting any longer"]++
	}
	w.reports = append(w.reports, lossReport{w.writes, slices.Clone(c.log)})
}

func (w *model) isReportedLost(write uint64) bool {
	lost := slices.ContainsFunc(w.reports, func(r lossReport) bool {
		return write <= r.writes && !hasWrite(r.log, write)
	})
	if lost {
		w.seen["reported loss"]++
	}
	return lost
}

func hasWrite(log []modelRecord, write uint64) bool {
	return slices.ContainsFunc(log, func(r modelRecord) bool { return r.write == write })
}
