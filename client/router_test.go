package client

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
)

// mapOf returns a map with one shard at epoch 5, which the first endpoint leads.
func mapOf(endpoints ...string) *ShardMap {
	route := ShardRoute{Epoch: 5}
	for i, endpoint := range endpoints {
		route.Copies = append(route.Copies, shard.Member{Replica: uint64(i + 1), Endpoint: endpoint})
	}
	route.Leader = route.Copies[0]
	m := &ShardMap{table: &shardTable{entries: make([]shardEntry, 1)}}
	m.table.set(route)
	return m
}

func redirect(e shard.Epoch, to string) error { return &NotLeader{Epoch: e, Endpoint: to} }

// answers has the result of an attempt by endpoint. An endpoint without an entry executes the request.
type answers map[string]error

// do routes a request, and returns the endpoints that it went to.
func (a answers) do(ctx context.Context, r *Router, req Request) (string, error) {
	var asked []string
	err := r.Do(ctx, req, func(_ context.Context, to Target) error {
		asked = append(asked, to.Endpoint)
		return a[to.Endpoint]
	})
	return strings.Join(asked, " "), err
}

func TestRouterFindsLeader(t *testing.T) {
	unsent, lost := &Unavailable{Cause: io.EOF}, &Ambiguous{Cause: io.EOF}
	for name, tc := range map[string]struct {
		answers       answers
		idempotent    bool
		first, second string // the attempts of two consecutive requests
		err           error  // of the first request
	}{
		"current map":        {first: "a", second: "a"},
		"redirect heals":     {answers: answers{"a": redirect(6, "c")}, first: "a c", second: "c"},
		"copy not in map":    {answers: answers{"a": redirect(6, "d")}, first: "a d", second: "d"},
		"outdated redirect":  {answers: answers{"a": redirect(4, "c")}, first: "a b", second: "a b"},
		"redirect to itself": {answers: answers{"a": redirect(5, "a")}, first: "a b", second: "a b"},
		"dead leader":        {answers: answers{"a": unsent, "b": redirect(6, "c")}, first: "a b c", second: "c"},
		"lost write":         {answers: answers{"a": lost}, first: "a", second: "b", err: lost},
		"lost read":          {answers: answers{"a": lost}, idempotent: true, first: "a b", second: "b"},
		"database's error":   {answers: answers{"a": io.EOF}, idempotent: true, first: "a", second: "a", err: io.EOF},
		"circle of redirects": {
			answers: answers{"a": redirect(5, "b"), "b": redirect(5, "a")},
			first:   "a b b a c",
			second:  "a b b a c",
		},
	} {
		r, req := NewRouter(mapOf("a", "", "b", "c")), Request{Idempotent: tc.idempotent}
		first, err := tc.answers.do(t.Context(), r, req)
		second, _ := tc.answers.do(t.Context(), r, req)
		if first != tc.first || second != tc.second || !errors.Is(err, tc.err) {
			t.Errorf("%s: got %q, %q, %v; want %q, %q, %v", name, first, second, err, tc.first, tc.second, tc.err)
		}
	}
}

func TestRouterTriesSilentCopiesInTurn(t *testing.T) {
	r, lost := NewRouter(mapOf("a", "b")), &Ambiguous{Cause: io.EOF}
	for i, want := range []string{"a", "b", "a", "b"} {
		if got, _ := (answers{"a": lost, "b": lost}).do(t.Context(), r, Request{}); got != want {
			t.Errorf("request %d: went to %q, want %q", i, got, want)
		}
	}
}

// A write times out at a healthy leader that waits for a silent standby. That standby must not swallow the next write.
func TestRouterTriesNonVotersLast(t *testing.T) {
	m, lost := mapOf("a"), &Ambiguous{Cause: io.EOF}
	leader := shard.Member{Endpoint: "a", Voter: true}
	m.table.set(ShardRoute{Epoch: 5, Leader: leader, Copies: []shard.Member{{Endpoint: "b"}, leader}})
	r := NewRouter(m)
	_, _ = answers{"a": lost}.do(t.Context(), r, Request{})
	if got, err := (answers{"b": lost}).do(t.Context(), r, Request{}); err != nil {
		t.Errorf("after a lost write: went to %q, want the leader", got)
	}
	if got, _ := (answers{"a": &Unavailable{Cause: io.EOF}}).do(t.Context(), r, Request{}); got != "a b" {
		t.Errorf("without the leader: went to %q, want both copies", got)
	}
}

func TestRouterForgetsSilenceOfReelectedLeader(t *testing.T) {
	m := mapOf("a", "b")
	r := NewRouter(m)
	_, _ = answers{"a": &Ambiguous{Cause: io.EOF}}.do(t.Context(), r, Request{})
	m.Heal(ShardRoute{Epoch: 6, Leader: shard.Member{Endpoint: "a"}})
	if got, _ := (answers{}).do(t.Context(), r, Request{}); got != "a" {
		t.Errorf("went to %q, want the leader", got)
	}
}

func TestRouterGivesUpWithTrueOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewRouter(mapOf("a", "b"))
		asked, err := answers{"a": &NotLeader{}, "b": &NotLeader{}}.do(t.Context(), r, Request{})
		if !errors.As(err, new(*Unavailable)) || errors.As(err, new(*NotLeader)) || len(strings.Fields(asked)) > 400 {
			t.Errorf("got %v after %d attempts, want only Unavailable, and backoff", err, len(strings.Fields(asked)))
		}
		_, err = answers{
			"a": &Ambiguous{Cause: io.EOF},
			"b": &NotLeader{},
		}.do(t.Context(), r, Request{Idempotent: true})
		if !errors.As(err, new(*Ambiguous)) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want Ambiguous and DeadlineExceeded", err)
		}
	})
}

func TestOnlyIdempotentRequestAbandonsSilentLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, idempotent := range []bool{true, false} {
			m := mapOf("a", "b")
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			time.AfterFunc(time.Second, func() { m.Heal(ShardRoute{Epoch: 6, Leader: shard.Member{Endpoint: "b"}}) })
			err := NewRouter(m).Do(ctx, Request{Idempotent: idempotent}, func(ctx context.Context, to Target) error {
				if to.Endpoint == "a" {
					<-ctx.Done()
				}
				return ctx.Err()
			})
			if reached := err == nil; reached != idempotent {
				t.Errorf("idempotent=%t: got %v", idempotent, err)
			}
		}
	})
}
