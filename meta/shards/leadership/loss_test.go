package leadership_test

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// afterLoss returns the facts of the stale replica 2. The former leader 1 is down, and replica 4 does not vote.
func afterLoss(t *testing.T, kind metapb.ReplicaKind, sync metapb.SyncState) leadership.Facts {
	d, err := desc.AddLearnerOfKind(desctest.InSyncShard("in-sync out witness", 7), 4, kind)
	if err != nil {
		t.Fatal(err)
	}
	desc.Replica(d, 4).Sync = sync
	d.Shard.AcceptLoss = true
	return leadership.Facts{Descriptor: desc.Fork(d), Replica: 2, Term: 8, Leads: true, Down: []base.ReplicaID{1}}
}

func wholeAt(offset uint64) leadership.Held {
	return leadership.Held{Position: leadership.Position{Epoch: 7, Offset: offset}, Whole: true}
}

func TestNonVoterThatHoldsMostLeadsAfterLoss(t *testing.T) {
	for name, test := range map[string]struct {
		facts      leadership.Facts
		promotions int
	}{
		"a learner that is in sync": {afterLoss(t, desc.Copy, desc.InSync), 1},
		"an observer":               {afterLoss(t, desc.Observer, desc.Out), 2},
	} {
		c, f := new(leadership.Copy), test.facts
		epoch := wantAction(t, c, f, leadership.Fence).Epoch
		c.OnHeld(epoch, 2, wholeAt(10))
		wantAction(t, c, f, leadership.Fence)
		c.OnHeld(epoch, 4, wholeAt(900))
		for range test.promotions {
			f.Descriptor = wantAction(t, c, f, leadership.Promote).Descriptor
		}
		if to := wantAction(t, c, f, leadership.Transfer).To; to != 4 {
			t.Errorf("%s: got a transfer to replica %d, want 4", name, to)
		}
	}
}

func TestLossWithoutForkDoesNotDiscardNonVoter(t *testing.T) {
	c, f := new(leadership.Copy), afterLoss(t, desc.Copy, desc.InSync)
	f.Descriptor.Shard.Forked = false
	epoch := wantAction(t, c, f, leadership.Fence).Epoch
	c.OnHeld(epoch, 2, wholeAt(10))
	c.OnHeld(epoch, 4, wholeAt(900))
	wantAction(t, c, f, leadership.Idle)
}

func TestVoterWinsTieAfterLoss(t *testing.T) {
	c, f := new(leadership.Copy), afterLoss(t, desc.Observer, desc.Out)
	epoch := wantAction(t, c, f, leadership.Fence).Epoch
	c.OnHeld(epoch, 2, wholeAt(10))
	c.OnHeld(epoch, 4, wholeAt(10))
	opened := desc.WithShardLeader(f.Descriptor, wantAction(t, c, f, leadership.Propose).Leader).Shard
	if opened.AcceptLoss || opened.Forked || opened.PromotedAt.GetOffset() != 10 {
		t.Errorf("got %v, want that the recovery has ended, and that no copy below offset 10 may lead", opened)
	}
}

func TestFailingStorageIsAskedAgainAfterLoss(t *testing.T) {
	c, f := new(leadership.Copy), afterLoss(t, desc.Observer, desc.Out)
	epoch := wantAction(t, c, f, leadership.Fence).Epoch
	c.OnHeld(epoch, 2, wholeAt(10))
	c.OnHeld(epoch, 4, leadership.Held{Failure: "the agent is not attached"})
	if asked := wantAction(t, c, f, leadership.Fence).Replicas; !slices.Equal(asked, []base.ReplicaID{4}) {
		t.Errorf("got a fence of %v, want [4]", asked)
	}
	f.Now = f.Now.Add(time.Minute)
	wantAction(t, c, f, leadership.Propose)
	c.OnNoAnswer(epoch, 4)
	wantAction(t, c, f, leadership.Fence)
}

// The other two copies are lost, and do not answer.
func TestOnlyLeaderThatHasNotServedNeedsNoMajority(t *testing.T) {
	const waits = leadership.Fence
	for name, test := range map[string]struct {
		change func(*leadership.Held, *metapb.ShardLeader)
		want   leadership.Action
	}{
		"it has not served": {func(*leadership.Held, *metapb.ShardLeader) {}, leadership.Propose},
		"it has served":     {func(h *leadership.Held, _ *metapb.ShardLeader) { h.NotServed = false }, waits},
		"it has lost data":  {func(h *leadership.Held, _ *metapb.ShardLeader) { h.Position.Offset-- }, waits},
		"another copy led":  {func(_ *leadership.Held, l *metapb.ShardLeader) { l.ReplicaId = 2 }, waits},
		"it led before":     {func(_ *leadership.Held, l *metapb.ShardLeader) { l.Epoch = 7 }, waits},
	} {
		t.Run(name, func(t *testing.T) {
			d, err := desctest.Parse("r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 next 4")
			if err != nil {
				t.Fatal(err)
			}
			held := wholeAt(10)
			held.NotServed = true
			d.Recovery, d.Shard = 1, &metapb.ShardSettings{Group: "g"}
			d.ShardLeader = &metapb.ShardLeader{Epoch: leadership.Epoch(d, 8), ReplicaId: 1}
			d.ShardLeader.Position = held.Position.Proto()
			test.change(&held, d.ShardLeader)
			c := new(leadership.Copy)
			f := leadership.Facts{Descriptor: d, Replica: 1, Term: 9, Leads: true}
			c.OnHeld(wantAction(t, c, f, leadership.Fence).Epoch, 1, held)
			wantAction(t, c, f, test.want)
		})
	}
}
