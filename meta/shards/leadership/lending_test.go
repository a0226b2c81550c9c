package leadership

import (
	"fmt"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

const ms = base.Instant(time.Millisecond)

type lease struct {
	basis string
	until base.Instant
	reads int
}

func (l *lease) Basis() string { return l.basis }

func (l *lease) Until(raftgroup.Supports) base.Instant {
	l.reads++
	return l.until
}

// lend returns a lender that grants shard i, which is range i, at epoch 7 under leases[i].
func lend(leases ...*lease) *Lender {
	l := NewLender()
	for i, v := range leases {
		l.Grant(base.RangeID(i), Right{Shard: uint32(i), Epoch: 7, Term: 7})
		l.OnLease(base.RangeID(i), 7, v)
	}
	return l
}

// sends checks the next request: its deadline in milliseconds, and its changes as shard:epoch.
func sends(t *testing.T, l *Lender, now base.Instant, want string) {
	t.Helper()
	req, renew := l.Next(now, nil)
	got := fmt.Sprint(req.Until / uint64(ms))
	for _, c := range req.Changes {
		got += fmt.Sprintf(" %d:%d", c.Shard, c.Epoch)
	}
	if got != want || renew <= now || uint64(renew) >= req.Until {
		t.Fatalf("got %q and a renewal at %d ms, want %q and a renewal before the deadline", got, renew/ms, want)
	}
}

func lent(t *testing.T, l *Lender, want base.Instant) {
	t.Helper()
	if got := l.LentUntil(0); got != want {
		t.Fatalf("got a loan until %d ms, want %d", got/ms, want/ms)
	}
}

func TestDeadlineIsWithinAllLeases(t *testing.T) {
	short := &lease{basis: "a", until: 200 * ms}
	l := lend(short, &lease{basis: "b", until: base.Never})
	sends(t, l, 0, "200 0:7 1:7")
	l.OnAnswered()
	sends(t, l, 170*ms, "670 0:0") // an expiring lease does not stop the other shard
	l.OnAnswered()
	short.until = 400 * ms
	sends(t, l, 190*ms, "400 0:7")
	lent(t, l, 670*ms)
	l.OnAnswered()
	lent(t, l, 400*ms)
}

func TestLoanLastsUntilAgentConfirms(t *testing.T) {
	for _, end := range []func(*Lender){
		func(l *Lender) { l.Revoke(0) },
		func(l *Lender) { l.OnLease(0, 0, nil) },
		func(l *Lender) { l.OnLease(0, 8, &lease{until: base.Never}) },
	} {
		l := lend(&lease{until: 200 * ms})
		sends(t, l, 0, "200 0:7")
		end(l)
		l.OnAnswered() // this answers the earlier request
		lent(t, l, 200*ms)
		sends(t, l, 10*ms, "510 0:0")
		lent(t, l, 200*ms)
		l.OnAnswered()
		lent(t, l, 0)
	}
}

func TestLoanOutlastsSession(t *testing.T) {
	l := lend(&lease{until: 200 * ms})
	sends(t, l, 0, "200 0:7")
	l.OnDetached()
	sends(t, l, 10*ms, "510")
	l.OnAnswered()
	lent(t, l, 200*ms)
	sends(t, l, 200*ms, "700")
	lent(t, l, 0)
}

func TestIdleShardsCostNothing(t *testing.T) {
	shared := &lease{until: base.Never}
	var leases []*lease
	for range 10_000 {
		leases = append(leases, shared)
	}
	l := lend(leases...)
	l.Next(0, nil)
	l.OnAnswered()
	sends(t, l, 0, "500")
	if shared.reads != 2 || l.Due() {
		t.Errorf("got %d readings of a lease in two requests, and due=%t; want 2 and false", shared.reads, l.Due())
	}
	for id := range leases {
		l.Revoke(base.RangeID(id))
	}
	l.Next(0, nil)
	l.OnAnswered()
	if n := len(l.loans) + len(l.cohorts) + len(l.recalled); n != 0 {
		t.Errorf("got %d entries after all loans have ended, want 0", n)
	}
}

func TestRightEndsWhenRangeStandsForAnotherShard(t *testing.T) {
	v := &lease{until: 200 * ms}
	l := lend(v, v)
	sends(t, l, 0, "200 0:7 1:7")
	l.OnAnswered()
	l.Revoke(1)
	l.Grant(0, Right{Shard: 1, Epoch: 7, Term: 7})
	l.OnLease(0, 7, v)
	sends(t, l, 0, "200 0:0 1:0 1:7")
}

func TestAgentLearnsOfHandOver(t *testing.T) {
	held := &lease{until: base.Never}
	l := lend(held, held)
	sends(t, l, 0, "500 0:7 1:7")
	l.RevokeForHandOver(0)
	l.Revoke(0) // the node repeats this with every step
	l.Revoke(1)
	if req, _ := l.Next(0, nil); len(req.Changes) != 2 || !req.Changes[0].HandingOver || req.Changes[1].HandingOver {
		t.Errorf("got %v, want that both rights end, and only the first for a hand-over", req.Changes)
	}
}
