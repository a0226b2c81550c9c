package allocator

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Questions about planned changes: may these nodes be stopped or removed, can a placement be met? No findings means
// yes.

// Finding is an objection to a planned change.
type Finding struct {
	Range base.RangeID // the first range concerned; 0 if it concerns none in particular
	Count int          // number of ranges concerned
	// Quorum is set if ranges would lose their quorum and stop.
	Quorum bool
	What   string
	Next   string // what would be possible instead
	// MaxReplicas is set if there are too few nodes for the ranges of Keyspace: it is the number of replicas that the
	// others can hold.
	Keyspace    base.KeyspaceID
	MaxReplicas int
}

// findings collects objections, and merges equal ones.
type findings struct {
	list []Finding
	at   map[string]int
	last int // index of the one added last
}

func (f *findings) add(id base.RangeID, what, next string) {
	if i, ok := f.at[what]; ok {
		f.list[i].Count++
		f.last = i
		return
	}
	f.last = len(f.list)
	f.at[what] = f.last
	f.list = append(f.list, Finding{Range: id, Count: 1, What: what, Next: next})
}

// impact is the effect of losing a set of nodes.
type impact struct {
	s     *Snapshot
	nodes map[slot]bool
	bytes int64 // that would have to be copied
	out   findings
}

func (s *Snapshot) impactOf(nodes []base.NodeID) *impact {
	a := &impact{s: s, nodes: map[slot]bool{}, out: findings{at: map[string]int{}}}
	s.refreshTopology()
	for _, id := range nodes {
		at, ok := s.byID[id]
		if !ok || !s.nodes[at].known {
			a.out.add(0, fmt.Sprintf("unknown node %s", id), "list the nodes with: cairn node ls")
			continue
		}
		a.nodes[at] = true
	}
	return a
}

// ranges calls f once for each range with a replica on one of the nodes, ordered by id.
func (a *impact) ranges(f func(v *view)) {
	var rows []row
	for at := range a.nodes {
		rows = append(rows, a.s.nodes[at].held...)
	}
	slices.SortFunc(rows, func(x, y row) int { return cmp.Compare(a.s.entries[x].id, a.s.entries[y].id) })
	for _, at := range slices.Compact(rows) {
		var v view
		a.s.fillView(at, &v)
		f(&v)
	}
}

// SafeToStop returns the objections to stopping all of these nodes at once for a while: ranges that would lose their
// quorum, constraints that the remaining nodes could not meet, and too little disk space should the nodes not return.
func SafeToStop(s *Snapshot, nodes []base.NodeID) []Finding {
	a := s.impactOf(nodes)
	spare := a.spare()
	a.ranges(func(v *view) {
		caughtUp, need := a.votersLeft(v)
		if caughtUp < need {
			a.out.add(v.e.id, fmt.Sprintf("a range would keep %d of %d voters alive and up to date, and needs %d",
				caughtUp, v.voters.n, need), a.suggestFewer(v))
			a.out.list[a.out.last].Quorum = true
			return
		}
		if unfit := a.unfitLeft(v); a.nodes[v.e.leader] && caughtUp-unfit < need {
			a.out.add(v.e.id, "a shard would lose its leader, and too few of its other copies could take over",
				"correct the problems that cairn status names")
			a.out.list[a.out.last].Quorum = true
			return
		}
		// Constraints on all replicas hold for those that stay.
		if slices.ContainsFunc(v.r.Constraints, func(k Constraint) bool { return k.Replicas > 0 }) {
			a.checkConstraints(v, spare)
		}
		if a.canRelocate(v) {
			a.bytes += int64(v.voters.n-a.votersElsewhere(v)) * v.e.bytes
		}
	})
	a.checkSpace("stop fewer nodes at once, or free disk space first")
	return a.out.list
}

// unfitLeft returns how many of the remaining up-to-date voters could not take over.
func (a *impact) unfitLeft(v *view) (n int) {
	for _, m := range v.x.unfit {
		if v.caughtUp.has(m) && !a.nodes[m] {
			n++
		}
	}
	return n
}

// votersElsewhere returns the number of the range's voters on other nodes.
func (a *impact) votersElsewhere(v *view) (n int) {
	for _, m := range v.voters.slice() {
		if !a.nodes[m] {
			n++
		}
	}
	return n
}

// canRelocate reports whether another node could take a replica. If none can, as in a cluster of three, nothing would
// be copied.
func (a *impact) canRelocate(v *view) bool {
	for i := range a.s.nodes {
		if n := &a.s.nodes[i]; n.able && !a.nodes[slot(i)] && !v.holds(slot(i)) {
			return true
		}
	}
	return false
}

// votersLeft returns how many up-to-date voters would remain, and the quorum. Of a joint configuration, it looks at the
// weaker half.
func (a *impact) votersLeft(v *view) (caughtUp, need int) {
	for _, n := range v.caughtUp.slice() {
		if !a.nodes[n] {
			caughtUp++
		}
	}
	need = quorum(v.voters.n)
	if !v.joint {
		return caughtUp, need
	}
	before, wellBefore := 0, 0
	for i := range v.e.n {
		x := &v.e.replicas[i]
		if x.role != Voter && x.role != Outgoing {
			continue
		}
		before++
		if v.e.behind&(1<<i) == 0 && a.s.nodes[x.node].alive() && !a.nodes[x.node] {
			wellBefore++
		}
	}
	if wellBefore-quorum(before) < caughtUp-need {
		return wellBefore, quorum(before)
	}
	return caughtUp, need
}

// suggestFewer returns how many of the nodes could be stopped at once.
func (a *impact) suggestFewer(v *view) string {
	margin := v.caughtUp.n - quorum(v.voters.n)
	if margin < 1 {
		return "wait until its other voters are back and up to date, or move it first"
	}
	return fmt.Sprintf("stop at most %d of its nodes at once, and wait until each has caught up", margin)
}

// spare returns, per class, the number of other nodes that could take a replica.
func (a *impact) spare() []int {
	spare := make([]int, len(a.s.classes))
	for i := range a.s.nodes {
		if n := &a.s.nodes[i]; n.able && !a.nodes[slot(i)] {
			spare[n.class]++
		}
	}
	return spare
}

// checkConstraints finds constraints that the remaining nodes could not meet.
func (a *impact) checkConstraints(v *view, spare []int) {
	for _, k := range v.r.Constraints {
		if k.Kind != Required {
			continue
		}
		matching := 0
		for c, n := range spare {
			if n > 0 && a.s.classes[c].matches(k) {
				matching += n
			}
		}
		for _, n := range v.voters.slice() { // they hold the range already, though they could take no other
			if !a.nodes[n] && !a.s.nodes[n].able && a.s.classes[a.s.nodes[n].class].matches(k) {
				matching++
			}
		}
		need := k.Replicas
		if need == 0 {
			need = min(v.r.atLeast(), v.voters.n)
		}
		if matching < need {
			a.out.add(v.e.id, fmt.Sprintf("constraint %s of keyspace %s needs %d nodes, and %d would remain",
				k, v.e.keyspace, need, matching),
				"add matching nodes, or change the placement first")
			return
		}
	}
	if len(v.r.Constraints) == 0 {
		return
	}
	// Remaining voters stay: each exchange may not increase the violations.
	var stay []int32
	room := slices.Clone(spare)
	for _, n := range v.voters.slice() {
		if !a.nodes[n] {
			stay = append(stay, a.s.nodes[n].class)
			if a.s.nodes[n].able {
				room[a.s.nodes[n].class]--
			}
		}
	}
	if a.s.leastViolations(v.r, room, stay, v.voters.n) > a.s.costOf(v, v.voters).violations {
		a.out.add(v.e.id,
			fmt.Sprintf("the remaining nodes could not meet all constraints of keyspace %s together", v.e.keyspace),
			"add matching nodes, or change the placement first")
	}
}

// checkSpace finds that the other nodes lack the disk space for what would be copied.
func (a *impact) checkSpace(next string) {
	var free int64
	for i := range a.s.nodes {
		n := &a.s.nodes[i]
		if !n.able || a.nodes[slot(i)] {
			continue
		}
		if n.DiskBytes == 0 {
			return // disk size unknown
		}
		free += max(0, int64(DiskFull*float64(n.DiskBytes))-n.DiskUsed-n.incoming)
	}
	if a.bytes > free {
		a.out.add(0, fmt.Sprintf("the other nodes would have to take %d bytes, and have space for %d", a.bytes, free),
			next)
	}
}

// CanDecommission returns the objections to moving everything off the nodes: too few other nodes or too little space,
// constraints that could not be met, and ranges without a quorum, which cannot change their voters.
func CanDecommission(s *Snapshot, nodes []base.NodeID) []Finding {
	a := s.impactOf(nodes)
	spare := a.spare()
	free := 0
	for _, n := range spare {
		free += n
	}
	a.ranges(func(v *view) {
		if v.caughtUp.n < quorum(v.voters.n) {
			a.out.add(v.e.id, "a range has no quorum of live, up-to-date voters, so it cannot move",
				"restart its nodes first")
			return
		}
		stay, could := set{}, free
		for _, n := range v.voters.slice() {
			if a.nodes[n] || s.nodes[n].lost(v.r.FailedAfter) {
				continue
			}
			stay.add(n)
			if !s.nodes[n].able {
				could++
			}
		}
		if need := v.r.atLeast(); could < need {
			a.out.add(v.e.id, fmt.Sprintf("keyspace %s needs %d nodes, and %d would remain", v.e.keyspace, need, could),
				"add nodes, or lower the number of replicas in the policy first")
			f := &a.out.list[a.out.last]
			f.Keyspace, f.MaxReplicas = v.e.keyspace, could
			return
		}
		a.checkConstraints(v, spare)
		a.bytes += int64(v.voters.n-a.votersElsewhere(v)) * v.e.bytes
	})
	a.checkSpace("add nodes or disks, or remove fewer nodes at once")
	return a.out.list
}

// CheckPlacement returns the parts of a placement that the present nodes cannot meet. Replicas defaults to the
// policy's.
func CheckPlacement(s *Snapshot, pl Placement) []string {
	var out []string
	orElse(&pl.Replicas, s.policy.Default.Replicas)
	if err := pl.Validate(); err != nil {
		return []string{err.Error()}
	}
	s.refreshTopology()
	r := rules{Placement: pl}
	r.extend(&s.topology)
	if need := r.atLeast(); s.ableNodes < need {
		out = append(out, fmt.Sprintf("%d voters need as many nodes, and %d are available", need, s.ableNodes))
	}
	for b, k := range pl.Constraints {
		matching, need := 0, max(1, k.Replicas)
		for c := range s.classes {
			if met := r.matched[c]>>b&1 != 0; met != (k.Kind == Forbidden) {
				matching += s.classes[c].able
			}
		}
		if k.Kind != Preferred && k.Replicas == 0 {
			need = r.atLeast()
		}
		if matching < need {
			out = append(out, fmt.Sprintf("constraint %s: %d available nodes match, and %d are needed",
				k, matching, need))
		}
	}
	for b, k := range pl.Leaders {
		if !slices.ContainsFunc(r.leading, func(m uint32) bool { return m>>b&1 != 0 }) && k.Kind != Forbidden {
			out = append(out, fmt.Sprintf("leader preference %s: no node matches", k))
		}
	}
	if missed := s.leastViolations(&r, s.impactOf(nil).spare(), nil, r.Replicas); len(out) == 0 && missed > 0 {
		out = append(out,
			fmt.Sprintf("the constraints contradict each other: at least %d voters would violate one", missed))
	}
	return out
}

// leastViolations returns the smallest number of violated constraints that it finds for a set of voters that includes
// those in stay. It chooses the others one by one, then improves by exchanges. room is the number of available nodes
// per class.
func (s *Snapshot) leastViolations(r *rules, room []int, stay []int32, replicas int) int {
	chosen := slices.Clone(stay)
	total := len(stay)
	for _, n := range room {
		total += n
	}
	used := make([]int, len(s.classes))
	pick := func(beside []int32) int32 {
		best, bestWorth := int32(-1), worstCost()
		for c := range s.classes {
			if used[c] >= room[c] {
				continue
			}
			if w := s.cost(r, append(slices.Clone(beside), int32(c))); w.compare(bestWorth) < 0 {
				best, bestWorth = int32(c), w
			}
		}
		return best
	}
	for range min(replicas, total) - len(stay) {
		c := pick(chosen)
		chosen = append(chosen, c)
		used[c]++
	}
	for range len(chosen) * len(chosen) { // each round improves, or is the last
		for i := len(stay); i < len(chosen); i++ {
			used[chosen[i]]--
			beside := slices.Delete(slices.Clone(chosen), i, i+1)
			chosen[i] = pick(beside)
			used[chosen[i]]++
		}
	}
	return s.cost(r, chosen).violations
}
