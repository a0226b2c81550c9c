package leadership_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
)

// The storage may come back with an empty disk, so its answer from before the restart is worthless.
func TestStorageThatRestartsAfterItWasChosenDoesNotLead(t *testing.T) {
	d := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}}}
	f := leadership.Facts{Descriptor: d, Replica: 1, Term: 7, Leads: true}
	var c leadership.Copy
	c.OnHeld(c.Next(f).Epoch, 1, leadership.Held{Whole: true})
	f.Descriptor = desc.WithShardLeader(d, c.Next(f).Leader)
	c.OnRestarted()
	if got := c.Next(f); got.Action != leadership.Transfer {
		t.Errorf("got %+v, want a transfer", got)
	}
}

func TestImpossiblePositionsAreRejected(t *testing.T) {
	for _, c := range []struct {
		name     string
		closed   bool
		recovery uint64
		at       leadership.Position
		valid    bool
	}{
		{"in the open epoch", false, 0, leadership.Position{Epoch: 7, Offset: 900}, true},
		{"in an epoch that never began", false, 0, leadership.Position{Epoch: 8, Offset: 1}, false},
		{"after the end of a closed epoch", true, 0, leadership.Position{Epoch: 7, Offset: 101}, false},
		{"a diverged tail", true, 0, leadership.Position{Epoch: 6, Offset: 900}, true},
		{"in an epoch that a recovered range missed", true, 1, leadership.Position{Epoch: 8, Offset: 1}, true},
	} {
		last := &metapb.ShardLeader{Epoch: 7, Closed: c.closed, Position: &metapb.ShardPosition{Epoch: 7, Offset: 100}}
		if err := (leadership.Held{Position: c.at}).Check(&metapb.RangeDescriptor{Recovery: c.recovery, ShardLeader: last}); (err == nil) != c.valid {
			t.Errorf("%s: got error %v, want valid %t", c.name, err, c.valid)
		}
	}
}
