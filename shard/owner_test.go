package shard

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const testFailoverAfter = time.Second

// ownerTest plays the node for shard 0 of an Owner.
type ownerTest struct {
	*testing.T
	Storage
	leaseLost atomic.Bool
	calls     chan Ownership
}

func testOwner(t *testing.T, run func(context.Context) error, test func(*ownerTest)) {
	synctest.Test(t, func(t *testing.T) {
		o := &ownerTest{T: t, calls: make(chan Ownership, 100)}
		o.Storage = Owner(func(ctx context.Context, own Ownership) error {
			o.calls <- own
			return run(ctx)
		})
		test(o)
		o.want(o.Drop(t.Context(), 0), nil)
		elapse(watchInterval)
	})
}

func elapse(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func untilCancelled(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func (o *ownerTest) lead(e Epoch) error {
	defer synctest.Wait()
	return o.Lead(o.Context(), Copy{
		Epoch:         e,
		HasLease:      func() bool { return !o.leaseLost.Load() },
		FailoverAfter: func() time.Duration { return testFailoverAfter },
		Notify:        func() {},
	})
}

func (o *ownerTest) yield(e Epoch) error {
	ctx, cancel := context.WithTimeout(o.Context(), 5*time.Second)
	defer cancel()
	_, err := o.Yield(ctx, 0, e, Member{})
	return err
}

func (o *ownerTest) status() Status {
	all, _ := o.Status(o.Context(), 0)
	return all[0]
}

func (o *ownerTest) want(got, want any) {
	o.Helper()
	if got != want {
		o.Errorf("got %v, want %v", got, want)
	}
}

func TestOwnerActsOnlyUnderItsLease(t *testing.T) {
	testOwner(t, untilCancelled, func(o *ownerTest) {
		o.leaseLost.Store(true)
		o.want(o.lead(1), nil)
		o.want(len(o.calls), 0)
		o.leaseLost.Store(false)
		own := <-o.calls
		elapse(time.Second)

		o.leaseLost.Store(true)
		o.want(own.Held(), false)
		time.AfterFunc(testFailoverAfter/2, func() { o.leaseLost.Store(false) })
		o.want(own.Wait(o.Context()), nil)
		elapse(time.Second)

		o.leaseLost.Store(true)
		elapse(testFailoverAfter)
		o.want(o.status().Conditions.Reason(Down), "the owner has lost its lease")
		o.leaseLost.Store(false)
		o.want(own.Wait(o.Context()), context.Canceled)
	})
}

func TestOwnerYieldsWithoutFailure(t *testing.T) {
	testOwner(t, untilCancelled, func(o *ownerTest) {
		o.want(o.lead(1), nil)
		o.want(o.yield(1), nil)
		o.want(o.status().Conditions.Reason(Notice), "")
		o.want(o.lead(1) == nil, false)
		o.want(o.lead(2), nil)
		o.want(len(o.calls), 2)
	})
}

func TestOwnerKeepsShardWhileFunctionIgnoresContext(t *testing.T) {
	slow := func(context.Context) error {
		<-time.After(time.Minute)
		return nil
	}
	testOwner(t, slow, func(o *ownerTest) {
		o.want(o.lead(1), nil)
		o.want(o.yield(1), errOverdue)
		o.want(o.lead(1), nil)
		o.want(o.status().Conditions.Reason(Unfit), errOverdue.Error())
		o.want(o.status().Conditions.Reason(Down), "")
		elapse(time.Minute)
		o.want(o.status().Conditions.Reason(Down), "the owner's function has returned too late for a hand-over")

		o.want(o.lead(2), nil)
		o.want(o.lead(3), errOverdue)
		o.want(len(o.calls), 2)
	})
}

func TestOwnerBacksOffAfterFailures(t *testing.T) {
	for reason, run := range map[string]func(context.Context) error{
		"returned before":   func(context.Context) error { return nil },
		"its context ended": func(context.Context) error { runtime.Goexit(); return nil },
		"failed: no queue":  func(context.Context) error { return errors.New("no queue") },
		"panicked: bug":     func(context.Context) error { panic("bug") },
	} {
		testOwner(t, run, func(o *ownerTest) {
			for e := Epoch(1); e < 100; e++ {
				_, err := o.Fence(o.Context(), 0, e)
				if err == nil {
					o.want(o.lead(e), nil)
					err = errors.New(o.status().Conditions.Reason(Down))
				}
				if !strings.Contains(err.Error(), reason) {
					o.Errorf("got %q, want %q", err, reason)
				}
				elapse(100 * time.Millisecond)
			}
			o.want(len(o.calls), 5) // after 0, 0.5, 1.5, 3.5 and 7.5 s
		})
	}
}

// If one source of a merge cannot stop, Lead of the other may overtake the cancellation of its Yield.
func TestOwnerReportsReturnAfterAbandonedYield(t *testing.T) {
	slow := func(ctx context.Context) error {
		<-ctx.Done()
		<-time.After(time.Second)
		return nil
	}
	testOwner(t, slow, func(o *ownerTest) {
		o.want(o.lead(1), nil)
		go o.yield(1)
		synctest.Wait()
		o.want(o.lead(1), nil)
		elapse(time.Second)
		o.want(o.status().Conditions.Reason(Down), "the owner's function has returned too late for a hand-over")
	})
}
