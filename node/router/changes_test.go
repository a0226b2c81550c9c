package router_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/router/routertest"
)

// readChanges reads a page of changes through a node, and also returns its keys.
func readChanges(
	t *testing.T, c *routertest.Cluster, n *routertest.Node, req *kvpb.ChangesRequest,
) (*kvpb.ChangesResponse, string) {
	t.Helper()
	resp, err := n.Changes(c.Context(), req)
	must(t, err)
	page, err := watchhub.DecodePage(resp)
	must(t, err)
	var keys []string
	for _, ev := range page.Events {
		keys = append(keys, string(ev.Key))
	}
	return resp, strings.Join(keys, " ")
}

// Changes reads that part of the span which lies in one range, from the local replica or another one.
func TestChangesOfOneRange(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(3)
	first := put(t, c, c.Nodes[1], sharded, "0a", "x")
	second := put(t, c, c.Nodes[2], sharded, "0b", "x")
	third := put(t, c, c.Nodes[1], sharded, "1a", "x")
	for id, n := range c.Nodes {
		for _, test := range []struct {
			start, end string
			from       int64
			keys       string
			wantEnd    string
			next       int64
		}{
			{"", "", first, "0a 0b", "1", second + 1},
			{"0b", "0c", first, "0b", "0c", second + 1},
			{"1", "", second + 1, "1a", "2", third + 1},
			{"1", "", 1, "1a", "2", third + 1},
		} {
			resp, keys := readChanges(t, c, n, &kvpb.ChangesRequest{
				KeyspaceId: uint64(sharded), Start: []byte(test.start), End: []byte(test.end), From: test.from})
			if keys != test.keys || string(resp.End) != test.wantEnd || resp.Next != test.next {
				t.Errorf("changes of [%q, %q) from %d through %s = %q up to %q, next %d; want %q up to %q, next %d",
					test.start, test.end, test.from, id, keys, resp.End, resp.Next, test.keys, test.wantEnd, test.next)
			}
		}
	}
	if got := c.Requests(changes); got != 4 {
		t.Errorf(
			"the nodes asked each other %d times, want 4: node 2 for the first range twice, node 1 for the second one",
			got)
	}
}

// If no range of a keyspace is found for a while, the router checks once whether the keyspace was dropped.
func TestChangesOfDroppedKeyspace(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	var checks atomic.Int64
	c.Intercept(func(m routertest.Message) routertest.Fate {
		for _, q := range m.Requests {
			if base.RangeID(q.RangeId) == base.RangeSys {
				checks.Add(1)
			}
		}
		return routertest.Deliver
	})
	const dropped = sharded + 1
	_, err := n.Changes(c.Context(), &kvpb.ChangesRequest{KeyspaceId: uint64(dropped), Start: []byte("a")})
	var gone *base.KeyspaceDropped
	if !errors.As(err, &gone) || gone.Keyspace != dropped {
		t.Errorf("changes of a dropped keyspace = %v, want a KeyspaceDropped", err)
	}
	ctx, cancel := context.WithTimeout(c.Context(), 3*base.RetryMax)
	defer cancel()
	_, err = n.Changes(ctx, &kvpb.ChangesRequest{KeyspaceId: uint64(sharded), Start: []byte("a")})
	var noRange *route.NoRange
	if !errors.As(err, &noRange) {
		t.Errorf("changes of a keyspace whose range is not published = %v, want a NoRange", err)
	}
	if got := checks.Load(); got != 2 {
		t.Errorf("read the keyspaces %d times, want once for each keyspace", got)
	}
}

// A request can wait for changes, at this node and at another one. It ends with the first change, after its time, and
// when it is cancelled.
func TestChangesAreAwaited(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	revision := put(t, c, c.Nodes[1], sharded, "a", "x")
	for id, n := range c.Nodes {
		request := func(from, known int64, wait time.Duration) *kvpb.ChangesRequest {
			return &kvpb.ChangesRequest{
				KeyspaceId: uint64(sharded),
				From:       from,
				Known:      known,
				WaitMicros: uint64(wait.Microseconds()),
			}
		}
		type result struct {
			resp *kvpb.ChangesResponse
			keys string
		}
		results := make(chan result, 1)
		go func() {
			resp, keys := readChanges(t, c, n, request(revision+1, revision, watchhub.WatchPollTime))
			results <- result{resp, keys}
		}()
		select {
		case r := <-results:
			t.Fatalf("%s did not wait: %v", id, r.resp)
		case <-time.After(50 * time.Millisecond): // no event shows that the request is waiting
		}
		key := fmt.Sprint("b", id)
		revision = put(t, c, c.Nodes[1], sharded, key, "x")
		if r := <-results; r.keys != key || r.resp.Next != revision+1 {
			t.Errorf("%s: %q, next %d; want %q, %d", id, r.keys, r.resp.Next, key, revision+1)
		}
		if resp, keys := readChanges(t, c, n, request(revision+1, revision, time.Millisecond)); keys != "" ||
			resp.Next != revision+1 || resp.Revision != revision {
			t.Errorf("%s: after the time, %q of %v; want no changes up to revision %d", id, keys, resp, revision)
		}
		outdated := request(revision+100, revision-1, watchhub.WatchPollTime)
		if resp, _ := readChanges(t, c, n, outdated); resp.Revision != revision {
			t.Errorf("%s: the range is at revision %d, want %d, which the request did not know",
				id, resp.Revision, revision)
		}
		ctx, cancel := context.WithCancel(c.Context())
		go cancel()
		_, err := n.Changes(ctx, request(revision+1, revision, watchhub.WatchPollTime))
		if !errors.Is(err, context.Canceled) {
			t.Errorf("%s: cancelled request = %v, want %v", id, err, context.Canceled)
		}
	}
}

func TestChangesAfterSplit(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	first := put(t, c, c.Nodes[1], sharded, "a", "x")
	request := func(start string) *kvpb.ChangesRequest {
		return &kvpb.ChangesRequest{KeyspaceId: uint64(sharded), Start: []byte(start), From: first}
	}
	if _, keys := readChanges(t, c, c.Nodes[2], request("")); keys != "a" {
		t.Errorf("changes = %q, want %q", keys, "a")
	}
	c.Split(sharded, "m", 101)
	put(t, c, c.Nodes[1], sharded, "z", "x")
	if resp, keys := readChanges(t, c, c.Nodes[2], request("n")); keys != "z" || resp.RangeId != 101 {
		t.Errorf("changes in the new range = %q of range %d, want %q of 101", keys, resp.RangeId, "z")
	}
	if resp, keys := readChanges(t, c, c.Nodes[2], request("")); keys != "a" || string(resp.End) != "m" {
		t.Errorf("changes in the old range = %q up to %q, want %q up to %q", keys, resp.End, "a", "m")
	}
}

// A node that has no replica any more, or that cannot be reached, does not delay a request for long: another replica is
// asked.
func TestChangesOfAnotherReplica(t *testing.T) {
	c := routertest.New(t, 4, nil)
	c.Shard(1)
	revision := put(t, c, c.Nodes[1], sharded, "a", "x")
	d := proto.CloneOf(c.Nodes[1].Store.View(routertest.ShardedRange).Descriptor)
	d.Generation++
	d.Replicas = append([]*metapb.Replica{
		{ReplicaId: 2, NodeId: 2, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}, // node 2 has no replica
		{ReplicaId: 3, NodeId: 3, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}, // node 3 is unreachable
	}, d.Replicas...)
	c.Disconnect(3)
	c.Nodes[4].Learn(d)
	for range 4 {
		if _, keys := readChanges(t, c, c.Nodes[4], &kvpb.ChangesRequest{
			KeyspaceId: uint64(sharded),
			From:       revision,
		}); keys != "a" {
			t.Errorf("changes = %q, want %q", keys, "a")
		}
	}
}

func compact(t *testing.T, c *routertest.Cluster, ks base.KeyspaceID, revision int64) {
	t.Helper()
	_, err := c.Nodes[1].Compact(c.Context(), ks, &pb.CompactionRequest{Revision: revision})
	must(t, err)
}

func TestChangesAreCompacted(t *testing.T) {
	c := routertest.New(t, 2, nil)
	for i := range 5 {
		put(t, c, c.Nodes[1], base.KeyspaceDefault, "k", fmt.Sprint(i))
	}
	compact(t, c, base.KeyspaceDefault, 4)
	request := func(from int64) *kvpb.ChangesRequest {
		return &kvpb.ChangesRequest{KeyspaceId: uint64(base.KeyspaceDefault), From: from}
	}
	for id, n := range c.Nodes {
		if resp, keys := readChanges(t, c, n, request(3)); keys != "" || resp.Compacted != 4 {
			t.Errorf("%s: changes below the compaction = %q, compacted %d; want none, 4", id, keys, resp.Compacted)
		}
		if _, keys := readChanges(t, c, n, request(4)); keys != "k k k" {
			t.Errorf("%s: changes from the compaction = %q, want %q", id, keys, "k k k")
		}
	}
}

// A revision that is too large for one response is read in pieces, and returned as one page.
func TestChangesOfLargeRevision(t *testing.T) {
	c := routertest.New(t, 2, nil)
	for i := range 12 {
		put(t, c, c.Nodes[1], base.KeyspaceDefault, fmt.Sprint("k", i), strings.Repeat("x", 1<<20))
	}
	_, err := c.Nodes[1].Write(c.Context(), base.KeyspaceDefault, []byte("k"), &kvpb.Command{
		Body: &kvpb.Command_DeleteRange{
			DeleteRange: routertest.Encode(&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})},
	})
	must(t, err)
	req := &kvpb.ChangesRequest{KeyspaceId: uint64(base.KeyspaceDefault), From: 14, PrevKv: true}
	for id, n := range c.Nodes {
		if resp, _ := readChanges(t, c, n, req); len(resp.Events) != 12 || resp.Next != 15 || resp.NextSub != 0 {
			t.Errorf("%s: %d events, next %d.%d; want 12, 15.0", id, len(resp.Events), resp.Next, resp.NextSub)
		}
	}
	if got := c.Requests(changes); got < 3 {
		t.Errorf("12 MiB came in %d responses, want at least 3", got)
	}
}

func idle(keys ...string) (out []watchhub.IdleSpan) {
	for _, k := range keys {
		out = append(out, watchhub.IdleSpan{Key: []byte(k)})
	}
	return out
}

// Close advances each range that holds one of the keys to the current time, with one log entry.
func TestClose(t *testing.T) {
	const ranges = 4
	c := routertest.New(t, 2, nil)
	c.Shard(ranges)
	n := c.Nodes[2]
	applied := func(i int) uint64 {
		return c.Nodes[base.NodeID(1+i%2)].Store.View(routertest.ShardedRange + base.RangeID(i)).AppliedIndex
	}
	var before [ranges]uint64
	for i := range before {
		put(t, c, n, sharded, fmt.Sprint(i), "x") // so each range has a leader
		before[i] = applied(i)
	}
	began := n.SinceCreation()
	must(t, n.CloseRevisions(c.Context(), sharded, idle("0", "0a", "1", "2", "2")))
	for i := range before {
		resp, _ := readChanges(t, c, n, &kvpb.ChangesRequest{
			KeyspaceId: uint64(sharded),
			Start:      fmt.Append(nil, i),
			From:       1,
		})
		want := uint64(1)
		if i == 3 {
			want = 0
		}
		if entries, closed := applied(i)-before[i], resp.Revision >= began &&
			resp.Next > began; entries != want || closed != (want == 1) {
			t.Errorf("range %d: %d entries, closed = %t; want %d, %t", i, entries, closed, want, want == 1)
		}
	}
	// A range may have to advance to a revision of another one, whose clock is ahead.
	ahead := base.Revision(n.SinceCreation()) + 1<<40
	must(t, n.CloseRevisions(c.Context(), sharded, []watchhub.IdleSpan{
		{Key: []byte("0")},
		{Key: []byte("0a"), Above: ahead},
		{Key: []byte("1"), Above: 1},
	}))
	if got := put(t, c, c.Nodes[1], sharded, "0", "x"); got != int64(ahead)+1 {
		t.Errorf("revision of a write after the range was closed at %d = %d, want the next one", ahead, got)
	}
	if got := put(t, c, c.Nodes[1], sharded, "1", "x"); got >= int64(ahead) {
		t.Errorf("revision in another range = %d, want it below %d", got, ahead)
	}
	// The hub cannot tell a single keyspace from a converted one, so it closes both.
	last := put(t, c, n, base.KeyspaceDefault, "a", "x")
	must(t, n.CloseRevisions(c.Context(), base.KeyspaceDefault, idle("a")))
	if got := put(t, c, n, base.KeyspaceDefault, "a", "x"); got != last+1 {
		t.Errorf("revision in a single keyspace after Close = %d, want %d", got, last+1)
	}
}

// Now is not below any earlier write, and below all later ones.
func TestNow(t *testing.T) {
	const ranges = 4
	c := routertest.New(t, 2, nil)
	c.Shard(ranges)
	last := put(t, c, c.Nodes[2], sharded, "0", "x")
	now, err := c.Nodes[2].Now(c.Context(), sharded, nil, []byte("1"))
	if err != nil || int64(now) != last {
		t.Errorf("Now() of one range = %d, %v; want the revision of its last write, %d", now, err, last)
	}
	for i := range ranges {
		last = max(last, put(t, c, c.Nodes[1], sharded, fmt.Sprint(i), "y"))
	}
	if now, err = c.Nodes[2].Now(c.Context(), sharded, []byte("0"), nil); err != nil || int64(now) < last {
		t.Errorf("Now() of all ranges = %d, %v; want at least %d", now, err, last)
	}
	for i := range ranges {
		if revision := put(t, c, c.Nodes[1], sharded, fmt.Sprint(i), "z"); revision <= int64(now) {
			t.Errorf("revision of a later write = %d, want it above %d", revision, now)
		}
	}
}

// A reader of changes sees every write once, although the range is split in the meantime.
func TestChangesAreSeenOnce(t *testing.T) {
	const writes = 300
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	ctx, cancel := context.WithCancel(c.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		for i := range writes {
			if _, err := c.Nodes[1].Put(ctx, sharded, fmt.Sprintf("%c%d", 'a'+i%26, i), "x"); err != nil {
				t.Error(err)
				cancel()
				return
			}
			if i == writes/2 {
				c.Split(sharded, "m", 101)
			}
		}
	})
	seen := make(map[string]bool)
	next := map[string]int64{"": 1} // revisions, by the start of each range
	for len(seen) < writes && ctx.Err() == nil {
		for start, from := range next {
			resp, err := c.Nodes[2].Changes(ctx, &kvpb.ChangesRequest{
				KeyspaceId: uint64(sharded),
				Start:      []byte(start),
				End:        []byte{},
				From:       from,
				MostBytes:  2000,
				WaitMicros: 10_000,
			})
			must(t, err)
			page, err := watchhub.DecodePage(resp)
			must(t, err)
			for _, ev := range page.Events {
				if seen[string(ev.Key)] {
					t.Fatalf("the write of %q was returned twice", ev.Key)
				}
				seen[string(ev.Key)] = true
			}
			next[start] = resp.Next
			if end := string(resp.End); end != "" && next[end] == 0 {
				next[end] = from // the new range continues where this one was read
			}
		}
	}
}

// A cancelled request fails even if the awaited change arrives at the same time. It must not return an empty response.
func TestCancelledChangesFail(t *testing.T) {
	c := routertest.New(t, 1, nil)
	c.Shard(1)
	revision := put(t, c, c.Nodes[1], sharded, "a", "x")
	ctx, cancel := context.WithCancel(c.Context())
	cancel()
	req := &kvpb.ChangesRequest{KeyspaceId: uint64(sharded), From: revision, WaitMicros: 1000, Known: revision - 1}
	for range 100 { // which of the two events is seen first is random
		if resp, err := c.Nodes[1].ChangesHere(ctx, routertest.ShardedRange, req); resp == nil && err == nil {
			t.Fatal("got neither a response nor an error")
		}
	}
}
