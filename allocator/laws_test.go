package allocator_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// world is a cluster in which the planner's decisions are carried out. It checks all invariants for each decision. Both
// snapshots get the same updates, so their decisions must be equal.
type world struct {
	t       *rapid.T
	snap    [2]*allocator.Snapshot
	policy  allocator.Policy
	nodes   map[base.NodeID]allocator.Node
	ranges  map[base.RangeID]allocator.Range
	under   map[base.RangeID]allocator.Decision
	nextID  base.NodeID
	seed    uint64
	removed []base.NodeID
	idle    int // number of passes without a decision after which nothing is left to do
}

// emptyWorld returns a world without a policy, nodes and ranges.
func emptyWorld(t *rapid.T) *world {
	return &world{
		t:      t,
		snap:   [2]*allocator.Snapshot{allocator.NewSnapshot(), allocator.NewSnapshot()},
		nodes:  map[base.NodeID]allocator.Node{},
		ranges: map[base.RangeID]allocator.Range{},
		under:  map[base.RangeID]allocator.Decision{},
		idle:   1,
	}
}

func newWorld(t *rapid.T) *world {
	w := emptyWorld(t)
	// Let each pass look at only a few of the ranges, as in a large cluster.
	if rapid.IntRange(0, 2).Draw(t, "much to do") == 0 {
		sorts := rapid.IntRange(1, 8).Draw(t, "sorts")
		w.each(func(s *allocator.Snapshot) { s.Limit(sorts, 50) })
		w.idle = 40 // a pass may look at only one range of each bucket
	}
	w.setPolicy()
	for range rapid.IntRange(1, 12).Draw(t, "nodes") {
		w.addNode()
	}
	for i := range rapid.IntRange(1, 30).Draw(t, "ranges") {
		w.addRange(base.RangeID(i + 1))
	}
	return w
}

func (w *world) each(f func(s *allocator.Snapshot)) {
	for _, s := range w.snap {
		f(s)
	}
}

func (w *world) ids() []base.NodeID {
	var ids []base.NodeID
	for id := range w.nodes {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

func (w *world) rangeIDs() []base.RangeID {
	var ids []base.RangeID
	for id := range w.ranges {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

func (w *world) setPolicy() {
	kinds := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) allocator.Constraint {
		c := allocator.Constraint{
			Kind: rapid.SampledFrom([]allocator.ConstraintKind{
				allocator.Required, allocator.Forbidden, allocator.Preferred,
			}).Draw(t, "kind"),
			Replicas: rapid.IntRange(0, 2).Draw(t, "of"),
		}
		if rapid.Bool().Draw(t, "attribute") {
			c.Value = "ssd"
		} else {
			c.Key, c.Value = "zone", rapid.SampledFrom([]string{"a", "b", "c"}).Draw(t, "zone")
		}
		return c
	}), 0, 2)
	w.policy = allocator.Policy{
		Default: allocator.Placement{Replicas: rapid.SampledFrom([]int{1, 2, 3, 3, 3, 4, 5}).Draw(w.t, "factor")},
		Keyspaces: map[base.KeyspaceID]allocator.Placement{
			100: {Replicas: 3, Constraints: kinds.Draw(w.t, "constraints")},
			101: {Replicas: 3, AtLeast: 1, Leaders: kinds.Draw(w.t, "leaders")},
		},
		MovesPerNode: rapid.IntRange(1, 4).Draw(w.t, "per node"),
		Moves:        rapid.IntRange(1, 20).Draw(w.t, "moves"),
		FailedShare:  rapid.SampledFrom([]float64{0, 1, 0.5}).Draw(w.t, "share"),
	}
	for k, p := range w.policy.Keyspaces {
		p.Replicas = max(p.Replicas, 2) // constraints apply to at most two replicas
		w.policy.Keyspaces[k] = p
	}
	w.each(func(s *allocator.Snapshot) { s.SetPolicy(w.policy) })
	w.policy = w.snap[0].Policy()
}

// changePolicy first completes the decisions in progress, which the old policy allowed.
func (w *world) changePolicy() {
	for _, id := range w.underIDs() {
		w.finish(id, true)
	}
	w.setPolicy()
}

func (w *world) placement(ks base.KeyspaceID) allocator.Placement {
	if p, ok := w.policy.Keyspaces[ks]; ok {
		return p
	}
	return w.policy.Default
}

func (w *world) setNode(n allocator.Node) {
	w.nodes[n.ID] = n
	w.each(func(s *allocator.Snapshot) { s.SetNode(n) })
}

func (w *world) addNode() {
	w.nextID++
	n := allocator.Node{
		ID:         w.nextID,
		State:      allocator.Active,
		Weight:     rapid.SampledFrom([]float64{0, 1, 2}).Draw(w.t, "weight"),
		LeadWeight: rapid.SampledFrom([]float64{0, 1, 2}).Draw(w.t, "lead weight"),
	}
	if rapid.IntRange(0, 5).Draw(w.t, "placed") > 0 {
		n.Locality = []allocator.Tier{
			{Key: "zone", Value: rapid.SampledFrom([]string{"a", "b", "c"}).Draw(w.t, "zone")},
		}
		if rapid.Bool().Draw(w.t, "rack") {
			n.Locality = append(n.Locality, allocator.Tier{
				Key:   "rack",
				Value: rapid.SampledFrom([]string{"1", "2"}).Draw(w.t, "rack"),
			})
		}
	}
	if rapid.Bool().Draw(w.t, "ssd") {
		n.Attributes = []string{"ssd"}
	}
	w.setNode(n)
}

func (w *world) changeNode() {
	n := w.nodes[rapid.SampledFrom(w.ids()).Draw(w.t, "node")]
	n.State = rapid.SampledFrom([]allocator.NodeState{
		allocator.Active, allocator.Active, allocator.Active, allocator.Suspect, allocator.Failed,
		allocator.Leaving, allocator.Left, allocator.Joining,
	}).Draw(w.t, "state")
	n.Suspected, n.Slow, n.SlowFor, n.Overloaded = 0, "", 0, ""
	if n.State == allocator.Suspect {
		n.Suspected = time.Duration(rapid.IntRange(1, 400).Draw(w.t, "for")) * time.Second
	}
	n.Cordoned = rapid.IntRange(0, 4).Draw(w.t, "cordoned") == 0
	n.Draining = rapid.IntRange(0, 4).Draw(w.t, "draining") == 0
	if rapid.IntRange(0, 6).Draw(w.t, "slow") == 0 {
		n.Slow, n.SlowFor = "its disk is", time.Duration(rapid.IntRange(0, 20).Draw(w.t, "for"))*time.Minute
	}
	if rapid.IntRange(0, 6).Draw(w.t, "overloaded") == 0 {
		n.Overloaded = "writes take long"
	}
	n.Pools = nil
	if rapid.IntRange(0, 4).Draw(w.t, "disk") == 0 {
		n.Pools = []allocator.Pool{allocator.StorePool(int64(rapid.IntRange(0, 1000).Draw(w.t, "used")), 1000)}
	}
	w.setNode(n)
}

func (w *world) removeNode() {
	id := rapid.SampledFrom(w.ids()).Draw(w.t, "node")
	if len(w.nodes) > 1 {
		delete(w.nodes, id)
		w.removed = append(w.removed, id)
		w.each(func(s *allocator.Snapshot) { s.RemoveNode(id) })
	}
}

func (w *world) put(r allocator.Range) {
	w.ranges[r.ID] = r
	w.each(func(s *allocator.Snapshot) { s.Put(r) })
}

func (w *world) addRange(id base.RangeID) {
	t := w.t
	r := allocator.Range{
		ID:         id,
		Generation: 1,
		Keyspace:   rapid.SampledFrom([]base.KeyspaceID{1, 3, 4, 100, 100, 101, 102}).Draw(t, "keyspace"),
		Bytes:      int64(rapid.IntRange(0, 100).Draw(t, "bytes")),
		Load:       float64(rapid.IntRange(0, 50).Draw(t, "load")),
	}
	perm := rapid.Permutation(w.ids()).Draw(t, "on")
	for i, n := range perm[:min(len(perm), rapid.IntRange(1, 5).Draw(t, "voters"))] {
		role := allocator.Voter
		if i > 1 {
			role = rapid.SampledFrom([]allocator.Role{
				allocator.Voter, allocator.Voter, allocator.Voter, allocator.Learner,
				allocator.Incoming, allocator.Outgoing,
			}).Draw(t, "role")
		}
		r.Replicas = append(r.Replicas, allocator.Replica{Node: n, Role: role})
	}
	r.Leader = perm[0]
	w.put(r)
}

func (w *world) changeRange() {
	r := w.ranges[rapid.SampledFrom(w.rangeIDs()).Draw(w.t, "range")]
	r.Bytes, r.Load = int64(rapid.IntRange(0, 100).Draw(w.t, "bytes")), float64(rapid.IntRange(0, 50).Draw(w.t, "load"))
	r.Busy, r.Wanted, r.WantedLeader, r.Behind = "", nil, 0, nil
	ids := w.ids()
	switch rapid.IntRange(0, 6).Draw(w.t, "what") {
	case 0:
		r.Busy = "a merge"
	case 1:
		r.Wanted = rapid.Permutation(ids).Draw(w.t, "wanted")[:min(len(ids), rapid.IntRange(1, 5).Draw(w.t, "n"))]
	case 2:
		r.WantedLeader = rapid.SampledFrom(ids).Draw(w.t, "leader")
	case 3:
		r.Behind = append(r.Behind, rapid.SampledFrom(r.Replicas).Draw(w.t, "behind").Node)
	}
	w.put(r)
}

// decide asks the planner for both snapshots, checks all invariants, and begins the decisions.
func (w *world) decide() []allocator.Decision {
	w.seed++
	limit := rapid.SampledFrom([]int{1, 3, 100}).Draw(w.t, "limit")
	input, quiet := w.snap[0].State(), w.snap[0].Quiet()
	got, held := allocator.Decide(w.snap[0], w.seed, limit)
	w.checkReplay(&allocator.Pass{Input: input, Seed: w.seed, Limit: limit, Decisions: got}, quiet)
	other, otherHeld := allocator.Decide(w.snap[1], w.seed, limit)
	if fmt.Sprint(got, held) != fmt.Sprint(other, otherHeld) {
		w.t.Fatalf("two planners with the same history and seed differ:\n%v %v\n%v %v", got, held, other, otherHeld)
	}
	if len(got) > limit {
		w.t.Fatalf("got %d decisions, want at most %d", len(got), limit)
	}
	last := allocator.GoalNone
	seen := map[base.RangeID]bool{}
	for _, d := range got {
		if d.Goal < last || seen[d.Range] {
			w.t.Fatalf("decisions are not ordered by goal, or a range has two: %+v", got)
		}
		last, seen[d.Range] = d.Goal, true
		w.check(d)
		w.under[d.Range] = d
	}
	for _, h := range held {
		if h.Reason == "" || h.Goal == allocator.GoalNone {
			w.t.Fatalf("withheld without a reason or goal: %+v", h)
		}
	}
	for _, d := range got {
		w.each(func(s *allocator.Snapshot) { s.Begin(d) })
	}
	w.checkLimits(got)
	return got
}

func (w *world) check(d allocator.Decision) {
	r, ok := w.ranges[d.Range]
	_, under := w.under[d.Range]
	switch {
	case !ok || under || r.Busy != "":
		w.t.Fatalf("decision for a range that is missing, busy or has a decision in progress: %+v", d)
	case d.Generation != r.Generation:
		w.t.Fatalf("decision for generation %d, but the range is at %d: %+v", d.Generation, r.Generation, d)
	case d.Reason == "":
		w.t.Fatalf("decision without a reason: %+v", d)
	case d.Voters == nil && d.Leader == 0 && !d.InPlace:
		w.t.Fatalf("decision without a change: %+v", d)
	case !slices.IsSorted(d.Voters) || len(slices.Compact(slices.Clone(d.Voters))) != len(d.Voters):
		w.t.Fatalf("voters not sorted, or two on one node: %+v", d)
	}
	w.checkGuard(d)
	w.checkFaults(r, d)
	if d.InPlace {
		return
	}
	for _, id := range d.Adds {
		n := w.nodes[id]
		i := slices.IndexFunc(r.Replicas, func(x allocator.Replica) bool { return x.Node == id })
		learner := i >= 0 && r.Replicas[i].Role == allocator.Learner && d.Goal == allocator.GoalJoint
		full := len(n.Pools) > 0 && n.Pools[0].Used+r.Bytes > 900
		overloaded := n.Overloaded != "" && (d.Goal == allocator.GoalDrain || d.Goal > allocator.GoalFactor)
		if n.State != allocator.Active || n.Cordoned || n.Draining ||
			!learner && (full || overloaded) || i >= 0 && !learner {
			w.t.Fatalf("%+v: adds a replica on a node that must not get one: %+v", d, n)
		}
	}
	if d.Voters != nil {
		w.checkSteps(r, d)
	}
	voters := d.Voters
	if voters == nil {
		voters = votersOf(r)
	}
	before, after := w.cost(r.Keyspace, votersOf(r)), w.cost(r.Keyspace, voters)
	if d.Goal >= allocator.GoalDiversity && slices.Compare(after[:], before[:]) > 0 {
		w.t.Fatalf("%+v: worsens the placement from %v to %v", d, before, after)
	}
	if n := w.nodes[d.Leader]; d.Leader != 0 &&
		(!slices.Contains(voters, d.Leader) || n.State != allocator.Active || n.Draining || n.Cordoned) {
		w.t.Fatalf("%+v: leader on a node that must not lead: %+v", d, n)
	}
}

// checkSteps simulates the decision as a sequence of single replica swaps in random order. It checks the quorum of each
// configuration, and the constraints of the result.
func (w *world) checkSteps(r allocator.Range, d allocator.Decision) {
	if slices.ContainsFunc(r.Replicas, func(x allocator.Replica) bool {
		return x.Role == allocator.Incoming || x.Role == allocator.Outgoing
	}) {
		if d.Goal != allocator.GoalJoint {
			w.t.Fatalf("%+v: the range is still in a joint configuration", d)
		}
		return
	}
	now := votersOf(r)
	if d.Goal != allocator.GoalJoint || len(d.Adds) > 0 {
		if before, after := w.missed(r.Keyspace, now), w.missed(r.Keyspace, d.Voters); after > before {
			w.t.Fatalf("%+v: violated constraints increase from %d to %d", d, before, after)
		}
	}
	fresh := map[base.NodeID]bool{}
	var adds, removes []base.NodeID
	for _, n := range d.Voters {
		if !slices.Contains(now, n) {
			adds = append(adds, n)
		}
	}
	for _, n := range now {
		if !slices.Contains(d.Voters, n) {
			removes = append(removes, n)
		}
	}
	if len(adds)+len(removes) == 0 {
		return
	}
	if len(removes) > 1 {
		removes = rapid.Permutation(removes).Draw(w.t, "order")
	}
	for {
		well := 0
		for _, n := range now {
			x, known := w.nodes[n]
			alive := known &&
				(x.State == allocator.Active || x.State == allocator.Leaving || x.State == allocator.Joining)
			if fresh[n] || alive && !slices.Contains(r.Behind, n) {
				well++
			}
		}
		if well < len(now)/2+1 {
			w.t.Fatalf("%+v for %+v: only %d of %v would be up to date", d, r, well, now)
		}
		if len(adds)+len(removes) == 0 {
			return
		}
		if len(adds) > 0 {
			now, fresh[adds[0]], adds = append(now, adds[0]), true, adds[1:]
		}
		if len(removes) > len(adds) || len(removes) > 0 && len(adds) == 0 {
			i := slices.Index(now, removes[0])
			now, removes = slices.Delete(slices.Clone(now), i, i+1), removes[1:]
		}
	}
}

func (w *world) missed(ks base.KeyspaceID, voters []base.NodeID) (n int) {
	for _, c := range w.placement(ks).Constraints {
		matching := 0
		for _, id := range voters {
			if w.matches(id, c) {
				matching++
			}
		}
		switch {
		case c.Kind == allocator.Preferred:
		case c.Kind == allocator.Required && c.Replicas == 0:
			n += len(voters) - matching
		case c.Kind == allocator.Required:
			n += max(0, c.Replicas-matching)
		case c.Replicas == 0:
			n += matching
		default:
			n += max(0, c.Replicas-(len(voters)-matching))
		}
	}
	return n
}

func votersOf(r allocator.Range) (v []base.NodeID) {
	for _, x := range r.Replicas {
		if x.Role == allocator.Voter || x.Role == allocator.Incoming {
			v = append(v, x.Node)
		}
	}
	return v
}

// checkLimits compares the decisions in progress, including the new ones, with the policy's limits. A single decision
// may exceed them.
func (w *world) checkLimits(got []allocator.Decision) {
	total, moving, per := 0, 0, map[base.NodeID]int{}
	for _, d := range w.under {
		if len(d.Adds) == 0 && (len(d.Removes) == 0 || d.Goal == allocator.GoalJoint) {
			continue
		}
		moving++
		total += max(len(d.Adds), len(d.Removes))
		for _, n := range append(slices.Clone(d.Adds), d.Removes...) {
			per[n]++
		}
	}
	for _, d := range got {
		if len(d.Adds) == 0 && (len(d.Removes) == 0 || d.Goal == allocator.GoalJoint) {
			continue
		}
		if total > w.policy.Moves && moving > 1 {
			w.t.Fatalf("%d moves in progress, want at most %d: %+v", total, w.policy.Moves, w.under)
		}
		for _, n := range append(slices.Clone(d.Adds), d.Removes...) {
			x, known := w.nodes[n]
			alive := known &&
				(x.State == allocator.Active || x.State == allocator.Leaving || x.State == allocator.Joining)
			if alive && per[n] > w.policy.MovesPerNode {
				w.t.Fatalf("%d moves in progress on %s, want at most %d: %+v",
					per[n], n, w.policy.MovesPerNode, w.under)
			}
		}
	}
}

// finish ends the decision in progress for a range, either completed or abandoned.
func (w *world) finish(id base.RangeID, done bool) {
	d := w.under[id]
	delete(w.under, id)
	if r, ok := w.ranges[id]; ok && done {
		if d.Voters != nil {
			r.Replicas = nil
			for _, n := range d.Voters {
				r.Replicas = append(r.Replicas, allocator.Replica{Node: n})
			}
			if !slices.Contains(d.Voters, r.Leader) {
				r.Leader = d.Voters[0]
			}
			r.Generation++
		}
		if d.Leader != 0 {
			r.Leader = d.Leader
		}
		if slices.ContainsFunc(d.Adds, func(n base.NodeID) bool { return r.Debts[n].Overdue }) {
			r.Faults, r.Debts = nil, nil // the copy is new
		}
		w.put(r)
	}
	w.each(func(s *allocator.Snapshot) { s.End(id) })
}

func (w *world) underIDs() []base.RangeID {
	var ids []base.RangeID
	for id := range w.under {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// settle carries out decisions until there are none, and checks the resulting placement.
func (w *world) settle() {
	for round, idle := 0, 0; idle < w.idle; round++ {
		for _, id := range w.underIDs() {
			w.finish(id, true)
		}
		unseen := w.snap[0].Unprocessed()
		got := w.decide()
		idle++
		if len(got) > 0 || unseen > 0 {
			idle = 0
		}
		if round > w.idle*(100+60*len(w.ranges)) {
			w.t.Fatalf("decisions do not end: %+v", got)
		}
	}
	for i := range w.snap {
		if again, _ := allocator.Decide(w.snap[i], 99, 100); len(again) > 0 {
			w.t.Fatalf("decisions with another seed, although there were none before: %+v", again)
		}
	}
	w.checkSums()
	for _, id := range w.rangeIDs() {
		x := allocator.Explain(w.snap[0], id, 0)
		if x.Decision.Goal != allocator.GoalNone || x.Why == "" {
			w.t.Fatalf("no decision is left, but Explain returns one: %+v", x)
		}
		if len(x.Withheld) == 0 && x.Range.Busy == "" && x.Range.Wanted == nil {
			w.checkBest(x.Range)
		}
	}
}

// checkBest verifies a range without blocked goals: its voters are on healthy nodes and as many as possible, and no
// single exchange would violate fewer constraints or increase diversity.
func (w *world) checkBest(r allocator.Range) {
	voters := votersOf(r)
	p := w.placement(r.Keyspace)
	if len(voters) > p.Replicas {
		w.t.Fatalf("without decisions left: %d voters, want %d: %+v", len(voters), p.Replicas, r)
	}
	now := w.cost(r.Keyspace, voters)
	for i, v := range voters {
		if s := w.nodes[v].State; s != allocator.Active && s != allocator.Joining {
			w.t.Fatalf("without decisions left: a voter is on %+v: %+v", w.nodes[v], r)
		}
		for _, id := range w.ids() {
			n := w.nodes[id]
			if n.State != allocator.Active || n.Cordoned || n.Draining || n.Slow != "" ||
				n.Overloaded != "" || slices.Contains(voters, id) ||
				len(n.Pools) > 0 { // its free space depends on later arrivals
				continue
			}
			other := slices.Clone(voters)
			other[i] = id
			if after := w.cost(r.Keyspace, other); slices.Compare(after[:], now[:]) < 0 {
				w.t.Fatalf(
					"without decisions left: replacing %[2]s by %[1]s would improve the placement to %[3]v from %[4]v: %+[5]v",
					id, v, after, now, r)
			}
		}
	}
}

// cost counts the replicas that violate constraints and preferences, and the pairs that share a zone or a rack.
func (w *world) cost(ks base.KeyspaceID, voters []base.NodeID) (x [4]int) {
	x[0] = w.missed(ks, voters)
	for _, c := range w.placement(ks).Constraints {
		if c.Kind == allocator.Preferred {
			matching := 0
			for _, id := range voters {
				if w.matches(id, c) {
					matching++
				}
			}
			need := c.Replicas
			if need == 0 {
				need = len(voters)
			}
			x[1] += max(0, need-matching)
		}
	}
	// A node may be in any domain that its locality does not rule out. The worst case is the fullest such domain.
	tiers := 0
	for _, n := range w.nodes {
		if n.State != allocator.Left {
			tiers = max(tiers, len(n.Locality))
		}
	}
	for tier := range tiers {
		for rest := slices.Clone(voters); len(rest) > 0; {
			var fewest []base.NodeID
			for i, domain := range []string{"a1", "a2", "b1", "b2", "c1", "c2"} {
				outside := slices.DeleteFunc(slices.Clone(rest), func(id base.NodeID) bool {
					l := w.nodes[id].Locality
					mayBeInRack := tier == 0 || len(l) < 2 || l[1].Value == domain[1:]
					return len(l) == 0 || l[0].Value == domain[:1] && mayBeInRack
				})
				if i == 0 || len(outside) < len(fewest) {
					fewest = outside
				}
			}
			inside := len(rest) - len(fewest)
			x[2+tier] += inside * (inside - 1) / 2
			rest = fewest
		}
	}
	return x
}

func (w *world) matches(id base.NodeID, c allocator.Constraint) bool {
	x := w.nodes[id]
	if c.Key == "" {
		return slices.Contains(x.Attributes, c.Value)
	}
	return slices.Contains(x.Locality, allocator.Tier{Key: c.Key, Value: c.Value})
}

// checkSums verifies that the planner's totals for each node match the ranges.
func (w *world) checkSums() {
	want := map[base.NodeID]allocator.Holding{}
	for _, r := range w.ranges {
		for _, x := range r.Replicas {
			h := want[x.Node]
			h.Replicas++
			h.Bytes += r.Bytes
			if x.Node == r.Leader {
				h.Leaders++
				h.Load += r.Load
			}
			want[x.Node] = h
		}
	}
	for id := range w.nodes {
		if got := w.snap[0].Holding(id); got != want[id] {
			w.t.Fatalf("Holding(%s): got %+[3]v, want %+[2]v", id, want[id], got)
		}
	}
}

// TestDecisionInvariants applies random changes to nodes, ranges and policies. No decision may violate an invariant,
// and once the changes stop, the decisions must end.
func TestDecisionInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		steps := map[string]func(){
			"add node":    w.addNode,
			"node":        w.changeNode,
			"remove node": w.removeNode,
			"range":       w.changeRange,
			"policy":      w.changePolicy,
			"decide":      func() { w.decide() },
			"done":        func() { w.finishOne(true) },
			"given up":    func() { w.finishOne(false) },
			"rest":        w.settle,
		}
		names := []string{
			"add node", "node", "node", "node", "node", "remove node", "range", "range", "policy",
			"decide", "decide", "decide", "done", "done", "given up", "rest",
		}
		for range rapid.IntRange(1, 30).Draw(t, "steps") {
			steps[rapid.SampledFrom(names).Draw(t, "step")]()
		}
		w.settle()
	})
}

func (w *world) finishOne(done bool) {
	if ids := w.underIDs(); len(ids) > 0 {
		w.finish(rapid.SampledFrom(ids).Draw(w.t, "range"), done)
	}
}

// TestVoterIsReplacedIfAnyPlacementFits: a voter leaves a failed or leaving node if any three other nodes meet two
// constraints. The test compares with a search of all sets. That voter meets both constraints, and often no other
// node does.
func TestVoterIsReplacedIfAnyPlacementFits(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := emptyWorld(t)
		w.policy.Default = allocator.Placement{Replicas: 3, Constraints: []allocator.Constraint{
			{Kind: allocator.Required, Key: "zone", Value: "c", Replicas: rapid.IntRange(1, 2).Draw(t, "in c")},
			{Kind: allocator.Forbidden, Value: "ssd", Replicas: rapid.IntRange(1, 2).Draw(t, "without ssd")},
		}}
		w.each(func(s *allocator.Snapshot) { s.SetPolicy(w.policy) })
		w.policy = w.snap[0].Policy()
		for range rapid.IntRange(4, 7).Draw(t, "nodes") {
			w.addNode()
		}
		out := allocator.Node{ID: 1, State: allocator.Active, Locality: []allocator.Tier{{Key: "zone", Value: "c"}}}
		w.setNode(out)
		w.put(allocator.Range{
			ID: 1, Generation: 1, Keyspace: 100,
			Leader:   base.NodeID(rapid.IntRange(1, 3).Draw(t, "leader")),
			Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
		})
		fitting := w.fittingVoters(100, w.ids()[1:])
		if found := allocator.CanDecommission(w.snap[0], []base.NodeID{out.ID}); fitting != nil && len(found) > 0 {
			t.Fatalf("%v meet the constraints, but CanDecommission objects: %+v", fitting, found)
		}

		out.State = rapid.SampledFrom([]allocator.NodeState{allocator.Failed, allocator.Leaving}).Draw(t, "state")
		w.setNode(out)
		w.settle()
		if fitting != nil && slices.Contains(votersOf(w.ranges[1]), out.ID) {
			t.Fatalf("%v meet the constraints, but the range is %s", fitting, allocator.Explain(w.snap[0], 1, 0).Why)
		}
	})
}

// fittingVoters returns three of the nodes that meet the constraints of a keyspace, or nil.
func (w *world) fittingVoters(ks base.KeyspaceID, nodes []base.NodeID) []base.NodeID {
	for i, a := range nodes {
		for j, b := range nodes[:i] {
			for _, c := range nodes[:j] {
				if voters := []base.NodeID{a, b, c}; w.missed(ks, voters) == 0 {
					return voters
				}
			}
		}
	}
	return nil
}
