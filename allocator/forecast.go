package allocator

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Outcome is what becomes of a range once the planner has nothing left to do.
type Outcome struct {
	Before, After Range
	Unavailable   bool   // the range accepts no writes
	Blocked       string // why the range is unavailable, or a necessary change impossible; otherwise empty
}

// BytesCopied returns the amount of data that the range's new replicas receive.
func (o *Outcome) BytesCopied() (bytes int64) {
	for _, r := range o.After.Replicas {
		hadData := func(old Replica) bool { return old.Node == r.Node && old.Kind != Witness }
		if r.Kind != Witness && !slices.ContainsFunc(o.Before.Replicas, hadData) {
			bytes += o.After.Bytes
		}
	}
	return bytes
}

// Forecast runs the planner repeatedly, and applies each decision to the snapshot at once. It stops when the planner
// has finished, or when keepGoing returns false. It returns the ranges that have changed, are blocked or have no
// quorum, ordered by ID.
func Forecast(s *Snapshot, keepGoing func() bool) (outcomes []Outcome, finished bool) {
	s.assumeLeadersFollowPolicy()
	s.assumeNewCopiesArrive()
	s.trialsSucceed = true
	before := map[base.RangeID]Range{}
	for seed := uint64(0); !finished && keepGoing(); seed++ {
		quiet := s.Quiet()
		decisions, _ := Decide(s, seed, s.policy.Moves)
		finished = quiet && len(decisions) == 0
		for _, d := range decisions {
			if _, ok := before[d.Range]; !ok {
				before[d.Range], _ = s.Range(d.Range)
			}
			s.carryOut(d)
		}
	}
	p := newPass(s, 0 /* seed */, 0 /* limit */)
	for _, id := range slices.Sorted(maps.Keys(s.byRange)) {
		var v view
		s.fillView(s.byRange[id], &v)
		l := s.lineupOf(&v, false /* lenient */)
		o := Outcome{Blocked: l.outageWithout(0 /* lost */).String()}
		o.Unavailable = o.Blocked != ""
		isNecessary := v.entry.goal <= GoalConstraint || v.entry.goal == GoalObserver
		if !o.Unavailable && v.entry.reason != reasonNone && isNecessary {
			o.Blocked = p.reasonText(v.entry.goal, v.entry.reason)
		}
		initial, changed := before[id]
		if !changed && !o.Unavailable && o.Blocked == "" {
			continue
		}
		o.After, _ = s.Range(id)
		if !changed {
			initial = o.After
		}
		o.Before = initial
		outcomes = append(outcomes, o)
	}
	return outcomes, finished
}

// assumeLeadersFollowPolicy makes the changes that the leaders of shards make without the planner: a shard that should
// have witnesses gets an in-sync set, and only the policy decides which copies never lead.
func (s *Snapshot) assumeLeadersFollowPolicy() {
	for i := range s.entries {
		e := &s.entries[i]
		for j := range e.replicas {
			e.replicas[j].neverLeads = false
		}
		if s.rules[e.rules].Witnesses > 0 && e.minCopies == 0 {
			e.minCopies = 1
			s.markDirty(row(i))
		}
	}
}

// assumeNewCopiesArrive completes the copying that is under way. Otherwise a learner would become a voter that never
// catches up, and a command that follows a move would seem to weaken a promise.
func (s *Snapshot) assumeNewCopiesArrive() {
	for _, id := range slices.Sorted(maps.Keys(s.byRange)) {
		e := &s.entries[s.byRange[id]]
		isArriving := func(x replicaRef) bool {
			return (x.role == Learner || x.role == Incoming) && x.kind != Observer && s.nodes[x.node].alive()
		}
		if !slices.ContainsFunc(e.replicas[:e.numReplicas], isArriving) {
			continue
		}
		r, _ := s.Range(id)
		for i, x := range e.replicas[:e.numReplicas] {
			if node := s.idOf(x.node); isArriving(x) {
				r.Replicas[i].Sync = SyncComplete
				r.Behind = slices.DeleteFunc(r.Behind, func(n base.NodeID) bool { return n == node })
				delete(r.Faults, node)
			}
		}
		s.Put(r)
	}
}

// carryOut updates the snapshot as if the decision had been executed.
func (s *Snapshot) carryOut(d Decision) {
	r, _ := s.Range(d.Range)
	if after := d.Replicas(); after != nil {
		for i, x := range after {
			for _, old := range r.Replicas {
				if old.Node == x.Node && !slices.Contains(d.Adds, x.Node) {
					after[i].Sync = old.Sync
				}
			}
		}
		r.Replicas = after
	}
	if d.InPlace {
		delete(r.Faults, d.Repairs)
		delete(r.Debts, d.Repairs)
	}
	if d.Leader != 0 {
		r.Leader = d.Leader
	}
	s.Begin(d)
	s.Put(r)
	s.End(d.Range)
}
