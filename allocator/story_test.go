package allocator_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// TestStories runs the planner on the scenarios in testdata/stories. The commands are:
//
//	policy [moves=8] [per-node=2] [share=0.3] [tier=zone] [no-balance] [window-closed]
//	           sets the policy. Each input line has a keyspace, or "default", and its placement:
//	               default factor=3 +zone=a:1 leaders=~zone=b
//	put        adds or updates nodes and ranges, one on each input line (the first example is wrapped):
//	               n1 zone=a,rack=1 ssd state=suspect for=40s cordoned draining slow=disk slow-for=20m
//	                  since=1h overloaded=io weight=2 lead-weight=1 disk=90/100
//	               r1 ks=100 n1* n2 n3 n4l bytes=10 load=5 behind=n2,n3 busy=merge wanted=n1,n2 lead=n2
//	           The suffix * marks the leader, and l, i and o mark learners, incoming and outgoing voters.
//	           witnesses=n3, observers=n4 and out=n2 add or mark replicas; min=1 gives the range an in-sync set.
//	           pool=90/100:store,pg.data adds a pool with its uses; needs=data:5,wal:2 sets the needs of a shard.
//	           storage=down,overdue gives a node's storage of the group orders a fault and a debt, and
//	           copy=n3:unfit,debt does so for one copy (see setFault).
//	           r1..r9 and n1..n9 stand for several ranges or nodes with the same settings.
//	rm         removes nodes and ranges
//	decide [limit=9] [seed=1] [begin]    prints the decisions; with begin, they are then in progress
//	done, give-up                        completes or abandons all decisions in progress
//	doubt r1                             marks the outcome of the range's decision as uncertain
//	rest       carries out decisions until there are none, and prints the number of moves and the load of the nodes
//	steps      is like rest, but prints each decision
//	explain, safe, decommission, check   call Explain, SafeToStop, CanDecommission and CheckPlacement
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		s := &story{snap: allocator.NewSnapshot(), begun: map[base.RangeID]allocator.Decision{}}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string { return s.run(t, c) })
	})
}

type story struct {
	snap  *allocator.Snapshot
	begun map[base.RangeID]allocator.Decision
	out   strings.Builder
}

func (s *story) run(t *testing.T, c *datadriven.TestData) string {
	s.out.Reset()
	switch c.Cmd {
	case "policy":
		s.policy(t, c)
	case "put":
		for _, line := range strings.Split(c.Input, "\n") {
			s.put(t, strings.Fields(line))
		}
	case "rm":
		for _, w := range strings.Fields(c.Input) {
			if w[0] == 'n' {
				s.snap.RemoveNode(nodeID(t, w))
			} else {
				s.snap.Delete(base.RangeID(nodeID(t, w)))
			}
		}
	case "decide":
		s.decide(t, c)
	case "done", "give-up":
		s.end(c.Cmd == "done")
	case "doubt":
		s.snap.MarkUncertain(base.RangeID(nodeID(t, c.CmdArgs[0].Key)))
	case "steps":
		s.steps(t)
	case "rest":
		s.rest(t)
	case "explain":
		s.explain(base.RangeID(nodeID(t, c.CmdArgs[0].Key)))
	case "safe", "decommission":
		var ids []base.NodeID
		for _, a := range c.CmdArgs {
			ids = append(ids, nodeID(t, a.Key))
		}
		found := allocator.SafeToStop(s.snap, ids)
		if c.Cmd == "decommission" {
			found = allocator.CanDecommission(s.snap, ids)
		}
		for _, f := range found {
			fmt.Fprintf(&s.out, "%s, %d: %s; %s\n", f.Range, f.Count, f.Describe(base.KeyspaceID.String), f.Next)
		}
	case "check":
		for _, w := range allocator.CheckPlacement(s.snap, placement(t, strings.Fields(c.Input))) {
			fmt.Fprintln(&s.out, w.What)
		}
	default:
		t.Fatalf("unknown command %s", c.Cmd)
	}
	if s.out.Len() == 0 && c.Cmd != "put" && c.Cmd != "rm" && c.Cmd != "policy" &&
		c.Cmd != "done" && c.Cmd != "give-up" {
		return "nothing\n"
	}
	return s.out.String()
}

func nodeID(t *testing.T, w string) base.NodeID {
	n, err := strconv.Atoi(w[1:])
	if err != nil {
		t.Fatalf("invalid node or range %q", w)
	}
	return base.NodeID(n)
}

func number(t *testing.T, w string) float64 {
	f, err := strconv.ParseFloat(w, 64)
	if err != nil {
		t.Fatalf("invalid number %q", w)
	}
	return f
}

func (s *story) policy(t *testing.T, c *datadriven.TestData) {
	p := allocator.Policy{Keyspaces: map[base.KeyspaceID]allocator.Placement{}, NoBalance: c.HasArg("no-balance")}
	for _, a := range c.CmdArgs {
		switch a.Key {
		case "moves":
			p.Moves = int(number(t, a.Vals[0]))
		case "per-node":
			p.MovesPerNode = int(number(t, a.Vals[0]))
		case "share":
			p.FailedShare = number(t, a.Vals[0])
		case "imbalance":
			p.Imbalance = number(t, a.Vals[0])
		case "window-closed":
			p.WindowClosed = "the maintenance window is closed until Saturday"
		case "tier":
			p.FailedTier = a.Vals[0]
		case "no-balance":
		default:
			t.Fatalf("unknown argument %q of policy", a.Key)
		}
	}
	for _, line := range strings.Split(c.Input, "\n") {
		w := strings.Fields(line)
		switch {
		case len(w) == 0:
		case w[0] == "default":
			p.Default = placement(t, w[1:])
		default:
			p.Keyspaces[base.KeyspaceID(number(t, w[0]))] = placement(t, w[1:])
		}
	}
	s.snap.SetPolicy(p)
	p = s.snap.Policy()
	if err := p.Validate(); err != nil {
		fmt.Fprintln(&s.out, err)
	}
}

func placement(t *testing.T, words []string) (p allocator.Placement) {
	for _, w := range words {
		k, v, _ := strings.Cut(w, "=")
		switch k {
		case "factor":
			p.Replicas = int(number(t, v))
		case "group":
			p.Group = v
		case "survive":
			p.Survive = v
		case "at-least":
			p.AtLeast = int(number(t, v))
		case "witnesses":
			p.Witnesses = int(number(t, v))
		case "observers":
			p.Observers = int(number(t, v))
		case "witness":
			p.WitnessConstraints = append(p.WitnessConstraints, constraint(t, v))
		case "observer":
			p.ObserverConstraints = append(p.ObserverConstraints, constraint(t, v))
		case "never-lead":
			p.NeverLead = append(p.NeverLead, constraint(t, v))
		case "voters-observe":
			p.VotersObserve = true
		case "leaders":
			p.Leaders = append(p.Leaders, constraint(t, v))
		default:
			p.Constraints = append(p.Constraints, constraint(t, w))
		}
	}
	return p
}

func constraint(t *testing.T, w string) allocator.Constraint {
	c, err := allocator.ParseConstraint(w)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// put applies the settings to a node or range, or to several (n1..n9).
func (s *story) put(t *testing.T, w []string) {
	if len(w) == 0 {
		return
	}
	from, to, several := strings.Cut(w[0], "..")
	first, last := nodeID(t, from), nodeID(t, from)
	if several {
		last = nodeID(t, to)
	}
	for id := first; id <= last; id++ {
		if w[0][0] == 'n' {
			s.snap.SetNode(node(t, id, w[1:]))
		} else {
			s.snap.Put(aRange(t, base.RangeID(id), w[1:]))
		}
	}
}

func node(t *testing.T, id base.NodeID, words []string) allocator.Node {
	n := allocator.Node{ID: id, State: allocator.Active}
	for _, w := range words {
		k, v, _ := strings.Cut(w, "=")
		switch k {
		case "state":
			n.State = allocator.NodeState(
				slices.Index([]string{"joining", "active", "suspect", "failed", "leaving", "left"}, v))
		case "for", "slow-for", "since":
			d, err := time.ParseDuration(v)
			if err != nil {
				t.Fatal(err)
			}
			*map[string]*time.Duration{"for": &n.Suspected, "slow-for": &n.SlowFor, "since": &n.StateSince}[k] = d
		case "storage":
			n.Faults, n.Debts = map[string]allocator.Fault{}, map[string]allocator.Debt{}
			setFault(n.Faults, n.Debts, "orders", v)
		case "cordoned":
			n.Cordoned = true
		case "draining":
			n.Draining = true
		case "slow":
			n.Slow = v
		case "overloaded":
			n.Overloaded = v
		case "weight":
			n.Weight = number(t, v)
		case "lead-weight":
			n.LeadWeight = number(t, v)
		case "disk", "pool":
			n.Pools = append(n.Pools, parsePool(t, v))
		default:
			if v == "" {
				n.Attributes = append(n.Attributes, w)
				continue
			}
			for _, tier := range strings.Split(w, ",") {
				k, v, _ := strings.Cut(tier, "=")
				n.Locality = append(n.Locality, allocator.Tier{Key: k, Value: v})
			}
		}
	}
	return n
}

func aRange(t *testing.T, id base.RangeID, words []string) allocator.Range {
	r := allocator.Range{ID: id, Keyspace: 100, Generation: 1, Bytes: 1}
	nodes := func(v string) (ids []base.NodeID) {
		for _, w := range strings.Split(v, ",") {
			ids = append(ids, nodeID(t, w))
		}
		return ids
	}
	mark := func(list string, change func(*allocator.Replica)) {
		for _, n := range nodes(list) {
			i := slices.IndexFunc(r.Replicas, func(x allocator.Replica) bool { return x.Node == n })
			if i < 0 {
				i, r.Replicas = len(r.Replicas), append(r.Replicas, allocator.Replica{Node: n})
			}
			change(&r.Replicas[i])
		}
	}
	for _, w := range words {
		k, v, ok := strings.Cut(w, "=")
		switch {
		case k == "ks":
			r.Keyspace = base.KeyspaceID(number(t, v))
		case k == "bytes":
			r.Bytes = int64(number(t, v))
		case k == "needs":
			r.Needs = parseNeeds(t, v)
		case k == "load":
			r.Load = number(t, v)
		case k == "behind":
			r.Behind = nodes(v)
		case k == "min":
			r.MinCopies = int(number(t, v))
		case k == "witnesses":
			mark(v, func(x *allocator.Replica) { x.Kind = allocator.Witness })
		case k == "observers":
			mark(v, func(x *allocator.Replica) { x.Role, x.Kind = allocator.Learner, allocator.Observer })
		case k == "out":
			mark(v, func(x *allocator.Replica) { x.Sync = allocator.SyncOut })
		case k == "upstream":
			r.Upstream = true
		case k == "copy":
			if r.Faults == nil {
				r.Faults, r.Debts = map[base.NodeID]allocator.Fault{}, map[base.NodeID]allocator.Debt{}
			}
			on, state, _ := strings.Cut(v, ":")
			setFault(r.Faults, r.Debts, nodeID(t, on), state)
		case k == "busy":
			r.Busy = v
		case k == "wanted":
			r.Wanted = nodes(v)
		case k == "lead":
			r.WantedLeader = nodeID(t, v)
		case !ok:
			role := allocator.Voter
			if i := strings.IndexByte("lio", w[len(w)-1]); i >= 0 {
				role, w = allocator.Role(i+1), w[:len(w)-1]
			}
			id := nodeID(t, strings.TrimSuffix(w, "*"))
			if strings.HasSuffix(w, "*") {
				r.Leader = id
			}
			r.Replicas = append(r.Replicas, allocator.Replica{Node: id, Role: role})
		default:
			t.Fatalf("unknown setting %q of a range", w)
		}
	}
	return r
}

// setFault adds the fault and the debt that a list of words describes.
func setFault[K comparable](faults map[K]allocator.Fault, debts map[K]allocator.Debt, k K, words string) {
	for w := range strings.SplitSeq(words, ",") {
		switch w {
		case "down", "unfit", "cloning":
			faults[k] = allocator.Fault{Effect: allocator.Unfit, Reason: w, Progressing: w == "cloning"}
			if w == "down" {
				faults[k] = allocator.Fault{Effect: allocator.Down, Reason: "it has exited"}
			}
		case "corrupt":
			faults[k] = allocator.Fault{Effect: allocator.Unfit, Reason: w, Corrupt: true}
		case "debt", "overdue":
			debts[k] = allocator.Debt{Overdue: w == "overdue"}
		case "rebuilt":
			debts[k] = allocator.Debt{Overdue: true, NoRebuild: "it was rebuilt already"}
		}
	}
}

func goalName(g allocator.Goal) string {
	return [...]string{
		"none", "joint", "quorum", "wanted", "replace", "drain", "factor",
		"constraint", "diversity", "balance", "leader", "split", "observer",
	}[g]
}

func (s *story) decide(t *testing.T, c *datadriven.TestData) {
	limit, seed := 9, 1
	c.MaybeScanArgs(t, "limit", &limit)
	c.MaybeScanArgs(t, "seed", &seed)
	got, held := allocator.Decide(s.snap, uint64(seed), limit)
	for _, d := range got {
		s.decision(d)
		if c.HasArg("begin") {
			s.snap.Begin(d)
			s.begun[d.Range] = d
		}
	}
	s.withheld(held)
}

func (s *story) decision(d allocator.Decision) {
	fmt.Fprintf(&s.out, "%s @%d %s:", d.Range, d.Generation, goalName(d.Goal))
	if d.Voters != nil {
		fmt.Fprintf(&s.out, " %v +%v -%v", d.Voters, d.Adds, d.Removes)
	}
	if d.InPlace {
		fmt.Fprintf(&s.out, " rebuild on %s", d.Repairs)
	}
	if d.NeedsFit {
		s.out.WriteString(" once the new copy is fit")
	}
	if d.Witnesses != nil {
		fmt.Fprintf(&s.out, " witnesses %v", d.Witnesses)
	}
	if d.Observers != nil {
		fmt.Fprintf(&s.out, " observers %v", d.Observers)
	}
	if d.Leader != 0 {
		fmt.Fprintf(&s.out, " led by %s", d.Leader)
	}
	fmt.Fprintf(&s.out, " because %s\n", d.Reason)
}

func (s *story) withheld(held []allocator.BlockedGoal) {
	for _, h := range held {
		fmt.Fprintf(&s.out, "withheld %s", goalName(h.Goal))
		if h.Count > 0 {
			fmt.Fprintf(&s.out, " of %d", h.Count)
		}
		fmt.Fprintf(&s.out, ": %s\n", h.Reason)
	}
}

func (s *story) end(done bool) {
	var ids []base.RangeID
	for id := range s.begun {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	for _, id := range ids {
		d := s.begun[id]
		delete(s.begun, id)
		if r, ok := s.snap.Range(id); ok && done {
			s.snap.Put(carriedOut(r, d))
		}
		s.snap.End(id)
	}
}

// carriedOut returns the range after the decision.
func carriedOut(r allocator.Range, d allocator.Decision) allocator.Range {
	if d.Voters != nil {
		r.Replicas = d.Replicas()
		if !slices.Contains(d.Voters, r.Leader) {
			r.Leader = d.Voters[0]
		}
		r.Generation++
	}
	if d.Leader != 0 {
		r.Leader = d.Leader
	}
	return r
}

func (s *story) steps(t *testing.T) {
	for range 50 {
		got, held := allocator.Decide(s.snap, 1, 1000)
		if len(got) == 0 {
			s.withheld(held)
			return
		}
		for _, d := range got {
			s.decision(d)
			s.snap.Begin(d)
			s.begun[d.Range] = d
		}
		s.end(true)
	}
	t.Fatal("decisions do not end")
}

func (s *story) rest(t *testing.T) {
	moves, transfers := map[allocator.Goal]int{}, map[allocator.Goal]int{}
	var held []allocator.BlockedGoal
	for round := 0; ; round++ {
		var got []allocator.Decision
		got, held = allocator.Decide(s.snap, uint64(round), 1000)
		if len(got) == 0 {
			break
		}
		if round == 1000 {
			t.Fatal("decisions do not end")
		}
		for _, d := range got {
			s.snap.Begin(d)
			s.begun[d.Range] = d
			if d.Voters == nil {
				transfers[d.Goal]++
			} else {
				moves[d.Goal]++
			}
		}
		s.end(true)
	}
	for g := allocator.GoalNone; g <= allocator.GoalObserver; g++ {
		if moves[g]+transfers[g] > 0 {
			fmt.Fprintf(&s.out, "%s: %d moves, %d leadership transfers\n", goalName(g), moves[g], transfers[g])
		}
	}
	s.withheld(held)
	for _, n := range s.snap.Nodes() {
		h := s.snap.Holding(n.ID)
		fmt.Fprintf(&s.out, "%s: %d replicas, %d led, %d bytes, load %.0f\n",
			n.ID, h.Replicas, h.Leaders, h.Bytes, h.Load)
	}
}

func (s *story) explain(id base.RangeID) {
	x := allocator.Explain(s.snap, id, 0)
	if x.InFlight.Goal != allocator.GoalNone {
		s.out.WriteString("in progress: ")
		s.decision(x.InFlight)
	}
	if x.Decision.Goal != allocator.GoalNone {
		s.decision(x.Decision)
	}
	if x.Why != "" {
		fmt.Fprintln(&s.out, x.Why)
	}
	s.withheld(x.Withheld)
	for _, c := range x.Candidates {
		if c.RejectReason != "" {
			fmt.Fprintf(&s.out, "  %s: %s\n", c.Node, c.RejectReason)
			continue
		}
		fmt.Fprintf(&s.out, "  %s: %.4f (%s)\n", c.Node, c.Score, c.Parts)
	}
	for _, a := range x.Advice {
		fmt.Fprintf(&s.out, "  advice: %s\n", a)
	}
}
