package leadership_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

var cutAt = leadership.Position{Epoch: 7, Offset: 20}

// partitionedShard returns a shard that replica 1 leads at epoch 7.
func partitionedShard(hasWitness bool) *metapb.RangeDescriptor {
	d := desctest.InSyncShard("in-sync in-sync witness", 7)
	if !hasWitness {
		d = desctest.InSyncShard("out out out", 7)
		d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	}
	d.Shard.Partition = metapb.ShardPartition_SHARD_PARTITION_KEY
	return d
}

// afterSplit returns the facts of the first leader of the right half.
func afterSplit(t *testing.T, d *metapb.RangeDescriptor) leadership.Facts {
	stop := &kvpb.ShardStop{Epoch: d.ShardLeader.Epoch, Position: cutAt.Proto(), NewShards: []uint32{1, 2}}
	_, right, err := desc.SplitShard(d, []byte("m"), 101, stop)
	if err != nil {
		t.Fatal(err)
	}
	return leadership.Facts{Descriptor: right, Replica: 1, Term: 2, Leads: true}
}

func wantAction(t *testing.T, c *leadership.Copy, f leadership.Facts, want leadership.Action) leadership.Step {
	t.Helper()
	step := c.Next(f)
	if step.Action != want {
		t.Fatalf("got the step %+v, want action %d", step, want)
	}
	return step
}

func TestEpochsGrowAcrossSplit(t *testing.T) {
	d := partitionedShard(false)
	d.Recovery, d.Shard.EpochBase = 2, 1000
	d.ShardLeader.Epoch = leadership.Epoch(d, 7)
	if got, want := leadership.Epoch(afterSplit(t, d).Descriptor, 1), d.ShardLeader.Epoch+1; got != want {
		t.Errorf("got epoch %d in term 1, want %d", got, want)
	}
}

func TestEpochsCountRecoveriesAcrossMerge(t *testing.T) {
	stop := func(d *metapb.RangeDescriptor, newShards ...uint32) *kvpb.ShardStop {
		return &kvpb.ShardStop{Epoch: d.ShardLeader.Epoch, Position: cutAt.Proto(), NewShards: newShards}
	}
	for _, recoveries := range [][2]uint64{{0, 0}, {2, 0}, {0, 2}, {1, 2}} {
		left, right := partitionedShard(false), partitionedShard(false)
		left.End, right.Start, right.RangeId, right.Shard.Id = []byte("m"), []byte("m"), 101, 1
		left.Recovery, right.Recovery = recoveries[0], recoveries[1]
		left.ShardLeader.Epoch, right.ShardLeader.Epoch = leadership.Epoch(left, 7), leadership.Epoch(right, 900)
		frozen, err := desc.FreezeShard(left, right, stop(right))
		if err != nil {
			t.Fatal(err)
		}
		whole, err := desc.MergeShards(left, frozen, stop(left, 2))
		if err != nil {
			t.Fatal(err)
		}
		previous, want := max(left.ShardLeader.Epoch, right.ShardLeader.Epoch), max(left.Recovery, right.Recovery)
		for _, term := range []uint64{7, 1} { // the merge keeps the term, and a further recovery lowers it
			got := leadership.Epoch(whole, term)
			if got <= previous || got>>40 != want { // as in shard.Epoch.Recoveries
				t.Errorf("%v: got epoch %#x, want one above %#x with %d recoveries", recoveries, got, previous, want)
			}
			previous, want, whole.Recovery = got, want+1, whole.Recovery+1
		}
	}
}

func TestNewShardSettlesOnlyAfterLead(t *testing.T) {
	c, f := new(leadership.Copy), afterSplit(t, partitionedShard(false))
	epoch := wantAction(t, c, f, leadership.Fence).Epoch
	c.OnHeld(epoch, 1, leadership.Held{Position: cutAt, Whole: true})
	f.Descriptor = desc.WithShardLeader(f.Descriptor, wantAction(t, c, f, leadership.Propose).Leader)
	wantAction(t, c, f, leadership.Lead)
	c.OnLeading(epoch, f.Descriptor.Generation)
	wantAction(t, c, f, leadership.Settle)
}

func TestUncutCopyDoesNotLead(t *testing.T) {
	for _, hasWitness := range []bool{false, true} {
		c, f := new(leadership.Copy), afterSplit(t, partitionedShard(hasWitness))
		epoch := wantAction(t, c, f, leadership.Fence).Epoch
		c.OnHeld(epoch, 1, leadership.Held{Whole: true})
		if !hasWitness {
			c.OnHeld(epoch, 3, leadership.Held{Whole: true})
			wantAction(t, c, f, leadership.Fence)
			c.OnHeld(epoch, 2, leadership.Held{Position: cutAt, Whole: true})
		}
		if got := wantAction(t, c, f, leadership.Transfer).To; got != 2 {
			t.Errorf("got a transfer to replica %d, want 2", got)
		}
	}
}

func TestLeaderResumesOnlyIfCutWasNotProposed(t *testing.T) {
	c := new(leadership.Copy)
	f := leadership.Facts{Descriptor: partitionedShard(false), Replica: 1, Term: 7, Leads: true, StopForCut: true}
	for _, proposed := range []bool{false, true} {
		c.OnLeading(wantAction(t, c, f, leadership.Lead).Epoch, f.Descriptor.Generation)
		wantAction(t, c, f, leadership.Stop)
		c.OnStoppedForCut(f, &cutAt, proposed)
	}
	if l := wantAction(t, c, f, leadership.Propose).Leader; !l.Closed || c.Serves(f) {
		t.Errorf("got the proposal %v, want a closed epoch and a copy that does not serve", l)
	}
}

func TestFrozenShardOpensNoEpoch(t *testing.T) {
	c, f := new(leadership.Copy), afterSplit(t, partitionedShard(false))
	f.Descriptor.Frozen = &metapb.Frozen{IntoRangeId: 100, IntoGeneration: 1}
	wantAction(t, c, f, leadership.Idle)
	f.Descriptor.Frozen = nil
	wantAction(t, c, f, leadership.Fence)
}

func TestEmptyCopyWaitsForLiveVotersAfterAcceptedLoss(t *testing.T) {
	c, f := new(leadership.Copy), afterSplit(t, partitionedShard(false))
	f.Descriptor.Shard.AcceptLoss = true
	epoch := wantAction(t, c, f, leadership.Fence).Epoch
	c.OnHeld(epoch, 1, leadership.Held{Whole: true})
	c.OnHeld(epoch, 2, leadership.Held{})
	wantAction(t, c, f, leadership.Fence)
	f.Down = append(f.Down, 3)
	wantAction(t, c, f, leadership.Propose)
}
