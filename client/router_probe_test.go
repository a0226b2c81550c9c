package client

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
)

// probedCopies has the behaviour of copies by endpoint. A copy without an entry is silent.
type probedCopies map[string]func() error

func (c probedCopies) answer(ctx context.Context, to Target) error {
	if answer := c[to.Endpoint]; answer != nil {
		return answer()
	}
	<-ctx.Done()
	return &Ambiguous{Cause: ctx.Err()}
}

// router returns a router whose probes ask the copies whether they lead.
func (c probedCopies) router(m *ShardMap) *Router {
	r := NewRouter(m)
	r.Probe = func(ctx context.Context, _ Request, to Target) error { return c.answer(ctx, to) }
	return r
}

// do routes a request with a deadline of a minute, and returns the endpoints that have got it.
func (c probedCopies) do(r *Router, req Request) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var asked []string
	err := r.Do(ctx, req, func(ctx context.Context, to Target) error {
		asked = append(asked, to.Endpoint)
		return c.answer(ctx, to)
	})
	return strings.Join(asked, " "), err
}

func always(err error) func() error { return func() error { return err } }

// leadsAfter returns a copy that refuses all requests for some time.
func leadsAfter(d time.Duration) func() error {
	start := time.Now()
	return func() error {
		if time.Since(start) < d {
			return &NotLeader{}
		}
		return nil
	}
}

func TestSilentStandbyGetsNoRequestDuringHandOver(t *testing.T) {
	for _, idempotent := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c, start := probedCopies{"a": leadsAfter(time.Second), "c": always(redirect(5, "a"))}, time.Now()
			asked, err := c.do(c.router(mapOf("a", "b", "c")), Request{Idempotent: idempotent})
			if took := time.Since(start); asked != "a a" || err != nil || took > time.Second+2*maxRoutingPause {
				t.Errorf("got %v from %q after %s, want success from the leader after its pause", err, asked, took)
			}
		})
	}
}

// A write has timed out at the leader, which waits for a silent standby that is still in sync.
func TestSilentStandbyGetsNoWriteAfterTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := probedCopies{"a": always(nil)}
		r := c.router(mapOf("a", "b"))
		_, _ = answers{"a": &Ambiguous{Cause: io.EOF}}.do(t.Context(), r, Request{})
		start := time.Now()
		if asked, err := c.do(r, Request{}); asked != "a" || err != nil || time.Since(start) > 0 {
			t.Errorf("got %v from %q after %s, want success from the leader at once", err, asked, time.Since(start))
		}
	})
}

// The other copies still name the silent leader until the failover, and the map never learns of it.
func TestSilentLeaderGetsOnlyOneWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := probedCopies{"b": always(redirect(5, "a")), "c": leadsAfter(time.Minute + time.Second)}
		r := c.router(mapOf("a", "b", "c"))
		if asked, err := c.do(r, Request{}); asked != "a" || !errors.As(err, new(*Ambiguous)) {
			t.Errorf("first write: got %v from %q, want Ambiguous from the leader in the map", err, asked)
		}
		if asked, err := c.do(r, Request{}); asked != "c" || err != nil {
			t.Errorf("second write: got %v from %q, want success from the new leader", err, asked)
		}
	})
}

func TestRouterProbesOnlyIfLeaderIsInDoubt(t *testing.T) {
	r := NewRouter(mapOf("a", "b"))
	r.Probe = func(_ context.Context, _ Request, to Target) error {
		t.Errorf("got a probe of %s, want none", to.Endpoint)
		return nil
	}
	for _, want := range []string{"a b", "b"} {
		if asked, err := (answers{"a": redirect(6, "b")}).do(t.Context(), r, Request{}); asked != want || err != nil {
			t.Errorf("got %v from %q, want success from %q", err, asked, want)
		}
	}
}

func TestProbesFindSlowLeaderAndMovedShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := func() error {
			time.Sleep(10 * time.Second)
			return nil
		}
		c := probedCopies{"n1": always(&NotLeader{NoCopy: true}), "n4": slow}
		r := c.router(spanMap(spanRoute(0, "", "", 5, 1)))
		if asked, err := c.do(r, Request{}); asked != "n1 n4" || err != nil {
			t.Errorf("got %v from %q, want success from n4", err, asked)
		}
	})
}

func TestProbesAddNoPauseToSplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stopped = 200 * time.Millisecond
		m, start := spanMap(spanRoute(0, "", "", 5, 1)), time.Now()
		time.AfterFunc(stopped, func() { m.update(published(spanRoute(2, "m", "", 6, 2))) })
		c := probedCopies{"n1": always(&NotLeader{}), "n2": always(nil)}
		if _, err := c.do(c.router(m), Request{Key: "x"}); err != nil || time.Since(start) != stopped {
			t.Errorf("got %v after %s, want success after %s", err, time.Since(start), stopped)
		}
	})
}

func TestFailedSearchBacksOffAndHasNoEffect(t *testing.T) {
	for name, probeResult := range map[string]error{
		"the probes are lost":    &Ambiguous{Cause: io.EOF},
		"the probes are refused": &NotLeader{Epoch: 5, Endpoint: "b", Span: &shard.Span{}},
		"the probes succeed":     nil,
	} {
		synctest.Test(t, func(t *testing.T) {
			var probes atomic.Int64
			r := NewRouter(mapOf("a", "b"))
			r.Probe = func(context.Context, Request, Target) error {
				probes.Add(1)
				return probeResult
			}
			asked, err := answers{"a": &NotLeader{}, "b": &NotLeader{}}.do(t.Context(), r, Request{})
			calls := int(probes.Load()) + len(strings.Fields(asked))
			if !errors.As(err, new(*Unavailable)) || errors.As(err, new(*Ambiguous)) || calls > 1000 {
				t.Errorf("%s: got %v after %d calls, want only Unavailable, and backoff", name, err, calls)
			}
		})
	}
}
