package leadership_test

import (
	"cmp"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// Each replica in turn leads the range, and all must choose the same copy.
func TestQuickestSafeCopyIsChosen(t *testing.T) {
	at := func(offset uint64, delay time.Duration) leadership.Held {
		return leadership.Held{Position: leadership.Position{Epoch: 6, Offset: offset}, Whole: true, LeadDelay: delay}
	}
	type answers = []leadership.Held
	const slow = time.Minute
	for _, c := range []struct {
		name     string
		answers  answers
		async    bool
		want     base.ReplicaID
		wantSlow bool
	}{
		{name: "equal positions", answers: answers{at(5, slow), at(5, 0)}, want: 2},
		{name: "only the slow copy is safe", answers: answers{at(9, slow), at(5, 0)}, want: 1, wantSlow: true},
		{name: "a third answer makes another safe", answers: answers{at(9, slow), at(5, 0), at(4, 0)}, want: 2},
		{name: "the quickest is unsafe", answers: answers{at(9, slow), at(5, slow/2), at(4, 0)},
			want: 2, wantSlow: true},
		{name: "a small difference", answers: answers{at(9, time.Millisecond), at(5, 0), at(5, 0)}, want: 1},
		{name: "asynchronous", answers: answers{at(9, slow), at(5, 0), at(5, 0)}, async: true, want: 1, wantSlow: true},
		{name: "asynchronous and equal", answers: answers{at(5, slow), at(5, 0)}, async: true, want: 2},
	} {
		d := &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{Epoch: 6}, Shard: &metapb.ShardSettings{}}
		if c.async {
			d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
		}
		for id := range uint64(3) {
			r := &metapb.Replica{ReplicaId: id + 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
			d.Replicas = append(d.Replicas, r)
		}
		for local := range base.ReplicaID(len(c.answers)) {
			f := leadership.Facts{Descriptor: d, Replica: local + 1, Term: 7, Leads: true}
			var core leadership.Copy
			epoch := core.Next(f).Epoch
			for i, h := range c.answers {
				core.OnHeld(epoch, base.ReplicaID(i+1), h)
			}
			step := core.Next(f)
			got := cmp.Or(step.To, base.ReplicaID(step.Leader.GetReplicaId()))
			if isSlow := core.ChoiceIsSlow(f); got != c.want || isSlow != c.wantSlow {
				t.Errorf("%s: replica %d chose %d (slow: %t), want %d (%t)",
					c.name, f.Replica, got, isSlow, c.want, c.wantSlow)
			}
		}
	}
}
