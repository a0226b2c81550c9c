package leadership_test

import (
	"cmp"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

const (
	ackMajority = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	ackAsync    = metapb.ShardAcks_SHARD_ACKS_ASYNC
	ackInSync   = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
)

// threeCopies returns the facts of replica 1, which has been elected after the failure of epoch 6.
func threeCopies(acks metapb.ShardAcks) leadership.Facts {
	d := &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{Epoch: 6}, Shard: &metapb.ShardSettings{Acks: acks}}
	for id := uint64(1); id <= 3; id++ {
		r := &metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
		if acks == ackInSync {
			r.Sync = desc.InSync
		}
		d.Replicas = append(d.Replicas, r)
	}
	return leadership.Facts{Descriptor: d, Replica: 1, Term: 7, Leads: true, Now: base.Instant(time.Hour)}
}

// Each replica in turn leads the range, and all must choose the same copy.
func TestFittestSafeCopyIsChosen(t *testing.T) {
	at := func(offset uint64, delay time.Duration) leadership.Held {
		return leadership.Held{Position: leadership.Position{Epoch: 6, Offset: offset}, Whole: true, LeadDelay: delay}
	}
	with := func(offset uint64, e metapb.Effect) leadership.Held {
		h := at(offset, 0)
		h.Effect = e
		return h
	}
	type answers = []leadership.Held
	const (
		slow            = time.Minute
		degraded, unfit = leadership.Degraded, leadership.Unfit
	)
	for _, c := range []struct {
		name     string
		answers  answers
		async    bool
		banned   uint64
		want     base.ReplicaID
		wantWait time.Duration // for the third answer
	}{
		{name: "equal positions", answers: answers{at(5, slow), at(5, 0)}, want: 2},
		{name: "only the slow copy is safe", answers: answers{at(9, slow), at(5, 0)},
			want: 1, wantWait: 2 * time.Second},
		{name: "it is a little slow", answers: answers{at(9, time.Second), at(5, 0)}, want: 1, wantWait: time.Second},
		{name: "a third answer makes another safe", answers: answers{at(9, slow), at(5, 0), at(4, 0)}, want: 2},
		{name: "the quickest is unsafe", answers: answers{at(9, slow), at(5, slow/2), at(4, 0)}, want: 2},
		{name: "a small difference", answers: answers{at(9, time.Millisecond), at(5, 0), at(5, 0)}, want: 1},
		{name: "asynchronous", answers: answers{at(9, slow), at(5, 0), at(5, 0)}, async: true, want: 1},
		{name: "asynchronous and equal", answers: answers{at(5, slow), at(5, 0)}, async: true, want: 2},
		{name: "an unfit copy", answers: answers{with(5, unfit), at(5, 0)}, want: 2},
		{name: "only the unfit copy is safe", answers: answers{with(9, unfit), at(5, 0)},
			want: 1, wantWait: 2 * time.Second},
		{name: "its extra records are unacknowledged", answers: answers{with(9, unfit), at(5, 0), at(4, 0)}, want: 2},
		{name: "slow beats degraded", answers: answers{with(5, degraded), at(5, slow), with(5, unfit)}, want: 2},
		{name: "degraded beats banned", answers: answers{at(5, 0), with(5, degraded), with(5, unfit)},
			banned: 1, want: 2},
		{name: "banned beats unfit", answers: answers{at(5, 0), with(5, unfit), with(5, unfit)}, banned: 1, want: 1},
		{name: "asynchronous and unfit", answers: answers{with(9, unfit), at(5, 0), at(5, 0)}, async: true, want: 1},
	} {
		for local := range base.ReplicaID(len(c.answers)) {
			f := threeCopies(ackMajority)
			if c.async {
				f = threeCopies(ackAsync)
			}
			f.Replica = local + 1
			for _, r := range f.Descriptor.Replicas {
				r.NeverLeads = r.ReplicaId == c.banned
			}
			var core leadership.Copy
			epoch := core.Next(f).Epoch
			for i, h := range c.answers {
				core.OnHeld(epoch, base.ReplicaID(i+1), h)
			}
			step, wait := core.Next(f), time.Duration(0)
			if step.Action == leadership.Fence {
				wait, f.Now = step.Until.Sub(f.Now), step.Until
				step = core.Next(f)
			}
			if got := cmp.Or(step.To, base.ReplicaID(step.Leader.GetReplicaId())); got != c.want || wait != c.wantWait {
				t.Errorf("%s: replica %d chose %d after %s, want %d after %s",
					c.name, f.Replica, got, wait, c.want, c.wantWait)
			}
		}
	}
}

func TestElectionDoesNotWaitForNodeThatIsDown(t *testing.T) {
	f, c := threeCopies(ackMajority), new(leadership.Copy)
	f.Down = []base.ReplicaID{3}
	epoch := c.Next(f).Epoch
	c.OnHeld(epoch, 1, leadership.Held{Whole: true, Effect: leadership.Degraded})
	c.OnHeld(epoch, 2, leadership.Held{Whole: true, Effect: leadership.Degraded})
	wantAction(t, c, f, leadership.Propose)
}

func TestUnfitWinnerOfFailoverResigns(t *testing.T) {
	f, c := threeCopies(ackMajority), new(leadership.Copy)
	f.Down, f.Obstacle = []base.ReplicaID{3}, "its port is closed"
	epoch := c.Next(f).Epoch
	ahead := leadership.Position{Epoch: 6, Offset: 9}
	c.OnHeld(epoch, 1, leadership.Held{Position: ahead, Whole: true, Effect: leadership.Unfit})
	c.OnHeld(epoch, 2, leadership.Held{Whole: true})
	f.Descriptor = desc.WithShardLeader(f.Descriptor, wantAction(t, c, f, leadership.Propose).Leader)
	c.OnLeading(wantAction(t, c, f, leadership.Lead).Epoch, f.Descriptor.Generation)
	wantAction(t, c, f, leadership.Resign)
	f.Obstacle = ""
	wantAction(t, c, f, leadership.Idle)
}

// The fit copy has restarted, and holds less. It returns the leadership, and the unfit copy must then keep it.
func TestInSyncCopyGivesWayToFitterOneOnce(t *testing.T) {
	answers := map[base.ReplicaID]leadership.Held{
		1: {Position: leadership.Position{Epoch: 6, Offset: 9}, Whole: true, Effect: leadership.Unfit},
		2: {Position: leadership.Position{Epoch: 6, Offset: 5}, Whole: true},
	}
	f := threeCopies(ackInSync)
	f.Descriptor.Replicas[2].Sync = desc.Out
	var cores [3]leadership.Copy
	var transfers int
	for range 20 {
		core := &cores[f.Replica]
		switch step := core.Next(f); step.Action {
		case leadership.Fence:
			for _, id := range step.Replicas {
				core.OnHeld(step.Epoch, id, answers[id])
			}
		case leadership.Transfer:
			f.Replica, f.Term = step.To, f.Term+1
			transfers++
		case leadership.Propose:
			if f.Replica != 1 || transfers != 2 {
				t.Errorf("got the leader %d after %d transfers, want 1 after 2", f.Replica, transfers)
			}
			return
		}
	}
	t.Errorf("no copy leads after %d transfers", transfers)
}
