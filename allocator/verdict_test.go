package allocator

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

const judgedKeyspace = base.KeyspaceID(100)

// trial is one range on its nodes. Its methods are a second, naive implementation of the verdict.
type trial struct {
	r     Range
	nodes map[base.NodeID]Node
}

func drawNode(t *rapid.T, id base.NodeID) Node {
	n := Node{ID: id, State: rapid.SampledFrom([]NodeState{
		Active, Active, Active, Active, Active, Active, Active, Active, Active, Active, Leaving, Suspect, Failed,
	}).Draw(t, "state")}
	if place := uniform(t, 10, "place"); place < 9 {
		n.Locality = placeAt(place)
	}
	if effect := drawEffect(t); effect != Notice {
		n.Faults = map[string]Fault{"db": {Effect: effect}}
	}
	return n
}

func placeAt(place int) []Tier {
	return []Tier{{"region", fmt.Sprint(place % 3)}, {"zone", fmt.Sprint(place / 3)}}
}

// uniform returns a number in [0, n). Rapid's own numbers are mostly small, which would make most ranges broken.
func uniform(t *rapid.T, n int, what string) int {
	return int(base.NewRand(rapid.Uint64().Draw(t, what)).Int63n(int64(n)))
}

func oneIn(t *rapid.T, n int, what string) bool { return uniform(t, n, what) == 0 }

func drawEffect(t *rapid.T) Effect {
	if oneIn(t, 10, "fault") {
		return rapid.SampledFrom([]Effect{Degraded, Unfit, Down}).Draw(t, "effect")
	}
	return Notice
}

func drawRange(t *rapid.T, id base.RangeID, nodes []base.NodeID) Range {
	r := Range{ID: id, Keyspace: judgedKeyspace, Faults: map[base.NodeID]Fault{}, Paused: oneIn(t, 20, "paused")}
	r.Mode = rapid.SampledFrom([]Mode{ModeMajority, ModeAsync, ModeDataless}).Draw(t, "mode")
	if r.Mode == ModeMajority {
		r.MinCopies = rapid.IntRange(0, 2).Draw(t, "min_copies")
	}
	r.Bytes = rapid.Int64Range(0, 9).Draw(t, "bytes")
	for i, node := range nodes {
		p := Replica{Node: node, NeverLeads: oneIn(t, 12, "never leads")}
		if i > 0 && oneIn(t, 5, "changing") {
			p.Role = rapid.SampledFrom([]Role{Learner, Incoming, Outgoing}).Draw(t, "role")
		}
		switch {
		case p.Role == Learner && oneIn(t, 2, "observer"):
			p.Kind = Observer
		case i > 0 && r.MinCopies > 0 && oneIn(t, 4, "witness"):
			p.Kind = Witness
		case i > 0 && r.MinCopies > 0 && oneIn(t, 6, "out"):
			p.Sync = rapid.SampledFrom([]Sync{SyncJoining, SyncOut}).Draw(t, "sync")
		}
		if i > 0 && oneIn(t, 12, "behind") {
			r.Behind = append(r.Behind, node)
		}
		if effect := drawEffect(t); effect != Notice {
			r.Faults[node] = Fault{Effect: effect}
		}
		r.Replicas = append(r.Replicas, p)
	}
	if !oneIn(t, 8, "leaderless") {
		r.Leader = nodes[0]
	}
	return r
}

func (x *trial) effect(p Replica) Effect {
	return max(x.r.Faults[p.Node].Effect, x.nodes[p.Node].Faults["db"].Effect)
}

func (x *trial) isUp(p Replica, lost []base.NodeID) bool {
	state := x.nodes[p.Node].State
	return state != Suspect && state != Failed && !slices.Contains(lost, p.Node)
}

func (x *trial) works(p Replica, lost []base.NodeID) bool {
	return x.isUp(p, lost) && p.Kind == Copy && p.Role != Learner && p.Sync == SyncComplete &&
		!slices.Contains(x.r.Behind, p.Node) && x.effect(p) < Unfit
}

func (x *trial) count(counts func(Replica) bool) (n int) {
	for _, p := range x.r.Replicas {
		if counts(p) {
			n++
		}
	}
	return n
}

func (x *trial) isMajority(counts func(Replica) bool) bool {
	for _, changing := range []Role{Incoming, Outgoing} {
		votes := func(p Replica) bool { return p.Role == Voter || p.Role == changing }
		if 2*x.count(func(p Replica) bool { return votes(p) && counts(p) }) <= x.count(votes) {
			return false
		}
	}
	return true
}

// resumes reports whether the range is certain to accept writes after a loss.
func (x *trial) resumes(lost []base.NodeID) bool {
	current := func(p Replica) bool { return x.isUp(p, lost) && !slices.Contains(x.r.Behind, p.Node) }
	runs := func(p Replica) bool { return x.isUp(p, lost) && p.Kind == Copy && x.effect(p) != Down }
	acknowledges := func(p Replica) bool { return current(p) && runs(p) && p.Sync != SyncOut }
	works := func(p Replica) bool { return x.works(p, lost) }
	keepsLeader := x.count(func(p Replica) bool { return p.Node == x.r.Leader && runs(p) }) > 0
	hasSuccessor := !x.r.Paused && x.count(func(p Replica) bool { return works(p) && !p.NeverLeads }) > 0
	switch {
	case !x.isMajority(current):
		return false
	case x.r.MinCopies > 0:
		return x.count(acknowledges) >= x.r.MinCopies && (keepsLeader || hasSuccessor)
	case x.r.Mode == ModeDataless:
		return keepsLeader || hasSuccessor
	case x.r.Mode == ModeMajority && !x.isMajority(acknowledges):
		return false
	}
	return keepsLeader || hasSuccessor && x.isMajority(works)
}

// survives tries each node, and then each domain. A node without a locality may be in the domain that fails, and a
// larger loss is never better, so it is always lost.
func (x *trial) survives() string {
	survives := SurviveNone
	hasTiers := false
	for _, n := range x.nodes {
		hasTiers = hasTiers || n.Locality != nil
	}
	for depth, name := range []string{SurviveNode, "zone", "region"} {
		if depth > 0 && !hasTiers {
			break
		}
		for place := range 9 {
			var lost []base.NodeID
			for id, n := range x.nodes {
				if depth == 0 && int(id) == place ||
					depth > 0 && (n.Locality == nil || slices.Equal(n.Locality[:3-depth], placeAt(place)[:3-depth])) {
					lost = append(lost, id)
				}
			}
			if !x.resumes(lost) {
				return survives
			}
		}
		survives = name
	}
	return survives
}

func TestJudgeAgreesWithBruteForce(t *testing.T) {
	seen := map[string]bool{}
	rapid.Check(t, func(t *rapid.T) {
		for range 200 {
			x, s := trial{nodes: map[base.NodeID]Node{}}, NewSnapshot()
			s.SetPolicy(Policy{Keyspaces: map[base.KeyspaceID]Placement{judgedKeyspace: {Replicas: 7, Group: "db"}}})
			for id := range base.NodeID(1 + uniform(t, 7, "nodes")) {
				x.nodes[id+1] = drawNode(t, id+1)
				s.SetNode(x.nodes[id+1])
			}
			ids := slices.Sorted(maps.Keys(x.nodes))
			x.r = drawRange(t, 1, ids)
			s.Put(x.r)

			got := Judge(s, 1)
			working := x.count(func(p Replica) bool { return x.works(p, nil) })
			if want := x.survives(); got.Survives.Name != want || got.Working != min(working, got.Wanted) {
				t.Fatalf("%+v: got %+v, want %d working copies that survive %s", x, got, working, want)
			}
			if got.Outage != NoOutage && x.resumes(nil) {
				t.Fatalf("%+v: got the outage %q, want none", x, got.Outage)
			}
			lost := rapid.SliceOfN(rapid.SampledFrom(ids), 1, 3).Draw(t, "lost")
			votes := func(p Replica) bool { return p.Kind != Observer && slices.Contains(lost, p.Node) }
			after := Judge(s, 1, lost...)
			if x.count(votes) > 0 && (after.Outage == NoOutage) != x.resumes(lost) {
				t.Fatalf("%+v without %v: got the outage %q, want one: %t", x, lost, after.Outage, !x.resumes(lost))
			}
			if after.Survives.Rank > got.Survives.Rank || after.Working > got.Working {
				t.Fatalf("%+v: the loss of %v improves the verdict from %+v to %+v", x, lost, got, after)
			}
			seen[got.Survives.Name], seen[after.Outage.String()] = true, true
		}
	})
	for _, want := range []string{
		SurviveNone, SurviveNode, "zone", "region", NoCopyInSync.String(), NoQuorum.String(),
		BelowMinCopies.String(), NoMajority.String(), NoSuccessor.String(),
	} {
		if !seen[want] {
			t.Errorf("no trial had the result %q", want)
		}
	}
}

func TestTotalsMatchVerdictsAfterEachChange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s, ids := NewSnapshot(), []base.NodeID{1, 2, 3, 4, 5, 6}
		node, id := rapid.SampledFrom(ids), rapid.Map(rapid.IntRange(1, 8), func(i int) base.RangeID {
			return base.RangeID(i)
		})
		t.Repeat(map[string]func(*rapid.T){
			"node": func(t *rapid.T) { s.SetNode(drawNode(t, node.Draw(t, "node"))) },
			"state": func(t *rapid.T) {
				for _, n := range s.Nodes() {
					changed := drawNode(t, n.ID)
					changed.Locality, changed.Draining = n.Locality, oneIn(t, 5, "draining")
					s.SetNode(changed)
				}
			},
			"remove": func(t *rapid.T) { s.RemoveNode(node.Draw(t, "node")) },
			"put": func(t *rapid.T) {
				s.Put(drawRange(t, id.Draw(t, "range"), rapid.Permutation(ids).Draw(t, "nodes")[:3]))
			},
			"delete":  func(t *rapid.T) { s.Delete(id.Draw(t, "range")) },
			"service": func(t *rapid.T) { s.SetService(id.Draw(t, "range"), Service(uniform(t, 4, "to"))) },
			"policy": func(t *rapid.T) {
				p := Placement{Group: "db", Survive: rapid.SampledFrom([]string{"", "node", "zone"}).Draw(t, "survive")}
				s.SetPolicy(Policy{Keyspaces: map[base.KeyspaceID]Placement{judgedKeyspace: p}})
			},
			"totals": func(t *rapid.T) {
				got, want := map[Verdict][2]int64{}, map[Verdict][2]int64{}
				for _, total := range s.Totals() {
					got[total.Verdict] = [2]int64{int64(total.Count), total.MissingBytes}
				}
				fresh := NewSnapshot()
				fresh.SetPolicy(s.Policy())
				for _, c := range s.classes { // ties between classes depend on their order
					fresh.class(c.locality, c.attributes)
				}
				for _, n := range s.Nodes() {
					fresh.SetNode(n)
				}
				for id := range s.byRange {
					r, _ := s.Range(id)
					fresh.Put(r)
					v := Judge(fresh, id)
					want[v] = [2]int64{want[v][0] + 1, want[v][1] + r.Bytes*int64(v.Wanted-v.Working)}
				}
				if !maps.Equal(got, want) {
					t.Fatalf("got %+v, want %+v", got, want)
				}
			},
		})
	})
}

// inZones returns a snapshot with one node for each zone. An empty zone stands for a node without a locality.
func inZones(p Policy, zones ...string) *Snapshot {
	s := NewSnapshot()
	s.SetPolicy(p)
	for i, zone := range zones {
		n := Node{ID: base.NodeID(i + 1), State: Active}
		if zone != "" {
			n.Locality = []Tier{{"zone", zone}}
		}
		s.SetNode(n)
	}
	return s
}

func idleRanges(n int) *Snapshot {
	s := inZones(Policy{}, "a", "b", "c", "a", "b", "c", "a", "b", "c")
	for i := range n {
		first := base.NodeID(1 + i%3*3)
		replicas := []Replica{{Node: first}, {Node: first + 1}, {Node: first + 2}}
		s.Put(Range{ID: base.RangeID(100 + i), Keyspace: judgedKeyspace, Leader: first, Replicas: replicas})
	}
	return s
}

func TestRangeWithoutLeaderIsNotWellPlaced(t *testing.T) {
	s := idleRanges(3)
	for _, c := range []struct {
		service Service
		want    string
	}{
		{Serving, "well placed"},
		{Leaderless, "the range is unavailable (no leader)"},
		{Unreported, "the nodes have not reported"},
	} {
		s.SetService(100, c.service)
		if got := Explain(s, 100, 0 /* from */).Why; !strings.HasPrefix(got, c.want) {
			t.Errorf("service %d: got the reason %q, want %q", c.service, got, c.want)
		}
	}
}

func TestTotalsJudgeOnlyWhatHasChanged(t *testing.T) {
	s := idleRanges(3000)
	judged := func(change func()) int {
		before := s.tally.judged
		change()
		s.Totals()
		return s.tally.judged - before
	}
	s.Totals()
	n := s.Nodes()[0]
	for _, c := range []struct {
		name   string
		change func()
		want   int
	}{
		{"nothing", func() {}, 0},
		{"a heartbeat", func() { n.Overloaded = "busy"; s.SetNode(n) }, 0},
		{"one range", func() { s.SetService(100, Leaderless) }, 1},
		{"a node fails", func() { n.State = Suspect; s.SetNode(n) }, 1000},
		{"it stays down", func() { n.Suspected++; s.SetNode(n) }, 0},
	} {
		if got := judged(c.change); got != c.want {
			t.Errorf("%s: got %d verdicts, want %d", c.name, got, c.want)
		}
	}
}

func BenchmarkTotals(b *testing.B) {
	s := idleRanges(100_000)
	b.Run("all", func(b *testing.B) {
		for b.Loop() {
			s.forgetPromises()
			s.Totals()
		}
	})
	b.Run("idle", func(b *testing.B) {
		for b.Loop() {
			s.Totals()
		}
	})
}

func TestPromiseFollowsNodesAndPolicy(t *testing.T) {
	abc, notC := []string{"a", "b", "c"}, []Constraint{{Kind: Forbidden, Key: "zone", Value: "c"}}
	for _, c := range []struct {
		name      string
		zones     []string
		placement Placement
		want      string
	}{
		{"one node", []string{"a"}, Placement{}, "none"},
		{"two nodes", []string{"a", "b"}, Placement{}, "none"},
		{"no zones", []string{"", "", ""}, Placement{}, "node"},
		{"three zones", abc, Placement{}, "zone"},
		{"two zones", []string{"a", "a", "b", "b"}, Placement{}, "node"},
		{"an unknown zone", []string{"a", "b", ""}, Placement{}, "node"},
		{"a spare in an unknown zone", []string{"", "a", "b", "c"}, Placement{}, "zone"},
		{"one copy", abc, Placement{Replicas: 1}, "none"},
		{"four copies in three zones", []string{"a", "b", "c", "a"}, Placement{Replicas: 4}, "node"},
		{"a witness", abc, Placement{Replicas: 2, Witnesses: 1}, "zone"},
		{"writes need both copies", abc, Placement{Replicas: 2, Witnesses: 1, MinCopies: 2}, "none"},
		{"a forbidden zone", []string{"a", "b", "c", "a"}, Placement{Constraints: notC}, "node"},
		{"only one copy may lead", abc, Placement{NeverLead: notC}, "none"},
		{"a zone was removed", []string{"a", "a", "b"}, Placement{Reached: "zone"}, "zone"},
		{"all zones were removed", []string{"", "", ""}, Placement{Reached: "zone"}, "zone"},
		{"the operator promises less", abc, Placement{Survive: "node", Reached: "zone"}, "node"},
	} {
		s := inZones(Policy{Keyspaces: map[base.KeyspaceID]Placement{judgedKeyspace: c.placement}}, c.zones...)
		got := Promised(s, judgedKeyspace)
		if got.Name != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got.Name, c.want)
		}
		if own := Promised(s, base.KeyspaceSys); own.Rank < got.Rank {
			t.Errorf("%s: sys promises %s, want at least %s", c.name, own.Name, got.Name)
		}
	}
}

func TestOnlyAnOperatorLowersTheDefaultPromise(t *testing.T) {
	reached := Policy{Default: Placement{Reached: "zone"}}
	for _, c := range []struct {
		name   string
		zones  []string
		before Policy
		after  Placement
		want   string
	}{
		{"a third zone", []string{"a", "b", "c"}, Policy{}, Placement{}, "zone"},
		{"a lost zone", []string{"a", "b", "b"}, reached, reached.Default, "zone"},
		{"an unrelated change", []string{"a", "b", "b"}, reached, Placement{Replicas: 5, Reached: "zone"}, "zone"},
		{"fewer replicas", []string{"a", "b", "c"}, reached, Placement{Replicas: 1, Reached: "zone"}, ""},
		{"a stated promise", []string{"a", "b", "c"}, reached, Placement{Survive: "node", Reached: "zone"}, ""},
	} {
		got := DefaultPromises(inZones(c.before, c.zones...), inZones(Policy{Default: c.after}, c.zones...))[0]
		if got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
