package recovery

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func parse(t *testing.T, s string) *metapb.RangeDescriptor {
	t.Helper()
	d, err := desctest.Parse(s)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// systemReplicas returns a node's replicas of root and sys, which have a quorum. Without them, there is no plan.
func systemReplicas(node uint64) (out []*clusterpb.Replica) {
	for id, ks := range map[base.RangeID]base.KeyspaceID{
		base.RangeRoot: base.KeyspaceRoot,
		base.RangeSys:  base.KeyspaceSys,
	} {
		d := desctest.First(id, ks)
		d.Replicas[0].NodeId = node
		out = append(out, &clusterpb.Replica{Descriptor_: d})
	}
	return out
}

// survey returns the survey of a store. Replicas have the form "term/index descriptor", index entries the form "index
// descriptor".
func survey(t *testing.T, node uint64, lines ...string) *clusterpb.Survey {
	t.Helper()
	s := &clusterpb.Survey{ClusterId: 7, NodeId: node, Replicas: systemReplicas(node)}
	for _, line := range lines {
		at, text, _ := strings.Cut(line, " ")
		d := parse(t, text)
		if at == "index" {
			s.Indexed = append(s.Indexed, d)
			continue
		}
		r := &clusterpb.Replica{Descriptor_: d, ReplicaId: desc.ReplicaOn(d, base.NodeID(node)).GetReplicaId()}
		if _, err := fmt.Sscanf(at, "%d/%d", &r.LastTerm, &r.LastIndex); err != nil {
			t.Fatal(err)
		}
		s.Replicas = append(s.Replicas, r)
	}
	return s
}

func TestPlan(t *testing.T) {
	const (
		whole = "r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 next 4"
		left  = "r9 ks9 [-∞, m) gen 4: 1@n1 2@n2 3@n3 next 4"
		right = "r10 ks9 [m, +∞) gen 4: 1@n1 2@n2 3@n3 next 4"
	)
	for _, c := range []struct {
		name    string
		surveys []*clusterpb.Survey
		lost    []base.NodeID
		want    []string // node, last index of the source, and descriptor up to its generation
	}{
		{"range with a quorum", []*clusterpb.Survey{survey(t, 1, "5/20 "+whole), survey(t, 2, "5/20 "+whole)},
			[]base.NodeID{3}, nil},
		{"one surviving replica", []*clusterpb.Survey{survey(t, 1, "5/20 "+whole)},
			[]base.NodeID{2, 3}, []string{"n1 20 r9 ks9 [-∞, +∞)"}},
		{"highest term wins over the longest log",
			[]*clusterpb.Survey{survey(t, 1, "5/30 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6"),
				survey(t, 2, "6/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6")},
			[]base.NodeID{3, 4, 5}, []string{"n2 20 r9 ks9 [-∞, +∞)"}},
		{"lowest node wins among equal replicas",
			[]*clusterpb.Survey{survey(t, 4, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 next 5"),
				survey(t, 2, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 next 5")},
			[]base.NodeID{1, 3}, []string{"n2 20 r9 ks9 [-∞, +∞)"}},
		{"only a learner survives",
			[]*clusterpb.Survey{survey(t, 2, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2(learner) next 3")},
			[]base.NodeID{1}, []string{"n2 20 r9 ks9 [-∞, +∞)"}},
		{"only one survivor has applied the split, and the left part is lost",
			[]*clusterpb.Survey{
				survey(t, 1, "5/20 "+whole),
				survey(t, 4, "5/11 r10 ks9 [m, +∞) gen 6: 2@n2 3@n3 4@n4 next 5"),
			}, []base.NodeID{2, 3},
			[]string{"n1 20 r9 ks9 [-∞, m)", "n4 11 r10 ks9 [m, +∞)"}},
		{"the index knows a split that no survivor has applied: the undivided range has the data",
			[]*clusterpb.Survey{survey(t, 1, "5/20 "+whole, "index "+left, "index "+right)},
			[]base.NodeID{2, 3}, []string{"n1 20 r9 ks9 [-∞, +∞)"}},
		{"merged on the survivor with the newer copy",
			[]*clusterpb.Survey{
				survey(t, 1, "5/20 r9 ks9 [-∞, m) gen 4: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6",
					"5/12 r10 ks9 [m, +∞) gen 5: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6 frozen for r9 gen 4 at -∞"),
				survey(t, 2, "5/21 r9 ks9 [-∞, +∞) gen 6: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6 subsuming r10"),
			},
			[]base.NodeID{3, 4, 5},
			[]string{"n2 21 r9 ks9 [-∞, +∞)"}},
		{"the right part was merged, but a node that was down since then still has it",
			[]*clusterpb.Survey{survey(t, 1, "7/40 r9 ks9 [-∞, +∞) gen 9: 1@n1 2@n2 3@n3 next 4"),
				survey(t, 4, "5/12 r10 ks9 [m, +∞) gen 4: 1@n4 2@n5 3@n6 next 4"), survey(t, 5), survey(t, 6)},
			[]base.NodeID{2, 3},
			[]string{"n1 40 r9 ks9 [-∞, +∞)"}},
		{"a range without surviving replicas",
			[]*clusterpb.Survey{survey(t, 1, "5/20 "+left, "index r10 ks9 [m, +∞) gen 6: 2@n2 3@n3 next 5")},
			[]base.NodeID{2, 3},
			[]string{"n1 20 r9 ks9 [-∞, m)", "n1 0 r10 ks9 [m, +∞)"}},
		{"a replica that has missed the split has the keys of a lost range",
			[]*clusterpb.Survey{
				survey(t, 1, "5/20 "+whole, "index r10 ks9 [m, +∞) gen 6: 2@n2 3@n3 next 5"),
				survey(t, 4, "5/30 r9 ks9 [-∞, m) gen 6: 2@n2 3@n3 4@n4 next 5"),
			}, []base.NodeID{2, 3},
			[]string{"n4 30 r9 ks9 [-∞, m)", "n1 20 r10 ks9 [m, +∞)"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			plan, err := Plan(c.surveys, c.lost)
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, s := range plan.Steps {
				span, _, _ := strings.Cut(desc.Format(s.Descriptor_), " gen ")
				got = append(got, fmt.Sprintf("n%d %d %s", s.NodeId, s.Source.GetLastIndex(), span))
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

// The survivors got the left half of a split as a snapshot, and the index has not listed the right half.
func TestUnknownRangeRestartsEmpty(t *testing.T) {
	const left = "5/20 r9 ks9 [-∞, m) gen 4: 1@n1 2@n2 3@n3 next 4"
	const whole = "5/10 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 next 4"
	emptySpans := func(lost []base.NodeID, surveys ...*clusterpb.Survey) (spans string) {
		plan, err := Plan(surveys, lost)
		if err != nil {
			return err.Error()
		}
		for _, s := range plan.Steps {
			if d := s.Descriptor_; s.Source == nil && d.RangeId != 9 {
				spans += fmt.Sprintf("[%s, %s)", d.Start, d.End)
			}
		}
		return spans
	}
	if got := emptySpans([]base.NodeID{2, 3}, survey(t, 1, left)); got != "[m, )" {
		t.Errorf("the left half has no quorum: got %q, want an empty right half", got)
	}
	if got := emptySpans([]base.NodeID{3}, survey(t, 1, left), survey(t, 2, left)); got != "[m, )" {
		t.Errorf("the left half has a quorum: got %q, want an empty right half", got)
	}
	const lags = "keyspace ks9: n2 has not applied a split of r9"
	if got := emptySpans([]base.NodeID{3}, survey(t, 1, left), survey(t, 2, whole)); !strings.HasPrefix(got, lags) {
		t.Errorf("n2 may yet apply the split: got %q, want %q", got, lags)
	}
}

// If all three replicas survive, two of them could elect a leader beside a recovered third.
func TestChangingRangeIsRecoveredOnlyWithBareMajority(t *testing.T) {
	for survivors, want := range map[uint64]int{2: 1, 3: 0} {
		var surveys []*clusterpb.Survey
		for node := range survivors {
			s := survey(t, node+1, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4(learner) next 5")
			s.Replicas[len(s.Replicas)-1].Changing = true
			surveys = append(surveys, s)
		}
		plan, err := Plan(surveys, []base.NodeID{3, 4}[survivors-2:])
		if err != nil || len(plan.Steps) != want {
			t.Errorf("%d survivors: got %v, error %v; want %d steps", survivors, plan, err, want)
		}
	}
}

func TestPlanRequiresAllSurveys(t *testing.T) {
	s := survey(t, 1, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 next 4")
	s.Nodes = []*metapb.NodeRecord{{NodeId: 4}, {NodeId: 5, State: metapb.NodeState_NODE_STATE_LEFT}}
	var missing *Unsurveyed
	if _, err := Plan([]*clusterpb.Survey{s}, []base.NodeID{2}); !errors.As(err, &missing) ||
		!slices.Equal(missing.Nodes, []base.NodeID{3, 4}) {
		t.Errorf("Plan with a missing survey: got error %v", err)
	}
	if _, err := Plan([]*clusterpb.Survey{s}, []base.NodeID{1, 2, 3, 4}); err == nil {
		t.Error("Plan accepted a surveyed node as lost")
	}
}

// TestPlanRequiresSystemRanges: with an empty sys, the nodes would treat every keyspace as dropped, and delete its
// replicas.
func TestPlanRequiresSystemRanges(t *testing.T) {
	for _, missing := range []string{"root", "sys"} {
		s := survey(t, 1, "5/20 r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 next 4",
			"index r3 sys [-∞, +∞) gen 3: 1@n2 2@n3 3@n4 next 4")
		s.Replicas = slices.DeleteFunc(s.Replicas, func(r *clusterpb.Replica) bool {
			return base.KeyspaceID(r.Descriptor_.KeyspaceId).String() == missing
		})
		if plan, err := Plan([]*clusterpb.Survey{s}, []base.NodeID{2, 3, 4}); err == nil ||
			!strings.Contains(err.Error(), "no replica of "+missing+" survived") {
			t.Errorf("Plan without %s: got %v, error %v", missing, plan, err)
		}
	}
}

// history simulates a keyspace whose ranges split and move. Each store has applied a prefix of each range's log.
type history struct {
	t      *rapid.T
	logs   map[uint64][]*metapb.RangeDescriptor
	splits map[[2]uint64]uint64 // by range and position in its log: the range created by a split there
	stores map[uint64]map[uint64]int
}

const historyNodes = 5

func newHistory(t *rapid.T) *history {
	d := desctest.First(9, 9)
	d.Replicas, d.NextReplicaId = nil, 4
	h := &history{
		t:      t,
		logs:   map[uint64][]*metapb.RangeDescriptor{9: {d}},
		splits: map[[2]uint64]uint64{},
		stores: map[uint64]map[uint64]int{},
	}
	for n := uint64(1); n <= historyNodes; n++ {
		h.stores[n] = map[uint64]int{}
		if n <= 3 {
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: n,
				NodeId:    n,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
			h.stores[n][9] = 0
		}
	}
	return h
}

// commit appends a version to a range's log, and applies it on two of its replicas.
func (h *history) commit(d *metapb.RangeDescriptor) {
	id := d.RangeId
	h.logs[id] = append(h.logs[id], d)
	old := h.logs[id][len(h.logs[id])-2].Replicas
	for _, r := range rapid.Permutation(old).Draw(h.t, "quorum")[:2] {
		h.catchUp(r.NodeId, id)
	}
}

// catchUp applies the complete log of a range on a node, after the log of the range it was split from.
func (h *history) catchUp(node, id uint64) {
	if _, ok := h.stores[node][id]; !ok {
		for at, right := range h.splits {
			if right == id {
				h.catchUp(node, at[0])
			}
		}
	}
	for {
		at, ok := h.stores[node][id]
		if !ok || at+1 >= len(h.logs[id]) {
			return
		}
		at++
		h.stores[node][id] = at
		if right, ok := h.splits[[2]uint64{id, uint64(at)}]; ok {
			if _, held := h.stores[node][right]; !held && desc.ReplicaOn(h.logs[right][0], base.NodeID(node)) != nil {
				h.stores[node][right] = 0
			}
		}
		if desc.ReplicaOn(h.logs[id][at], base.NodeID(node)) == nil {
			delete(h.stores[node], id)
		}
	}
}

func (h *history) newest(id uint64) *metapb.RangeDescriptor { return h.logs[id][len(h.logs[id])-1] }

func (h *history) split(id uint64, key string) {
	right := uint64(len(h.logs) + 9)
	l, r, err := desc.Split(h.newest(id), []byte(key), base.RangeID(right))
	if err != nil {
		return
	}
	h.logs[right] = []*metapb.RangeDescriptor{r}
	h.splits[[2]uint64{id, uint64(len(h.logs[id]))}] = right
	h.commit(l)
}

// move replaces a replica. The new one gets a snapshot, unless the node still has an older range for these keys.
func (h *history) move(id, to uint64) {
	d := desc.Clone(h.newest(id))
	if desc.ReplicaOn(d, base.NodeID(to)) != nil {
		return
	}
	for held, at := range h.stores[to] {
		if desc.Overlap(h.logs[held][at], d) {
			return
		}
	}
	d.Replicas = append(d.Replicas[1:], &metapb.Replica{
		ReplicaId: d.NextReplicaId,
		NodeId:    to,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
	})
	d.NextReplicaId++
	d.Generation++
	h.commit(d)
	h.stores[to][id] = len(h.logs[id]) - 1
}

// surveys returns the surveys of the surviving nodes. The first one has the index, which lacks the unlisted ranges
// if they are lost.
func (h *history) surveys(lost []base.NodeID, unlisted []uint64) (out []*clusterpb.Survey) {
	for n := uint64(1); n <= historyNodes; n++ {
		if slices.Contains(lost, base.NodeID(n)) {
			continue
		}
		s := &clusterpb.Survey{ClusterId: 7, NodeId: n, Replicas: systemReplicas(n)}
		for id, at := range h.stores[n] {
			s.Replicas = append(s.Replicas, &clusterpb.Replica{
				Descriptor_: h.logs[id][at],
				LastTerm:    6,
				LastIndex:   uint64(10 + at),
			})
		}
		if len(out) == 0 {
			for id := range h.logs {
				if h.hasReplica(id, lost) || !slices.Contains(unlisted, id) {
					s.Indexed = append(s.Indexed, h.newest(id))
				}
			}
		}
		out = append(out, s)
	}
	return out
}

// hasReplica reports whether a survivor has a replica of a range.
func (h *history) hasReplica(id uint64, lost []base.NodeID) bool {
	for n, store := range h.stores {
		if _, ok := store[id]; ok && !slices.Contains(lost, base.NodeID(n)) {
			return true
		}
	}
	return false
}

// checkSources checks that each range of a plan lies within its source, and has one if a survivor has any of its keys.
func checkSources(t *rapid.T, plan *clusterpb.Plan, surveys []*clusterpb.Survey) {
	for _, step := range plan.Steps {
		d, source := step.Descriptor_, step.Source.GetDescriptor_()
		if source != nil && (!holdsKey(source, d.Start) || !bytes.Equal(lowerEnd(source.End, d.End), d.End)) {
			t.Fatalf("%s cannot start from %s", desc.Format(d), desc.Format(source))
		}
		for _, s := range surveys {
			for _, r := range s.Replicas {
				if source == nil && desc.Overlap(r.Descriptor_, d) {
					t.Fatalf("%s starts empty, but n%d has %s", desc.Format(d), s.NodeId, desc.Format(r.Descriptor_))
				}
			}
		}
	}
}

// TestRecoveredRangesCoverKeyspace loses random nodes in the middle of splits and moves. Afterwards, the ranges must
// cover every key exactly once, and no range may start empty while a survivor has its keys.
func TestRecoveredRangesCoverKeyspace(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h := newHistory(t)
		for range rapid.IntRange(0, 25).Draw(t, "events") {
			id := uint64(rapid.IntRange(9, 8+len(h.logs)).Draw(t, "range"))
			switch node := uint64(rapid.IntRange(1, historyNodes).Draw(t, "node")); rapid.IntRange(0, 2).Draw(t,
				"event") {
			case 0:
				h.split(id, rapid.StringMatching("[a-f]").Draw(t, "key"))
			case 1:
				h.move(id, node)
			case 2:
				h.catchUp(node, id)
			}
		}
		lost := rapid.Permutation([]base.NodeID{1, 2, 3, 4, 5}).Draw(t, "lost")[:rapid.IntRange(1, 4).Draw(t, "count")]
		unlisted := rapid.SliceOf(rapid.Uint64Range(10, 20)).Draw(t, "unlisted")
		surveys := h.surveys(lost, unlisted)
		plan, err := Plan(surveys, lost)
		for lagging := (*Lagging)(nil); errors.As(err, &lagging); {
			h.catchUp(uint64(lagging.Node), uint64(lagging.Range))
			surveys = h.surveys(lost, unlisted)
			plan, err = Plan(surveys, lost)
		}
		if err != nil {
			t.Fatalf("%v", err)
		}
		checkSources(t, plan, surveys)
		after := map[uint64]*metapb.RangeDescriptor{}
		for _, s := range surveys {
			for _, r := range s.Replicas {
				if r.Descriptor_.KeyspaceId != 9 {
					continue
				}
				d := h.newest(r.Descriptor_.RangeId)
				if desc.HasQuorum(d, func(n base.NodeID) bool { return !slices.Contains(lost, n) }) {
					after[d.RangeId] = d
				}
			}
		}
		for _, s := range plan.Steps {
			if after[s.Descriptor_.RangeId] != nil {
				t.Fatalf("%s has a quorum, or several steps", desc.Format(s.Descriptor_))
			}
			after[s.Descriptor_.RangeId] = s.Descriptor_
		}
		var ds []*metapb.RangeDescriptor
		for _, d := range after {
			ds = append(ds, d)
		}
		slices.SortFunc(ds, func(a, b *metapb.RangeDescriptor) int { return bytes.Compare(a.Start, b.Start) })
		next := []byte(nil)
		for i, d := range ds {
			if !bytes.Equal(d.Start, next) || len(d.End) == 0 != (i == len(ds)-1) {
				t.Fatalf("%s does not follow %q", desc.Format(d), next)
			}
			next = d.End
		}
	})
}
