package allocator_test

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

func (w *world) some() []base.NodeID {
	ids := rapid.Permutation(w.ids()).Draw(w.t, "some")
	return ids[:rapid.IntRange(1, len(ids)).Draw(w.t, "of them")]
}

// TestSafeToStopKeepsQuorums: stopping nodes that SafeToStop allows leaves every range a quorum of up-to-date voters.
// Conversely, if all ranges keep a quorum, and constraints and space are not at risk, there is no finding about a
// quorum.
func TestSafeToStopKeepsQuorums(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		for range rapid.IntRange(0, 10).Draw(t, "changes") {
			w.changeNode()
			w.changeRange()
		}
		away := w.some()
		lost := 0
		for _, id := range w.rangeIDs() {
			r := w.ranges[id]
			// number of voters in the old and in the new configuration, and of those that would be available
			var before, after [2]int
			touched := false
			for _, x := range r.Replicas {
				s := w.nodes[x.Node].State
				alive := s == allocator.Active || s == allocator.Leaving || s == allocator.Joining
				well := alive && !slices.Contains(r.Behind, x.Node) && !slices.Contains(away, x.Node)
				touched = touched || slices.Contains(away, x.Node)
				for i, role := range []allocator.Role{allocator.Outgoing, allocator.Incoming} {
					if x.Role != allocator.Voter && x.Role != role {
						continue
					}
					before[i]++
					if well {
						after[i]++
					}
				}
			}
			if touched && (after[0] < before[0]/2+1 || after[1] < before[1]/2+1) {
				lost++
			}
		}
		told := 0
		for _, f := range allocator.SafeToStop(w.snap[0], away) {
			if f.Outage != allocator.NoOutage {
				told += f.Count
			}
			if f.What == "" || f.Next == "" {
				t.Fatalf("finding without a text or next step: %+v", f)
			}
		}
		if told != lost {
			t.Fatalf("SafeToStop(%v): got findings for %d ranges, want %d that would lose their quorum",
				away, told, lost)
		}
	})
}

// TestAllowedDecommissionEmptiesNodes: nodes that CanDecommission allows are empty after all decisions were carried
// out.
func TestAllowedDecommissionEmptiesNodes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		w.settle()
		away := w.some()
		if found := allocator.CanDecommission(w.snap[0], away); len(found) > 0 {
			return
		}
		for _, id := range away {
			n := w.nodes[id]
			n.State = allocator.Leaving
			w.setNode(n)
		}
		w.settle()
		for _, id := range away {
			if h := w.snap[0].Holding(id); h.Replicas > 0 {
				for _, r := range w.ranges {
					if x := allocator.Explain(w.snap[0], r.ID, 0); slices.Contains(votersOf(r), id) {
						t.Fatalf("CanDecommission(%v) had no findings, but %s still has %+v: %s: %v",
							away, id, h, x.Why, x.Candidates)
					}
				}
				t.Fatalf("CanDecommission had no findings, but %s still has %+v", id, h)
			}
		}
	})
}

// checkReplay checks that a pass can be repeated from its stored input, and that a quiet snapshot, whose input is not
// stored, decides nothing.
func (w *world) checkReplay(p *allocator.Pass, quiet bool) {
	if quiet && len(p.Decisions) > 0 {
		w.t.Fatalf("a quiet snapshot decides %+v", p.Decisions)
	}
	if len(p.Decisions) == 0 {
		return
	}
	stored := p
	if p.Seed%8 == 0 { // only sometimes, because encoding is slow
		text, err := json.Marshal(p)
		stored = new(allocator.Pass)
		if err != nil || json.Unmarshal(text, stored) != nil {
			w.t.Fatalf("a pass does not survive JSON: %v", err)
		}
	}
	if again, err := stored.Replay(); err != nil || !reflect.DeepEqual(again, p.Decisions) {
		w.t.Fatalf("replay: got %+v, %v; want %+v", again, err, p.Decisions)
	}
}

func TestReplayReportsDamagedInput(t *testing.T) {
	var p allocator.Pass
	if err := json.Unmarshal([]byte(`{"Input": {"Memory": {"Pending": [[], [7]]}}}`), &p); err != nil {
		t.Fatal(err)
	}
	if _, err := p.Replay(); err == nil {
		t.Error("got no error for a row that does not exist")
	}
}

// The sieve excludes no node twice, lets the planner's choice through, and leaves no node if the planner finds none.
func TestSieveAgreesWithThePlanner(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		for range rapid.IntRange(0, 10).Draw(t, "changes") {
			w.changeNode()
		}
		for _, id := range w.rangeIDs() {
			x := allocator.Explain(w.snap[0], id, 0)
			left := map[base.NodeID]bool{}
			for _, c := range x.Candidates {
				if n, ok := w.nodes[c.Node]; ok && n.State != allocator.Left ||
					slices.ContainsFunc(x.Range.Replicas, func(r allocator.Replica) bool { return r.Node == c.Node }) {
					left[c.Node] = true
				}
			}
			for _, r := range x.Sieve.Rules {
				for _, n := range r.Excluded {
					if !left[n] {
						t.Fatalf("%s is excluded twice: %+v", n, x.Sieve)
					}
					delete(left, n)
				}
			}
			// These goals do not search for a node.
			searched := x.Decision.Goal != allocator.GoalJoint && x.Decision.Goal != allocator.GoalRequested
			if d := x.Decision; len(d.Adds) == 1 && searched && !left[d.Adds[0]] {
				t.Fatalf("the sieve excludes the choice %+v: %+v", d, x.Sieve)
			}
			// In this case the planner looks for a voter to remove, and not for a target node.
			surplus := len(x.Range.Replicas) > w.placement(x.Range.Keyspace).Replicas
			if x.Decision.Goal == allocator.GoalNone && !surplus &&
				strings.Contains(x.Why, "constraints exclude every node") && (len(left) > 0 || !x.Stuck) {
				t.Fatalf("%s, but %v pass the sieve, and stuck is %v: %+v", x.Why, left, x.Stuck, x.Sieve)
			}
		}
	})
}

// A range that violates a constraint, and only waits for the one suitable node, is not stuck.
func TestWaitingForABusyNodeIsNotStuck(t *testing.T) {
	s := allocator.NewSnapshot()
	s.SetPolicy(allocator.Policy{
		MovesPerNode: 1,
		Default: allocator.Placement{
			Constraints: []allocator.Constraint{{Kind: allocator.Forbidden, Value: "old"}},
		},
	})
	for id, attribute := range []string{"new", "new", "old", "old", "new", "old"} {
		s.SetNode(allocator.Node{ID: base.NodeID(id + 1), State: allocator.Active, Attributes: []string{attribute}})
	}
	s.Put(allocator.Range{ID: 1, Keyspace: 100, Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}}})
	s.Put(allocator.Range{ID: 2, Keyspace: 100, Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 4}}})
	s.Begin(allocator.Explain(s, 1, 0).Decision)
	x := allocator.Explain(s, 2, 0)
	if last := x.Sieve.Rules[len(x.Sieve.Rules)-1]; x.Stuck || x.Sieve.From != 4 || last.Name != "turn" ||
		!strings.Contains(x.Withheld[0].Reason, "at once") {
		t.Errorf("got %+v, want a replica on n4 that waits for its turn", x)
	}
}

func TestVoterSharesNoLocalityWithItself(t *testing.T) {
	s := allocator.NewSnapshot()
	r := allocator.Range{ID: 1, Generation: 1, Leader: 1}
	for i, zone := range []string{"a", "b", "c"} {
		id := base.NodeID(i + 1)
		s.SetNode(allocator.Node{
			ID:       id,
			State:    allocator.Active,
			Locality: []allocator.Tier{{Key: "zone", Value: zone}},
		})
		r.Replicas = append(r.Replicas, allocator.Replica{Node: id})
	}
	s.Put(r)
	candidates := allocator.Explain(s, 1, 0).Candidates
	if len(candidates) != 3 || slices.ContainsFunc(candidates, func(c allocator.Score) bool {
		return !strings.Contains(c.Parts, "shared localities 0")
	}) {
		t.Errorf("got %+v, want three nodes that share no locality", candidates)
	}
}

// The only free node is in a failing zone, so the planner relaxes its rule for such zones. The sieve must do so too.
func TestSieveFollowsRelaxedSearch(t *testing.T) {
	s := allocator.NewSnapshot()
	s.SetPolicy(allocator.Policy{})
	for i, state := range []allocator.NodeState{
		allocator.Active, allocator.Failed, allocator.Active, allocator.Failed, allocator.Active,
	} {
		n := allocator.Node{ID: base.NodeID(i + 1), State: state}
		if n.ID != 1 && n.ID != 3 {
			n.Locality = []allocator.Tier{{Key: "zone", Value: "a"}}
		}
		s.SetNode(n)
	}
	replicas := []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}}
	s.Put(allocator.Range{ID: 1, Generation: 1, Leader: 1, Replicas: replicas})
	x := allocator.Explain(s, 1, 0)
	if !slices.Equal(x.Decision.Adds, []base.NodeID{5}) {
		t.Fatalf("got %+v (%s), want a move to n5", x.Decision, x.Why)
	}
	for _, r := range x.Sieve.Rules {
		if slices.Contains(r.Excluded, 5) {
			t.Errorf("the rule %q excludes the choice", r.Name)
		}
	}
}
