package membership

import (
	"log/slog"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// OnChange is called for every change, from whichever source. Without it, nothing would look for a node that can take
// the missing replicas of a range.
func TestRegistryReportsChanges(t *testing.T) {
	b, err := OpenRegistry(engine.NewMem(), slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	calls := 0
	b.OnChange(func() { b.Nodes(); calls++ })
	for _, c := range []struct {
		name string
		do   func()
		want int
	}{
		{"a node that connects", func() { b.LearnAddress(2, 1, "b:1") }, 1},
		{"the same address again", func() { b.LearnAddress(2, 1, "b:1") }, 1},
		{"its record", func() {
			b.Learn(&metapb.NodeRecord{
				NodeId:      2,
				Incarnation: 1,
				Address:     "b:1",
				State:       metapb.NodeState_NODE_STATE_ACTIVE,
			})
		}, 2},
		{"the same record", func() {
			b.Learn(&metapb.NodeRecord{
				NodeId:      2,
				Incarnation: 1,
				Address:     "b:1",
				State:       metapb.NodeState_NODE_STATE_ACTIVE,
			})
		}, 2},
		{"an older record", func() { b.Learn(&metapb.NodeRecord{NodeId: 2, Address: "x:1"}) }, 2},
		{"a new address", func() { b.LearnAddress(2, 2, "c:1") }, 3},
	} {
		c.do()
		if calls != c.want {
			t.Errorf("%s: got %d calls of OnChange, want %d", c.name, calls, c.want)
		}
	}
}

// An address that a node has reported survives a restart of this node, even if the record does not have it yet.
func TestRegistryIsStored(t *testing.T) {
	eng := engine.NewMem()
	b, err := OpenRegistry(eng, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	b.Learn(&metapb.NodeRecord{NodeId: 2, Generation: 4, Incarnation: 1, Address: "b:1", Version: "1.0.0"})
	b.LearnAddress(2, 3, "c:1")
	b.OnNodeInfo(3, 2, "d:1", &metapb.NodeRecord{NodeId: 3, Generation: 7, Incarnation: 1, Address: "x:1"})
	again, err := OpenRegistry(eng, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	// An older start, and a record that is no newer, change nothing.
	again.LearnAddress(2, 2, "y:1")
	again.Learn(&metapb.NodeRecord{NodeId: 2, Generation: 4, Incarnation: 1, Address: "b:1", Version: "1.0.0"})
	for id, want := range map[base.NodeID]string{2: "c:1", 3: "d:1"} {
		if got, ok := again.Address(id); !ok || got != want {
			t.Errorf("address of %s: got %q, want %q", id, got, want)
		}
	}
	if r := again.Record(2); r.Generation != 4 || r.Incarnation != 1 || r.Address != "b:1" {
		t.Errorf("record of n2: got %v, want generation 4 with the address b:1", r)
	}
}

// Another node may use the address of a removed one, and would refuse each connection.
func TestRemovedNodesHaveNoAddress(t *testing.T) {
	b, err := OpenRegistry(engine.NewMem(), slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	for state, want := range map[metapb.NodeState]bool{
		metapb.NodeState_NODE_STATE_ACTIVE:   true,
		metapb.NodeState_NODE_STATE_FAILED:   true,
		metapb.NodeState_NODE_STATE_LEAVING:  true,
		metapb.NodeState_NODE_STATE_LEFT:     false,
		metapb.NodeState_NODE_STATE_REPLACED: false,
	} {
		id := base.NodeID(state)
		b.Learn(&metapb.NodeRecord{NodeId: uint64(id), Generation: 1, Address: "b:1", State: state})
		if _, ok := b.Address(id); ok != want {
			t.Errorf("%s: got an address: %t, want %t", state, ok, want)
		}
	}
}
