package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/shard"
)

var (
	spanKeys      = []string{"", "a", "a\x00", "b", "c", "d", "e", "f", "\xff"}
	spanEndpoints = map[uint64]string{1: "n1", 2: "n2", 3: "n3", 4: "n4"}
)

// spanRoute returns the route of a shard with a single copy.
func spanRoute(id shard.ID, start, end string, epoch shard.Epoch, node uint64) ShardRoute {
	leader := shard.Member{Replica: node, Node: node, Endpoint: spanEndpoints[node], Voter: true}
	span := shard.Span{Start: start, End: end}
	return ShardRoute{ID: id, Span: span, Epoch: epoch, Leader: leader, Copies: []shard.Member{leader}}
}

// published returns the update with which a node reports a route.
func published(r ShardRoute) *clusterpb.WatchRoutesResponse {
	return &clusterpb.WatchRoutesResponse{Routes: []*clusterpb.ShardRoute{{
		Shard:          uint32(r.ID),
		Start:          []byte(r.Span.Start),
		End:            []byte(r.Span.End),
		Epoch:          uint64(r.Epoch),
		Generation:     r.Generation,
		LeaderNodeId:   r.Leader.Node,
		LeaderEndpoint: r.Leader.Endpoint,
		Copies:         []*clusterpb.RoutedCopy{{ReplicaId: r.Leader.Replica, NodeId: r.Leader.Node, Voter: true}},
	}}}
}

func spanMap(routes ...ShardRoute) *ShardMap {
	m := &ShardMap{
		waiters: map[shard.ID]chan struct{}{},
		table:   &shardTable{group: groupID{100, 1}, partition: shard.ByKey, endpoints: spanEndpoints},
	}
	for _, r := range routes {
		m.update(published(r))
	}
	return m
}

// lineage is the history of a partitioned group.
type lineage struct {
	live []ShardRoute // in key order
	all  []ShardRoute // each route that was ever live
}

func newLineage() *lineage {
	first := spanRoute(0, "", "", 1, 1)
	return &lineage{live: []ShardRoute{first}, all: []ShardRoute{first}}
}

func (l *lineage) owner(key string) int {
	return slices.IndexFunc(l.live, func(r ShardRoute) bool { return r.Span.Contains([]byte(key)) })
}

// change splits a shard, merges two, or elects a leader. A new shard has the highest epoch of its sources.
func (l *lineage) change(t *rapid.T) {
	key := rapid.SampledFrom(spanKeys).Draw(t, "key")
	i, id := l.owner(key), shard.ID(len(l.all))
	switch r, cut := l.live[i], rapid.Bool().Draw(t, "cut"); {
	case cut && key != r.Span.Start:
		l.replace(i, i+1, spanRoute(id, r.Span.Start, key, r.Epoch, r.Leader.Node),
			spanRoute(id+1, key, r.Span.End, r.Epoch, r.Leader.Node))
	case cut && i > 0:
		left := l.live[i-1]
		l.replace(i-1, i+1, spanRoute(id, left.Span.Start, r.Span.End, max(left.Epoch, r.Epoch), r.Leader.Node))
	default:
		l.elect(t, i)
	}
}

func (l *lineage) elect(t *rapid.T, i int) {
	r := l.live[i]
	epoch := r.Epoch + shard.Epoch(rapid.IntRange(1, 3).Draw(t, "terms"))
	l.replace(i, i+1, spanRoute(r.ID, r.Span.Start, r.Span.End, epoch, rapid.Uint64Range(1, 4).Draw(t, "node")))
}

func (l *lineage) replace(first, end int, routes ...ShardRoute) {
	for i := range routes {
		routes[i].Generation = max(l.live[first].Generation, l.live[end-1].Generation) + 1
	}
	l.live, l.all = slices.Replace(l.live, first, end, routes...), append(l.all, routes...)
}

func TestHashIsXXH64(t *testing.T) {
	// Test vectors of xxHash.
	for key, want := range map[string]string{"": "ef46db3751d8e999", "a": "d24ec4f1a98c6e5b"} {
		if got := fmt.Sprintf("%x", Hash(key)); got != want {
			t.Errorf("Hash(%q): got %s, want %s", key, got, want)
		}
	}
	m := spanMap(spanRoute(1, "", "\x80", 1, 1), spanRoute(2, "\x80", "", 1, 2))
	m.table.partition = shard.ByHash
	if byKey, byRoutingKey := m.Find("a").ID, m.At("a").ID; byKey != 2 || byRoutingKey != 1 {
		t.Errorf("got shard %d from Find and %d from At, want 2 and 1", byKey, byRoutingKey)
	}
}

// Routes arrive in any order, from the index, from refusals, or with a reload of the map.
func TestHighestEpochWinsForEachKey(t *testing.T) {
	path := filepath.Join(t.TempDir(), "map")
	rapid.Check(t, func(t *rapid.T) {
		l, m, highest := newLineage(), spanMap(), map[string]shard.Epoch{}
		for range 40 {
			l.change(t)
		}
		for _, r := range rapid.SliceOfN(rapid.SampledFrom(l.all), 1, 60).Draw(t, "routes") {
			switch rapid.SampledFrom([]string{"watch", "heal", "reload"}).Draw(t, "source") {
			case "watch":
				m.update(published(r))
			case "heal":
				m.Heal(r)
			case "reload":
				m.replace(spanMap(r).table)
			}
			used := map[shard.ID]bool{}
			for _, key := range spanKeys {
				if r.Span.Contains([]byte(key)) {
					highest[key] = max(highest[key], r.Epoch)
				}
				if got := m.Find(key); got.Epoch != highest[key] || !got.Span.Contains([]byte(key)) {
					t.Fatalf("key %q: got %+v, want a route at epoch %d", key, got, highest[key])
				} else if got.Epoch > 0 {
					used[got.ID] = true
				}
			}
			if m.Len() != len(used) {
				t.Fatalf("got %d shards, want only those that route a key: %v", m.Len(), used)
			}
		}
		if err := newShardCache("orders", m.table).write(path); err != nil {
			t.Fatal(err)
		}
		m.table = readShardCache(path, "orders")
		for key, want := range highest {
			if got := m.Find(key).Epoch; got != want {
				t.Fatalf("key %q from the cache: got epoch %d, want %d", key, got, want)
			}
		}
		for _, r := range rapid.Permutation(l.live).Draw(t, "live") {
			m.update(published(r))
		}
		if got := m.All(); !reflect.DeepEqual(got, l.live) || len(m.table.spans.segments) != len(got) {
			t.Fatalf("got %+v in %d segments, want %+v", got, len(m.table.spans.segments), l.live)
		}
	})
}

// Whatever span a server names in a refusal, only the keys inside that span change their route.
func FuzzRefusalChangesOnlyItsSpan(f *testing.F) {
	f.Add("9", "7", "61", "6e", "b")
	f.Add("9", "7", "6e", "61", "m")
	f.Add("9", "1", "", "", "z")
	f.Add("-1", "x", "6", "zz", "")
	f.Fuzz(func(t *testing.T, epoch, id, start, end, key string) {
		m := spanMap(spanRoute(1, "", "m", 5, 1), spanRoute(2, "m", "", 5, 2))
		metadata := map[string]string{"epoch": epoch, "endpoint": "db", "shard": id, "start": start, "end": end}
		e := parseNotLeader(metadata)
		if e.Span == nil {
			return
		}
		before := m.Find(key)
		m.Heal(ShardRoute{ID: e.Shard, Span: *e.Span, Epoch: e.Epoch, Leader: shard.Member{Endpoint: e.Endpoint}})
		if got := m.Find(key); !got.Span.Contains([]byte(key)) || got.ID != before.ID && !e.Span.Contains([]byte(key)) {
			t.Errorf("route of %q after the refusal %+v: got %+v, want %+v", key, e, got, before)
		}
	})
}

func TestAwaitAcrossSplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := spanMap(spanRoute(3, "", "", 5, 1))
		time.AfterFunc(time.Second, func() { m.Heal(spanRoute(5, "m", "", 6, 1)) })
		time.AfterFunc(2*time.Second, func() { m.update(published(spanRoute(4, "", "m", 9, 1))) })
		if r, err := m.AwaitKey(t.Context(), "x", 5); err != nil || r.ID != 5 {
			t.Errorf("AwaitKey: got %+v, %v; want shard 5", r, err)
		}
		if _, err := m.Await(t.Context(), 3, 5); !errors.Is(err, ErrNoShard) {
			t.Errorf("Await: got %v, want ErrNoShard", err)
		}
		_, err := answers{}.do(t.Context(), NewRouter(m), Request{Shard: new(shard.ID(3))})
		if !errors.Is(err, ErrNoShard) {
			t.Errorf("Do: got %v, want ErrNoShard", err)
		}
	})
}

func TestRouterFollowsKey(t *testing.T) {
	right := &NotLeader{Epoch: 9, Endpoint: "n3", Shard: 2, Span: &shard.Span{Start: "m"}}
	noCopy := &NotLeader{NoCopy: true}
	for name, tc := range map[string]struct {
		answers       answers
		first, second string // the attempts of two consecutive requests
	}{
		"redirect with span":    {answers{"n1": right}, "n1 n3", "n3"},
		"redirect without span": {answers{"n1": redirect(9, "n3")}, "n1 n3", "n1 n3"},
		"shard has moved":       {answers{"n1": noCopy, "n2": right}, "n1 n2 n3", "n3"},
	} {
		m := spanMap(spanRoute(0, "", "", 5, 1))
		first, err := tc.answers.do(t.Context(), NewRouter(m), Request{Key: "x"})
		second, _ := tc.answers.do(t.Context(), NewRouter(m), Request{Key: "x"})
		if first != tc.first || second != tc.second || err != nil {
			t.Errorf("%s: got %q, %q, %v; want %q, %q", name, first, second, err, tc.first, tc.second)
		}
		if left := m.Find("a"); left.Epoch != 5 { // the left shard may well have a lower epoch than the right one
			t.Errorf("%s: the route of another key has changed to %+v", name, left)
		}
	}
}

// Any other node may be silent, and would then make the outcome of a write unknown.
func TestRouterStaysWithCopiesDuringFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, r := spanMap(), spanRoute(0, "", "", 5, 1)
		r.Copies = append(r.Copies, shard.Member{Endpoint: "n2"}, shard.Member{Endpoint: "n3"})
		m.table.set(r)
		failover := answers{"n1": &Unavailable{Cause: io.EOF}, "n2": redirect(5, "n1"), "n3": &NotLeader{NoCopy: true}}
		if asked, err := failover.do(t.Context(), NewRouter(m), Request{}); err == nil {
			t.Errorf("went to %s, want only the copies", asked)
		}
	})
}

func TestRouterAddsNoPauseToSplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stopped = 200 * time.Millisecond
		m, start := spanMap(spanRoute(0, "", "", 5, 1)), time.Now()
		time.AfterFunc(stopped, func() { m.update(published(spanRoute(2, "m", "", 6, 1))) })
		err := NewRouter(m).Do(t.Context(), Request{Key: "x"}, func(_ context.Context, to Target) error {
			if to.Shard != 2 {
				return &NotLeader{}
			}
			return nil
		})
		if took := time.Since(start); err != nil || took != stopped {
			t.Errorf("got %v after %s, want success after %s", err, took, stopped)
		}
	})
}

// The shards change before any attempt, answers are lost, and the map has no watch.
func TestScanYieldsEachKeyOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) { rapid.SyncTest(t, checkScan) })
}

func checkScan(t *rapid.T) {
	l, attempts := newLineage(), 0
	router := NewRouter(spanMap(l.live...))
	read := func(_ context.Context, to Target, rest shard.Span) (page []string, next string, err error) {
		attempts++
		if attempts < 50 {
			l.change(t)
			err = rapid.SampledFrom([]error{nil, nil, &Ambiguous{Cause: io.EOF}}).Draw(t, "error")
		}
		r := l.live[l.owner(rest.Start)]
		switch to.Endpoint {
		case r.Leader.Endpoint:
		case spanEndpoints[r.Leader.Node%4+1]:
			return nil, "", &NotLeader{Epoch: r.Epoch, Endpoint: r.Leader.Endpoint, Shard: r.ID, Span: &r.Span}
		default:
			return nil, "", &NotLeader{NoCopy: true}
		}
		page = keysIn(keysIn(spanKeys, rest), r.Span)
		if len(page) > 2 {
			return page[:2], page[2], err
		}
		return page, r.Span.End, err
	}
	bound := rapid.SampledFrom(spanKeys)
	span, got := shard.Span{Start: bound.Draw(t, "start"), End: bound.Draw(t, "end")}, []string{}
	for key, err := range ScanShards(t.Context(), router, span, read) {
		got = append(got, key)
		if err != nil {
			t.Fatal(err)
		}
	}
	if want := keysIn(spanKeys, span); !slices.Equal(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}

func keysIn(keys []string, span shard.Span) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !span.Contains([]byte(key)) })
}

func BenchmarkShardMapBySpan(b *testing.B) {
	m := spanMap()
	for i := range 100_000 {
		r := spanRoute(shard.ID(i), fmt.Sprintf("%08d", i), fmt.Sprintf("%08d", i+1), 5, 1)
		m.update(published(r))
	}
	b.Run("find", func(b *testing.B) {
		for b.Loop() {
			m.Find("00004711")
		}
	})
	b.Run("update", func(b *testing.B) {
		u := published(m.Find("00004711"))
		for b.Loop() {
			m.update(u)
		}
	})
}
