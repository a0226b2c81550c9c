package allocator_test

import (
	"fmt"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// roleWorld is a cluster of three zones with a few shards that have an in-sync set.
type roleWorld struct {
	t         *rapid.T
	snap      *allocator.Snapshot
	nodes     []allocator.Node // nodes[i] has the ID i+1
	placement allocator.Placement
}

const roleShards = 4

// TestRolesAreRespected changes nodes and the policy at random, and checks each decision. In the end, it adds enough
// nodes, and requires that every shard has the wanted replicas and survives the loss of any zone.
func TestRolesAreRespected(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newRoleWorld(t)
		t.Repeat(map[string]func(*rapid.T){
			"policy": func(*rapid.T) { w.changePolicy() },
			"node":   func(*rapid.T) { w.changeNode() },
			"pass":   func(*rapid.T) { w.pass() },
			"settle": func(*rapid.T) { w.settle() },
		})
		for i := range w.nodes {
			w.nodes[i].State, w.nodes[i].Draining = allocator.Active, false
			w.snap.SetNode(w.nodes[i])
		}
		for i := range 15 {
			w.addNode(i%3, "db")
		}
		w.settle()
		for id := range base.RangeID(roleShards) {
			w.checkFinal(id + 1)
		}
	})
}

func newRoleWorld(t *rapid.T) *roleWorld {
	w := &roleWorld{t: t, snap: allocator.NewSnapshot()}
	for i := range rapid.IntRange(3, 8).Draw(t, "nodes") {
		attributes := []string{"db"}
		if i >= 3 {
			attributes = rapid.SampledFrom([][]string{nil, {"db"}, {"db", "reports"}}).Draw(t, "attributes")
		}
		w.addNode(rapid.IntRange(0, 2).Draw(t, "zone"), attributes...)
	}
	w.changePolicy()
	for id := range base.RangeID(roleShards) {
		w.snap.Put(allocator.Range{
			ID:          id + 1,
			Keyspace:    base.KeyspaceID(base.FirstFreeID).AsManaged(),
			Replicas:    []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
			Leader:      1,
			Bytes:       1000,
			Load:        float64(100 * id),
			MinCopies:   1,
			Partitioned: rapid.Bool().Draw(t, "partitioned"),
		})
	}
	return w
}

func (w *roleWorld) addNode(zone int, attributes ...string) {
	n := allocator.Node{
		ID:         base.NodeID(len(w.nodes) + 1),
		State:      allocator.Active,
		Locality:   []allocator.Tier{{Key: "zone", Value: fmt.Sprint(zone)}},
		Attributes: attributes,
	}
	w.nodes = append(w.nodes, n)
	w.snap.SetNode(n)
}

func (w *roleWorld) changeNode() {
	n := &w.nodes[rapid.IntRange(0, len(w.nodes)-1).Draw(w.t, "node")]
	states := []allocator.NodeState{allocator.Active, allocator.Failed, allocator.Leaving}
	n.State, n.Draining = rapid.SampledFrom(states).Draw(w.t, "state"), rapid.Bool().Draw(w.t, "draining")
	w.snap.SetNode(*n)
}

func (w *roleWorld) changePolicy() {
	voters := rapid.SampledFrom([][2]int{{2, 1}, {3, 0}, {4, 1}, {3, 2}, {5, 0}}).Draw(w.t, "voters")
	db := allocator.Constraint{Value: "db", Strict: true}
	site := allocator.Constraint{Key: "zone", Value: fmt.Sprint(rapid.IntRange(0, 2).Draw(w.t, "site"))}
	w.placement = allocator.Placement{
		Replicas:            voters[0],
		Witnesses:           voters[1],
		Observers:           rapid.IntRange(0, allocator.MaxObservers).Draw(w.t, "observers"),
		Constraints:         []allocator.Constraint{db},
		ObserverConstraints: []allocator.Constraint{db, site},
		NeverLead:           []allocator.Constraint{{Value: "reports"}},
	}
	w.snap.SetPolicy(allocator.Policy{Default: w.placement, FailedShare: 1})
}

func (w *roleWorld) settle() {
	for range 500 {
		if w.pass() == 0 {
			return
		}
	}
	w.t.Fatal("decisions do not end")
}

func (w *roleWorld) pass() (decisions int) {
	allocator.Explain(w.snap, 1, base.NodeID(len(w.nodes))) // must cope with a node of any kind
	p := allocator.Pass{Input: w.snap.State(), Limit: roleShards}
	got, _ := allocator.Decide(w.snap, p.Seed, p.Limit)
	if again, err := p.Replay(); err != nil || !reflect.DeepEqual(again, got) {
		w.t.Fatalf("replay: got %+v and error %v, want %+v", again, err, got)
	}
	for _, d := range got {
		before, _ := w.snap.Range(d.Range)
		after := carriedOut(before, d)
		w.t.Logf("%s %v: %s", d.Range, after.Replicas, d.Reason)
		w.checkDecision(before, after, d)
		w.snap.Begin(d)
		w.snap.Put(after)
		w.snap.End(d.Range)
	}
	return len(got)
}

func (w *roleWorld) checkDecision(before, after allocator.Range, d allocator.Decision) {
	has := func(n base.NodeID, attribute string) bool { return slices.Contains(w.nodes[n-1].Attributes, attribute) }
	for _, r := range after.Replicas {
		switch {
		case r.Kind != allocator.Witness && !has(r.Node, "db"):
			w.t.Fatalf("%s gets data, but has no database", r.Node)
		case r.Kind != allocator.Copy && slices.Contains(nodesOfKind(before, allocator.Copy), r.Node):
			w.t.Fatalf("the copy on %s becomes a %s in place", r.Node, r.Kind)
		case r.Node == d.Leader && (r.Kind != allocator.Copy || has(r.Node, "reports")):
			w.t.Fatalf("the %s on %s must not lead", r.Kind, r.Node)
		}
	}
	for kind, want := range w.wanted() {
		had, got := len(nodesOfKind(before, kind)), len(nodesOfKind(after, kind))
		if got > max(had, want) || got < min(had, want) && kind != allocator.Observer {
			w.t.Fatalf("kind %s: the number changes from %d to %d, want %d", kind, had, got, want)
		}
	}
	isUp := func(n base.NodeID) bool { return w.nodes[n-1].State != allocator.Failed }
	for _, r := range []allocator.Range{before, after} {
		if !slices.ContainsFunc(nodesOfKind(r, allocator.Copy), isUp) {
			w.t.Fatalf("no live copy in %v", r.Replicas)
		}
	}
}

func (w *roleWorld) checkFinal(id base.RangeID) {
	r, _ := w.snap.Range(id)
	for kind, want := range w.wanted() {
		if got := nodesOfKind(r, kind); len(got) != want {
			w.t.Fatalf("%s, kind %s: got %v, want %d", id, kind, got, want)
		}
	}
	voters := map[string]int{}
	for _, x := range r.Replicas {
		zone := w.nodes[x.Node-1].Locality[0].Value
		if x.Kind != allocator.Observer {
			voters[zone]++
		} else if want := w.placement.ObserverConstraints[1].Value; zone != want {
			w.t.Fatalf("%s: got an observer in zone %s, want %s", id, zone, want)
		}
		if 2*voters[zone] > w.placement.Replicas+w.placement.Witnesses {
			w.t.Fatalf("%s: zone %s has a majority of %v", id, zone, r.Replicas)
		}
	}
}

func (w *roleWorld) wanted() map[allocator.Kind]int {
	return map[allocator.Kind]int{
		allocator.Copy:     w.placement.Replicas,
		allocator.Witness:  w.placement.Witnesses,
		allocator.Observer: w.placement.Observers,
	}
}

func nodesOfKind(r allocator.Range, k allocator.Kind) (nodes []base.NodeID) {
	for _, x := range r.Replicas {
		if x.Kind == k {
			nodes = append(nodes, x.Node)
		}
	}
	return nodes
}

func TestForecastKnowsWhichCopiesAreNeeded(t *testing.T) {
	for _, c := range []struct {
		stopped     base.NodeID
		state       []string
		unavailable bool
	}{
		{1, []string{"min=1"}, false},
		{1, []string{"min=1", "out=n2"}, true},
		{2, []string{"min=2"}, true},
		{3, []string{"min=2"}, false},
	} {
		s := allocator.NewSnapshot()
		s.SetPolicy(allocator.Policy{Default: allocator.Placement{Replicas: 2, Witnesses: 1}})
		for id := range base.NodeID(3) {
			s.SetNode(allocator.Node{ID: id + 1, State: allocator.Active})
		}
		s.SetNode(allocator.Node{ID: c.stopped, State: allocator.Failed})
		s.Put(aRange(t, 1, append([]string{"n1", "n2", "witnesses=n3"}, c.state...)))
		if got, _ := allocator.Forecast(s, func() bool { return true }); got[0].Unavailable != c.unavailable {
			t.Errorf("%v without %s: got %+v, want unavailable %t", c.state, c.stopped, got, c.unavailable)
		}
	}
}
