package leadership_test

import (
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

type fitnesses = map[base.ReplicaID]leadership.Fitness

// never stands for a leader that is not deposed within an hour.
const never = time.Hour

// timeToDeposal observes a blocked leader twice a second, and returns when it is deposed. The functions get the time
// since the blockage began.
func timeToDeposal(
	f leadership.Facts, blockage func(time.Duration) leadership.Blockage, others func(time.Duration) fitnesses,
) (time.Duration, leadership.Verdict) {
	var p leadership.Patience
	var verdict leadership.Verdict
	f.FailoverAfter = 1500 * time.Millisecond
	for began := f.Now; f.Now.Sub(began) < never; f.Now = f.Now.Add(500 * time.Millisecond) {
		elapsed := f.Now.Sub(began)
		p.Observe(f, blockage(elapsed))
		verdict = p.Decide(f, others(elapsed))
		if verdict.Depose {
			return elapsed, verdict
		}
	}
	return never, verdict
}

func TestBlockedLeaderIsDeposedOnlyForBetterCopy(t *testing.T) {
	always := func(b leadership.Blockage) func(time.Duration) leadership.Blockage {
		return func(time.Duration) leadership.Blockage { return b }
	}
	silent, busy := always(leadership.Blockage{}), always(leadership.Blockage{Busy: true})
	hung, cutOff := always(leadership.Blockage{Hung: true}), always(leadership.Blockage{CutOff: true})
	starting := always(leadership.Blockage{Starting: true})
	loading := func(done func(time.Duration) time.Duration) func(time.Duration) leadership.Blockage {
		return func(d time.Duration) leadership.Blockage {
			return leadership.Blockage{Starting: true, Progress: map[string]int64{"load": int64(done(d))}}
		}
	}
	answer := func(all fitnesses) func(time.Duration) fitnesses { return func(time.Duration) fitnesses { return all } }
	frozen, cloning := leadership.Fitness{Effect: leadership.Blocked}, leadership.Fitness{Effect: leadership.Unfit}
	cloning.Progressing = true
	fit := answer(fitnesses{2: {Effect: leadership.Degraded}, 3: {}})
	afterFailovers := func(n uint32, ago time.Duration) func(*metapb.RangeDescriptor) {
		return func(d *metapb.RangeDescriptor) {
			d.ShardLeader.FailedEpochs, d.ShardLeader.FailoverUnixMicros = n, -ago.Microseconds()
		}
	}
	for _, c := range []struct {
		name      string
		change    func(*metapb.RangeDescriptor)
		blockage  func(time.Duration) leadership.Blockage
		others    func(time.Duration) fitnesses
		want      string
		successor base.ReplicaID
	}{
		{name: "silent", blockage: silent, others: fit, want: "1.5s", successor: 3},
		{name: "busy", blockage: busy, others: fit, want: "30s", successor: 3},
		{name: "stuck in Lead", blockage: starting, others: fit, want: "11.5s", successor: 3},
		{name: "a long load", blockage: loading(func(d time.Duration) time.Duration { return min(d, 40*time.Minute) }),
			others: fit, want: "40m11.5s", successor: 3},
		{name: "a load that starts over", blockage: loading(func(d time.Duration) time.Duration { return d % 5e9 }),
			others: fit, want: "16s", successor: 3},
		{name: "only a degraded copy", blockage: silent, others: answer(fitnesses{2: {Effect: leadership.Degraded}}),
			want: "1.5s", successor: 2},
		{name: "busy, and one copy is no majority", blockage: busy, others: answer(fitnesses{2: {}, 3: frozen}),
			want: "5m5s", successor: 2},
		{name: "a shared fault", blockage: busy, others: answer(fitnesses{2: frozen, 3: frozen}), want: "1h0m0s"},
		{name: "no answers", blockage: silent, others: answer(nil), want: "1h0m0s"},
		{name: "hung", blockage: hung, others: fit, want: "1.5s", successor: 3},
		{name: "hung, and no copy is fit", blockage: hung, others: answer(fitnesses{2: cloning}), want: "31.5s"},
		{name: "hung, and the only copy", change: func(d *metapb.RangeDescriptor) { d.Replicas = d.Replicas[:1] },
			blockage: hung, others: answer(nil), want: "31.5s"},
		{name: "hung, and no election is possible", blockage: hung, others: answer(fitnesses{2: frozen}),
			want: "1h0m0s"},
		{name: "refuses writes, and no copy is fit", blockage: silent, others: answer(fitnesses{2: cloning}),
			want: "1h0m0s"},
		{name: "cut off, and would win again", change: func(d *metapb.RangeDescriptor) { d.Shard.Acks = ackAsync },
			blockage: cutOff, others: answer(fitnesses{2: {}}), want: "1h0m0s"},
		{name: "the others thaw first", blockage: busy, others: func(d time.Duration) fitnesses {
			if d < time.Minute {
				return fitnesses{2: frozen, 3: frozen}
			}
			return fitnesses{2: {}, 3: {}}
		}, want: "1m5s", successor: 2},
		{name: "paused", change: func(d *metapb.RangeDescriptor) { d.Shard.Paused, d.ShardLeader.ReplicaId = true, 1 },
			blockage: starting, others: fit, want: "1h0m0s"},
		{name: "the fit copy is banned", change: func(d *metapb.RangeDescriptor) { d.Replicas[2].NeverLeads = true },
			blockage: silent, others: answer(fitnesses{2: frozen, 3: {}}), want: "1h0m0s"},
		{name: "the fit copies are below the floor", change: func(d *metapb.RangeDescriptor) {
			d.Shard.Acks, d.Shard.Floor = ackAsync, &metapb.ShardFloor{Position: &metapb.ShardPosition{Offset: 1}}
		}, blockage: silent, others: fit, want: "1h0m0s"},
		{name: "Lead waits for a clone", blockage: starting, others: answer(fitnesses{2: cloning}), want: "1h0m0s"},
		{name: "Lead waits for nothing", blockage: starting, others: answer(nil), want: "5m1.5s"},
		{name: "two failed epochs", change: afterFailovers(2, time.Minute), blockage: busy, others: fit,
			want: "2m0s", successor: 3},
		{name: "many failed epochs", change: afterFailovers(900, time.Minute), blockage: busy, others: fit,
			want: "10m0s", successor: 3},
		{name: "long ago", change: afterFailovers(2, 10*time.Minute), blockage: busy, others: fit,
			want: "30s", successor: 3},
	} {
		f := threeCopies(ackMajority)
		if c.change != nil {
			c.change(f.Descriptor)
		}
		f.BlockedEpochs = int(f.Descriptor.ShardLeader.GetFailedEpochs()) + 1
		got, verdict := timeToDeposal(f, c.blockage, c.others)
		if got.String() != c.want || verdict.Successor != c.successor {
			t.Errorf("%s: got %+v after %s, want the successor %d after %s", c.name, verdict, got, c.successor, c.want)
		}
	}
}

func TestWaitForBlockedLeaderIsExplained(t *testing.T) {
	var p leadership.Patience
	f := threeCopies(ackMajority)
	p.Observe(f, leadership.Blockage{Reason: "its disk hangs", Busy: true})
	f.Now = f.Now.Add(9 * time.Second)
	if got, want := p.Explain(f), "for 9s: its disk hangs; Cairn waits for another 21s"; !strings.HasSuffix(got, want) {
		t.Errorf("got %q, want it to end with %q", got, want)
	}
	f.Now = p.Deadline()
	p.Decide(f, fitnesses{2: {Effect: leadership.Blocked, Reason: "its disk hangs too"}})
	const want = "it stays, because no other copy could take over (n2: its disk hangs too; n3: it does not answer)"
	if got := p.Explain(f); !strings.HasSuffix(got, want) {
		t.Errorf("got %q, want it to end with %q", got, want)
	}
}

func TestBrakeCountsEpochsThatFailSoon(t *testing.T) {
	f := threeCopies(ackAsync)
	f.UnixMicros = 1
	for i, c := range []struct {
		lasted  time.Duration // the previous epoch
		planned bool
		want    uint32
	}{
		{want: 0},
		{lasted: time.Second, want: 1},
		{lasted: 9 * time.Minute, want: 2},
		{lasted: 10 * time.Minute, want: 0},
		{want: 1},
		{planned: true, want: 0},
		{want: 0},
	} {
		f.Term++
		f.UnixMicros += c.lasted.Microseconds()
		f.Descriptor.ShardLeader.Closed = c.planned
		core := new(leadership.Copy)
		epoch := core.Next(f).Epoch
		core.OnHeld(epoch, 1, leadership.Held{Whole: true})
		core.OnHeld(epoch, 2, leadership.Held{Whole: true})
		f.Descriptor = desc.WithShardLeader(f.Descriptor, wantAction(t, core, f, leadership.Propose).Leader)
		got := f.Descriptor.ShardLeader.FailedEpochs
		if got != c.want || leadership.ConfirmsBeforeServing(f) != (got > 0) {
			t.Errorf("epoch %d: got %d failed epochs, want %d, and a Confirm if there are any", i, got, c.want)
		}
	}
}

func TestOnlyRecentBlockedEpochsDoublePatience(t *testing.T) {
	f := threeCopies(ackMajority)
	f.Descriptor.ShardLeader.FailedEpochs, f.Descriptor.ShardLeader.FailoverUnixMicros = 20, -1
	var blocked leadership.BlockedEpochs
	for i, c := range []struct {
		after             time.Duration
		reported, present uint64 // epochs; 0 is not reported
		want              time.Duration
	}{
		{present: 21, want: 30 * time.Second},
		{reported: 21, present: 21, want: 30 * time.Second},
		{reported: 21, present: 22, want: time.Minute},
		{after: 9 * time.Minute, reported: 25, present: 26, want: 2 * time.Minute},
		{reported: 21, present: 26, want: 2 * time.Minute},
		{after: 10 * time.Minute, present: 30, want: 30 * time.Second},
		{reported: 30, present: 31, want: time.Minute},
	} {
		f.Now = f.Now.Add(c.after)
		if c.reported != 0 {
			blocked.Record(c.reported, f.Now)
		}
		f.BlockedEpochs = blocked.Before(c.present, f.Now)
		var p leadership.Patience
		p.Observe(f, leadership.Blockage{Busy: true})
		if got := p.Deadline().Sub(f.Now); got != c.want {
			t.Errorf("step %d: got a patience of %s, want %s", i, got, c.want)
		}
	}
}

func TestCopyRestsOnlyIfLeadersKeepFailingAtOnce(t *testing.T) {
	for _, c := range []struct {
		failedEpochs uint32
		failures     int
		servedFor    time.Duration
		want         time.Duration
	}{
		{failedEpochs: 20, failures: 1},
		{failedEpochs: 0, failures: 20},
		{failedEpochs: 20, failures: 20, servedFor: 2 * time.Second},
		{failedEpochs: 9, failures: 4, want: 640 * time.Millisecond},
		{failedEpochs: 20, failures: 20, servedFor: time.Second, want: 15 * time.Second},
	} {
		f := threeCopies(ackMajority)
		f.Descriptor.ShardLeader.FailedEpochs, f.Descriptor.ShardLeader.FailoverUnixMicros = c.failedEpochs, 1
		f.UnixMicros = 1 + c.servedFor.Microseconds()
		if got := leadership.RestAfterFailure(f, c.failures, c.servedFor > 0); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}
