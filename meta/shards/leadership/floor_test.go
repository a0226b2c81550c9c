package leadership

import (
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// asyncShard returns a shard of three voters that replica 3 leads at epoch 1.
func asyncShard() *metapb.RangeDescriptor {
	d := newModel(1, nil).committed
	d.Shard = &metapb.ShardSettings{Group: "orders", Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}
	d.ShardLeader = &metapb.ShardLeader{Epoch: 1, ReplicaId: 3, NodeId: 3}
	return d
}

func TestNoCopyBelowFloorLeads(t *testing.T) {
	intact := func(offset uint64) *Held { return &Held{Position: Position{1, offset}, Whole: true} }
	crashed := func(offset uint64) *Held { return &Held{Position: Position{1, offset}, Whole: true, Crashed: true} }
	copying := &Held{Position: Position{1, 90}}
	acceptLoss := func(f *Facts) { f.Descriptor.Shard.AcceptLoss, f.Down = true, []base.ReplicaID{3} }
	unlimited := func(f *Facts) { f.Policy = &metapb.PlacementPolicy{MaxLossMillis: math.MaxUint64} }
	const waits = "waiting for the copy on n3, because the others lag by more than max_loss: a failover to n1 would " +
		"lose the writes from offset 20 to 50, which were made by 1970-01-01T00:01:00Z, and all later ones; " +
		"to force it: cairn shard recover orders/0 --accept-data-loss"
	for name, c := range map[string]struct {
		answers [3]*Held // the floor is at offset 50
		change  func(*Facts)
		want    Action
		to      base.ReplicaID
		reason  string
	}{
		"stale majority":            {answers: [3]*Held{intact(20), intact(10)}, want: Fence, reason: waits},
		"stale and crashed":         {answers: [3]*Held{crashed(20), crashed(10)}, want: Fence, reason: waits},
		"exactly at the floor":      {answers: [3]*Held{intact(50), intact(10)}, want: Propose},
		"the leader returns":        {answers: [3]*Held{intact(20), intact(10), intact(90)}, want: Transfer, to: 3},
		"only a restarted leader":   {answers: [3]*Held{intact(20), intact(10), crashed(60)}, want: Transfer, to: 3},
		"all below, leader is best": {answers: [3]*Held{intact(20), intact(10), crashed(40)}, want: Transfer, to: 3},
		"all below, leader empty":   {answers: [3]*Held{intact(20), intact(10), crashed(0)}, want: Propose},
		"all below, leader copies":  {answers: [3]*Held{intact(20), intact(10), copying}, want: Propose},
		"loss accepted":             {answers: [3]*Held{intact(20), intact(10)}, change: acceptLoss, want: Propose},
		"loss unlimited":            {answers: [3]*Held{intact(20), intact(10)}, change: unlimited, want: Propose},
	} {
		d := desc.RaiseFloor(asyncShard(), Position{1, 50}.Proto(), time.Minute.Microseconds())
		f := Facts{Descriptor: d, Replica: 1, Term: 2, Leads: true, Now: 1}
		if c.change != nil {
			c.change(&f)
		}
		var core Copy
		epoch := core.Next(f).Epoch
		for i, h := range c.answers {
			if h != nil {
				core.OnHeld(epoch, base.ReplicaID(i+1), *h)
			}
		}
		core.Next(f)
		f.Now = f.Now.Add(time.Hour)
		got := core.Next(f)
		if got.Action != c.want || got.To != c.to || c.reason != "" && got.Reason != c.reason {
			t.Errorf("%s: got %+v, want the action %d to %d, and the reason %q", name, got, c.want, c.to, c.reason)
		}
		if got.Action != Propose {
			continue
		}
		isBelow := c.answers[0].Position.Offset < 50
		if loss := PossibleLoss(d, got.Leader); strings.Contains(loss, "from offset 20 to 50") != isBelow {
			t.Errorf("%s: got the loss %q, want it to name the floor: %t", name, loss, isBelow)
		}
		if floor := desc.WithShardLeader(d, got.Leader).Shard.Floor; (floor == nil) != isBelow {
			t.Errorf("%s: got the floor %v in the new epoch, want it to end: %t", name, floor, isBelow)
		}
	}
}

// A Confirm would wait for the very followers that lag, and the shard would count as not ready meanwhile.
func TestNewFloorNeedsNoConfirm(t *testing.T) {
	f := Facts{Descriptor: asyncShard(), Replica: 3, Term: 1, Leads: true, Now: 1}
	var core Copy
	core.Next(f)
	core.OnLeading(1, f.Descriptor.Generation)
	core.OnConfirmed(1, f.Descriptor.Generation)
	for offset := range uint64(3) {
		f.Descriptor = desc.RaiseFloor(f.Descriptor, Position{1, offset + 1}.Proto(), 0 /* reachedUnixMicros */)
	}
	if got := core.Next(f); got.Action != Idle || !core.Confirmed(f) {
		t.Errorf("after three floors: got %+v and Confirmed %t, want no step", got, core.Confirmed(f))
	}
	changed, err := desc.AddLearner(f.Descriptor, 4)
	if err != nil {
		t.Fatal(err)
	}
	f.Descriptor = desc.RaiseFloor(changed, Position{1, 9}.Proto(), 0 /* reachedUnixMicros */)
	if got := core.Next(f); got.Action != Confirm || core.Confirmed(f) {
		t.Errorf("after a new member and a floor: got %+v and Confirmed %t, want Confirm", got, core.Confirmed(f))
	}
}

// watchedShard plays the caller of a LagWatch. The times are seconds, and the leader is at the offset that it had at
// the time min(now, lastWrite), so an offset also tells when it was written.
type watchedShard struct {
	lastWrite uint64
	// follower returns the offset of the follower on a node, and whether that node answers.
	follower func(node base.NodeID, now uint64) (offset uint64, answers bool)
}

// run returns the times and the offsets of the floors, and the last time at which the watch had work.
func (s watchedShard) run(until uint64) (floors [][2]uint64, busyUntil uint64) {
	const maxLoss = 10 * time.Second
	var w LagWatch
	w.OnDescriptor(asyncShard(), 3)
	for second := uint64(1); second <= until; second++ {
		now, offset := base.Instant(time.Duration(second)*time.Second), min(second, s.lastWrite)
		w.OnStatus(Sample{Position{1, offset}, now}, maxLoss, func(id base.ReplicaID) Progress {
			at, _ := s.follower(base.NodeID(id), second)
			return Progress{CaughtUp: at+1 >= second, HasAll: at+1 >= second && at >= offset}
		})
		if !w.Pending() {
			continue
		}
		busyUntil = second
		for _, node := range w.ToAsk(now, maxLoss) {
			if at, answers := s.follower(node, second); answers {
				w.OnPosition(node, Position{1, at})
			}
		}
		if floor, due := w.Due(now, maxLoss); due {
			w.OnRaised(floor.Position, now)
			floors = append(floors, [2]uint64{second, floor.Position.Offset})
		}
	}
	return floors, busyUntil
}

func TestFloorIsRaisedOnlyWhenNeeded(t *testing.T) {
	const always = math.MaxUint64
	type follower = func(base.NodeID, uint64) (uint64, bool)
	stopsAt := func(first, second uint64, answers bool) follower {
		return func(node base.NodeID, now uint64) (uint64, bool) {
			return min(now, []uint64{first, second}[node-1]), answers
		}
	}
	lagsBy := func(lag uint64) follower {
		return func(_ base.NodeID, now uint64) (uint64, bool) { return now - min(now, lag), true }
	}
	// It passes the floor without the leader's storage, for example by reading an archive.
	jumps := func(_ base.NodeID, now uint64) (uint64, bool) { return min(now, 5+now/30*23), true }
	for name, c := range map[string]struct {
		shard     watchedShard
		until     uint64
		floors    [][2]uint64
		busyUntil uint64
	}{
		"healthy":                   {watchedShard{always, lagsBy(1)}, 100, nil, 0},
		"lag below max_loss":        {watchedShard{always, lagsBy(9)}, 100, nil, 100},
		"idle beside a dead node":   {watchedShard{3, stopsAt(5, always, false)}, 100, nil, 0},
		"both are cut off":          {watchedShard{always, stopsAt(5, 5, true)}, 70, [][2]uint64{{17, 7}}, 70},
		"silence follows the write": {watchedShard{6, stopsAt(5, 5, true)}, 100, [][2]uint64{{17, 6}}, 17},
		"a node is down": {
			watchedShard{always, stopsAt(5, always, false)}, 100, [][2]uint64{{17, 7}, {77, 67}}, 100,
		},
		"one after the other": {
			watchedShard{always, stopsAt(5, 30, false)}, 70, [][2]uint64{{17, 7}, {41, 31}}, 70,
		},
		"a follower passes the floor": {watchedShard{always, jumps}, 50, [][2]uint64{{17, 7}, {39, 29}}, 50},
		"the watch ends after the writes": {
			watchedShard{20, stopsAt(5, 5, true)}, 500, [][2]uint64{{17, 7}, {77, 20}}, 77,
		},
	} {
		if floors, busyUntil := c.shard.run(c.until); !slices.Equal(floors, c.floors) || busyUntil != c.busyUntil {
			t.Errorf("%s: got the floors %v and work until %d, want %v and %d",
				name, floors, busyUntil, c.floors, c.busyUntil)
		}
	}
}
