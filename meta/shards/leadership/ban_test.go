package leadership_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// Each replica that is up starts the election in turn, and all elections must end alike.
func TestBannedCopyLeadsOnlyToSaveWrites(t *testing.T) {
	const (
		majority = metapb.ShardAcks_SHARD_ACKS_MAJORITY
		async    = metapb.ShardAcks_SHARD_ACKS_ASYNC
		inSync   = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
		dataless = metapb.ShardAcks_SHARD_ACKS_UNSPECIFIED
	)
	for _, c := range []struct {
		name    string
		acks    metapb.ShardAcks
		offsets [3]int
		banned  uint64 // the replicas up to this one
		lifted  bool
		want    base.ReplicaID
	}{
		{name: "equal positions", acks: majority, offsets: [3]int{9, 9, nodeDown}, banned: 1, want: 2},
		{name: "its extra records are unacknowledged", acks: majority, offsets: [3]int{9, 5, 4}, banned: 1, want: 2},
		{name: "it may have acknowledged alone", acks: majority, offsets: [3]int{9, 5, nodeDown}, banned: 1, want: 1},
		{name: "a storage is silent", acks: majority, offsets: [3]int{9, 5, storageDown}, banned: 1, want: 1},
		{name: "only banned copies are up", acks: majority, offsets: [3]int{9, 5, nodeDown}, banned: 2},
		{name: "all are banned", acks: majority, offsets: [3]int{9, 5, nodeDown}, banned: 3, want: 1},
		{name: "asynchronous and ahead", acks: async, offsets: [3]int{9, 5, 5}, banned: 1, want: 1},
		{name: "asynchronous and equal", acks: async, offsets: [3]int{9, 9, 5}, banned: 1, want: 2},
		{name: "another is in sync", acks: inSync, offsets: [3]int{9, 9, 5}, banned: 1, want: 2},
		{name: "it alone is in sync", acks: inSync, offsets: [3]int{9, 5, nodeDown}, banned: 1, want: 1},
		{name: "the other has lost its data", acks: inSync, offsets: [3]int{9, storageDown, 5}, banned: 1, want: 1},
		{name: "the allowed copy is down", acks: inSync, offsets: [3]int{9, 5, nodeDown}, banned: 2},
		{name: "the ban is lifted", acks: inSync, offsets: [3]int{9, 5, nodeDown}, banned: 2, lifted: true, want: 1},
		{name: "without data", acks: dataless, offsets: [3]int{9, 9, nodeDown}, banned: 1, want: 2},
		{name: "without data or an allowed node", acks: dataless, offsets: [3]int{9, 9, nodeDown}, banned: 2},
	} {
		d := &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{Epoch: 6}}
		d.Shard = &metapb.ShardSettings{Acks: c.acks, Dataless: c.acks == dataless}
		f := leadership.Facts{Descriptor: d, Term: 7, Leads: true}
		for i, offset := range c.offsets {
			r := &metapb.Replica{ReplicaId: uint64(i + 1), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
			r.NeverLeads = r.ReplicaId <= c.banned
			if c.acks == inSync && offset != 5 {
				r.Sync = desc.InSync
			}
			d.Replicas = append(d.Replicas, r)
			if offset == nodeDown {
				f.Down = append(f.Down, base.ReplicaID(r.ReplicaId))
			}
		}
		if c.lifted {
			f.NeverLeads = map[base.ReplicaID]bool{1: false, 2: false}
		}
		for i, offset := range c.offsets {
			f.Replica = base.ReplicaID(i + 1)
			if offset == nodeDown {
				continue
			}
			if got := runElection(f, c.offsets); got != c.want {
				t.Errorf("%s: starting at replica %d, got the leader %d, want %d", c.name, f.Replica, got, c.want)
			}
		}
	}
}

// These offsets stand for copies that do not answer.
const (
	nodeDown    = -1
	storageDown = -2
)

// runElection follows the transfers until a replica opens an epoch. It returns 0 if none does. The answers to Fence
// arrive one at a time, in the order of the replicas.
func runElection(f leadership.Facts, offsets [3]int) base.ReplicaID {
	var cores [3]leadership.Copy
	for range 200 {
		f.Now = f.Now.Add(100 * time.Millisecond)
		core := &cores[f.Replica-1]
		switch step := core.Next(f); step.Action {
		case leadership.Propose:
			return f.Replica
		case leadership.Transfer:
			f.Replica, f.Term = step.To, f.Term+1
		case leadership.Fence:
			for _, id := range step.Replicas {
				if offset := offsets[id-1]; offset > 0 {
					at := leadership.Position{Epoch: 6, Offset: uint64(offset)}
					core.OnHeld(step.Epoch, id, leadership.Held{Position: at, Whole: true})
					break
				} else if id == f.Replica {
					core.OnOwnFenceFailed(step.Epoch)
				}
			}
		}
	}
	return 0
}

func TestImpairedLeaderServesUntilItHasSuccessor(t *testing.T) {
	c := new(leadership.Copy)
	f := leadership.Facts{Descriptor: partitionedShard(false), Replica: 1, Term: 7, Leads: true, Impairment: "no room"}
	c.OnLeading(wantAction(t, c, f, leadership.Lead).Epoch, f.Descriptor.Generation)
	wantAction(t, c, f, leadership.Resign)
	if !c.Serves(f) {
		t.Error("the leader has stopped without a successor")
	}
	f.Successor = 2
	wantAction(t, c, f, leadership.Yield)
	f.Successor, f.Impairment = 0, ""
	wantAction(t, c, f, leadership.Idle)
}
