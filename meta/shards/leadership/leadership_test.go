package leadership_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The storage may come back with an empty disk, so its answer from before the restart is worthless.
func TestStorageThatRestartsAfterItWasChosenDoesNotLead(t *testing.T) {
	d := &metapb.RangeDescriptor{
		Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
	}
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
		if err := (leadership.Held{Position: c.at}).Check(&metapb.RangeDescriptor{
			Recovery:    c.recovery,
			ShardLeader: last,
		}); (err == nil) != c.valid {
			t.Errorf("%s: got error %v, want valid %t", c.name, err, c.valid)
		}
	}
}

func TestCheckOfPositionsByHistory(t *testing.T) {
	for _, c := range []struct {
		name  string
		last  *metapb.ShardLeader
		held  leadership.Held
		valid bool
	}{
		{"a primary that is older than its group", nil,
			leadership.Held{Position: leadership.Position{Epoch: 57}, History: 56}, true},
		{"any other data before the first leader", nil,
			leadership.Held{Position: leadership.Position{Epoch: 57}}, false},
		{"the latest history", &metapb.ShardLeader{Epoch: 7, History: 57},
			leadership.Held{Position: leadership.Position{Epoch: 57}}, true},
		{"a history that was never opened", &metapb.ShardLeader{Epoch: 7, History: 57},
			leadership.Held{Position: leadership.Position{Epoch: 58}, History: 57}, false},
	} {
		if err := c.held.Check(&metapb.RangeDescriptor{ShardLeader: c.last}); (err == nil) != c.valid {
			t.Errorf("%s: got error %v, want valid %t", c.name, err, c.valid)
		}
	}
}

// The choice must not wait for partial or outgoing copies: only a leader completes a partial copy, or ends a joint
// configuration.
func TestChoice(t *testing.T) {
	const voter, incoming, outgoing = metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		metapb.ReplicaRole_REPLICA_ROLE_INCOMING, metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
	type answer struct {
		role   metapb.ReplicaRole
		offset uint64 // 0: no answer
		whole  bool
	}
	for name, c := range map[string]struct {
		answers []answer
		want    leadership.Action
	}{
		"a partial copy reports more than a majority": {[]answer{{voter, 5, true}, {voter, 5, true}, {voter, 9, false}},
			leadership.Propose},
		"half of the voters answer": {[]answer{{voter, 5, true}, {role: voter}}, leadership.Fence},
		"only a majority of the new voters answers": {[]answer{
			{voter, 5, true}, {incoming, 5, true}, {role: voter}, {role: outgoing},
		}, leadership.Fence},
		"only a majority of the old voters answers": {[]answer{
			{voter, 5, true}, {role: incoming}, {role: voter}, {outgoing, 5, true},
		}, leadership.Propose},
		"an outgoing voter holds most": {[]answer{{incoming, 5, true}, {outgoing, 9, true}},
			leadership.Transfer},
	} {
		f := leadership.Facts{
			Descriptor: &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{Epoch: 6}},
			Replica:    1,
			Term:       7,
			Leads:      true,
		}
		var core leadership.Copy
		for i, a := range c.answers {
			f.Descriptor.Replicas = append(f.Descriptor.Replicas, &metapb.Replica{
				ReplicaId: uint64(i + 1),
				Role:      a.role,
			})
			core.Next(f)
			if a.offset == 0 {
				continue
			}
			core.OnHeld(7, base.ReplicaID(i+1), leadership.Held{
				Position: leadership.Position{Epoch: 6, Offset: a.offset},
				Whole:    a.whole,
			})
		}
		if got := core.Next(f); got.Action != c.want {
			t.Errorf("%s: got %+v, want action %d", name, got, c.want)
		}
	}
}

// The copy may have answered Fence(8) and lost its disk since. It must not acknowledge the last writes of epoch 7.
func TestCopyDoesNotFollowLeaderOfEarlierTerm(t *testing.T) {
	d := &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{Epoch: 7, ReplicaId: 2}}
	for term, want := range map[uint64]leadership.Action{7: leadership.Follow, 8: leadership.Idle} {
		if got := new(leadership.Copy).Next(leadership.Facts{
			Descriptor: d,
			Replica:    1,
			Term:       term,
		}); got.Action != want {
			t.Errorf("term %d: got %+v, want action %d", term, got, want)
		}
	}
}

func TestAdoptionNeedsAllAnswersAndOneDatabase(t *testing.T) {
	database, nothing := leadership.Held{
		Position: leadership.Position{Epoch: 1, Offset: 9},
		Whole:    true,
	}, leadership.Held{}
	for name, c := range map[string]struct {
		answers []leadership.Held
		want    leadership.Action
	}{
		"only a majority has answered": {[]leadership.Held{database, nothing}, leadership.Fence},
		"all have answered":            {[]leadership.Held{database, nothing, nothing}, leadership.Propose},
		"two have a database":          {[]leadership.Held{database, nothing, database}, leadership.Idle},
	} {
		f := leadership.Facts{Descriptor: &metapb.RangeDescriptor{}, Replica: 1, Term: 7, Leads: true}
		for id := range uint64(3) {
			f.Descriptor.Replicas = append(f.Descriptor.Replicas, &metapb.Replica{
				ReplicaId: id + 1,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		var core leadership.Copy
		epoch := core.Next(f).Epoch
		for i, h := range c.answers {
			core.OnHeld(epoch, base.ReplicaID(i+1), h)
		}
		if got := core.Next(f); got.Action != c.want {
			t.Errorf("%s: got %+v, want action %d", name, got, c.want)
		}
	}
}
