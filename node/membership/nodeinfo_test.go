package membership

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestMergeNodeInfo(t *testing.T) {
	const active, failed = metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_FAILED
	const left, replaced = metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED
	rec := func(gen, inc uint64, state metapb.NodeState) *metapb.NodeRecord {
		return &metapb.NodeRecord{
			NodeId:      2,
			Generation:  gen,
			Incarnation: inc,
			State:       state,
			Address:     "record:1",
			Version:     "1.0.0",
		}
	}
	moved := func(r *metapb.NodeRecord, inc uint64, address string) *metapb.NodeRecord {
		r.Incarnation, r.Address = inc, address
		return r
	}
	var none nodeInfo
	for _, c := range []struct {
		name string
		got  nodeInfo
		want *metapb.NodeRecord
	}{
		{"only an address", none.withAddress(3, "own:1"),
			&metapb.NodeRecord{NodeId: 2, Incarnation: 3, Address: "own:1"}},
		{"a newer generation", none.withRecord(rec(4, 1, active)).withRecord(rec(5, 1, failed)), rec(5, 1, failed)},
		{"an older generation of a later start",
			none.withRecord(rec(5, 1, failed)).withRecord(rec(4, 2, active)), rec(5, 1, failed)},
		{"without generations: a later start", none.withRecord(rec(0, 1, failed)).withRecord(rec(0, 2, active)),
			rec(0, 2, active)},
		{"without generations: an earlier start",
			none.withRecord(rec(0, 2, active)).withRecord(rec(0, 1, failed)), rec(0, 2, active)},
		{"without generations: a change of the same start",
			none.withRecord(rec(0, 2, failed)).withRecord(rec(0, 2, active)), rec(0, 2, active)},
		{"a hint without a generation", none.withRecord(rec(0, 2, active)).withHint(rec(0, 2, failed)),
			rec(0, 2, active)},
		{"a newer hint", none.withRecord(rec(3, 2, active)).withHint(rec(4, 2, failed)), rec(4, 2, failed)},
		{"a record without a generation after one that has it",
			none.withRecord(rec(1, 1, active)).withRecord(rec(0, 9, failed)), rec(1, 1, active)},
		{"REPLACED is final", none.withRecord(rec(1, 1, replaced)).withRecord(rec(2, 2, active)), rec(1, 1, replaced)},
		{"LEFT is final", none.withRecord(rec(1, 1, left)).withHint(rec(2, 2, active)), rec(1, 1, left)},
		{"the newer of two final states", none.withRecord(rec(1, 1, left)).withRecord(rec(2, 1, replaced)),
			rec(2, 1, replaced)},
		{"a newer address than in the record", none.withRecord(rec(5, 1, failed)).withAddress(2, "own:1"),
			moved(rec(5, 1, failed), 2, "own:1")},
		{"an older record after a newer address", none.withAddress(2, "own:1").withRecord(rec(5, 1, active)),
			moved(rec(5, 1, active), 2, "own:1")},
		{"a record of a later start", none.withAddress(2, "own:1").withRecord(rec(5, 3, active)), rec(5, 3, active)},
		{"an address of an earlier start", none.withAddress(2, "own:1").withAddress(1, "old:1"),
			&metapb.NodeRecord{NodeId: 2, Incarnation: 2, Address: "own:1"}},
	} {
		if got := c.got.merged(2); !proto.Equal(got, c.want) {
			t.Errorf("%s: got\n  %v\nwant\n  %v", c.name, got, c.want)
		}
	}
}

// In whatever order updates arrive, and however often, the result is the same. The updates are consistent: each
// generation has one record, and each start one address.
func TestNodeInfoIsIndependentOfOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		states := []metapb.NodeState{
			metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_FAILED, metapb.NodeState_NODE_STATE_LEFT,
			metapb.NodeState_NODE_STATE_REPLACED,
		}
		type update func(nodeInfo) nodeInfo
		var updates []update
		for i := range rapid.IntRange(0, 6).Draw(t, "records") {
			r := &metapb.NodeRecord{
				NodeId:      2,
				Generation:  uint64(i),
				Address:     "record:1",
				Incarnation: rapid.Uint64Range(1, 4).Draw(t, "incarnation"),
				State:       rapid.SampledFrom(states).Draw(t, "state"),
			}
			updates = append(updates, func(k nodeInfo) nodeInfo { return k.withRecord(r) }, func(k nodeInfo) nodeInfo {
				return k.withHint(r)
			})
		}
		for i := range rapid.IntRange(0, 4).Draw(t, "addresses") {
			updates = append(updates, func(k nodeInfo) nodeInfo {
				return k.withAddress(base.Incarnation(i+1), string(rune('a'+i))+":1")
			})
		}
		apply := func(order []update) (k nodeInfo) {
			for _, u := range order {
				k = u(k)
			}
			return k
		}
		a := apply(rapid.Permutation(updates).Draw(t, "first order"))
		b := apply(append(rapid.Permutation(updates).Draw(t, "second order"),
			rapid.SliceOfN(rapid.SampledFrom(append(updates, func(k nodeInfo) nodeInfo { return k })), 0, 4).Draw(t,
				"repeated")...))
		if x, y := a.merged(2), b.merged(2); !proto.Equal(x, y) {
			t.Fatalf("got\n%v in one order, and\n%v in another", x, y)
		}
		if a.incarnation != b.incarnation || !proto.Equal(a.record, b.record) {
			t.Fatalf("got %v in one order and %v in another, which later updates would show", a, b)
		}
	})
}
